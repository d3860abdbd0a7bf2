//! The tasks that can be polled, and the wakers that add them: [`ReadyQueue`].

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::Wake,
};

use super::mutex::lock;
use crate::random::SimRandom;

/// Never reused, so an old waker cannot wake a newer task.
pub(super) type TaskId = usize;

/// The tasks that are ready to be polled.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue(Mutex<Vec<TaskId>>);

/// Adds its task to the [`ReadyQueue`].
#[derive(Debug)]
pub(super) struct TaskWaker {
    task: TaskId,
    queued: AtomicBool,
    queue: Arc<ReadyQueue>,
}

impl ReadyQueue {
    /// Adds a new task, and returns its waker.
    pub(super) fn add(self: &Arc<Self>, task: TaskId) -> Arc<TaskWaker> {
        self.push(task);
        Arc::new(TaskWaker {
            task,
            queued: AtomicBool::new(true),
            queue: Arc::clone(self),
        })
    }

    pub(super) fn push(&self, task: TaskId) {
        lock(&self.0).push(task);
    }

    /// Removes a random task.
    pub(super) fn pop_random(&self, random: &SimRandom) -> Option<TaskId> {
        let mut ready = lock(&self.0);
        match ready.len() {
            0 => None,
            1 => ready.pop(),
            len => {
                let index = random.below(len as u64) as usize;
                Some(ready.swap_remove(index))
            }
        }
    }
}

impl TaskWaker {
    /// Must be called before the task is polled, so that the next wake adds it again.
    pub(super) fn begin_poll(&self) {
        self.queued.store(false, Ordering::Relaxed);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.queue.push(self.task);
        }
    }
}
