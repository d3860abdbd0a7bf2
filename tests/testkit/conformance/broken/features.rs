//! Maps defects in optional features to the rules that catch them.

use super::Expected;
use crate::conformance::defect::Defect::*;

pub(super) const EXPECTED: Expected = &[
    // Notifications and subscriptions.
    (
        NotifyingReleaseIgnoresTheToken,
        "release_with_notify_frees_lock",
    ),
    (ReleasesNeverNotify, "release_notifies_subscribers"),
    (
        RefusedReleasesNotify,
        "refused_release_sends_no_notification",
    ),
    (
        ReleasesAlwaysNotify,
        "release_without_notify_sends_no_notification",
    ),
    (NotificationsHaveWrongTicket, "release_notifies_subscribers"),
    (ChannelsIgnorePunctuation, "notifications_are_per_resource"),
    (
        OnlyTheFirstSubscriberIsNotified,
        "all_subscribers_are_notified",
    ),
    (
        SubscribeReturnsTooEarly,
        "no_notification_is_missed_after_subscribe",
    ),
    (SubscriptionsNeverEnd, "dropping_stream_unsubscribes"),
    (
        DroppingAStreamEndsAll,
        "dropping_stream_keeps_other_subscriptions",
    ),
    (
        DroppedSubscribesLeak,
        "cancelled_subscribe_leaves_no_subscription",
    ),
    (
        KeepsAllNotifications,
        "slow_subscriber_gets_at_least_one_notification",
    ),
    (
        SlowReadersLoseEverything,
        "slow_subscriber_gets_at_least_one_notification",
    ),
    (StreamsOutliveTheirConnections, "stream_ends_on_disconnect"),
    // Queues.
    (ReservationsLookHeld, "reservation_is_not_a_lock"),
    (
        RefusalsOmitTheReservation,
        "refusal_includes_highest_ticket",
    ),
    (ClaimsKeepTheCounter, "claim_increases_counter"),
    (ClaimsRoundTheTtlDown, "claim_gets_full_ttl"),
    (ClaimsKeepTheExpiry, "claim_gets_full_ttl"),
    (OnlyTheOwnerClaims, "lower_ticket_takes_over_reservation"),
    (ExpiryKeepsTheQueue, "expired_reservation_clears_queue"),
    (LeaveQueueDoesNothing, "leave_queue_hands_off_reservation"),
    (ReleasesIgnoreTheTicket, "release_enqueues_its_ticket"),
    (
        TheNextWaiterIsNotNotified,
        "release_reserves_lock_for_lowest_ticket",
    ),
    (
        ThrottleIntervalsNeverEnd,
        "handoff_is_broadcast_after_throttle_interval",
    ),
    (QueuesAreShort, "full_queue_keeps_lowest_tickets"),
    (
        MultiLockTicketsAreIgnored,
        "multi_lock_ticket_joins_each_queue",
    ),
    // Fencing counters.
    (FencesDoNotIncrease, "counter_increases_with_each_holder"),
    (FencesAreOnlyTheClock, "counter_increases_with_each_holder"),
    (
        RetriedAcquireIncreasesTheFence,
        "retried_acquire_keeps_counter",
    ),
    (
        FencedLocksAreSeparate,
        "fenced_and_unfenced_locks_are_mutually_exclusive",
    ),
    (FencesAreNotAtomic, "fencing_tokens_are_unique"),
    (CountersExpireWithTheirKeys, "counter_outlives_lock"),
    (CountersStartInTheFuture, "new_counter_starts_from_clock"),
    (CountersAreShared, "counters_are_per_resource"),
    (CountersAreRounded, "raise_fence_is_exact_and_bounded"),
    (RefusalsOmitTheCounter, "refusal_includes_counter"),
    (IgnoresTheRequestedFence, "counter_exceeds_requested_fence"),
    (AcceptsImplausibleFences, "far_future_fence_is_ignored"),
    (RaiseIgnoresTheToken, "raise_fence_requires_holder_token"),
    (RaiseDoesNothing, "raise_fence_returns_counter"),
    (RaiseReturnsTheRequestedFence, "raise_fence_returns_counter"),
    // Listing and resetting.
    (ListHasOnePage, "long_list_spans_multiple_pages"),
    (ListRepeatsTheFirstPage, "list_returns_all_locks"),
    (ListIncludesCounters, "list_excludes_counters"),
    (ListIncludesForeignKeys, "list_excludes_unrelated_data"),
    (ListTreatsPrefixesAsPatterns, "list_filters_by_prefix"),
    (ListAssumesByteOrder, "list_does_not_depend_on_collation"),
    (ListIncludesExpiredLocks, "list_returns_all_locks"),
    (
        ListPaginatesByOffset,
        "list_is_complete_despite_concurrent_changes",
    ),
    (ResetDoesNothing, "reset_deletes_lock_and_returns_token"),
    (ResetDoesNothing, "reset_clears_queue"),
    (
        ResetReturnsWrongToken,
        "reset_deletes_lock_and_returns_token",
    ),
    (ResetDeletesAllLocks, "reset_invalidates_old_token"),
    (ResetNeverNotifies, "reset_notifies_subscribers"),
    // Quarantine.
    (HasNoQuarantine, "acquire_fails_during_quarantine"),
    (QuarantineCausesRefusals, "acquire_fails_during_quarantine"),
    (
        ShortensTtlsToTheQuarantine,
        "ttl_above_quarantine_limit_is_rejected",
    ),
    // Multi-resource locks.
    (RefusesMultiLocks, "multi_lock_acquires_every_resource"),
    (MultiAcquireIsPartial, "multi_lock_acquire_is_atomic"),
    (
        AcquiresOnlyTheFirstResource,
        "multi_lock_acquires_every_resource",
    ),
    (
        AcquireExtendsOwnResources,
        "retried_multi_lock_acquire_keeps_expiry",
    ),
    (
        MultiAcquireIsNotAtomic,
        "overlapping_multi_locks_are_mutually_exclusive",
    ),
    (
        ExtendsOnlyTheFirstResource,
        "multi_lock_extends_every_resource",
    ),
    (ExtendsTheRemainingResources, "multi_lock_extend_is_atomic"),
    (
        ExtendAcquiresMissingResources,
        "multi_lock_extend_is_atomic",
    ),
    (
        ReleasesAllResourcesOrNone,
        "multi_lock_release_frees_held_resources",
    ),
    (
        MultiReleaseIgnoresTheToken,
        "multi_lock_release_frees_held_resources",
    ),
    (ConcatenatesResourceNames, "multi_lock_names_do_not_collide"),
    (
        MultiReleaseAlwaysNotifies,
        "multi_lock_release_notifies_each_resource",
    ),
    (
        MultiReleaseNeverNotifies,
        "multi_lock_release_notifies_each_resource",
    ),
    (
        MultiReleaseNotifiesTheFirst,
        "multi_lock_release_notifies_each_resource",
    ),
    (
        MultiReleaseNotifiesAll,
        "multi_lock_release_notifies_each_resource",
    ),
    (
        IgnoresPerResourceErrors,
        "multi_lock_fails_on_unrelated_data",
    ),
    (
        IgnoresPerResourceErrors,
        "multi_lock_fails_when_unreachable",
    ),
    (
        DroppedMultiAcquiresArriveLate,
        "cancelled_multi_lock_acquire_never_runs_after_release",
    ),
];
