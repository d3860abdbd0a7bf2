//! A lock from its grant to its end: its guard, renewal, extension and release.
//!
//! Nothing here knows about waiters.

mod extend;
mod guard;
mod guard_state;
mod release;
mod renewal;
mod settings;

pub use guard::{FencedGuard, Guard, LossSignal};

pub(crate) use extend::adopt;
pub(crate) use guard_state::GuardState;
pub(crate) use release::{ReleaseSpec, release};
pub(crate) use renewal::RenewalQueue;
pub(crate) use settings::{
    LONGEST_NODE_TIMEOUT, LockSettings, LockSpec, SHORTEST_NODE_TIMEOUT, Settings, ValidSettings,
};
