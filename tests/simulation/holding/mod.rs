//! A lock that is held: renewal, failures of nodes, and the ways in which it ends.

mod bare_quorum;
pub(crate) mod properties;
mod renewal;
mod restored_keys;
