//! Sends requests to all nodes, and finishes calls in the background.
//!
//! The caller polls its calls itself, so no task is spawned. Calls that are still running when the
//! result is known move to the [`background`] task, which finishes them and undoes what they have
//! set. Nothing here knows about guards.

mod background;
mod calls;
mod node_stats;
mod nodes;
mod place;

pub(crate) use background::Background;
pub(crate) use calls::{Fanout, LockId, NodeResult, catch_panic};
pub(crate) use node_stats::check_fence;
pub(crate) use nodes::RedlockInner;
pub(crate) use place::Place;
