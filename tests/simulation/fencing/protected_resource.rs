//! A simulated external resource for comparing fenced and unfenced writes.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::channel::oneshot;
use redlock_core::Resource;
use redlock_testkit::SimRuntime;
use redlocks_tests::history::{History, Outcome, Update, Write};

/// Two counters that clients read and write under a lock. Only one checks fencing tokens.
///
/// Clients reach the counters over a separate network, which delays messages but never drops them.
#[derive(Clone)]
pub(super) struct ProtectedResource {
    sim: SimRuntime,
    history: History,
    state: Arc<Mutex<State>>,
    max_latency: Duration,
}

#[derive(Default)]
struct State {
    fenced: u64,
    /// The highest fencing token seen in any read or write.
    max_fence: u64,
    unfenced: u64,
}

/// The values that a client read.
#[derive(Clone, Copy)]
pub(super) struct Counters {
    /// `None` if the read was rejected.
    fenced: Option<u64>,
    unfenced: u64,
}

impl ProtectedResource {
    pub(super) fn new(sim: &SimRuntime, history: &History, max_latency: Duration) -> Self {
        let sim = sim.clone();
        let history = history.clone();
        Self {
            sim,
            history,
            state: Arc::default(),
            max_latency,
        }
    }

    /// Reads both counters.
    ///
    /// After this read, the fenced counter rejects lower fencing tokens. If only writes were
    /// checked, a stale holder could still write after its successor's read.
    pub(super) async fn read(&self, fence: u64) -> Counters {
        self.send(move |state, _| {
            let fenced = (fence >= state.max_fence).then(|| {
                state.max_fence = fence;
                state.fenced
            });
            Counters {
                fenced,
                unfenced: state.unfenced,
            }
        })
        .await
    }

    /// Increments both counters and returns whether the fenced one accepted the write.
    pub(super) async fn write(&self, client: usize, fence: u64, read: Counters) -> bool {
        self.send(move |state, history| {
            let client: Arc<str> = Arc::from(format!("client {client}"));
            let update = |name, read, outcome| {
                history.update(Update::new(Arc::clone(&client), named(name), read, outcome));
            };
            state.unfenced = read.unfenced + 1;
            update(UNFENCED, read.unfenced, Outcome::Done);
            let Some(fenced) = read.fenced else {
                return false;
            };
            let accepted = fence >= state.max_fence;
            let outcome = if accepted {
                Outcome::Done
            } else {
                Outcome::Refused
            };
            if accepted {
                (state.max_fence, state.fenced) = (fence, fenced + 1);
                // Only record accepted writes, because the history doesn't track the fencing tokens
                // used by reads.
                history.write(Write::new(
                    Arc::clone(&client),
                    named(FENCED),
                    fence,
                    outcome,
                ));
            }
            update(FENCED, fenced, outcome);
            accepted
        })
        .await
    }

    /// Sends a request, which is delivered even if this future is dropped.
    async fn send<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut State, &History) -> T + Send + 'static,
    ) -> T {
        let (sender, reply) = oneshot::channel();
        let resource = self.clone();
        let arrival = self.sim.now().saturating_add(self.latency());
        self.sim.at(arrival, move || {
            let mut state = resource
                .state
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let result = request(&mut state, &resource.history);
            let arrival = resource.sim.now().saturating_add(resource.latency());
            // The caller may have dropped its future.
            resource.sim.at(arrival, move || drop(sender.send(result)));
        });
        reply.await.expect("reply should be delivered")
    }

    fn latency(&self) -> Duration {
        let random = self.sim.random();
        let max = if random.chance(0.1) {
            self.max_latency
        } else {
            self.max_latency / 20
        };
        random.between(Duration::ZERO, max)
    }
}

pub(super) fn named(name: &str) -> Resource {
    Resource::new(name).expect("name should not be empty")
}

pub(super) const FENCED: &str = "fenced";

pub(super) const UNFENCED: &str = "unfenced";
