//! Defects in the operations that every node supports.

use super::Expected;
use crate::conformance::defect::Defect::*;

pub(super) const EXPECTED: Expected = &[
    (GrantsNothing, "a_free_resource_is_granted"),
    (RefusesRepeatedAcquires, "a_repeated_acquire_is_granted"),
    (
        RepeatedAcquireExtends,
        "a_repeated_acquire_keeps_the_expiry",
    ),
    (
        ComparesTokenPrefixes,
        "an_acquire_of_a_held_lock_is_refused",
    ),
    (
        RefusalContainsTheRequestedTtl,
        "a_refusal_contains_the_remaining_time",
    ),
    (RefusesAfterExpiry, "holders_take_turns"),
    (ShortensTtls, "a_lock_exists_for_its_whole_ttl"),
    (RoundsTtlsDown, "a_ttl_is_never_rounded_down"),
    (
        InspectAllReverses,
        "several_resources_are_inspected_in_order",
    ),
    (LengthensTtls, "a_lock_expires_after_its_ttl"),
    (TruncatesTtlsTo32Bits, "the_longest_ttl_is_supported"),
    (ExtendDoesNothing, "a_small_extension_is_not_skipped"),
    (ExtendDoesNothing, "an_extension_lengthens_the_lock"),
    (ExtendSkipsOtherSessions, "an_extension_lengthens_the_lock"),
    (
        ExtendReplacesTheExpiry,
        "an_extension_never_shortens_the_lock",
    ),
    (ExtendCreatesKeys, "an_extension_never_creates_a_lock"),
    (
        ExtendIgnoresTheToken,
        "an_extension_needs_the_holders_token",
    ),
    (
        ExtendGrantsExpiredLocks,
        "an_expired_lock_cannot_be_extended",
    ),
    (ExtendAddsAnExpiry, "an_extension_adds_no_expiry"),
    (ReleaseDoesNothing, "a_released_lock_is_free"),
    (ReleaseIgnoresTheToken, "a_release_needs_the_holders_token"),
    (
        ReleaseFailsForFreeResources,
        "a_release_of_a_free_lock_is_refused",
    ),
    (RepeatedReleaseIsGranted, "a_second_release_is_refused"),
    (
        InspectReturnsAFalseHolder,
        "an_inspection_returns_the_token",
    ),
    (
        InspectReturnsTheWholeTtl,
        "an_inspection_returns_the_remaining_time",
    ),
    (InspectExtends, "an_inspection_changes_nothing"),
    (
        AcquireIsNotAtomic,
        "one_of_many_concurrent_acquires_is_granted",
    ),
    (AcquireIsNotAtomic, "holders_take_turns"),
    (
        ReleaseIsNotAtomic,
        "one_of_two_concurrent_releases_is_granted",
    ),
    (
        ExtendIsNotAtomic,
        "an_extension_during_a_release_changes_nothing",
    ),
    (TokensMustBeUtf8, "tokens_can_be_any_bytes"),
    (ResourceNamesAreNotEscaped, "names_can_be_any_text"),
    (ResourceNamesIgnoreCase, "resources_are_independent"),
    (
        DroppedCallsBreakTheNode,
        "a_call_may_be_dropped_at_any_poll",
    ),
    (
        DroppedAcquiresArriveLate,
        "a_dropped_acquire_does_not_overtake_its_release",
    ),
    (
        OverwritesForeignKeys,
        "a_key_of_other_data_is_never_changed",
    ),
    (
        OverwritesForeignKeys,
        "a_fenced_acquire_of_other_data_is_an_error",
    ),
    (OverwritesForeignKeys, "a_reset_of_other_data_is_an_error"),
    (ForeignKeysCauseRefusals, "a_key_of_other_data_is_an_error"),
    (
        UnreachableStoreCausesRefusals,
        "an_unreachable_store_is_an_error",
    ),
    (
        UnreachableStoreCausesRefusals,
        "subscribing_to_an_unreachable_store_is_an_error",
    ),
    (
        UnreachableStoreCausesRefusals,
        "fencing_on_an_unreachable_store_is_an_error",
    ),
    (
        UnreachableStoreCausesRefusals,
        "listing_an_unreachable_store_is_an_error",
    ),
    (ErrorsHaveAnotherLabel, "errors_contain_the_label"),
    (NeedsPreparedScripts, "lost_scripts_are_loaded_again"),
    (NeverReconnects, "a_closed_connection_is_replaced"),
    (ShowsThePassword, "no_credentials_are_shown"),
    (ChangesItsLabel, "the_label_is_stable"),
    (
        EachNodeHasItsOwnStore,
        "all_nodes_of_a_store_have_the_same_locks",
    ),
    (
        ServerIdOfTheConnection,
        "nodes_of_one_store_have_the_same_id",
    ),
    (
        ServerIdIsConstant,
        "nodes_of_different_stores_have_different_ids",
    ),
    (
        ExecutesUnsupportedRequests,
        "unsupported_requests_are_rejected",
    ),
];
