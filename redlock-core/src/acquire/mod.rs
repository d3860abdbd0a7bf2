//! Acquires a lock: one attempt, and waiting between attempts.
//!
//! A call takes this path: [`waiter`] → [`wait_queue`] → [`contest`] → [`attempt`]. Nothing here
//! knows about semaphores or other recipes.

mod attempt;
mod contest;
mod subscriptions;
mod trace;
mod wait_queue;
mod waiter;

pub(crate) use trace::AcquireTrace;
pub(crate) use wait_queue::{Obstacle, Position, QueuePermit, SharedWait, WaitQueues, Won};
pub(crate) use waiter::Waiter;
