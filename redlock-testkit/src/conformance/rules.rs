use std::{fmt, time::Duration};

use futures::future::{self, BoxFuture, Either};
use redlock_core::Capability;

use super::{
    Subject, admin, concurrency,
    context::{Context, RuleFailure, RuleResult},
    errors, fencing, identity, locks, multi_lock, notifications, quarantine, queue, subscriptions,
    turns,
};

/// One rule of the contract.
#[derive(Clone, Copy)]
pub struct Rule {
    name: &'static str,
    /// The features and situations that it needs, as words of a `lacking` list.
    pub(super) needs: &'static [&'static str],
    description: &'static str,
    check: for<'a> fn(&'a Context<'a>) -> BoxFuture<'a, RuleResult>,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Finding {
    /// The node follows the rule.
    Holds,
    /// The node breaks the rule. Contains what it did instead.
    Broken(String),
    /// The rule cannot be checked. Contains the reason.
    NotApplicable(String),
}

impl Rule {
    /// The rule with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| rule.name == name)
    }

    /// The name of the rule, and of the test that checks it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// The rule as a sentence.
    #[must_use]
    pub const fn description(self) -> &'static str {
        self.description
    }

    /// The features that a node needs for this rule.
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

    /// Whether an entry of the `lacking` list covers this rule, either by name or through a feature
    /// that the rule needs.
    pub(super) fn is_meant_by(self, word: &str) -> bool {
        word == self.name || self.needs.contains(&word)
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rule").field(&self.name).finish()
    }
}

/// Checks one rule. Use a new subject for each rule.
///
/// The rule counts as broken if its check takes longer than five minutes on the subject's clock.
///
/// # Cancel safety
///
/// If the future is dropped, the store may contain locks.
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
        Either::Right(_) => Finding::Broken(format!("the check has not ended after {TIMEOUT:?}.")),
    }
}

/// The list of all rules with their modules and what they need, which is passed to the macro `then`.
#[doc(hidden)]
#[macro_export]
macro_rules! conformance_rules {
    ({ $($then:tt)* } $input:tt) => {
        $($then)*! { $input
            a_free_resource_is_granted in locks []:
                "An acquire of a free resource is granted.";
            a_repeated_acquire_is_granted in locks []:
                "A repeated acquire with the holder's token is granted, because the first reply may be lost.";
            a_repeated_acquire_keeps_the_expiry in locks []:
                "A repeated acquire does not change the expiry.";
            an_acquire_of_a_held_lock_is_refused in locks []:
                "An acquire with another token is refused, and the holder keeps the lock.";
            a_refusal_contains_the_remaining_time in locks []:
                "A refusal contains the remaining time of the lock.";
            a_lock_exists_for_its_whole_ttl in locks []:
                "A lock exists for at least its TTL.";
            a_ttl_is_never_rounded_down in locks []:
                "No request rounds a TTL down, not even in a store that counts in seconds.";
            a_small_extension_is_not_skipped in locks []:
                "An extension that adds less than a second is executed too.";
            a_lock_expires_after_its_ttl in locks []:
                "A lock that is not extended expires.";
            the_longest_ttl_is_supported in locks []:
                "The longest TTL is neither shortened nor truncated.";
            an_extension_lengthens_the_lock in locks []:
                "After an extension by any node of the store, the lock exists for at least the new TTL.";
            an_extension_never_shortens_the_lock in locks []:
                "An extension with a shorter TTL is granted, and does not change the expiry.";
            an_extension_never_creates_a_lock in locks []:
                "The extension of a free resource is refused as not held, and creates no key.";
            an_extension_needs_the_holders_token in locks []:
                "An extension with another token is refused, and does not change the expiry.";
            an_expired_lock_cannot_be_extended in locks []:
                "The extension of an expired lock is refused as not held.";
            an_extension_adds_no_expiry in locks []:
                "The extension of a lock without expiry is granted, and the lock still does not expire.";
            a_released_lock_is_free in locks []:
                "After a release, the resource is free.";
            a_release_needs_the_holders_token in locks []:
                "A release with another token is refused, and the holder keeps the lock.";
            a_release_of_a_free_lock_is_refused in locks []:
                "The release of a free resource is refused as not held. It is not an error.";
            a_second_release_is_refused in locks []:
                "The second release of a lock is refused as not held.";
            an_inspection_returns_the_token in locks []:
                "An inspection returns the holder's token, or that the resource is free.";
            an_inspection_returns_the_remaining_time in locks []:
                "An inspection returns the remaining time of the lock.";
            several_resources_are_inspected_in_order in locks []:
                "`inspect_all` returns the state of each resource, in their order.";
            an_inspection_changes_nothing in locks []:
                "An inspection changes neither the holder nor the expiry.";
            one_of_many_concurrent_acquires_is_granted in concurrency []:
                "Of many acquires at the same time, exactly one is granted.";
            holders_take_turns in turns []:
                "After each release or expiry, one of several racing threads gets the lock for its TTL, with a larger fence counter.";
            one_of_two_concurrent_releases_is_granted in concurrency []:
                "Of two releases at the same time, one is granted, and none deletes the lock of the next holder.";
            an_extension_during_a_release_changes_nothing in concurrency []:
                "An extension during a release does not change the lock of the next holder.";
            a_call_may_be_dropped_at_any_poll in concurrency []:
                "The node works after the future of a call was dropped, at any poll.";
            a_dropped_acquire_does_not_overtake_its_release in concurrency []:
                "A release is executed after an earlier acquire whose future was dropped.";
            tokens_can_be_any_bytes in identity []:
                "Tokens are arbitrary bytes, and are returned unchanged.";
            names_can_be_any_text in identity []:
                "Names of resources are arbitrary text.";
            resources_are_independent in identity []:
                "Resources with similar names are independent.";
            no_credentials_are_shown in identity []:
                "Neither the label, nor the `Debug` output, nor an error contains a password.";
            the_label_is_stable in identity []:
                "The label is not empty, and never changes.";
            all_nodes_of_a_store_have_the_same_locks in identity []:
                "All nodes of a store see the same locks.";
            nodes_of_one_store_have_the_same_id in identity [server_id]:
                "Two nodes of one store have the same server id.";
            nodes_of_different_stores_have_different_ids in identity [server_id]:
                "Nodes of different stores have different server ids.";
            unsupported_requests_are_rejected in errors []:
                "Only requests of unsupported features fail with the kind `Unsupported`, and they change nothing.";
            a_key_of_other_data_is_never_changed in errors [other_data]:
                "A key that was not set by a lock is never changed or deleted.";
            a_key_of_other_data_is_an_error in errors [other_data]:
                "Requests for a key that was not set by a lock fail.";
            an_unreachable_store_is_an_error in errors [outages]:
                "If the store is unreachable, requests fail.";
            errors_contain_the_label in errors [outages]:
                "Errors contain the label of the node.";
            lost_scripts_are_loaded_again in errors []:
                "Requests succeed after the store has lost prepared scripts.";
            a_closed_connection_is_replaced in errors []:
                "The node reconnects when its connection was closed.";
            a_release_with_notification_releases in notifications [notifications]:
                "A release with `notify` releases like any other.";
            a_release_notifies_subscribers in notifications [notifications]:
                "A release with `notify` notifies subscribers once, and names its own holder or none.";
            a_refused_release_notifies_nobody in notifications [notifications]:
                "A refused release notifies nobody.";
            a_silent_release_notifies_nobody in notifications [notifications]:
                "A release without `notify` notifies nobody.";
            notifications_are_separate_for_each_resource in notifications [notifications]:
                "Only subscribers of the same resource are notified, whatever its name is.";
            all_subscribers_are_notified in notifications [notifications]:
                "All subscribers are notified, also those of other nodes.";
            a_release_of_several_resources_notifies_for_each in notifications [notifications multi_lock]:
                "The release of several resources notifies the subscribers of each released one.";
            no_notification_is_missed_after_subscribe in subscriptions [notifications]:
                "When `subscribe` has returned, no notification is missed.";
            dropping_a_stream_ends_its_subscription in subscriptions [notifications]:
                "Dropping a stream ends its subscription.";
            dropping_a_stream_ends_no_other_subscription in subscriptions [notifications]:
                "Dropping a stream ends no other subscription.";
            a_dropped_subscribe_leaves_no_subscription in subscriptions [notifications]:
                "If the future of `subscribe` is dropped, at any poll, there is no subscription.";
            a_slow_subscriber_gets_at_least_one_notification in subscriptions [notifications]:
                "A slow reader loses notifications, but at least one remains, and others do not wait for it.";
            a_stream_ends_with_its_connection in subscriptions [notifications]:
                "A stream ends when its connection ends.";
            subscribing_to_an_unreachable_store_is_an_error in subscriptions [notifications outages]:
                "If the store is unreachable, requests for notifications fail.";
            each_new_holder_increases_the_counter in fencing [fencing]:
                "Each new holder gets a larger fence counter.";
            a_repeated_acquire_keeps_the_counter in fencing [fencing]:
                "A repeated acquire does not change the fence counter.";
            a_refusal_contains_the_counter in fencing [fencing]:
                "A refusal contains the fence counter.";
            the_counter_outlives_the_lock in fencing [fencing]:
                "The fence counter is kept after a release and after the expiry of the key.";
            a_new_counter_starts_from_the_clock in fencing [fencing]:
                "A new fence counter starts from the clock in microseconds since 1970.";
            the_counter_exceeds_the_requested_fence in fencing [fencing]:
                "The fence counter becomes larger than the fence in the request.";
            a_fence_in_the_far_future_is_ignored in fencing [fencing]:
                "A fence that is more than a day ahead of the clock is ignored.";
            raise_fence_returns_the_counter in fencing [fencing]:
                "The holder can raise the fence counter, but never lower it. The answer contains the new value.";
            raise_fence_needs_the_holders_token in fencing [fencing]:
                "With another token, raising the fence counter is refused.";
            counters_are_raised_exactly_and_within_a_limit in fencing [fencing]:
                "A fence counter can be raised exactly, but not to more than three days ahead of the clock.";
            fenced_and_plain_locks_exclude_each_other in fencing [fencing]:
                "Locks with and without a fence exclude each other.";
            each_resource_has_its_own_counter in fencing [fencing]:
                "Each resource has its own fence counter, which is not a lock.";
            no_two_holders_have_the_same_fence in fencing [fencing]:
                "Of many acquires at the same time, no two get the same fence.";
            a_fenced_acquire_of_other_data_is_an_error in fencing [fencing other_data]:
                "Requests with a fence fail for a key that was not set by a lock, and do not change it.";
            fencing_on_an_unreachable_store_is_an_error in fencing [fencing outages]:
                "If the store is unreachable, requests with a fence fail.";
            a_list_contains_all_locks in admin [admin]:
                "`list` returns all locks with their tokens, and nothing else.";
            a_list_contains_the_locks_with_the_prefix in admin [admin]:
                "`list` returns the locks whose names begin with the prefix, whatever the prefix is.";
            a_list_contains_no_counters in admin [admin fencing]:
                "`list` does not return fence counters.";
            a_list_contains_no_other_data in admin [admin other_data]:
                "`list` does not return keys that were not set by a lock.";
            a_long_list_has_several_pages in admin [admin]:
                "A page has at most 300 locks, and all pages together have all.";
            a_list_is_complete_while_other_locks_change in admin [admin]:
                "`list` returns every lock that exists all the time, also if others change.";
            a_reset_deletes_the_lock_and_returns_the_token in admin [admin]:
                "`reset` deletes the lock of any holder, and returns its token.";
            after_a_reset_the_old_token_is_refused in admin [admin]:
                "After `reset`, requests of the former holder are refused as not held.";
            a_reset_notifies_subscribers in admin [admin notifications]:
                "`reset` notifies subscribers.";
            a_reset_of_other_data_is_an_error in admin [admin other_data]:
                "`reset` fails for a key that was not set by a lock, and does not change it.";
            listing_an_unreachable_store_is_an_error in admin [admin outages]:
                "If the store is unreachable, `list` and `reset` fail.";
            a_release_reserves_the_lock_for_the_smallest_ticket in queue [queue]:
                "A release reserves the lock for the smallest ticket, whenever that was stored, and names it.";
            all_waiters_are_notified_after_a_throttle_interval in queue [queue notifications]:
                "After a throttle interval, the next turn is reported to all subscribers.";
            a_reservation_is_not_a_lock in queue [queue]:
                "A reserved resource is refused to other clients, and has no holder.";
            a_refusal_contains_the_highest_number in queue [queue]:
                "A refusal contains the highest number in the queue and the reservation.";
            a_claim_gets_the_whole_ttl in queue [queue]:
                "An acquire with the ticket of a reservation sets the key for its whole TTL.";
            a_claim_increments_the_counter in queue [queue fencing]:
                "An acquire with the ticket of a reservation increases the fence counter.";
            a_smaller_ticket_takes_over_a_reservation in queue [queue]:
                "A smaller ticket can claim a reservation, whose ticket returns to the queue.";
            an_expired_reservation_clears_the_queue in queue [queue]:
                "A reservation expires, and the next acquire with a ticket then deletes the queue.";
            leaving_passes_the_reservation_on in queue [queue]:
                "`leave_queue` removes a ticket, and passes its reservation on.";
            a_release_with_a_ticket_puts_it_back in queue [queue]:
                "A release with a ticket stores it before the lock is passed on.";
            a_full_queue_keeps_the_smallest_tickets in queue [queue]:
                "A queue keeps the smallest 1,024 tickets.";
            a_ticket_waits_for_each_of_several_resources in queue [queue multi_lock]:
                "A ticket for several resources is stored in each queue, and keeps reservations until all are free.";
            a_reset_clears_the_queue in queue [queue admin]:
                "`list` counts the tickets and includes reservations, and `reset` deletes both.";
            nothing_is_granted_in_quarantine in quarantine [quarantine]:
                "In quarantine, an acquire fails with the remaining time.";
            a_ttl_longer_than_the_quarantine_is_rejected in quarantine [quarantine]:
                "A TTL longer than the limit of the quarantine is rejected as `Misconfigured`.";
            several_resources_are_acquired_together in multi_lock [multi_lock]:
                "After an acquire of several resources, the token has each of them.";
            several_resources_are_acquired_all_or_none in multi_lock [multi_lock]:
                "If another token has one of several resources, none is acquired.";
            a_repeated_acquire_of_several_keeps_their_expiry in multi_lock [multi_lock]:
                "Resources that the token already has keep their expiry, and the others are acquired.";
            an_extension_lengthens_all_resources in multi_lock [multi_lock]:
                "An extension extends all resources, and shortens none.";
            several_resources_are_extended_all_or_none in multi_lock [multi_lock]:
                "If the token does not have all resources, none is extended.";
            a_release_of_several_frees_those_that_are_held in multi_lock [multi_lock]:
                "A release frees those resources that the token has, and is granted if it had all.";
            locks_with_a_common_resource_exclude_each_other in multi_lock [multi_lock]:
                "At any time, at most one token has a resource, alone or with others.";
            names_of_several_resources_are_kept_apart in multi_lock [multi_lock]:
                "Several resources are not identified by their concatenated names.";
            other_data_among_several_resources_is_an_error in multi_lock [multi_lock other_data]:
                "If one key was not set by a lock, requests for several resources fail, and do not change it.";
            a_dropped_acquire_of_several_does_not_overtake_its_release in multi_lock [multi_lock]:
                "A release of several resources is executed after an earlier acquire whose future was dropped.";
            several_resources_on_an_unreachable_store_are_an_error in multi_lock [multi_lock outages]:
                "If the store is unreachable, requests for several resources fail.";
        }
    };
}

macro_rules! table {
    ({} $($name:ident in $module:ident [$($need:ident)*]: $description:literal;)*) => {
        impl Rule {
            /// All rules.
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

/// No check of a working node takes this long. The longest makes over 2,000 sequential round trips,
/// which can take minutes on an overloaded machine.
const TIMEOUT: Duration = Duration::from_secs(300);
