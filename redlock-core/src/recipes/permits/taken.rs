//! Waiting for held permits to become free. See [`TakenPermits`].

use std::{future::pending, mem, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    channel::mpsc::{UnboundedSender, unbounded},
    future::BoxFuture,
    select_biased,
    stream::{self, BoxStream, FuturesUnordered},
};

use super::callers::Callers;
use crate::{acquire::ProcessWaiter, outcome::Error, types::ResourceSet};

/// A permit that appears to be free, and the number of nodes that reported it as free.
pub(super) type FreePermit = (usize, ProcessWaiter);

/// The permits that a process waits for.
pub(super) enum TakenPermits {
    /// Each permit waits for its own notifications.
    Notified {
        callers: Arc<Callers>,
        waits: FuturesUnordered<BoxFuture<'static, FreePermit>>,
    },
    /// A [`Poller`] reads all permits with one request.
    Polled {
        arrivals: UnboundedSender<BoxFuture<'static, ProcessWaiter>>,
        free: BoxStream<'static, FreePermit>,
    },
}

impl TakenPermits {
    pub(super) fn notified(callers: &Arc<Callers>) -> Self {
        Self::Notified {
            callers: Arc::clone(callers),
            waits: FuturesUnordered::new(),
        }
    }

    /// Creates a set that polls up to `count` permits, for nodes without notifications.
    pub(super) fn polled(callers: &Arc<Callers>, count: usize) -> Self {
        let (arrivals, added) = unbounded();
        let poller = Poller {
            callers: Arc::clone(callers),
            arrivals: added.buffer_unordered(count).ready_chunks(count).boxed(),
            permits: Vec::new(),
            first_to_expire: None,
        };
        let polls = stream::unfold(poller, |mut poller| async move {
            poller.wait_until_due().await;
            let free = poller.read().await;
            Some((stream::iter(free), poller))
        });
        let free = polls.flatten().boxed();
        Self::Polled { arrivals, free }
    }

    /// Adds a permit, which isn't read until the given future yields it.
    pub(super) fn add(&self, permit: impl Future<Output = ProcessWaiter> + Send + 'static) {
        match self {
            Self::Notified { callers, waits } => {
                let callers = Arc::clone(callers);
                waits.push(
                    permit
                        .then(|permit| wait_until_free(callers, permit))
                        .boxed(),
                );
            }
            // This cannot fail, because `free` owns the receiver.
            Self::Polled { arrivals, .. } => drop(arrivals.unbounded_send(permit.boxed())),
        }
    }

    /// Waits until a permit appears to be free, and removes it from the set.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No permit is lost, and the next call resumes any delay or read
    /// in progress.
    pub(super) async fn next_free(&mut self) -> FreePermit {
        let next = match self {
            Self::Notified { waits, .. } => waits.next().await,
            Self::Polled { free, .. } => free.next().await,
        };
        match next {
            Some(permit) => permit,
            None => pending().await,
        }
    }
}

async fn wait_until_free(callers: Arc<Callers>, mut permit: ProcessWaiter) -> FreePermit {
    loop {
        match permit.probe().await {
            Ok(nodes) => return (nodes, permit),
            Err(refusal) => {
                callers.record_refusal(&refusal);
                permit.wait_after_refusal(&refusal).await;
            }
        }
    }
}

/// Polls many permits as if they were one lock.
struct Poller {
    callers: Arc<Callers>,
    arrivals: BoxStream<'static, Vec<ProcessWaiter>>,
    /// The newest permit, at the end, sets the polling interval, since waiters back off over time.
    permits: Vec<ProcessWaiter>,
    /// The refusal for the permit that expires first. The next poll happens no later than that
    /// expiry.
    first_to_expire: Option<Error>,
}

impl Poller {
    /// Waits until the next poll is due or more permits are added.
    async fn wait_until_due(&mut self) {
        let delay = async {
            match (self.permits.last_mut(), &self.first_to_expire) {
                (Some(permit), Some(refusal)) => permit.wait_after_refusal(refusal).await,
                _ => pending().await,
            }
        };
        let arrived = select_biased! {
            arrived = self.arrivals.next().fuse() => arrived,
            () = delay.fuse() => None,
        };
        self.permits.extend(arrived.unwrap_or_default());
    }

    /// Reads all permits, and removes those that look free.
    async fn read(&mut self) -> Vec<FreePermit> {
        let name = |permit: &ProcessWaiter| permit.acquisition().spec.resources.first().clone();
        let names = ResourceSet::try_new(self.permits.iter().map(name));
        let (Some(reader), Ok(names)) = (self.permits.last_mut(), names) else {
            return Vec::new();
        };
        let probe = reader.probe_all(names).await;
        let mut free = Vec::new();
        let mut refusals = Vec::new();
        for permit in mem::take(&mut self.permits) {
            match probe.free_nodes(permit.acquisition().nodes(), &name(&permit)) {
                Ok(nodes) => free.push((nodes, permit)),
                Err(refusal) => {
                    refusals.push(refusal);
                    self.permits.push(permit);
                }
            }
        }
        self.first_to_expire = refusals.into_iter().min_by_key(time_until_expiry);
        if let Some(refusal) = &self.first_to_expire {
            self.callers.record_refusal(refusal);
        }
        free
    }
}

fn time_until_expiry(refusal: &Error) -> Duration {
    let report = refusal.report();
    let remaining = report.and_then(|report| report.responses().majority_free_in());
    remaining.unwrap_or(Duration::MAX)
}
