//! Deliberate defects of the model's nodes and tokens. The model checker must find their damage.

use crate::{
    alone,
    explore::{find_violations, print_header},
    properties::{EXCLUSION, MAJORITY_HAS_KEY},
    world::{TWO_NODES, World},
};

/// A bug in the code around the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// All attempts of a client have the same token.
    TokenReused,
    /// A release deletes the key of another holder.
    UnconditionalDelete,
    /// An extension with a shorter TTL shortens the life of the key.
    KeyShortened,
    /// A claim of a reservation keeps the reservation's short expiry.
    ClaimKeepsExpiry,
}

#[test]
#[ignore = "slow"]
fn each_defect_is_detected() {
    let _alone = alone();
    let two_attempts = |end| World { end, ..TWO_NODES }.attempts(2);
    print_header("defect");
    for (defect, world) in [
        (Defect::TokenReused, two_attempts(0)),
        (Defect::UnconditionalDelete, two_attempts(1)),
        (Defect::KeyShortened, TWO_NODES.with_a_short_extension()),
        (
            Defect::ClaimKeepsExpiry,
            two_attempts(0).with_reservations(),
        ),
    ] {
        find_violations(
            &format!("{defect:?}"),
            &world.with_defect(defect),
            &[EXCLUSION, MAJORITY_HAS_KEY],
        );
    }
}
