use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};

use super::{
    acquire::attempt,
    error::Error,
    fanout::LazyTimer,
    guard::Guard,
    inner::RedlockInner,
    lock::Lock,
    redlock::Redlock,
    report::{Action, Report},
    settings::LockSpec,
    status::{Status, inspect},
    waiting::{is_answered, wait_for_release},
};
use crate::{
    ConfigError, KeyState, Resource, ResourceSet, Token, Vote,
    proto::{BlockedBy, Moment, NodeResponse, Responses},
};

impl Redlock {
    /// The lock of any one of these resources, whichever is free first. [`Guard::resource`] returns which one it is.
    ///
    /// `gate` is an optional lock that gives its holder priority. If it is held when a call begins,
    /// the call waits until that holder releases it. Mutual exclusion does not depend on the gate.
    ///
    /// Each attempt locks a single resource in the usual way, so there are never more holders than
    /// resources.
    pub(crate) fn lock_any(
        &self,
        resources: Result<Vec<Resource>, ConfigError>,
        gate: Option<Resource>,
    ) -> Lock {
        let resources = resources.and_then(ResourceSet::new);
        let Some(slots) = resources.as_ref().ok().filter(|slots| slots.only().is_none()) else {
            return Lock::new(&self.inner, resources);
        };
        // Waiters subscribe to the releases of every resource and of the gate.
        let all = ResourceSet::new(slots.iter().chain(&gate).cloned());
        let slots = slots.iter().map(ResourceSet::from).collect();
        Lock::new(&self.inner, all).any_of(Choice { slots, gate })
    }
}

/// The resources of a lock that needs only one of them.
#[derive(Debug)]
pub(super) struct Choice {
    slots: Vec<ResourceSet>,
    gate: Option<Resource>,
}

/// The state of one call that acquires any one of several resources.
#[derive(Debug)]
pub(super) struct AnyOf {
    choice: Arc<Choice>,
    /// The token that held the gate when this call first checked. The call waits only for this
    /// holder, not for later ones.
    ahead: OnceLock<Option<Token>>,
}

impl AnyOf {
    pub(super) fn new(choice: &Arc<Choice>) -> Self {
        Self { choice: Arc::clone(choice), ahead: OnceLock::new() }
    }

    /// The fast path: tries a random resource that this process is not using, without first asking
    /// the nodes which are free. Returns `None` if that fails, or if other waiters have priority.
    pub(super) async fn guess(
        &self,
        inner: &Arc<RedlockInner>,
        spec: &LockSpec,
        deadline: Option<Moment>,
    ) -> Option<Guard> {
        let has_to_yield = inner.yields_until(&self.choice.slots) > inner.now();
        if has_to_yield || self.blocked_at_gate(inner, deadline).await.is_some() {
            return None;
        }
        drop(inner.try_enter_queue(&spec.resources)?);
        let enter = |slot| Some((slot, inner.try_enter_queue(slot)?));
        let (slot, permit) = self.shuffled(inner).find_map(enter)?;
        attempt(inner, &spec.only(slot), deadline, Some(permit)).await.ok()
    }

    /// Asks the nodes which resources are free, and tries to acquire one. On failure, the caller
    /// uses the error to schedule the next attempt.
    pub(super) fn attempt<'a>(
        &'a self,
        inner: &'a Arc<RedlockInner>,
        spec: &'a LockSpec,
        deadline: Option<Moment>,
    ) -> BoxFuture<'a, Result<Guard, Error>> {
        async move {
            let last_moment = deadline.unwrap_or(Moment::at(Duration::MAX));
            // If this process has just released a resource, let the clients it notified try first.
            let yields_until = inner.yields_until(&self.choice.slots).min(last_moment);
            if yields_until > inner.now() {
                inner.runtime.sleep_until(yields_until).await;
            }
            if let Some(error) = self.blocked_at_gate(inner, deadline).await {
                return Err(error);
            }
            let look = |slot: &'a ResourceSet| {
                let status = inspect(inner, slot.first().clone(), Duration::ZERO);
                status.map(move |status| (slot, status))
            };
            let mut states: FuturesUnordered<_> = self.shuffled(inner).map(look).collect();
            let mut timer = LazyTimer::new(inner, last_moment);
            let (mut split, mut taken, mut unknown) = (None, None, None);
            let mut held: Vec<Status> = Vec::new();
            while let Either::Left((Some((slot, status)), _)) =
                select(states.next(), &mut timer).await
            {
                let status = status?;
                let is_releasing = inner.is_releasing(slot);
                match status.state().is_held() {
                    Some(true) if !is_releasing => held.push(status),
                    None if !is_releasing => {
                        let error = refusal(inner, &status);
                        if is_answered(&error) {
                            // No client has a majority, because of a split vote or a release in
                            // progress. The resource may be free soon.
                            split = Some(error);
                        } else {
                            unknown = Some(slot);
                        }
                    }
                    _ => {
                        let spec = spec.only(slot);
                        let permit = if is_releasing {
                            wait_for_release(inner, &spec).await
                        } else {
                            inner.try_enter_queue(slot)
                        };
                        match attempt(inner, &spec, deadline, permit).await {
                            // The votes were split, so no client holds this resource, and no release will notify this
                            // task.
                            Err(Error::Contended(report))
                                if BlockedBy::of(report.responses()) == BlockedBy::SplitVote =>
                            {
                                split = Some(Error::Contended(report));
                            }
                            Err(error @ Error::Contended(_)) => taken = Some(error),
                            result => return result,
                        }
                    }
                }
            }
            // Report the lock that expires first, so the waiter retries then if its holder crashed.
            let first = held.iter().min_by_key(|held| held.remaining().unwrap_or(Duration::MAX));
            let held = first.map(|status| refusal(inner, status));
            match (split.or(held).or(taken), unknown) {
                (Some(error), _) => Err(error),
                // The nodes are down or the deadline has passed. Make an attempt to get the exact
                // error.
                (None, slot) => {
                    let slot = slot.unwrap_or(&self.choice.slots[0]);
                    attempt(inner, &spec.only(slot), deadline, None).await
                }
            }
        }
        .boxed()
    }

    /// Returns an error while the gate is still held by the client that held it when this call
    /// began.
    async fn blocked_at_gate(
        &self,
        inner: &Arc<RedlockInner>,
        deadline: Option<Moment>,
    ) -> Option<Error> {
        let gate = self.choice.gate.clone()?;
        if self.ahead.get().is_some_and(Option::is_none) {
            return None;
        }
        let timer = LazyTimer::new(inner, deadline.unwrap_or(Moment::at(Duration::MAX)));
        let status = select(inspect(inner, gate, Duration::ZERO).boxed(), timer).await;
        let Either::Left((Ok(status), _)) = status else { return None };
        // If too few nodes answer, the attempt will report that.
        status.state().is_held()?;
        let holder = status.token().cloned();
        let first = self.ahead.get_or_init(|| holder.clone());
        (holder.is_some() && *first == holder).then(|| refusal(inner, &status))
    }

    /// All resources, starting at a random one and wrapping around.
    fn shuffled(&self, inner: &RedlockInner) -> impl Iterator<Item = &ResourceSet> {
        let slots = &self.choice.slots;
        let first = usize::try_from(inner.random_u32()).unwrap_or_default() % slots.len();
        slots.iter().cycle().skip(first).take(slots.len())
    }
}

/// Builds an `Error::Contended` from the status of a lock, as if an attempt had been refused.
fn refusal(inner: &RedlockInner, status: &Status) -> Error {
    let mut responses = Responses::new(inner.quorum);
    for (index, node) in status.nodes().iter().enumerate() {
        let vote = match node.answer() {
            Ok(KeyState::Free) => Vote::not_held(),
            Ok(KeyState::Held { token, remaining }) => {
                Vote::held_by(token.fingerprint(), *remaining)
            }
            // This node failed, or had not answered when the other nodes decided the state.
            Err(_) => continue,
        };
        responses.record(index, NodeResponse::Vote(vote));
    }
    let resources = &status.resource().into();
    let report =
        Report::new(inner, Action::Acquire, resources, responses, Vec::new(), Duration::ZERO);
    Error::Contended(Box::new(report))
}
