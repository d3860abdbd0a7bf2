//! Fencing tokens for [`Node`], with injectable defects.

use std::time::Duration;

use redlock_core::{Fence, NodeError, Refusal, Resource, Token, Ttl, Vote};
use redlock_testkit::NodeExt;

use crate::conformance::{defect::Defect::*, node::Node};

impl Node {
    pub(crate) async fn acquire_with_fence(
        &self,
        resource: &Resource,
        token: &Token,
        ttl: Ttl,
        fence: Fence,
    ) -> Result<Vote, NodeError> {
        let Some(resource) = self.reach(resource).await? else {
            return Ok(Vote::held_by_another(None));
        };
        let resource = &match self.has(FencedLocksAreSeparate) {
            true => Resource::new(format!("fenced {resource}")).expect("the name is not empty"),
            false => resource,
        };
        let locks = &self.store.locks;
        let free = self.holder(resource).await?.is_none();
        if free && self.has(FencesAreOnlyTheClock) {
            // Let the clock advance, as it would between requests to a real backend.
            tokio::time::sleep(Duration::from_millis(1)).await;
            locks.clear_counter(resource);
        }
        if free && self.has(CountersExpireWithTheirKeys) {
            locks.clear_counter(resource);
        }
        let fence = match self.defect {
            Some(IgnoresTheRequestedFence) => Fence::default(),
            Some(CountersAreShared) => fence.max(self.store.extras().max_fence),
            Some(CountersStartInTheFuture) if locks.counter(resource).is_none() => {
                Fence::new(fence.get().max(HALF_A_DAY_LATER))
            }
            _ => fence,
        };
        let counter = locks.counter(resource);
        if self.has(FencesAreNotAtomic) {
            tokio::task::yield_now().await;
        }
        let ttl = self.effective_ttl(ttl);
        let vote = locks.acquire_fenced(resource, token, ttl, fence).await?;
        let Vote::Granted {
            counter: Some(granted),
            ..
        } = vote
        else {
            return Ok(match vote {
                Vote::Refused(Refusal::HeldByAnother { remaining, .. })
                    if self.has(RefusalsOmitTheCounter) =>
                {
                    Vote::held_by_another(remaining)
                }
                Vote::Refused(Refusal::HeldByAnother {
                    counter: Some(counter),
                    ..
                }) => vote.with_fence(self.rounded(counter)),
                vote => vote,
            });
        };
        let next = Fence::new(granted.get() + 1);
        let cached = self.counters.lock().unwrap().get(resource).copied();
        let granted = match self.defect {
            Some(CountersAreCached) if free && cached != counter => {
                cached.map_or(granted, |cached| Fence::new(cached.get() + 1))
            }
            Some(FencesDoNotIncrease) => counter.unwrap_or(granted),
            Some(RetriedAcquireIncreasesTheFence) if !free => {
                return locks.raise_fence(resource, token, next).await;
            }
            Some(AcceptsImplausibleFences) if free && granted <= fence => {
                let accepted = Fence::new(fence.get() + 1);
                return locks.raise_fence(resource, token, accepted).await;
            }
            Some(FencesAreNotAtomic) if free => match counter {
                Some(counter) => Fence::new(counter.get() + 1),
                None => granted,
            },
            _ => granted,
        };
        let max_fence = &mut self.store.extras().max_fence;
        *max_fence = (*max_fence).max(granted);
        self.counters
            .lock()
            .unwrap()
            .insert(resource.clone(), granted);
        Ok(Vote::granted().with_fence(self.rounded(granted)))
    }

    pub(crate) async fn raise(
        &self,
        resource: &Resource,
        token: &Token,
        fence: Fence,
    ) -> Result<Vote, NodeError> {
        let Some(resource) = &self.reach(resource).await? else {
            return Ok(Vote::not_held());
        };
        let locks = &self.store.locks;
        let token = match self.holder(resource).await? {
            Some(holder) if self.has(RaiseIgnoresTheToken) => &holder.clone(),
            _ => token,
        };
        let fence = if self.has(RaiseDoesNothing) {
            Fence::default()
        } else {
            fence
        };
        let vote = locks.raise_fence(resource, token, fence).await?;
        let Vote::Granted {
            counter: Some(raised),
            ..
        } = vote
        else {
            return Ok(vote);
        };
        let max_fence = &mut self.store.extras().max_fence;
        *max_fence = (*max_fence).max(raised);
        self.counters
            .lock()
            .unwrap()
            .insert(resource.clone(), raised);
        let echoes = self.has(RaiseReturnsTheRequestedFence);
        Ok(Vote::granted().with_fence(if echoes { fence } else { self.rounded(raised) }))
    }
}

impl Node {
    /// Returns `counter`. With `CountersAreRounded`, it loses precision as if a script had
    /// formatted it as text.
    fn rounded(&self, counter: Fence) -> Fence {
        if !self.has(CountersAreRounded) {
            return counter;
        }
        // Lua formats doubles with 14 significant digits.
        let text = format!("{:.13e}", counter.get() as f64);
        Fence::new(text.parse::<f64>().expect("a formatted float should parse") as u64)
    }
}

/// Twelve hours after a `MemoryNode`'s clock starts, in microseconds since the Unix epoch.
const HALF_A_DAY_LATER: u64 = (56 * 365 * 24 + 12) * 3600 * 1_000_000;
