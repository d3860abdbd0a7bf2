//! Sends concurrent requests for free locks as one script: [`Merger`].
//!
//! The script handles only a plain acquire, and the release of one resource without a ticket. It
//! answers with one character for each request:
//!
//! * `+`: the key was set, or deleted.
//! * `h`: the key could not be set, because it exists.
//! * `-`: nothing was changed. The caller then sends its own command.

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures::{Stream, stream};
use redlock_core::{Delivery, FailureKind, NodeError, Operation, Request, Vote};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
};

use crate::{
    cluster::queue_key,
    command::{Command, Value},
    error::ClientError,
    script::Script,
};

/// Decides which requests of a connection are merged, and collects them in groups.
pub(crate) struct Merger {
    label: Arc<str>,
    queue: mpsc::UnboundedSender<Member>,
    /// Set unless all keys are known to be on one server. A proxy that shards may route a script by
    /// its first key. Another client would then find the other keys free on their own servers.
    is_stopped: AtomicBool,
    /// The requests that were sent alone, and have no answer yet.
    alone: AtomicUsize,
    /// The requests in the queue, and in groups that have no answer yet.
    merged: AtomicUsize,
}

/// A request in a group.
pub(crate) struct Member {
    request: Request,
    caller: oneshot::Sender<Result<Option<Vote>, NodeError>>,
}

impl Merger {
    /// Returns a merger, and its groups. They must be [sent](Self::send_group) in this order.
    pub(crate) fn new(label: &Arc<str>) -> (Self, impl Stream<Item = Vec<Member>> + use<>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let merger = Self {
            label: Arc::clone(label),
            queue,
            is_stopped: AtomicBool::new(false),
            alone: AtomicUsize::new(0),
            merged: AtomicUsize::new(0),
        };
        let groups = stream::unfold(queued, |mut queued| async move {
            let first = queued.recv().await?;
            if 1 + queued.len() < LARGEST_GROUP {
                // Let other tasks add their requests.
                yield_now().await;
            }
            let mut group = Vec::with_capacity(LARGEST_GROUP);
            let others = iter::from_fn(|| queued.try_recv().ok());
            group.extend(iter::once(first).chain(others).take(LARGEST_GROUP));
            Some((group, queued))
        });
        (merger, groups)
    }

    /// Merges no more requests, because the server may be sharded.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Whether the next plain acquire or release goes into a group.
    pub(crate) fn is_needed(&self) -> bool {
        // While requests are in the queue, a release that is sent alone could overtake its acquire.
        let is_busy = self.merged.load(Ordering::Acquire) > 0
            || self.alone.load(Ordering::Relaxed) >= MOST_ALONE;
        is_busy && !self.is_stopped.load(Ordering::Relaxed)
    }

    /// Counts a request that is sent alone, until the result is dropped.
    pub(crate) fn count_alone(&self) -> impl Sized {
        self.alone.fetch_add(1, Ordering::Relaxed);
        scopeguard::guard(&self.alone, |alone| {
            alone.fetch_sub(1, Ordering::Relaxed);
        })
    }

    /// Adds a request to the next group. Returns `None` if the caller must send its own command.
    pub(crate) async fn send(&self, request: &Request) -> Result<Option<Vote>, NodeError> {
        let (caller, reply) = oneshot::channel();
        let request = request.clone();
        self.merged.fetch_add(1, Ordering::AcqRel);
        if self.queue.send(Member { request, caller }).is_err() {
            return Ok(None);
        }
        let ended = |_| NodeError::new(Arc::clone(&self.label), FailureKind::Closed);
        reply.await.map_err(ended)?
    }

    /// Runs the script for a group with `send`, and passes the results to the callers.
    pub(crate) async fn send_group(
        &self,
        mut group: Vec<Member>,
        send: impl AsyncFnOnce(Command<'_>) -> Result<Value, ClientError> + Copy,
    ) {
        let size = group.len();
        let is_awaited = |member: &Member| !member.caller.is_closed();
        group.retain(is_awaited);
        let results = if group.is_empty() || self.is_stopped.load(Ordering::Relaxed) {
            Ok(None)
        } else {
            let mut reply = send(script(&group)).await;
            if matches!(&reply, Err(error) if error.code() == Some("NOSCRIPT")) {
                // If the caller of an acquire has left, a later group may have had its release.
                group.retain(is_awaited);
                reply = send(script(&group).with_source()).await;
            }
            self.results(&group, reply)
        };
        self.merged.fetch_sub(size, Ordering::AcqRel);
        for (index, member) in group.into_iter().enumerate() {
            let reply = match &results {
                Ok(Some(results)) if results[index] == b'+' => Ok(Some(Vote::granted())),
                Ok(Some(results)) if results[index] == b'h' => {
                    Ok(Some(Vote::held_by_another(None)))
                }
                Ok(_) => Ok(None),
                Err(error) => Err(error.clone()),
            };
            let _ = member.caller.send(reply);
        }
    }

    /// The result of each request. `None` if the script has certainly changed nothing, for example
    /// because the user has no access to one of its keys.
    ///
    /// After any other error, no request may be sent again: a repeated release would be refused,
    /// which looks like a proof that the lock was lost.
    fn results(
        &self,
        group: &[Member],
        reply: Result<Value, ClientError>,
    ) -> Result<Option<Vec<u8>>, NodeError> {
        let mut error = match reply {
            Ok(Value::Bytes(results)) if results.len() == group.len() => return Ok(Some(results)),
            Ok(_) => ClientError::unexpected_answer(),
            Err(error) => error,
        };
        if error.code() == Some("CROSSSLOT") {
            self.stop();
        }
        for member in group {
            error = error.without(Some(member.request.token.as_bytes()));
        }
        let error = error.of_command(&self.label);
        match error.delivery() {
            Delivery::NotSent | Delivery::Refused => Ok(None),
            _ => Err(error),
        }
    }
}

fn script(group: &[Member]) -> Command<'_> {
    let keys = group
        .iter()
        .map(|member| member.request.resource().as_str());
    let mut script = Command::script(Script::Merged, keys);
    for Member { request, .. } in group {
        script = script.token(&request.token);
        script = match request.operation {
            Operation::Acquire { ttl, .. } => script.arg(ttl.as_millis()),
            Operation::Release { notify: true } => script.arg(queue_key(request.resource())),
            _ => script.arg(""),
        };
    }
    script
}

/// Up to this many concurrent requests are sent alone, which has the lowest latency.
const MOST_ALONE: usize = 2;

/// With larger groups, the client and the server spend more time waiting for each other.
const LARGEST_GROUP: usize = 16;

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, time::Duration};

    use redlock_core::{Resource, Token, Ttl};

    use super::*;
    use crate::ServerError;

    #[tokio::test]
    async fn an_acquire_whose_caller_has_left_is_not_sent_again() {
        let acquire = Operation::Acquire {
            ttl: Ttl::new(Duration::from_secs(1)).unwrap(),
            fence: None,
        };
        let token = Token::from_bytes("token").unwrap();
        let request = Request::new(Resource::new("r").unwrap(), token, acquire);
        let (caller, reply) = oneshot::channel();
        let reply = RefCell::new(Some(reply));
        let has_key = RefCell::new(Vec::new());
        let send = async |script: Command<'_>| {
            has_key.borrow_mut().push(script.routing_key() == "r");
            drop(reply.take());
            Err(ClientError::Server(ServerError::new("NOSCRIPT unknown")))
        };
        let (merger, _) = Merger::new(&"node".into());
        let group = vec![Member { request, caller }];
        merger.send_group(group, send).await;
        assert_eq!(has_key.take(), [true, false]);
    }
}
