//! Maps defects in the required lock operations to the rules that catch them.

use super::Expected;
use crate::conformance::defect::Defect::*;

pub(super) const EXPECTED: Expected = &[
    (GrantsNothing, "acquire_grants_free_resource"),
    (RefusesRetriedAcquires, "retried_acquire_is_granted"),
    (RetriedAcquireExtends, "retried_acquire_keeps_expiry"),
    (ComparesTokenPrefixes, "acquire_refuses_held_lock"),
    (
        RefusalContainsTheRequestedTtl,
        "refusal_includes_remaining_ttl",
    ),
    (RefusesAfterExpiry, "racing_holders_never_overlap"),
    (ShortensTtls, "lock_lasts_for_full_ttl"),
    (RoundsTtlsDown, "ttl_is_never_rounded_down"),
    (
        InspectAllReverses,
        "inspect_all_returns_multiple_resources_in_order",
    ),
    (LengthensTtls, "lock_expires_after_ttl"),
    (TruncatesTtlsTo32Bits, "max_ttl_is_supported"),
    (ExtendDoesNothing, "subsecond_extension_takes_effect"),
    (ExtendDoesNothing, "extend_postpones_expiry"),
    (ExtendSkipsOtherSessions, "extend_postpones_expiry"),
    (ExtendReplacesTheExpiry, "extend_never_shortens_ttl"),
    (ExtendCreatesKeys, "extend_never_creates_lock"),
    (ExtendIgnoresTheToken, "extend_requires_holder_token"),
    (ExtendGrantsExpiredLocks, "extend_refuses_expired_lock"),
    (ExtendAddsAnExpiry, "extend_never_adds_expiry"),
    (ReleaseDoesNothing, "release_frees_lock"),
    (ReleaseIgnoresTheToken, "release_requires_holder_token"),
    (
        ReleaseFailsForFreeResources,
        "release_refuses_free_resource",
    ),
    (RepeatedReleaseIsGranted, "second_release_is_refused"),
    (InspectReturnsAFalseHolder, "inspect_returns_token"),
    (InspectReturnsTheWholeTtl, "inspect_returns_remaining_ttl"),
    (InspectExtends, "inspect_has_no_side_effects"),
    (AcquireIsNotAtomic, "concurrent_acquires_have_one_winner"),
    (AcquireIsNotAtomic, "racing_holders_never_overlap"),
    (ReleaseIsNotAtomic, "concurrent_releases_have_one_winner"),
    (
        ExtendIsNotAtomic,
        "racing_extend_does_not_affect_next_holder",
    ),
    (TokensMustBeUtf8, "tokens_can_be_any_bytes"),
    (ResourceNamesAreNotEscaped, "names_can_be_any_text"),
    (ResourceNamesIgnoreCase, "resources_are_independent"),
    (DroppedCallsBreakTheNode, "calls_are_cancel_safe"),
    (
        DroppedAcquiresArriveLate,
        "cancelled_acquire_never_runs_after_release",
    ),
    (OverwritesForeignKeys, "unrelated_data_is_never_modified"),
    (
        OverwritesForeignKeys,
        "fenced_requests_fail_on_unrelated_data",
    ),
    (OverwritesForeignKeys, "reset_fails_on_unrelated_data"),
    (ForeignKeysCauseRefusals, "requests_fail_on_unrelated_data"),
    (
        UnreachableStoreCausesRefusals,
        "requests_fail_when_unreachable",
    ),
    (
        UnreachableStoreCausesRefusals,
        "subscribe_fails_when_unreachable",
    ),
    (
        UnreachableStoreCausesRefusals,
        "fenced_requests_fail_when_unreachable",
    ),
    (
        UnreachableStoreCausesRefusals,
        "list_and_reset_fail_when_unreachable",
    ),
    (ErrorsHaveWrongLabel, "errors_include_label"),
    (NeedsPreparedScripts, "flushed_scripts_are_reloaded"),
    (NeverReconnects, "node_reconnects_after_disconnect"),
    (LeaksThePassword, "credentials_are_redacted"),
    (ChangesItsLabel, "label_is_stable"),
    (EachNodeHasItsOwnStore, "nodes_on_same_server_share_locks"),
    (ServerIdIsPerConnection, "nodes_on_same_server_share_id"),
    (ServerIdIsConstant, "server_ids_are_unique"),
    (
        ExecutesUnsupportedRequests,
        "unsupported_requests_are_rejected",
    ),
];
