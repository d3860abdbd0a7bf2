//! Property tests that feed the protocol rules arbitrary inputs, in any order and at any time. The
//! rules must uphold the lock's invariants and never panic or overflow.

use std::time::Duration;

use proptest::{collection::vec, prelude::*, test_runner::TestCaseResult};
use redlock_core::rules::{
    Attempt, AttemptProgress, Drift, Extension, ExtensionStep, HeldLock, LockEnd, Quorum,
    ReleaseRetry, Renewal, RoundOutcome, Timing,
};
use redlock_core::{Delivery, Failure, FailureKind, Fence, Moment, NodeResponse, Ttl, Vote};

proptest! {
    #[test]
    fn lock_invariants_hold_for_arbitrary_events(
        nodes in 1_usize..6,
        fenced: bool,
        ttl in ttls(),
        grace in durations(),
        max_hold in durations(),
        start in moments(),
        events in vec((events(), 0_u64..2_000_000_000), 0..60),
    ) {
        let quorum = Quorum::new(nodes).expect("at least one node");
        let timing = Timing::new(Drift::default()).grace(grace).max_hold(max_hold);
        let attempt = Attempt::start(quorum, ttl, timing, start);
        let mut client = Client {
            now: start,
            quorum,
            timing,
            max_hold_deadline: start.saturating_add(max_hold),
            attempt: if fenced { attempt.fenced() } else { attempt },
            fenced,
            failure: None,
            lock: None,
        };
        for (event, nanos_later) in events {
            client.now = client.now.saturating_add(Duration::from_nanos(nanos_later));
            client.handle(event)?;
        }
    }

    #[test]
    fn renewal_leaves_time_for_nodes_to_respond(
        ttl in ttls(),
        renewal in prop_oneof![
            Just(Renewal::default()),
            Just(Renewal::off()),
            durations().prop_map(Renewal::every),
        ],
        (factor, constant, grace) in (0.0..1.0_f64, durations(), durations()),
        node_timeout in durations(),
        now in moments(),
        random in prop_oneof![Just(0), any::<u32>(), Just(u32::MAX)],
    ) {
        let drift = Drift::new(factor, constant).expect("a factor below 1");
        let timing = Timing::new(drift).grace(grace);
        let validity = timing.validity(ttl);
        prop_assert!(timing.max_key_lifetime(ttl) >= timing.key_ttl(ttl).get());
        prop_assert!(timing.key_ttl(ttl) >= ttl && validity <= ttl.get());
        let Ok(Some(schedule)) = renewal.schedule(ttl, timing, node_timeout) else {
            prop_assert_ne!(renewal, Renewal::default(), "the default should always be valid");
            return Ok(());
        };
        let next = schedule.next(now, random);
        let retry = schedule.retry_after_failure(now, random);
        prop_assert!(retry <= now.saturating_add(Duration::from_secs(1)));
        // Skip this check near the clock's maximum, where time cannot advance any further.
        if now.since_origin() < Moment::from_duration(Duration::MAX).since_origin() / 2 {
            prop_assert!(next >= now && retry >= now);
            // The builder requires the node timeout to be shorter than the validity.
            if node_timeout < validity {
                prop_assert!(next.saturating_add(node_timeout) <= now.saturating_add(validity));
            }
        }
    }

    #[test]
    fn release_retries_are_bounded(responses in vec(responses(), 200), deadline in any::<u64>()) {
        let deadline = Moment::from_duration(Duration::from_nanos(deadline));
        let mut now = deadline.saturating_sub(Duration::from_secs(30));
        let mut retry = ReleaseRetry::new(now, deadline);
        let mut retries = 0;
        for response in responses {
            let Some(next) = retry.on_response(response, now) else { break };
            prop_assert!(next > now && next < deadline);
            now = next;
            retries += 1;
        }
        prop_assert!(retries < 40);
    }
}

/// An input to an attempt or to the lock it acquired.
#[derive(Clone, Debug)]
enum Event {
    Responded(usize, NodeResponse),
    FenceRaised(usize, NodeResponse),
    TimedOut,
    Extend(Ttl),
    ExtensionResponded(usize, NodeResponse),
    ExtensionTimedOut,
    ExtensionLate(usize, NodeResponse),
    RestoreKey,
    Expire(Duration),
    Detach,
    Finish,
}

/// A client that makes one attempt.
struct Client {
    now: Moment,
    quorum: Quorum,
    timing: Timing,
    max_hold_deadline: Moment,
    attempt: Attempt,
    fenced: bool,
    /// The attempt's first failure, which must never change.
    failure: Option<RoundOutcome>,
    lock: Option<Lock>,
}

struct Lock {
    held: HeldLock,
    extension: Option<(Extension, Ttl)>,
    has_ended: bool,
}

impl Client {
    fn handle(&mut self, event: Event) -> TestCaseResult {
        match &mut self.lock {
            Some(lock) => {
                lock.handle(event, self.timing, self.now)?;
                prop_assert!(
                    lock.held.valid_until() <= self.max_hold_deadline,
                    "maximum hold time exceeded"
                );
                Ok(())
            }
            None => self.handle_before_grant(event),
        }
    }

    fn handle_before_grant(&mut self, event: Event) -> TestCaseResult {
        let progress = match event {
            Event::Responded(node, response) => self.attempt.on_response(node, response, self.now),
            Event::FenceRaised(node, response) => {
                self.attempt.on_raise_response(node, response, self.now)
            }
            Event::TimedOut => {
                let progress = self.attempt.on_timeout(self.now);
                prop_assert!(
                    matches!(
                        progress,
                        AttemptProgress::Granted(_) | AttemptProgress::Failed(_)
                    ),
                    "undecided after the timeout: {progress:?}"
                );
                progress
            }
            _ => {
                let cleanup = self.attempt.abort();
                let both = cleanup
                    .release_now
                    .intersection(cleanup.release_after_response);
                prop_assert!(both.is_empty(), "released twice: {cleanup:?}");
                return Ok(());
            }
        };
        if let AttemptProgress::Failed(failure) = progress {
            prop_assert_eq!(failure, *self.failure.get_or_insert(failure));
            return Ok(());
        }
        prop_assert_eq!(self.failure, None, "a failed attempt made progress");
        match progress {
            AttemptProgress::RaiseFence(nodes, _) => {
                prop_assert!(self.fenced && !nodes.is_empty());
            }
            AttemptProgress::Granted(held) => {
                // Unlike the builder, this test allows a maximum hold time below the TTL, so it may
                // already have elapsed.
                let is_at_max_hold = held.valid_until() >= self.max_hold_deadline;
                prop_assert!(
                    held.is_valid(self.now) || is_at_max_hold,
                    "granted too late"
                );
                prop_assert!(held.confirmed().len() >= self.quorum.majority());
                prop_assert_eq!(held.fence().is_some(), self.fenced);
                self.lock = Some(Lock {
                    held,
                    extension: None,
                    has_ended: false,
                });
            }
            AttemptProgress::Undecided | AttemptProgress::Failed(_) => {}
        }
        Ok(())
    }
}

impl Lock {
    fn handle(&mut self, event: Event, timing: Timing, now: Moment) -> TestCaseResult {
        let Self {
            held,
            extension,
            has_ended,
        } = self;
        let valid_until = held.valid_until();
        match event {
            Event::Responded(node, response) => {
                held.on_late_response(node, response);
                prop_assert_eq!(held.valid_until(), valid_until);
            }
            Event::Extend(ttl) => match held.extend(ttl, now) {
                Ok(started) => *extension = Some((started, ttl)),
                Err(_) => *has_ended = true,
            },
            Event::ExtensionResponded(node, response) => {
                let was_valid = held.is_valid(now);
                if let Some((extension, _)) = extension {
                    match held.on_extension_response(extension, node, response, now) {
                        ExtensionStep::Extended(until) => {
                            prop_assert!(until >= valid_until && (was_valid || now >= valid_until));
                        }
                        ExtensionStep::Lost(_) => *has_ended = true,
                        _ => prop_assert_eq!(held.valid_until(), valid_until),
                    }
                }
            }
            Event::ExtensionTimedOut => {
                if let Some((extension, _)) = extension
                    && let ExtensionStep::Lost(_) = held.on_extension_timeout(extension, now)
                {
                    *has_ended = true;
                }
            }
            Event::ExtensionLate(node, response) => {
                if let Some((extension, _)) = extension
                    && held
                        .on_late_extension_response(extension, node, response, now)
                        .is_some()
                {
                    *has_ended = true;
                }
            }
            Event::RestoreKey => {
                let confirmed = held.confirmed();
                if let Some((extension, ttl)) = extension
                    && let Some(restore) = held.restore_key(extension, now)
                {
                    let missing = extension.responses().refused();
                    prop_assert!(held.is_valid(now), "restored an invalid lock's key");
                    let max_ttl = timing.key_ttl(*ttl).get().max(held.remaining(now));
                    prop_assert!(restore.ttl.get() <= max_ttl);
                    prop_assert!(restore.nodes.difference(missing).is_empty());
                    prop_assert!(restore.nodes.difference(held.pending()).is_empty());
                    prop_assert_eq!(held.restore_key(extension, now), None);
                }
                prop_assert_eq!(
                    held.confirmed(),
                    confirmed,
                    "restored key counted as a vote"
                );
                prop_assert_eq!(held.valid_until(), valid_until);
            }
            Event::Expire(lead) => {
                let end = held.end();
                let has_expired = now.saturating_add(lead) >= valid_until;
                if held.expire(now, lead).is_some() {
                    *has_ended = true;
                    prop_assert!(end.is_none() && has_expired);
                    prop_assert!(matches!(held.end(), Some(LockEnd::Lost(_))));
                } else {
                    prop_assert!(end.is_some() || !has_expired);
                }
            }
            Event::Detach => {
                held.detach();
                *has_ended = true;
            }
            Event::Finish => {
                held.finish();
                *has_ended = true;
                prop_assert_eq!(held.finish(), None);
            }
            Event::FenceRaised(..) | Event::TimedOut => {}
        }
        prop_assert_eq!(held.is_valid(now), !held.remaining(now).is_zero());
        prop_assert!(
            !(*has_ended && held.is_valid(now)),
            "a finished lock became valid again"
        );
        prop_assert!(!held.is_valid(held.valid_until()));
        Ok(())
    }
}

fn events() -> impl Strategy<Value = Event> {
    // Some of these node indices are deliberately out of range.
    let node = 0..6_usize;
    let any_node = 0..70_usize;
    prop_oneof![
        8 => (node.clone(), responses())
            .prop_map(|(node, response)| Event::Responded(node, response)),
        4 => (any_node.clone(), responses())
            .prop_map(|(node, response)| Event::FenceRaised(node, response)),
        8 => (node.clone(), responses())
            .prop_map(|(node, response)| Event::ExtensionResponded(node, response)),
        1 => (any_node, responses())
            .prop_map(|(node, response)| Event::ExtensionLate(node, response)),
        2 => ttls().prop_map(Event::Extend),
        1 => Just(Event::TimedOut),
        1 => Just(Event::ExtensionTimedOut),
        2 => Just(Event::RestoreKey),
        1 => durations().prop_map(Event::Expire),
        1 => Just(Event::Detach),
        1 => Just(Event::Finish),
    ]
}

fn responses() -> impl Strategy<Value = NodeResponse> {
    let kinds = prop_oneof![Just(FailureKind::TimedOut), Just(FailureKind::Closed)];
    let deliveries = prop_oneof![
        Just(Delivery::NotSent),
        Just(Delivery::Unknown),
        Just(Delivery::Refused)
    ];
    let counters = prop_oneof![0..3_u64, any::<u64>()].prop_map(Fence::new);
    prop_oneof![
        1 => Just(NodeResponse::Pending),
        4 => Just(NodeResponse::Vote(Vote::granted())),
        4 => counters.prop_map(|counter| NodeResponse::Vote(Vote::granted().with_fence(counter))),
        2 => Just(NodeResponse::Vote(Vote::not_held())),
        1 => any::<Option<Duration>>()
            .prop_map(|remaining| NodeResponse::Vote(Vote::held_by_another(remaining))),
        2 => (kinds, deliveries)
            .prop_map(|(kind, delivery)| NodeResponse::Failed(Failure::new(kind, delivery))),
    ]
}

fn ttls() -> impl Strategy<Value = Ttl> {
    prop_oneof![1_u64..5_000, Just(Ttl::MAX.as_millis())]
        .prop_map(|millis| Ttl::new(Duration::from_millis(millis)).expect("a valid TTL"))
}

/// Generates zero, typical durations and `Duration::MAX`.
fn durations() -> impl Strategy<Value = Duration> {
    prop_oneof![
        Just(Duration::ZERO),
        (1_u64..5_000_000_000).prop_map(Duration::from_nanos),
        Just(Duration::MAX),
    ]
}

/// Generates arbitrary moments, biased toward both extremes.
fn moments() -> impl Strategy<Value = Moment> {
    prop_oneof![Just(0), any::<u64>(), Just(u64::MAX)]
        .prop_map(|nanos| Moment::from_duration(Duration::from_nanos(nanos)))
}
