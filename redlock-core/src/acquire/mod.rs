//! Acquires a lock: one attempt, and waiting between attempts.
//!
//! A call is a [`Waiter`]. It passes two queues:
//!
//! 1. **The tasks of this process** line up in memory: [`task_queue`]. The first task has the
//!    [`Turn`]. Only that task contacts the nodes, and it keeps the turn while it holds the lock.
//! 2. **The processes** line up on the nodes: [`process_queue`]. The task with the turn runs the
//!    `ProcessWaiter`, which makes each [`mod@attempt`], takes a ticket, and listens to
//!    [`subscriptions`] in between.
//!
//! If the first task gives up, the process stays in the second queue. [`process_state`] has what
//! the next task inherits.

mod attempt;
mod process_queue;
mod process_state;
mod spec;
mod subscriptions;
mod task_queue;
mod trace;
mod waiter;

pub(crate) use process_state::{Guards, ProcessState, WaitReason};
pub(crate) use spec::LockSpec;
pub(crate) use task_queue::{Position, TaskQueues, Turn};
pub(crate) use trace::AcquireTrace;
pub(crate) use waiter::Waiter;
