use std::{fmt, time::Duration};

use futures::future::{self, BoxFuture, Either};
use redlock_core::Capability;

use super::{
    Subject, admin, concurrency,
    context::{Context, RuleFailure, RuleResult},
    errors, fencing, identity, locks, multi_lock, notifications, quarantine, queue, subscriptions,
    turns,
};

/// A single requirement of the [`LockNode`](redlock_core::LockNode) contract.
#[derive(Clone, Copy)]
pub struct Rule {
    name: &'static str,
    /// The capabilities and scenarios that the rule requires, as spelled in a `lacking` list.
    pub(super) needs: &'static [&'static str],
    description: &'static str,
    check: for<'a> fn(&'a Context<'a>) -> BoxFuture<'a, RuleResult>,
}

/// The result of checking a [`Rule`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Finding {
    /// The node satisfies the rule.
    Holds,
    /// The node violates the rule. The string describes what it did instead.
    Broken(String),
    /// The rule can't be checked against this subject. The string explains why.
    NotApplicable(String),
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
        self.needs.iter().filter_map(|word| match *word {
            "multi_lock" => Some(Capability::MultiLock),
            "fencing" => Some(Capability::Fencing),
            "notifications" => Some(Capability::Notifications),
            "queue" => Some(Capability::Queue),
            "admin" => Some(Capability::Admin),
            _ => None,
        })
    }

    /// Returns `true` if an entry in the `lacking` list covers this rule, either by name or through
    /// one of its requirements.
    pub(super) fn is_meant_by(self, word: &str) -> bool {
        word == self.name || self.needs.contains(&word)
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rule").field(&self.name).finish()
    }
}

/// Checks a single rule. Use a fresh subject for each call.
///
/// The rule counts as broken if its check takes longer than five minutes on the subject's clock.
///
/// # Cancel safety
///
/// Dropping the future may leave locks behind on the subject's server.
pub async fn check(rule: Rule, subject: &dyn Subject) -> Finding {
    let check = async {
        let context = Context::new(subject).await;
        if let Some(missing) = rule
            .capabilities()
            .find(|needed| !context.node.info().supports(*needed))
        {
            return Err(RuleFailure::NotApplicable(format!(
                "the node does not support {missing:?}"
            )));
        }
        (rule.check)(&context).await
    };
    let runtime = subject.runtime();
    let timeout = runtime.sleep_until(runtime.now().after(TIMEOUT));
    match future::select(Box::pin(check), timeout).await {
        Either::Left((Ok(()), _)) => Finding::Holds,
        Either::Left((Err(RuleFailure::Violated(how)), _)) => Finding::Broken(how),
        Either::Left((Err(RuleFailure::NotApplicable(why)), _)) => Finding::NotApplicable(why),
        Either::Right(_) => Finding::Broken(format!("the check timed out after {TIMEOUT:?}.")),
    }
}

/// Passes the list of all rules, with their modules and requirements, to the macro `then`.
#[doc(hidden)]
#[macro_export]
macro_rules! conformance_rules {
    ({ $($then:tt)* } $input:tt) => {
        $($then)*! { $input
            a_free_resource_is_granted in locks []:
                "Acquiring a free resource succeeds.";
            a_repeated_acquire_is_granted in locks []:
                "Retrying an acquire with the holder's token succeeds, because the first response may have been lost.";
            a_repeated_acquire_keeps_the_expiry in locks []:
                "Retrying an acquire does not change the expiry.";
            an_acquire_of_a_held_lock_is_refused in locks []:
                "Acquiring a held lock with a different token is refused, and the holder keeps the lock.";
            a_refusal_contains_the_remaining_time in locks []:
                "A refusal includes the lock's remaining TTL.";
            a_lock_exists_for_its_whole_ttl in locks []:
                "A lock exists for at least its TTL.";
            a_ttl_is_never_rounded_down in locks []:
                "TTLs are never rounded down, even on a backend with one-second resolution.";
            a_small_extension_is_not_skipped in locks []:
                "An extension takes effect even if it adds less than a second.";
            a_lock_expires_after_its_ttl in locks []:
                "A lock expires unless it is extended.";
            the_longest_ttl_is_supported in locks []:
                "The maximum TTL is neither shortened nor truncated.";
            an_extension_lengthens_the_lock in locks []:
                "An extended lock lasts for at least the new TTL, whichever connection extended it.";
            an_extension_never_shortens_the_lock in locks []:
                "Extending with a shorter TTL succeeds but does not change the expiry.";
            an_extension_never_creates_a_lock in locks []:
                "Extending a free resource is refused as not held and does not create a key.";
            an_extension_needs_the_holders_token in locks []:
                "Extending with a different token is refused and does not change the expiry.";
            an_expired_lock_cannot_be_extended in locks []:
                "Extending an expired lock is refused as not held.";
            an_extension_adds_no_expiry in locks []:
                "Extending a lock that has no expiry succeeds without adding one.";
            a_released_lock_is_free in locks []:
                "After a release, the resource is free.";
            a_release_needs_the_holders_token in locks []:
                "Releasing with a different token is refused, and the holder keeps the lock.";
            a_release_of_a_free_lock_is_refused in locks []:
                "Releasing a free resource is refused as not held, rather than failing with an error.";
            a_second_release_is_refused in locks []:
                "Releasing a lock a second time is refused as not held.";
            an_inspection_returns_the_token in locks []:
                "`inspect` returns the holder's token or reports that the resource is free.";
            an_inspection_returns_the_remaining_time in locks []:
                "`inspect` returns the lock's remaining TTL.";
            several_resources_are_inspected_in_order in locks []:
                "`inspect_all` returns the state of each resource, in order.";
            an_inspection_changes_nothing in locks []:
                "`inspect` changes neither the holder nor the expiry.";
            one_of_many_concurrent_acquires_is_granted in concurrency []:
                "Exactly one of many concurrent acquires succeeds.";
            holders_take_turns in turns []:
                "After each release or expiry, exactly one racing thread gets the lock for its TTL, with a higher fencing counter.";
            one_of_two_concurrent_releases_is_granted in concurrency []:
                "Exactly one of two concurrent releases succeeds, and neither deletes the next holder's lock.";
            an_extension_during_a_release_changes_nothing in concurrency []:
                "An extension that races with a release does not affect the next holder's lock.";
            a_call_may_be_dropped_at_any_poll in concurrency []:
                "The node remains usable after a call is cancelled at any await point.";
            a_dropped_acquire_does_not_overtake_its_release in concurrency []:
                "A cancelled acquire is never executed after the release that follows it.";
            tokens_can_be_any_bytes in identity []:
                "Tokens may contain arbitrary bytes and are returned unchanged.";
            names_can_be_any_text in identity []:
                "Resource names may contain arbitrary text.";
            resources_are_independent in identity []:
                "Resources with similar names are independent.";
            no_credentials_are_shown in identity []:
                "Passwords never appear in the label, the `Debug` output or errors.";
            the_label_is_stable in identity []:
                "The label is non-empty and never changes.";
            all_nodes_of_a_store_have_the_same_locks in identity []:
                "All nodes connected to the same server see the same locks.";
            nodes_of_one_store_have_the_same_id in identity [server_id]:
                "Nodes connected to the same server report the same server ID.";
            nodes_of_different_stores_have_different_ids in identity [server_id]:
                "Nodes connected to different servers report different server IDs.";
            unsupported_requests_are_rejected in errors []:
                "Only requests for unsupported capabilities fail with `Unsupported`, and they have no effect.";
            a_key_of_other_data_is_never_changed in errors [other_data]:
                "A key that holds unrelated data is never modified or deleted.";
            a_key_of_other_data_is_an_error in errors [other_data]:
                "Requests fail if the key holds unrelated data.";
            an_unreachable_store_is_an_error in errors [outages]:
                "Requests fail if the server is unreachable.";
            errors_contain_the_label in errors [outages]:
                "Errors include the node's label.";
            lost_scripts_are_loaded_again in errors []:
                "Requests still succeed after the server loses its cached scripts.";
            a_closed_connection_is_replaced in errors []:
                "The node reconnects after its connection is closed.";
            a_release_with_notification_releases in notifications [notifications]:
                "A release with `notify` frees the lock like any other release.";
            a_release_notifies_subscribers in notifications [notifications]:
                "A release with `notify` notifies subscribers once, and names no ticket if the queue is empty.";
            a_refused_release_notifies_nobody in notifications [notifications]:
                "A refused release sends no notification.";
            a_silent_release_notifies_nobody in notifications [notifications]:
                "A release without `notify` sends no notification.";
            notifications_are_separate_for_each_resource in notifications [notifications]:
                "Only the released resource's subscribers are notified, whatever characters its name contains.";
            all_subscribers_are_notified in notifications [notifications]:
                "All subscribers are notified, including those on other connections.";
            a_release_of_several_resources_notifies_for_each in notifications [notifications multi_lock]:
                "A multi-resource release notifies the subscribers of each resource that it frees.";
            no_notification_is_missed_after_subscribe in subscriptions [notifications]:
                "No notification is missed once `subscribe` has returned.";
            dropping_a_stream_ends_its_subscription in subscriptions [notifications]:
                "Dropping a stream cancels its subscription.";
            dropping_a_stream_ends_no_other_subscription in subscriptions [notifications]:
                "Dropping a stream does not affect other subscriptions.";
            a_dropped_subscribe_leaves_no_subscription in subscriptions [notifications]:
                "Cancelling `subscribe` at any await point leaves no subscription behind.";
            a_slow_subscriber_gets_at_least_one_notification in subscriptions [notifications]:
                "A slow subscriber loses notifications but receives at least one, and does not block others.";
            a_stream_ends_with_its_connection in subscriptions [notifications]:
                "A stream ends when its connection closes.";
            subscribing_to_an_unreachable_store_is_an_error in subscriptions [notifications outages]:
                "Subscribing and releasing with `notify` fail if the server is unreachable.";
            each_new_holder_increases_the_counter in fencing [fencing]:
                "Each new holder gets a higher fencing counter.";
            a_repeated_acquire_keeps_the_counter in fencing [fencing]:
                "Retrying an acquire does not change the fencing counter.";
            a_refusal_contains_the_counter in fencing [fencing]:
                "A refusal includes the fencing counter.";
            the_counter_outlives_the_lock in fencing [fencing]:
                "The fencing counter survives both release and expiry.";
            a_new_counter_starts_from_the_clock in fencing [fencing]:
                "A new fencing counter starts from the current Unix time in microseconds.";
            the_counter_exceeds_the_requested_fence in fencing [fencing]:
                "An acquire raises the fencing counter above the request's `fence`.";
            a_fence_in_the_far_future_is_ignored in fencing [fencing]:
                "A requested `fence` that is more than a day ahead of the clock is ignored.";
            raise_fence_returns_the_counter in fencing [fencing]:
                "The holder can raise the fencing counter but never lower it, and the response includes the new value.";
            raise_fence_needs_the_holders_token in fencing [fencing]:
                "Raising the fencing counter is refused without the holder's token.";
            counters_are_raised_exactly_and_within_a_limit in fencing [fencing]:
                "A fencing counter can be raised to an exact value, up to three days ahead of the clock.";
            fenced_and_plain_locks_exclude_each_other in fencing [fencing]:
                "Fenced and unfenced locks on the same resource are mutually exclusive.";
            each_resource_has_its_own_counter in fencing [fencing]:
                "Each resource has its own fencing counter, which does not collide with any lock.";
            no_two_holders_have_the_same_fence in fencing [fencing]:
                "Concurrent acquires never get the same fencing token.";
            a_fenced_acquire_of_other_data_is_an_error in fencing [fencing other_data]:
                "Fenced requests fail if the key holds unrelated data, and leave it unchanged.";
            fencing_on_an_unreachable_store_is_an_error in fencing [fencing outages]:
                "Fenced requests fail if the server is unreachable.";
            a_list_contains_all_locks in admin [admin]:
                "`list` returns all locks with their tokens, and nothing else.";
            a_list_contains_the_locks_with_the_prefix in admin [admin]:
                "`list` returns the locks whose names start with the prefix, whatever characters it contains.";
            a_list_contains_no_counters in admin [admin fencing]:
                "`list` does not return fencing counters.";
            a_list_contains_no_other_data in admin [admin other_data]:
                "`list` does not return keys that hold unrelated data.";
            a_long_list_has_several_pages in admin [admin]:
                "A page contains at most 300 locks, and every lock appears on some page.";
            a_list_is_complete_while_other_locks_change in admin [admin]:
                "`list` returns every lock that exists throughout the scan, even while other locks change.";
            a_reset_deletes_the_lock_and_returns_the_token in admin [admin]:
                "`reset` deletes the lock regardless of who holds it, and returns the holder's token.";
            after_a_reset_the_old_token_is_refused in admin [admin]:
                "After `reset`, the former holder's requests are refused as not held.";
            a_reset_notifies_subscribers in admin [admin notifications]:
                "`reset` notifies subscribers.";
            a_reset_of_other_data_is_an_error in admin [admin other_data]:
                "`reset` fails if the key holds unrelated data, and leaves it unchanged.";
            listing_an_unreachable_store_is_an_error in admin [admin outages]:
                "`list` and `reset` fail if the server is unreachable.";
            a_release_reserves_the_lock_for_the_smallest_ticket in queue [queue]:
                "A release reserves the lock for the lowest ticket, regardless of arrival order, and announces that ticket.";
            all_waiters_are_notified_after_a_throttle_interval in queue [queue notifications]:
                "Once the throttle interval has elapsed, the next handoff is broadcast to all subscribers.";
            a_reservation_is_not_a_lock in queue [queue]:
                "A reserved resource has no holder, but other clients cannot acquire it.";
            a_refusal_contains_the_highest_number in queue [queue]:
                "A refusal includes the highest ticket number across the queue and the reservation.";
            a_claim_gets_the_whole_ttl in queue [queue]:
                "Claiming a reservation sets the key with the full TTL.";
            a_claim_increments_the_counter in queue [queue fencing]:
                "Claiming a reservation increases the fencing counter.";
            a_smaller_ticket_takes_over_a_reservation in queue [queue]:
                "A lower ticket can claim a reservation, which returns the displaced ticket to the queue.";
            an_expired_reservation_clears_the_queue in queue [queue]:
                "An unclaimed reservation expires, after which the next acquire with a ticket clears the queue.";
            leaving_passes_the_reservation_on in queue [queue]:
                "`leave_queue` removes a ticket and passes its reservation to the next waiter.";
            a_release_with_a_ticket_puts_it_back in queue [queue]:
                "A release that carries a ticket enqueues it before handing off the lock.";
            a_full_queue_keeps_the_smallest_tickets in queue [queue]:
                "A full queue keeps the lowest 1,024 tickets.";
            a_ticket_waits_for_each_of_several_resources in queue [queue multi_lock]:
                "A multi-resource ticket joins each queue and keeps its reservations until all the resources are free.";
            a_reset_clears_the_queue in queue [queue admin]:
                "`list` counts the tickets and includes reservations, and `reset` deletes both.";
            nothing_is_granted_in_quarantine in quarantine [quarantine]:
                "During a quarantine, an acquire fails with an error that includes the remaining time.";
            a_ttl_longer_than_the_quarantine_is_rejected in quarantine [quarantine]:
                "A TTL that exceeds the quarantine's `max_ttl` is rejected as `Misconfigured`.";
            several_resources_are_acquired_together in multi_lock [multi_lock]:
                "After a multi-resource acquire, the token holds every resource.";
            several_resources_are_acquired_all_or_none in multi_lock [multi_lock]:
                "If another token holds any of the requested resources, none of them is acquired.";
            a_repeated_acquire_of_several_keeps_their_expiry in multi_lock [multi_lock]:
                "Resources that the token already holds keep their expiry, and the rest are acquired.";
            an_extension_lengthens_all_resources in multi_lock [multi_lock]:
                "A multi-resource extension extends every resource and never shortens any.";
            several_resources_are_extended_all_or_none in multi_lock [multi_lock]:
                "Unless the token holds all of the resources, none of them is extended.";
            a_release_of_several_frees_those_that_are_held in multi_lock [multi_lock]:
                "A release frees the resources that the token holds, but is only granted if it held all of them.";
            locks_with_a_common_resource_exclude_each_other in multi_lock [multi_lock]:
                "At most one token holds a resource at any time, whether alone or as part of a set.";
            names_of_several_resources_are_kept_apart in multi_lock [multi_lock]:
                "Resource sets stay distinct even if their concatenated names are equal.";
            other_data_among_several_resources_is_an_error in multi_lock [multi_lock other_data]:
                "Multi-resource requests fail if any key holds unrelated data, and leave that key unchanged.";
            a_dropped_acquire_of_several_does_not_overtake_its_release in multi_lock [multi_lock]:
                "A cancelled multi-resource acquire is never executed after the release that follows it.";
            several_resources_on_an_unreachable_store_are_an_error in multi_lock [multi_lock outages]:
                "Multi-resource requests fail if the server is unreachable.";
        }
    };
}

macro_rules! table {
    ({} $($name:ident in $module:ident [$($need:ident)*]: $description:literal;)*) => {
        impl Rule {
            /// Every rule in the suite.
            pub const ALL: &'static [Self] = &[$(Self {
                name: stringify!($name),
                needs: &[$(stringify!($need)),*],
                description: $description,
                check: |context| Box::pin($module::$name(context)),
            }),*];
        }
    };
}

crate::conformance_rules! { { table } {} }

/// An upper bound on the time that any check takes against a working node. The longest makes over
/// 2,000 sequential round trips, which can take minutes on an overloaded machine.
const TIMEOUT: Duration = Duration::from_secs(300);
