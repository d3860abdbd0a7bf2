//! Verifies how held locks behave in the simulator: renewal, node failures, expiry and loss.

mod bare_quorum;
pub(crate) mod properties;
mod renewal;
mod restored_keys;
