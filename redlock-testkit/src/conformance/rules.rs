use std::{fmt, time::Duration};

use futures::future::{self, BoxFuture, Either};
use redlock_core::Capability;

use super::{
    Subject, admin, concurrency,
    context::{Context, RuleFailure, RuleResult},
    errors, fencing, identity, locks, multi_lock, mutual_exclusion, notifications, quarantine,
    queue, subscriptions,
};

/// A single requirement of the [`LockNode`](redlock_core::LockNode) contract.
#[derive(Clone, Copy)]
pub struct Rule {
    name: &'static str,
    /// The capabilities and scenarios that the rule requires, as spelled in a `skip` list.
    pub(super) requirements: &'static [&'static str],
    description: &'static str,
    check: for<'a> fn(&'a Context<'a>) -> BoxFuture<'a, RuleResult>,
}

/// The result of checking a [`Rule`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The node satisfies the rule.
    Passed,
    /// The node violates the rule. The string describes what it did instead.
    Failed(String),
    /// The rule can't be checked against this subject. The string explains why.
    Skipped(String),
}

impl Rule {
    /// Returns the rule with the given name, or `None` if there is no such rule.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| rule.name == name)
    }

    /// Returns the rule's name, which is also the name of the test that checks it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Returns a human-readable description of what the rule requires.
    #[must_use]
    pub const fn description(self) -> &'static str {
        self.description
    }

    /// Returns the capabilities that a node must support for this rule to apply.
    fn capabilities(self) -> impl Iterator<Item = Capability> {
        self.requirements.iter().filter_map(|entry| match *entry {
            "multi_lock" => Some(Capability::MultiLock),
            "fencing" => Some(Capability::Fencing),
            "notifications" => Some(Capability::Notifications),
            "queue" => Some(Capability::Queue),
            "admin" => Some(Capability::Admin),
            _ => None,
        })
    }

    /// Returns `true` if an entry in the `skip` list covers this rule, either by name or through
    /// one of its requirements.
    pub(super) fn matches(self, entry: &str) -> bool {
        entry == self.name || self.requirements.contains(&entry)
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rule").field(&self.name).finish()
    }
}

/// Checks a single rule. Use a fresh subject for each call.
///
/// The rule fails if its check takes longer than five minutes on the subject's clock.
///
/// # Cancel safety
///
/// Dropping the future may leave locks behind on the subject's server.
pub async fn check(rule: Rule, subject: &dyn Subject) -> Outcome {
    let check = async {
        let context = Context::new(subject).await;
        if let Some(missing) = rule
            .capabilities()
            .find(|required| !context.node.info().supports(*required))
        {
            return Err(RuleFailure::Skipped(format!(
                "the node does not support {missing:?}"
            )));
        }
        (rule.check)(&context).await
    };
    let runtime = subject.runtime();
    let timeout = runtime.sleep_until(runtime.now().saturating_add(CHECK_TIMEOUT));
    match future::select(Box::pin(check), timeout).await {
        Either::Left((Ok(()), _)) => Outcome::Passed,
        Either::Left((Err(RuleFailure::Violated(violation)), _)) => Outcome::Failed(violation),
        Either::Left((Err(RuleFailure::Skipped(reason)), _)) => Outcome::Skipped(reason),
        Either::Right(_) => {
            Outcome::Failed(format!("the check timed out after {CHECK_TIMEOUT:?}."))
        }
    }
}

/// Passes the list of all rules, with their modules and requirements, to the macro `then`.
#[doc(hidden)]
#[macro_export]
macro_rules! conformance_rules {
    ({ $($then:tt)* } $input:tt) => {
        $($then)*! { $input
            acquire_grants_free_resource in locks []:
                "Acquiring a free resource succeeds.";
            retried_acquire_is_granted in locks []:
                "Retrying an acquire with the holder's token succeeds, because the first response may have been lost.";
            retried_acquire_keeps_expiry in locks []:
                "Retrying an acquire does not change the expiry.";
            acquire_refuses_held_lock in locks []:
                "Acquiring a held lock with a different token is refused, and the holder keeps the lock.";
            refusal_includes_remaining_ttl in locks []:
                "A refusal includes the lock's remaining TTL.";
            lock_lasts_for_full_ttl in locks []:
                "A lock exists for at least its TTL.";
            ttl_is_never_rounded_down in locks []:
                "TTLs are never rounded down, even on a backend with one-second resolution.";
            subsecond_extension_takes_effect in locks []:
                "An extension takes effect even if it adds less than a second.";
            lock_expires_after_ttl in locks []:
                "A lock expires unless it is extended.";
            max_ttl_is_supported in locks []:
                "The maximum TTL is neither shortened nor truncated.";
            extend_postpones_expiry in locks []:
                "An extended lock lasts for at least the new TTL, whichever connection extended it.";
            extend_never_shortens_ttl in locks []:
                "Extending with a shorter TTL succeeds but does not change the expiry.";
            extend_never_creates_lock in locks []:
                "Extending a free resource is refused as not held and does not create a key.";
            extend_requires_holder_token in locks []:
                "Extending with a different token is refused and does not change the expiry.";
            extend_refuses_expired_lock in locks []:
                "Extending an expired lock is refused as not held.";
            extend_never_adds_expiry in locks []:
                "Extending a lock that has no expiry succeeds without adding one.";
            release_frees_lock in locks []:
                "After a release, the resource is free.";
            release_requires_holder_token in locks []:
                "Releasing with a different token is refused, and the holder keeps the lock.";
            release_refuses_free_resource in locks []:
                "Releasing a free resource is refused as not held, rather than failing with an error.";
            second_release_is_refused in locks []:
                "Releasing a lock a second time is refused as not held.";
            inspect_returns_token in locks []:
                "`inspect` returns the holder's token or reports that the resource is free.";
            inspect_returns_remaining_ttl in locks []:
                "`inspect` returns the lock's remaining TTL.";
            inspect_all_returns_multiple_resources_in_order in locks []:
                "`inspect_all` returns the state of each resource, in order.";
            inspect_has_no_side_effects in locks []:
                "`inspect` changes neither the holder nor the expiry.";
            concurrent_acquires_have_one_winner in concurrency []:
                "Exactly one of many concurrent acquires succeeds.";
            racing_holders_never_overlap in mutual_exclusion []:
                "After each release or expiry, exactly one racing thread gets the lock for its TTL, with a higher fencing counter.";
            concurrent_releases_have_one_winner in concurrency []:
                "Exactly one of two concurrent releases succeeds, and neither deletes the next holder's lock.";
            racing_extend_does_not_affect_next_holder in concurrency []:
                "An extension that races with a release does not affect the next holder's lock.";
            calls_are_cancel_safe in concurrency []:
                "The node remains usable after a call is cancelled at any await point.";
            cancelled_acquire_never_runs_after_release in concurrency []:
                "A cancelled acquire is never executed after the release that follows it.";
            tokens_can_be_any_bytes in identity []:
                "Tokens may contain arbitrary bytes and are returned unchanged.";
            names_can_be_any_text in identity []:
                "Resource names may contain arbitrary text.";
            resources_are_independent in identity []:
                "Resources with similar names are independent.";
            credentials_are_redacted in identity []:
                "Passwords never appear in the label, the `Debug` output or errors.";
            label_is_stable in identity []:
                "The label is non-empty and never changes.";
            nodes_on_same_server_share_locks in identity []:
                "All nodes connected to the same server see the same locks.";
            nodes_on_same_server_share_id in identity [server_id]:
                "Nodes connected to the same server report the same server ID.";
            server_ids_are_unique in identity [server_id]:
                "Nodes connected to different servers report different server IDs.";
            unsupported_requests_are_rejected in errors []:
                "Only requests for unsupported capabilities fail with `Unsupported`, and they have no effect.";
            unrelated_data_is_never_modified in errors [unrelated_data]:
                "A key that holds unrelated data is never modified or deleted.";
            requests_fail_on_unrelated_data in errors [unrelated_data]:
                "Requests fail if the key holds unrelated data.";
            requests_fail_when_unreachable in errors [outages]:
                "Requests fail if the server is unreachable.";
            errors_include_label in errors [outages]:
                "Errors include the node's label.";
            flushed_scripts_are_reloaded in errors []:
                "Requests still succeed after the server loses its cached scripts.";
            node_reconnects_after_disconnect in errors []:
                "The node reconnects after its connection is closed.";
            release_with_notify_frees_lock in notifications [notifications]:
                "A release with `notify` frees the lock like any other release.";
            release_notifies_subscribers in notifications [notifications]:
                "A release with `notify` notifies subscribers once, and names no ticket if the queue is empty.";
            refused_release_sends_no_notification in notifications [notifications]:
                "A refused release sends no notification.";
            release_without_notify_sends_no_notification in notifications [notifications]:
                "A release without `notify` sends no notification.";
            notifications_are_per_resource in notifications [notifications]:
                "Only the released resource's subscribers are notified, whatever characters its name contains.";
            all_subscribers_are_notified in notifications [notifications]:
                "All subscribers are notified, including those on other connections.";
            multi_lock_release_notifies_each_resource in notifications [notifications multi_lock]:
                "A multi-resource release notifies the subscribers of each resource that it frees.";
            no_notification_is_missed_after_subscribe in subscriptions [notifications]:
                "No notification is missed once `subscribe` has returned.";
            dropping_stream_unsubscribes in subscriptions [notifications]:
                "Dropping a stream cancels its subscription.";
            dropping_stream_keeps_other_subscriptions in subscriptions [notifications]:
                "Dropping a stream does not affect other subscriptions.";
            cancelled_subscribe_leaves_no_subscription in subscriptions [notifications]:
                "Cancelling `subscribe` at any await point leaves no subscription behind.";
            slow_subscriber_gets_at_least_one_notification in subscriptions [notifications]:
                "A slow subscriber loses notifications but receives at least one, and does not block others.";
            stream_ends_on_disconnect in subscriptions [notifications]:
                "A stream ends when its connection closes.";
            subscribe_fails_when_unreachable in subscriptions [notifications outages]:
                "Subscribing and releasing with `notify` fail if the server is unreachable.";
            counter_increases_with_each_holder in fencing [fencing]:
                "Each new holder gets a higher fencing counter.";
            retried_acquire_keeps_counter in fencing [fencing]:
                "Retrying an acquire does not change the fencing counter.";
            refusal_includes_counter in fencing [fencing]:
                "A refusal includes the fencing counter.";
            counter_outlives_lock in fencing [fencing]:
                "The fencing counter survives both release and expiry.";
            new_counter_starts_from_clock in fencing [fencing]:
                "A new fencing counter starts from the current Unix time in microseconds.";
            counter_exceeds_requested_fence in fencing [fencing]:
                "An acquire raises the fencing counter above the request's `fence`.";
            far_future_fence_is_ignored in fencing [fencing]:
                "A requested `fence` that is more than a day ahead of the clock is ignored.";
            raise_fence_returns_counter in fencing [fencing]:
                "The holder can raise the fencing counter but never lower it, and the response includes the new value.";
            raise_fence_requires_holder_token in fencing [fencing]:
                "Raising the fencing counter is refused without the holder's token.";
            raise_fence_is_exact_and_bounded in fencing [fencing]:
                "A fencing counter can be raised to an exact value, up to three days ahead of the clock.";
            fenced_and_unfenced_locks_are_mutually_exclusive in fencing [fencing]:
                "Fenced and unfenced locks on the same resource are mutually exclusive.";
            counters_are_per_resource in fencing [fencing]:
                "Each resource has its own fencing counter, which does not collide with any lock.";
            fencing_tokens_are_unique in fencing [fencing]:
                "Concurrent acquires never get the same fencing token.";
            fenced_requests_fail_on_unrelated_data in fencing [fencing unrelated_data]:
                "Fenced requests fail if the key holds unrelated data, and leave it unchanged.";
            fenced_requests_fail_when_unreachable in fencing [fencing outages]:
                "Fenced requests fail if the server is unreachable.";
            list_returns_all_locks in admin [admin]:
                "`list` returns all locks with their tokens, and nothing else.";
            list_filters_by_prefix in admin [admin]:
                "`list` returns the locks whose names start with the prefix, whatever characters it contains.";
            list_does_not_depend_on_collation in admin [admin]:
                "`list` finds names that collations order differently. A record store must return its keys in byte order.";
            list_excludes_counters in admin [admin fencing]:
                "`list` does not return fencing counters.";
            list_excludes_unrelated_data in admin [admin unrelated_data]:
                "`list` does not return keys that hold unrelated data.";
            long_list_spans_multiple_pages in admin [admin]:
                "A page contains at most 300 locks, and every lock appears on some page.";
            list_is_complete_despite_concurrent_changes in admin [admin]:
                "`list` returns every lock that exists throughout the scan, even while other locks change.";
            reset_deletes_lock_and_returns_token in admin [admin]:
                "`reset` deletes the lock regardless of who holds it, and returns the holder's token.";
            reset_invalidates_old_token in admin [admin]:
                "After `reset`, the former holder's requests are refused as not held.";
            reset_notifies_subscribers in admin [admin notifications]:
                "`reset` notifies subscribers.";
            reset_fails_on_unrelated_data in admin [admin unrelated_data]:
                "`reset` fails if the key holds unrelated data, and leaves it unchanged.";
            list_and_reset_fail_when_unreachable in admin [admin outages]:
                "`list` and `reset` fail if the server is unreachable.";
            release_reserves_lock_for_lowest_ticket in queue [queue]:
                "A release reserves the lock for the lowest ticket, regardless of arrival order, and announces that ticket.";
            handoff_is_broadcast_after_throttle_interval in queue [queue notifications]:
                "Once the throttle interval has elapsed, the next handoff is broadcast to all subscribers.";
            reservation_is_not_a_lock in queue [queue]:
                "A reserved resource has no holder, but other clients cannot acquire it.";
            refusal_includes_highest_ticket in queue [queue]:
                "A refusal includes the highest ticket number across the queue and the reservation.";
            claim_gets_full_ttl in queue [queue]:
                "Claiming a reservation sets the key with the full TTL.";
            claim_increases_counter in queue [queue fencing]:
                "Claiming a reservation increases the fencing counter.";
            lower_ticket_takes_over_reservation in queue [queue]:
                "A lower ticket can claim a reservation, which returns the displaced ticket to the queue.";
            expired_reservation_clears_queue in queue [queue]:
                "An unclaimed reservation expires, after which the next acquire with a ticket clears the queue.";
            leave_queue_hands_off_reservation in queue [queue]:
                "`leave_queue` removes a ticket and passes its reservation to the next waiter.";
            release_enqueues_its_ticket in queue [queue]:
                "A release that carries a ticket enqueues it before handing off the lock.";
            full_queue_keeps_lowest_tickets in queue [queue]:
                "A full queue keeps the lowest 1,024 tickets.";
            multi_lock_ticket_joins_each_queue in queue [queue multi_lock]:
                "A multi-resource ticket joins each queue and keeps its reservations until all the resources are free.";
            reset_clears_queue in queue [queue admin]:
                "`list` counts the tickets and includes reservations, and `reset` deletes both.";
            acquire_fails_during_quarantine in quarantine [quarantine]:
                "During a quarantine, an acquire fails with an error that includes the remaining time.";
            ttl_above_quarantine_limit_is_rejected in quarantine [quarantine]:
                "A TTL that exceeds the quarantine's `max_ttl` is rejected as `Misconfigured`.";
            multi_lock_acquires_every_resource in multi_lock [multi_lock]:
                "After a multi-resource acquire, the token holds every resource.";
            multi_lock_acquire_is_atomic in multi_lock [multi_lock]:
                "If another token holds any of the requested resources, none of them is acquired.";
            retried_multi_lock_acquire_keeps_expiry in multi_lock [multi_lock]:
                "Resources that the token already holds keep their expiry, and the rest are acquired.";
            multi_lock_extends_every_resource in multi_lock [multi_lock]:
                "A multi-resource extension extends every resource and never shortens any.";
            multi_lock_extend_is_atomic in multi_lock [multi_lock]:
                "Unless the token holds all of the resources, none of them is extended.";
            multi_lock_release_frees_held_resources in multi_lock [multi_lock]:
                "A release frees the resources that the token holds, but is only granted if it held all of them.";
            overlapping_multi_locks_are_mutually_exclusive in multi_lock [multi_lock]:
                "At most one token holds a resource at any time, whether alone or as part of a set.";
            multi_lock_names_do_not_collide in multi_lock [multi_lock]:
                "Resource sets stay distinct even if their concatenated names are equal.";
            multi_lock_fails_on_unrelated_data in multi_lock [multi_lock unrelated_data]:
                "Multi-resource requests fail if any key holds unrelated data, and leave that key unchanged.";
            cancelled_multi_lock_acquire_never_runs_after_release in multi_lock [multi_lock]:
                "A cancelled multi-resource acquire is never executed after the release that follows it.";
            multi_lock_fails_when_unreachable in multi_lock [multi_lock outages]:
                "Multi-resource requests fail if the server is unreachable.";
        }
    };
}

macro_rules! table {
    ({} $($name:ident in $module:ident [$($requirement:ident)*]: $description:literal;)*) => {
        impl Rule {
            /// Every rule in the suite.
            pub const ALL: &'static [Self] = &[$(Self {
                name: stringify!($name),
                requirements: &[$(stringify!($requirement)),*],
                description: $description,
                check: |context| Box::pin($module::$name(context)),
            }),*];
        }
    };
}

crate::conformance_rules! { { table } {} }

/// An upper bound on the time that any check takes against a working node. The longest makes over
/// 2,000 sequential round trips, which can take minutes on an overloaded machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
