//! The fence counters of one node, which outlive its keys.

use std::{collections::BTreeMap, time::Duration};

use redlock_core::{Fence, Resource};

use crate::clock::ServerTime;

/// A counter for each resource that was locked with a fence. It never decreases.
#[derive(Debug, Default)]
pub(crate) struct FenceCounters {
    counters: BTreeMap<Resource, Counter>,
    /// The largest counter that was dropped to save memory. No new counter starts below it.
    floor: Fence,
    /// How long an unused counter is kept; forever if `None`.
    pub(crate) retention: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Counter {
    value: Fence,
    /// When it was last used, in milliseconds.
    used: u64,
}

impl FenceCounters {
    pub(crate) fn remove(&mut self, resource: &Resource) {
        self.counters.remove(resource);
    }

    pub(super) fn clear(&mut self) {
        self.counters.clear();
        self.floor = Fence::default();
    }

    pub(super) fn len(&self) -> usize {
        self.counters.len()
    }

    /// Drops the counters of the resources that are not held. Their next values are still larger
    /// than their last.
    pub(super) fn retain(&mut self, is_held: impl Fn(&Resource) -> bool) {
        self.counters.retain(|resource, counter| {
            let is_kept = is_held(resource);
            if !is_kept {
                self.floor = self.floor.max(counter.value);
            }
            is_kept
        });
    }

    /// The counter of a resource whose key exists. Such a counter does not expire.
    pub(super) fn stored(&self, resource: &Resource) -> Option<Fence> {
        self.counters.get(resource).map(|counter| counter.value)
    }

    /// The counter of a free resource, unless its retention period has passed.
    pub(super) fn retained(&self, resource: &Resource, now: ServerTime) -> Option<Fence> {
        let counter = self.counters.get(resource)?;
        let unused = Duration::from_millis(now.millis().saturating_sub(counter.used));
        let is_kept = self.retention.is_none_or(|retention| unused <= retention);
        is_kept.then_some(counter.value)
    }

    /// Reads the counter of an existing key, and restarts its retention period.
    pub(super) fn touch(&mut self, resource: &Resource, now: ServerTime) -> Option<Fence> {
        let value = self.stored(resource)?;
        Some(self.set(resource, value, now))
    }

    /// Sets the counter to `max(counter, clock, fence) + 1` for a new key. On overflow, returns
    /// `None` and changes nothing.
    pub(super) fn increment(
        &mut self,
        resource: &Resource,
        fence: Fence,
        now: ServerTime,
    ) -> Option<Fence> {
        let last = self.retained(resource, now).unwrap_or(self.floor);
        let last = last.max(Fence::new(now.micros()));
        let last = if is_within(DAY, fence, now) {
            last.max(fence)
        } else {
            last
        };
        let next = Fence::new(last.get() + 1);
        if next == last {
            return None;
        }
        Some(self.set(resource, next, now))
    }

    /// Raises the counter of an existing key to at least `fence`.
    pub(super) fn raise(&mut self, resource: &Resource, fence: Fence, now: ServerTime) -> Fence {
        let last = self.stored(resource).unwrap_or(self.start(now));
        let value = if is_within(3 * DAY, fence, now) {
            last.max(fence)
        } else {
            last
        };
        self.set(resource, value, now)
    }

    /// Where a new counter starts: from the clock, or from the floor if that is larger.
    fn start(&self, now: ServerTime) -> Fence {
        Fence::new(now.micros()).max(self.floor)
    }

    fn set(&mut self, resource: &Resource, value: Fence, now: ServerTime) -> Fence {
        let used = now.millis();
        self.counters
            .insert(resource.clone(), Counter { value, used });
        value
    }
}

/// Whether this fence is at most `limit` microseconds ahead of the clock.
fn is_within(limit: u64, fence: Fence, now: ServerTime) -> bool {
    fence.get() <= now.micros().saturating_add(limit)
}

/// In microseconds.
const DAY: u64 = 24 * 3600 * 1_000_000;

#[cfg(test)]
mod tests {
    use redlock_core::{Refusal, Token, Ttl, Vote};

    use super::{super::Store, *};

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: u64 = 3600 * 1_000_000;

    fn resource() -> Resource {
        Resource::new("r").unwrap()
    }

    fn token(name: &str) -> Token {
        Token::from_bytes(name.as_bytes()).unwrap()
    }

    /// This many microseconds after a time in 2001.
    fn at(micros: u64) -> ServerTime {
        ServerTime::from_nanos((START + micros) * 1000)
    }

    /// Acquires with this fence, and returns the counter from the vote. The outer `None` means that
    /// the counter is exhausted.
    fn acquire(store: &mut Store, name: &str, fence: u64, now: u64) -> Option<Option<u64>> {
        let ttl = Ttl::new(SECOND).unwrap();
        let fence = Fence::new(fence);
        let vote = store.acquire_fenced(&resource(), &token(name), None, ttl, fence, at(now))?;
        let counter = match vote {
            Vote::Granted { counter, .. } => counter,
            Vote::Refused(Refusal::HeldByAnother { counter, .. }) => counter,
            other => panic!("{other:?}"),
        };
        Some(counter.map(Fence::get))
    }

    fn release(store: &mut Store, name: &str, now: u64) {
        let vote = store.release(&resource().into(), &token(name), at(now), |_| {});
        assert_eq!(vote, Vote::granted());
    }

    #[test]
    fn a_counter_follows_the_clock_with_each_new_key() {
        let mut store = Store::default();
        assert_eq!(acquire(&mut store, "a", 0, 5), Some(Some(START + 6)));
        assert_eq!(
            acquire(&mut store, "a", 0, 7),
            Some(Some(START + 6)),
            "the key exists"
        );
        assert_eq!(
            acquire(&mut store, "b", 0, 8),
            Some(Some(START + 6)),
            "a refusal has it too"
        );
        release(&mut store, "a", 9);
        assert_eq!(acquire(&mut store, "b", 0, 10), Some(Some(START + 11)));
        assert_eq!(
            acquire(&mut store, "c", 0, 2_000_000),
            Some(Some(START + 2_000_001)),
            "b has expired"
        );
    }

    #[test]
    fn a_larger_fence_raises_the_counter_unless_it_is_implausible() {
        let mut store = Store::default();
        assert_eq!(
            acquire(&mut store, "a", START + 100, 0),
            Some(Some(START + 101))
        );
        release(&mut store, "a", 0);
        assert_eq!(
            acquire(&mut store, "a", START + 50, 0),
            Some(Some(START + 102))
        );
        release(&mut store, "a", 0);
        assert_eq!(
            acquire(&mut store, "a", START + DAY + 1, 0),
            Some(Some(START + 103))
        );
        release(&mut store, "a", 0);
        assert_eq!(
            acquire(&mut store, "a", START + DAY, 0),
            Some(Some(START + DAY + 1))
        );
    }

    #[test]
    fn only_the_holder_raises_the_counter_and_never_lowers_it() {
        let mut store = Store::default();
        acquire(&mut store, "a", 0, 0).unwrap();
        let mut raise =
            |name: &str, to| store.raise_fence(&resource(), &token(name), Fence::new(to), at(0));
        let counted = |number| Vote::granted().with_fence(Fence::new(number));
        assert_eq!(raise("a", START + 7), counted(START + 7));
        assert_eq!(raise("a", START + 3), counted(START + 7));
        assert!(matches!(
            raise("b", START + 9),
            Vote::Refused(Refusal::HeldByAnother { .. })
        ));
        assert_eq!(
            raise("a", 0),
            counted(START + 7),
            "the refused request changed nothing"
        );
        release(&mut store, "a", 0);
        let vote = store.raise_fence(&resource(), &token("a"), Fence::new(START + 9), at(0));
        assert_eq!(vote, Vote::not_held());
    }

    #[test]
    fn an_unused_counter_is_kept_for_its_retention() {
        let mut store = Store::default();
        store.fences.retention = Some(Duration::from_secs(3600));
        acquire(&mut store, "a", START + DAY, 0).unwrap();
        release(&mut store, "a", 0);
        assert_eq!(
            acquire(&mut store, "a", 0, HOUR),
            Some(Some(START + DAY + 2))
        );
        release(&mut store, "a", HOUR);
        assert_eq!(
            store.counter(&resource(), at(2 * HOUR)),
            Some(Fence::new(START + DAY + 2))
        );
        assert_eq!(store.counter(&resource(), at(2 * HOUR + 1000)), None);
        let restarted = acquire(&mut store, "a", 0, 2 * HOUR + 1000);
        assert_eq!(restarted, Some(Some(START + 2 * HOUR + 1001)));
    }

    #[test]
    fn a_counter_does_not_expire_while_its_key_exists() {
        let mut store = Store::default();
        store.fences.retention = Some(Duration::ZERO);
        let first = acquire(&mut store, "a", 0, 0).unwrap().map(Fence::new);
        assert_eq!(store.counter(&resource(), at(900_000)), first);
    }

    #[test]
    fn a_counter_that_was_lost_while_its_key_exists_starts_again_when_it_is_raised() {
        let mut store = Store::default();
        acquire(&mut store, "a", 0, 0).unwrap();
        store.fences.remove(&resource());
        assert_eq!(acquire(&mut store, "a", 0, 1), Some(None));
        let vote = store.raise_fence(&resource(), &token("a"), Fence::new(9), at(2));
        assert_eq!(
            vote,
            Vote::granted().with_fence(Fence::new(START + 2)),
            "it starts from the clock"
        );
    }

    #[test]
    fn an_exhausted_counter_grants_nothing() {
        let mut store = Store::default();
        acquire(&mut store, "a", 0, 0).unwrap();
        store.fences.set(&resource(), Fence::MAX, at(0));
        release(&mut store, "a", 0);
        assert_eq!(acquire(&mut store, "b", 0, 0), None);
        assert_eq!(store.keys(at(0)).count(), 0);
    }

    /// In microseconds.
    const START: u64 = 1_000_000_000_000_000;
}
