//! Acquires a lock: one attempt, and waiting between attempts.
//!
//! A call is a [`Waiter`]. It passes two queues:
//!
//! 1. **The tasks of this process** line up in memory: [`task_queue`]. The first task has the
//!    [`Turn`]. Only that task contacts the nodes, and it keeps the turn while it holds the lock.
//! 2. **The processes** line up on the nodes: [`process_queue`]. The task with the turn runs the
//!    [`ProcessWaiter`], which makes each [`mod@attempt`], takes a ticket, and listens to
//!    [`subscriptions`] in between. A call that gets the turn at once makes one attempt before
//!    that, so a free lock needs none of this.
//!
//! If the first task gives up, the process stays in the second queue. [`process_state`] has what
//! the next task inherits.
//!
//! # For recipes
//!
//! Most recipes just await a `Lock`. One that combines several locks into one call uses this:
//!
//! | step | method |
//! |---|---|
//! | begin the call, which starts its timeout | `Lock::begin` |
//! | use another lock as a part of that call | [`Waiter::with_spec`] |
//! | pass the first queue | [`Waiter::first_in_process`] |
//! | wait in the second queue, step by step | [`ProcessWaiter::attempt`], [`probe`](ProcessWaiter::probe), [`pause`](ProcessWaiter::pause) |
//! | read keys | [`Waiter::read`], [`Waiter::inspect`] |
//! | observe the timeout | [`Waiter::until_timeout`] for a wait, [`Waiter::within_timeout`] for other steps |
//! | end the call, which starts the renewal | [`Waiter::finish`] |

mod attempt;
mod process_queue;
mod process_state;
mod spec;
mod subscriptions;
mod task_queue;
mod trace;
mod waiter;

pub(crate) use process_queue::ProcessWaiter;
pub(crate) use process_state::WaitReason;
pub(crate) use spec::LockSpec;
pub(crate) use task_queue::TaskQueues;
pub(crate) use trace::AcquireTrace;
pub(crate) use waiter::Waiter;
