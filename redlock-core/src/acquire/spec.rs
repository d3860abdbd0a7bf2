use std::time::Duration;

use super::trace::AcquireTrace;
use crate::{
    held::ValidSettings,
    types::{Owner, ResourceSet, Token},
};

/// The validated parameters for acquiring a lock.
#[derive(Clone)]
pub(crate) struct LockSpec {
    pub(crate) resources: ResourceSet,
    pub(crate) settings: ValidSettings,
    /// The caller's token, for a single attempt. If `None`, each attempt gets a random one.
    pub(crate) token: Option<Token>,
    /// The label of random tokens.
    pub(crate) owner: Option<Owner>,
    /// A long wait causes a warning once the holder has had the lock for this long.
    pub(crate) expected_hold: Duration,
    pub(crate) trace: AcquireTrace,
}

impl LockSpec {
    /// Whether a guard that was acquired with one of the two has the settings of the other.
    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        self.settings == other.settings && self.owner == other.owner
    }
}
