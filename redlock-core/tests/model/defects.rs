//! Verifies that the model checker catches bugs injected into the model's nodes and tokens.

use crate::{
    explore::{assert_violations, print_header},
    properties::{MAJORITY_HAS_KEY, MUTUAL_EXCLUSION},
    run_serially,
    world::{TWO_NODES, World},
};

/// A bug injected outside the protocol rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A client reuses one token for all its attempts.
    TokenReused,
    /// A release deletes another holder's key.
    UnconditionalDelete,
    /// Extending with a shorter TTL makes the key expire sooner.
    KeyShortened,
    /// Claiming a reservation keeps the reservation's short expiry.
    ClaimKeepsExpiry,
}

#[test]
#[ignore = "slow"]
fn each_defect_is_detected() {
    let _serial = run_serially();
    let two_attempts = |end| World { end, ..TWO_NODES }.attempts(2);
    print_header("defect");
    for (defect, world) in [
        (Defect::TokenReused, two_attempts(0)),
        (Defect::UnconditionalDelete, two_attempts(1)),
        (Defect::KeyShortened, TWO_NODES.with_short_extension()),
        (
            Defect::ClaimKeepsExpiry,
            two_attempts(0).with_reservations(),
        ),
    ] {
        assert_violations(
            &format!("{defect:?}"),
            &world.with_defect(defect),
            &[MUTUAL_EXCLUSION, MAJORITY_HAS_KEY],
        );
    }
}
