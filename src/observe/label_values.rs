//! Names of enum variants for metric labels. They never change, because dashboards depend on them.

use redlock_core::{FailureKind, LossReason, ReleaseOutcome};

pub(super) const fn failure(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::Unreachable => "unreachable",
        FailureKind::TimedOut => "timed_out",
        FailureKind::Rejected => "rejected",
        FailureKind::Misconfigured => "misconfigured",
        FailureKind::Protocol => "protocol",
        FailureKind::Closed => "closed",
        FailureKind::Unsupported => "unsupported",
        FailureKind::Quarantined => "quarantined",
        _ => "other",
    }
}

pub(super) const fn loss(reason: LossReason) -> &'static str {
    match reason {
        LossReason::Expired => "expired",
        LossReason::QuorumLost => "quorum_lost",
        LossReason::HeldTooLong => "held_too_long",
        LossReason::NoProgress => "no_progress",
        _ => "other",
    }
}

pub(super) const fn release(outcome: ReleaseOutcome) -> &'static str {
    match outcome {
        ReleaseOutcome::Released => "released",
        ReleaseOutcome::Expired => "expired",
        ReleaseOutcome::TakenByAnother => "taken_by_another",
        ReleaseOutcome::Kept => "kept",
        ReleaseOutcome::Unknown => "unknown",
        _ => "other",
    }
}
