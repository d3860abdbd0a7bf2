//! Runs tasks and timers one step at a time, in an order determined by the seed: [`Executor`].

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use futures::future::BoxFuture;
use redlock_core::{Moment, NoRuntime};

use super::{
    mutex::lock,
    ready_queue::{ReadyQueue, TaskId},
    state::{ClientId, Event, EventKey, MAIN_CLIENT, SimState, StepKind, Task},
};
use crate::random::SimRandom;

/// Runs the tasks and events of a simulation in a random order.
///
/// The state is never locked while a task is polled or dropped, or an event runs, because these may
/// use the executor.
pub(super) struct Executor {
    state: Mutex<SimState>,
    ready: Arc<ReadyQueue>,
    random: SimRandom,
    hooks: Mutex<Vec<Box<dyn FnMut() + Send>>>,
    /// Set while a test reads clocks without changing the run.
    stalls_disabled: AtomicBool,
}

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The caller must poll its own future.
    PollMain,
    /// A task was polled, or an event has run.
    Done,
    /// There is nothing to do, now or later.
    Idle,
}

impl Executor {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            state: Mutex::new(SimState::new()),
            ready: Arc::default(),
            random: SimRandom::new(seed),
            hooks: Mutex::default(),
            stalls_disabled: AtomicBool::new(false),
        }
    }

    pub(super) fn add_hook(&self, hook: Box<dyn FnMut() + Send>) {
        lock(&self.hooks).push(hook);
    }

    /// Adds a task that the caller polls.
    pub(super) fn register_main(&self) -> (TaskId, Waker) {
        self.add_task(MAIN_CLIENT, None)
    }

    pub(super) fn spawn(
        &self,
        client: ClientId,
        future: BoxFuture<'static, ()>,
    ) -> Result<(), NoRuntime> {
        if self.state().closed {
            return Err(NoRuntime);
        }
        self.add_task(client, Some(future));
        Ok(())
    }

    pub(super) fn call_at(&self, at: Moment, call: Box<dyn FnOnce() + Send>) {
        let mut state = self.state();
        let at = at.max(state.now());
        let rejected = state.add_event(at, &self.random, Event::Call(call));
        drop(state);
        drop(rejected);
    }

    /// Polls one task, or runs one event. `main` is the task that the caller polls itself.
    pub(super) fn step(&self, main: Option<TaskId>) -> Step {
        self.step_until(main, Moment::from_duration(std::time::Duration::MAX))
    }

    /// Like [`step`](Self::step), but runs no event after `deadline`.
    pub(super) fn step_until(&self, main: Option<TaskId>, deadline: Moment) -> Step {
        loop {
            if self.event_is_next() {
                return self.run_event();
            }
            let Some(task) = self.ready.pop_random(&self.random) else {
                let has_events = self.state().next_event().is_some_and(|at| at <= deadline);
                return if has_events {
                    self.run_event()
                } else {
                    Step::Idle
                };
            };
            if let Some(step) = self.poll_task(task, main) {
                return step;
            }
        }
    }

    /// Calls the hooks.
    pub(super) fn after_step(&self) {
        let mut hooks = std::mem::take(&mut *lock(&self.hooks));
        self.without_stalls(|| {
            for hook in &mut hooks {
                hook();
            }
        });
        let mut added = lock(&self.hooks);
        hooks.append(&mut added);
        *added = hooks;
    }

    /// Calls `f` with stalls disabled.
    pub(super) fn without_stalls<T>(&self, f: impl FnOnce() -> T) -> T {
        let before = self.stalls_disabled.swap(true, Ordering::Relaxed);
        let result = f();
        self.stalls_disabled.store(before, Ordering::Relaxed);
        result
    }

    pub(super) fn shutdown(&self) {
        self.state().closed = true;
        drop(std::mem::take(&mut *lock(&self.hooks)));
        let tasks = std::mem::take(&mut self.state().tasks);
        drop(tasks);
        let events = self.state().take_events();
        drop(events);
    }

    /// Reads a client's clock, and may then inject a stall.
    pub(super) fn read_clock(&self, client: ClientId) -> Moment {
        let mut state = self.state();
        let reading = state.client_now(client);
        let (probability, max_stall) = state.stalls;
        if probability > 0.0
            && !self.stalls_disabled.load(Ordering::Relaxed)
            && self.random.chance(probability)
        {
            let stall = self.random.between(std::time::Duration::ZERO, max_stall);
            let deadline = state.now().saturating_add(stall);
            state.move_to(deadline);
            state.stalled += stall;
        }
        reading
    }

    pub(super) fn log(&self, message: fmt::Arguments<'_>) {
        let mut state = self.state();
        let millis = state.now().since_origin().as_secs_f64() * 1000.0;
        state.log.append(millis, message);
    }

    pub(super) fn log_unhashed(&self, message: fmt::Arguments<'_>) {
        let mut state = self.state();
        let millis = state.now().since_origin().as_secs_f64() * 1000.0;
        state.log.append_unhashed(millis, message);
    }

    /// Sets the waker of an existing timer, or adds a timer.
    pub(super) fn wake_at(
        &self,
        client: ClientId,
        deadline: Moment,
        key: Option<EventKey>,
        waker: &Waker,
    ) -> Option<EventKey> {
        let mut state = self.state();
        if let Some(key) = key
            && let Some(old) = state.replace_waker(key, waker)
        {
            drop(state);
            drop(old);
            return Some(key);
        }
        let at = state.true_time(client, deadline);
        let event = state.add_event(at, &self.random, Event::Wake(waker.clone()));
        drop(state);
        event.ok()
    }

    pub(super) fn cancel(&self, key: EventKey) {
        let event = self.state().cancel_event(key);
        drop(event);
    }

    pub(super) fn freeze(&self, client: ClientId, until: Moment) {
        self.state().freeze(client, &self.random, until);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, SimState> {
        lock(&self.state)
    }

    pub(super) const fn random(&self) -> &SimRandom {
        &self.random
    }

    /// Decides at random whether a due event runs before the ready tasks.
    fn event_is_next(&self) -> bool {
        let state = self.state();
        let due = state.next_event().is_some_and(|at| at <= state.now());
        if !due {
            return false;
        }
        self.random.below(2) == 0
    }

    fn run_event(&self) -> Step {
        let event = {
            let mut state = self.state();
            let Some((key, event)) = state.pop_event() else {
                return Step::Idle;
            };
            state.begin_step(&self.random, StepKind::Event, key.number);
            event
        };
        match event {
            Event::Wake(waker) => waker.wake(),
            Event::Call(call) => call(),
            Event::Unfreeze(client) => {
                let tasks = self.state().unfreeze(client);
                for task in tasks {
                    self.ready.push(task);
                }
            }
        }
        self.after_step();
        Step::Done
    }

    /// Polls a task. Returns `None` if it has already completed or its client is frozen.
    fn poll_task(&self, id: TaskId, main: Option<TaskId>) -> Option<Step> {
        let (mut future, waker) = {
            let mut state = self.state();
            let client = state.tasks.get(id)?.as_ref()?.client;
            if state.defer_if_frozen(id, client) {
                return None;
            }
            let task = state.tasks.get_mut(id)?.as_mut()?;
            task.waker.begin_poll();
            let future = task.future.take();
            let waker = Arc::clone(&task.waker);
            if future.is_none() && main != Some(id) {
                // The main task of an earlier `block_on`.
                state.tasks[id] = None;
                return None;
            }
            state.begin_step(&self.random, StepKind::Task, id as u64);
            match future {
                Some(future) => (future, Waker::from(waker)),
                None => return Some(Step::PollMain),
            }
        };
        let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
        match poll {
            Poll::Ready(()) => {
                drop(future);
                let mut state = self.state();
                let completed = state.tasks.get_mut(id).and_then(Option::take);
                drop(state);
                drop(completed);
            }
            Poll::Pending => {
                if let Some(Some(task)) = self.state().tasks.get_mut(id) {
                    task.future = Some(future);
                }
            }
        }
        self.after_step();
        Some(Step::Done)
    }

    fn add_task(
        &self,
        client: ClientId,
        future: Option<BoxFuture<'static, ()>>,
    ) -> (TaskId, Waker) {
        let mut state = self.state();
        let id = state.tasks.len();
        let waker = self.ready.add(id);
        state.tasks.push(Some(Task {
            client,
            future,
            waker: Arc::clone(&waker),
        }));
        (id, Waker::from(waker))
    }
}
