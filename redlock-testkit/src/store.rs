//! The data of one node: keys, fence counters and queues. The caller passes in the current time.

mod fences;
mod queues;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use redlock_core::{
    Cursor, Fence, KeyState, LockEntry, LockPage, Resource, ResourceSet, Ticket, Token, Ttl, Vote,
};

use self::{fences::FenceCounters, queues::Queues};
use crate::clock::ServerTime;

/// The data of one node, on a clock of whole milliseconds like that of Redis.
///
/// A key exists until the clock shows *more* than the time at which it was set plus its TTL. Both
/// times are rounded down to the millisecond, so a key exists for at least its TTL, and at most a
/// millisecond longer.
#[derive(Debug, Default)]
pub(crate) struct Store {
    keys: BTreeMap<Resource, StoredKey>,
    pub(crate) fences: FenceCounters,
    pub(crate) queues: Queues,
    /// The number of entries that the last [sweep](Self::sweep) has kept.
    kept: usize,
}

#[derive(Clone, Debug)]
struct StoredKey {
    token: Token,
    /// The last millisecond in which the key exists.
    expires: u64,
}

impl Store {
    /// The keys that exist now, sorted by name, each with its token and expiry time.
    pub(crate) fn keys(
        &self,
        now: ServerTime,
    ) -> impl Iterator<Item = (&Resource, &Token, ServerTime)> {
        let live = self.keys.iter().filter(move |(_, entry)| entry.exists(now));
        live.map(|(resource, entry)| (resource, &entry.token, entry.end()))
    }

    /// When the key with this resource and token expires. `None` if there is no such key.
    pub(crate) fn end(&self, resource: &Resource, token: &Token) -> Option<ServerTime> {
        let entry = self.keys.get(resource)?;
        (entry.token == *token).then(|| entry.end())
    }

    pub(crate) fn remove(&mut self, resource: &Resource) {
        self.keys.remove(resource);
    }

    /// Deletes everything.
    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.fences.clear();
        self.queues = Queues::default();
    }

    /// The fence counter of a resource. It does not expire while its key exists.
    pub(crate) fn counter(&self, resource: &Resource, now: ServerTime) -> Option<Fence> {
        match self.entry(resource, now) {
            Some(_) => self.fences.stored(resource),
            None => self.fences.retained(resource, now),
        }
    }

    /// Sets the keys of all resources, unless another client has one of them. Existing keys stay as
    /// they are.
    pub(crate) fn acquire(
        &mut self,
        resources: &ResourceSet,
        token: &Token,
        ticket: Option<Ticket>,
        ttl: Ttl,
        now: ServerTime,
    ) -> Vote {
        if let Some(refusal) = self.refusal(resources, token, ticket, now) {
            if let Some(ticket) = ticket {
                let refuses = |resource| {
                    self.refusal_of(resource, token, Some(ticket), now)
                        .is_some()
                };
                let refusing: Vec<_> = resources
                    .iter()
                    .filter(|&resource| refuses(resource))
                    .collect();
                self.queues.refused(&refusing, ticket, now);
            }
            return refusal;
        }
        for resource in resources {
            if self.entry(resource, now).is_none() {
                let expires = now.millis().saturating_add(ttl.as_millis());
                let key = StoredKey {
                    token: token.clone(),
                    expires,
                };
                self.keys.insert(resource.clone(), key);
                if let Some(ticket) = ticket {
                    self.queues.served(resource, ticket, now);
                }
            }
        }
        self.sweep(now);
        Vote::granted()
    }

    /// Like [`acquire`](Self::acquire), but with a fence. Returns `None` if the counter would
    /// overflow.
    pub(crate) fn acquire_fenced(
        &mut self,
        resource: &Resource,
        token: &Token,
        ticket: Option<Ticket>,
        ttl: Ttl,
        fence: Fence,
        now: ServerTime,
    ) -> Option<Vote> {
        let is_taken =
            self.entry(resource, now).is_some() || self.reserved(resource, ticket, now).is_some();
        let counter = if is_taken {
            self.fences.touch(resource, now)
        } else {
            // Increment the counter first, so that no key is set if it overflows.
            Some(self.fences.increment(resource, fence, now)?)
        };
        let vote = self.acquire(&resource.into(), token, ticket, ttl, now);
        Some(counter.map_or(vote, |counter| vote.with_fence(counter)))
    }

    /// Raises the fence counter to at least `fence`, if the token holds the resource.
    pub(crate) fn raise_fence(
        &mut self,
        resource: &Resource,
        token: &Token,
        fence: Fence,
        now: ServerTime,
    ) -> Vote {
        match self.entry(resource, now) {
            Some(entry) if entry.token == *token => {
                Vote::granted().with_fence(self.fences.raise(resource, fence, now))
            }
            Some(entry) => entry.refusal(now),
            None => self
                .reserved(resource, None, now)
                .unwrap_or(Vote::not_held()),
        }
    }

    /// Makes all keys exist for at least this long, if the token has all of them.
    pub(crate) fn extend(
        &mut self,
        resources: &ResourceSet,
        token: &Token,
        ttl: Ttl,
        now: ServerTime,
    ) -> Vote {
        if let Some(refusal) = self.refusal(resources, token, None, now) {
            return refusal;
        }
        if resources
            .iter()
            .any(|resource| self.entry(resource, now).is_none())
        {
            return Vote::not_held();
        }
        let expires = now.millis().saturating_add(ttl.as_millis());
        for resource in resources {
            if let Some(entry) = self.keys.get_mut(resource) {
                entry.expires = entry.expires.max(expires);
            }
        }
        Vote::granted()
    }

    /// Deletes the keys that have this token, and reports their resources. Granted if all had it.
    pub(crate) fn release(
        &mut self,
        resources: &ResourceSet,
        token: &Token,
        now: ServerTime,
        mut released: impl FnMut(&Resource),
    ) -> Vote {
        let mut refusal = None;
        for resource in resources {
            match self.entry(resource, now) {
                Some(entry) if entry.token == *token => {
                    self.keys.remove(resource);
                    released(resource);
                }
                // Of several refusals, one that names another holder is the most informative.
                Some(entry) => refusal = Some(entry.refusal(now)),
                None => match self.reserved(resource, None, now) {
                    Some(reserved) => refusal = Some(reserved),
                    None => refusal = refusal.or(Some(Vote::not_held())),
                },
            }
        }
        refusal.unwrap_or(Vote::granted())
    }

    /// A page of the locks with this prefix.
    pub(crate) fn list(&self, prefix: &str, from: Option<&Cursor>, now: ServerTime) -> LockPage {
        let after =
            from.and_then(|cursor| Resource::new(str::from_utf8(cursor.as_bytes()).ok()?).ok());
        let range = (
            after.as_ref().map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let held = self.keys.range::<Resource, _>(range).map(|(name, _)| name);
        let names: BTreeSet<_> = held
            .take(PAGE)
            .chain(self.queues.reserved(range).take(PAGE))
            .collect();
        // Keys with other prefixes also count towards the page size, as with `SCAN`.
        let seen: Vec<_> = names.into_iter().take(PAGE).collect();
        let next = seen
            .get(PAGE - 1)
            .map(|last| Cursor::new(last.as_str().as_bytes()));
        let matching = seen
            .into_iter()
            .filter(|name| name.as_str().starts_with(prefix));
        let locks = matching.filter_map(|resource| {
            let (token, remaining) = match self.inspect(resource, now) {
                KeyState::Held {
                    token, remaining, ..
                } => (Some(token), remaining),
                KeyState::Reserved(_) => (None, None),
                _ => return None,
            };
            Some(
                LockEntry::new(resource.clone(), token, remaining)
                    .with_waiting(self.queues.tickets(resource, now).count()),
            )
        });
        LockPage::new(locks.collect(), next)
    }

    /// Deletes the key, whichever token it has, and returns the token. Also deletes the queue.
    pub(crate) fn reset(&mut self, resource: &Resource, now: ServerTime) -> Option<Token> {
        self.queues.remove(resource);
        self.entry(resource, now)?;
        self.keys.remove(resource).map(|entry| entry.token)
    }

    pub(crate) fn inspect(&self, resource: &Resource, now: ServerTime) -> KeyState {
        match self.entry(resource, now) {
            Some(entry) => KeyState::held(entry.token.clone(), Some(entry.remaining(now))),
            None => match self.queues.reservation(resource, now) {
                Some(reservation) => KeyState::Reserved(reservation.ticket),
                None => KeyState::Free,
            },
        }
    }

    /// Removes expired keys and queues, and the counters of free resources, if the store has
    /// doubled since the last sweep.
    ///
    /// So memory is proportional to the most locks that were held at once, and an acquire pays a
    /// constant share of the work.
    fn sweep(&mut self, now: ServerTime) {
        if self.keys.len() + self.fences.len() + self.queues.len() > SMALL.max(2 * self.kept) {
            self.keys.retain(|_, key| key.exists(now));
            self.fences
                .retain(|resource| self.keys.contains_key(resource));
            self.queues.remove_expired(now);
            self.kept = self.keys.len() + self.fences.len() + self.queues.len();
        }
    }

    /// Returns a refusal for the first resource that another client holds or has reserved, if any.
    fn refusal(
        &self,
        resources: &ResourceSet,
        token: &Token,
        ticket: Option<Ticket>,
        now: ServerTime,
    ) -> Option<Vote> {
        resources
            .iter()
            .find_map(|resource| self.refusal_of(resource, token, ticket, now))
    }

    /// Returns a refusal if another client holds or has reserved this resource.
    fn refusal_of(
        &self,
        resource: &Resource,
        token: &Token,
        ticket: Option<Ticket>,
        now: ServerTime,
    ) -> Option<Vote> {
        match self.entry(resource, now) {
            Some(entry) if entry.token == *token => None,
            Some(entry) => Some(entry.refusal(now)),
            None => self.reserved(resource, ticket, now),
        }
    }

    /// Returns a refusal if the resource has a reservation that this ticket cannot claim.
    fn reserved(
        &self,
        resource: &Resource,
        ticket: Option<Ticket>,
        now: ServerTime,
    ) -> Option<Vote> {
        let reservation = self.queues.reservation(resource, now)?;
        let remaining = Duration::from_millis(reservation.expires - now.millis());
        let may_claim = ticket.is_some_and(|ticket| ticket <= reservation.ticket);
        (!may_claim).then(|| Vote::held_by(reservation.ticket.fingerprint(), Some(remaining)))
    }

    fn entry(&self, resource: &Resource, now: ServerTime) -> Option<&StoredKey> {
        self.keys.get(resource).filter(|entry| entry.exists(now))
    }
}

impl StoredKey {
    const fn exists(&self, now: ServerTime) -> bool {
        now.millis() <= self.expires
    }

    const fn remaining(&self, now: ServerTime) -> Duration {
        Duration::from_millis(self.expires.saturating_sub(now.millis()))
    }

    const fn end(&self) -> ServerTime {
        ServerTime::from_millis(self.expires.saturating_add(1))
    }

    fn refusal(&self, now: ServerTime) -> Vote {
        Vote::held_by(self.token.fingerprint(), Some(self.remaining(now)))
    }
}

/// How many keys one page scans. Kept small so that tests see several pages.
const PAGE: usize = 8;

/// A store with at most this many keys and counters is not swept.
const SMALL: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn resources() -> ResourceSet {
        Resource::new("r").unwrap().into()
    }

    fn token(name: &str) -> Token {
        Token::from_bytes(name.as_bytes()).unwrap()
    }

    fn ttl(millis: u64) -> Ttl {
        Ttl::new(Duration::from_millis(millis)).unwrap()
    }

    fn acquire(store: &mut Store, name: &str, millis: u64, nanos: u64) -> Vote {
        store.acquire(
            &resources(),
            &token(name),
            None,
            ttl(millis),
            ServerTime::from_nanos(nanos),
        )
    }

    #[test]
    fn a_key_exists_for_its_ttl_and_at_most_a_millisecond_longer() {
        for set in [0, 1, MS / 2, MS - 1] {
            let set = 7 * MS + set;
            let mut store = Store::default();
            acquire(&mut store, "a", 10, set);
            let exists = |store: &Store, at| store.keys(ServerTime::from_nanos(at)).count() == 1;
            assert!(exists(&store, set + 10 * MS), "gone before its TTL");
            assert!(!exists(&store, set + 11 * MS), "too late");
            let end = store.end(resources().first(), &token("a")).unwrap().nanos();
            assert!(exists(&store, end - 1) && !exists(&store, end));
        }
    }
}
