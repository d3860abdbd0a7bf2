use std::sync::Arc;

use super::{fences::FenceCache, renewal::RenewalQueue, settings::Settings};
use crate::fanout::Nodes;

/// What all held locks of a `Redlock` share.
pub(crate) struct HeldLocks {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) settings: Settings,
    pub(crate) renewals: Arc<RenewalQueue>,
    pub(crate) fences: FenceCache,
}

/// A value that a lock keeps until it has ended, and the outcome of its release is known. Dropping
/// it lets the next task of this process acquire the lock.
pub(crate) type Attachment = Arc<dyn Send + Sync>;
