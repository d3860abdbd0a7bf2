//! A lock that is held: renewal, failures of nodes, and the ways in which it ends.

pub(crate) mod bare_majority;
pub(crate) mod properties;
pub(crate) mod renewal;
