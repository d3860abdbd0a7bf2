//! Defects of optional features.

use super::Expected;
use crate::conformance::defect::Defect::*;

pub(super) const EXPECTED: Expected = &[
    // Notifications and subscriptions.
    (
        NotifyingReleaseIgnoresTheToken,
        "a_release_with_notification_releases",
    ),
    (ReleasesNeverNotify, "a_release_notifies_subscribers"),
    (RefusedReleasesNotify, "a_refused_release_notifies_nobody"),
    (ReleasesAlwaysNotify, "a_silent_release_notifies_nobody"),
    (
        NotificationsNameAnotherTicket,
        "a_release_notifies_subscribers",
    ),
    (
        ChannelsIgnorePunctuation,
        "notifications_are_separate_for_each_resource",
    ),
    (
        OnlyTheFirstSubscriberIsNotified,
        "all_subscribers_are_notified",
    ),
    (
        SubscribeReturnsTooEarly,
        "no_notification_is_missed_after_subscribe",
    ),
    (
        SubscriptionsNeverEnd,
        "dropping_a_stream_ends_its_subscription",
    ),
    (
        DroppingAStreamEndsAll,
        "dropping_a_stream_ends_no_other_subscription",
    ),
    (
        DroppedSubscribesLeak,
        "a_dropped_subscribe_leaves_no_subscription",
    ),
    (
        KeepsAllNotifications,
        "a_slow_subscriber_gets_at_least_one_notification",
    ),
    (
        SlowReadersLoseEverything,
        "a_slow_subscriber_gets_at_least_one_notification",
    ),
    (
        StreamsOutliveTheirConnections,
        "a_stream_ends_with_its_connection",
    ),
    // Queues.
    (ReservationsLookHeld, "a_reservation_is_not_a_lock"),
    (
        RefusalsOmitTheReservation,
        "a_refusal_contains_the_highest_number",
    ),
    (ClaimsKeepTheCounter, "a_claim_increments_the_counter"),
    (ClaimsRoundTheTtlDown, "a_claim_gets_the_whole_ttl"),
    (ClaimsKeepTheExpiry, "a_claim_gets_the_whole_ttl"),
    (
        OnlyTheOwnerClaims,
        "a_smaller_ticket_takes_over_a_reservation",
    ),
    (
        ExpiryKeepsTheQueue,
        "an_expired_reservation_clears_the_queue",
    ),
    (LeavingDoesNothing, "leaving_passes_the_reservation_on"),
    (
        ReleasesIgnoreTheTicket,
        "a_release_with_a_ticket_puts_it_back",
    ),
    (
        TheNextWaiterIsNotNotified,
        "a_release_reserves_the_lock_for_the_smallest_ticket",
    ),
    (
        ThrottleIntervalsNeverEnd,
        "all_waiters_are_notified_after_a_throttle_interval",
    ),
    (QueuesAreShort, "a_full_queue_keeps_the_smallest_tickets"),
    (
        TicketsForSeveralAreIgnored,
        "a_ticket_waits_for_each_of_several_resources",
    ),
    // Fence counters.
    (FencesDoNotGrow, "each_new_holder_increases_the_counter"),
    (
        FencesAreOnlyTheClock,
        "each_new_holder_increases_the_counter",
    ),
    (
        RepeatedAcquireIncreasesTheFence,
        "a_repeated_acquire_keeps_the_counter",
    ),
    (
        FencedLocksAreSeparate,
        "fenced_and_plain_locks_exclude_each_other",
    ),
    (FencesAreNotAtomic, "no_two_holders_have_the_same_fence"),
    (CountersExpireWithTheirKeys, "the_counter_outlives_the_lock"),
    (
        CountersStartInTheFuture,
        "a_new_counter_starts_from_the_clock",
    ),
    (CountersAreShared, "each_resource_has_its_own_counter"),
    (
        CountersAreRounded,
        "counters_are_raised_exactly_and_within_a_limit",
    ),
    (RefusalsOmitTheCounter, "a_refusal_contains_the_counter"),
    (
        IgnoresTheRequestedFence,
        "the_counter_exceeds_the_requested_fence",
    ),
    (
        AcceptsImplausibleFences,
        "a_fence_in_the_far_future_is_ignored",
    ),
    (RaiseIgnoresTheToken, "raise_fence_needs_the_holders_token"),
    (RaiseDoesNothing, "raise_fence_returns_the_counter"),
    (
        RaiseReturnsTheRequestedFence,
        "raise_fence_returns_the_counter",
    ),
    // Listing and resetting.
    (ListHasOnePage, "a_long_list_has_several_pages"),
    (ListRepeatsTheFirstPage, "a_list_contains_all_locks"),
    (ListIncludesCounters, "a_list_contains_no_counters"),
    (ListIncludesForeignKeys, "a_list_contains_no_other_data"),
    (
        ListTreatsPrefixesAsPatterns,
        "a_list_contains_the_locks_with_the_prefix",
    ),
    (ListIncludesExpiredLocks, "a_list_contains_all_locks"),
    (
        PagesBeginAtAnIndex,
        "a_list_is_complete_while_other_locks_change",
    ),
    (
        ResetDoesNothing,
        "a_reset_deletes_the_lock_and_returns_the_token",
    ),
    (ResetDoesNothing, "a_reset_clears_the_queue"),
    (
        ResetReturnsAnotherToken,
        "a_reset_deletes_the_lock_and_returns_the_token",
    ),
    (
        ResetDeletesAllLocks,
        "after_a_reset_the_old_token_is_refused",
    ),
    (ResetNeverNotifies, "a_reset_notifies_subscribers"),
    // Quarantine.
    (HasNoQuarantine, "nothing_is_granted_in_quarantine"),
    (QuarantineCausesRefusals, "nothing_is_granted_in_quarantine"),
    (
        ShortensTtlsToTheQuarantine,
        "a_ttl_longer_than_the_quarantine_is_rejected",
    ),
    // Several resources.
    (
        RefusesSeveralResources,
        "several_resources_are_acquired_together",
    ),
    (
        AcquiresSomeOfSeveralResources,
        "several_resources_are_acquired_all_or_none",
    ),
    (
        AcquiresOnlyTheFirstResource,
        "several_resources_are_acquired_together",
    ),
    (
        AcquireExtendsOwnResources,
        "a_repeated_acquire_of_several_keeps_their_expiry",
    ),
    (
        MultiAcquireIsNotAtomic,
        "locks_with_a_common_resource_exclude_each_other",
    ),
    (
        ExtendsOnlyTheFirstResource,
        "an_extension_lengthens_all_resources",
    ),
    (
        ExtendsTheRemainingResources,
        "several_resources_are_extended_all_or_none",
    ),
    (
        ExtendAcquiresMissingResources,
        "several_resources_are_extended_all_or_none",
    ),
    (
        ReleasesAllResourcesOrNone,
        "a_release_of_several_frees_those_that_are_held",
    ),
    (
        ReleasesResourcesOfOtherTokens,
        "a_release_of_several_frees_those_that_are_held",
    ),
    (
        ConcatenatesResourceNames,
        "names_of_several_resources_are_kept_apart",
    ),
    (
        MultiReleaseAlwaysNotifies,
        "a_release_of_several_resources_notifies_for_each",
    ),
    (
        MultiReleaseNeverNotifies,
        "a_release_of_several_resources_notifies_for_each",
    ),
    (
        MultiReleaseNotifiesTheFirst,
        "a_release_of_several_resources_notifies_for_each",
    ),
    (
        MultiReleaseNotifiesAll,
        "a_release_of_several_resources_notifies_for_each",
    ),
    (
        IgnoresErrorsOfSomeResources,
        "other_data_among_several_resources_is_an_error",
    ),
    (
        IgnoresErrorsOfSomeResources,
        "several_resources_on_an_unreachable_store_are_an_error",
    ),
    (
        DroppedMultiAcquiresArriveLate,
        "a_dropped_acquire_of_several_does_not_overtake_its_release",
    ),
];
