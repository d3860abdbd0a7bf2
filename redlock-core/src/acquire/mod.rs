//! Acquires a lock: one attempt, and waiting between attempts.
//!
//! A call takes this path: [`waiter`] → [`wait_queue`] → [`contest`] → [`mod@attempt`]. Nothing
//! here knows about semaphores or other recipes.

mod attempt;
mod contest;
mod shared_wait;
mod spec;
mod subscriptions;
mod trace;
mod wait_queue;
mod waiter;

pub(crate) use shared_wait::{Guards, Obstacle, SharedWait};
pub(crate) use spec::LockSpec;
pub(crate) use trace::AcquireTrace;
pub(crate) use wait_queue::{Position, Turn, WaitQueues};
pub(crate) use waiter::Waiter;
