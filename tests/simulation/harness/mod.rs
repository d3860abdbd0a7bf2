//! The parts that all scenarios share.

pub(crate) mod faults;
pub(crate) mod fleet;
pub(crate) mod intercepted;
pub(crate) mod settings;
