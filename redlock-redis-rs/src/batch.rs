//! Sends commands over a connection that the `redis` crate drives itself: [`Batcher`].

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use redis::{Cmd, Pipeline, aio::MultiplexedConnection};
use redlock_redis::{
    Command, Limit,
    queue::{Answer, LOAD_OF_ONE_CALLER, batch_size, receive},
    within,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::{coop::unconstrained, yield_now},
};

use crate::client::{answer, packed};

/// A connection from a pool, or with custom TLS settings.
///
/// One task sends all commands, which keeps them in order. It pipelines those that arrive at about the same time.
#[derive(Clone)]
pub struct Batcher(Arc<Shared>);

struct Shared {
    connection: MultiplexedConnection,
    queue: mpsc::UnboundedSender<Queued>,
    /// The number of commands that the server has not answered, even if their callers were dropped.
    unanswered: AtomicUsize,
    limit: Arc<Limit>,
}

struct Queued {
    command: Cmd,
    /// A command that can block gets its own batch, so that it does not hold up the replies to earlier commands.
    can_block: bool,
    largest_reply: u64,
    caller: oneshot::Sender<Answer>,
}

impl Batcher {
    /// Returns the batcher and the task that serves it.
    pub(crate) fn new(
        connection: MultiplexedConnection,
        limit: Arc<Limit>,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared { connection, queue, unanswered: 0.into(), limit });
        (Self(Arc::clone(&shared)), shared.run(queued).boxed())
    }

    /// Queues a command, and returns a future for the answer.
    pub(crate) fn send(&self, command: &Command<'_>) -> BoxFuture<'static, Answer> {
        let (caller, answer) = oneshot::channel();
        let can_block = matches!(command.name(), "BLPOP" | "WAIT" | "WAITAOF");
        let largest_reply = command.largest_reply();
        self.0.unanswered.fetch_add(1, Ordering::AcqRel);
        // If the task has ended, this drops the command, and the answer is an error.
        let _ = self.0.queue.send(Queued {
            command: packed(command),
            can_block,
            largest_reply,
            caller,
        });
        within(command.timeout(), receive(answer)).boxed()
    }

    /// Whether the task of the client library has ended.
    ///
    /// Polls a `PING` once. If the task has ended, this fails at once. Otherwise the `PING` is dropped before it is
    /// sent.
    pub(crate) fn is_closed(&self) -> bool {
        let mut connection = self.0.connection.clone();
        let ping = redis::cmd("PING");
        unconstrained(connection.send_packed_command(&ping)).now_or_never().is_some()
    }

    /// Whether the server still has to answer a command.
    #[cfg(feature = "deadpool")]
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.unanswered.load(Ordering::Acquire) > 0
    }
}

impl Shared {
    async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let (mut unsent, mut batches) =
            (VecDeque::new(), FuturesUnordered::<BoxFuture<'_, bool>>::new());
        loop {
            tokio::select! {
                biased;
                Some(is_usable) = batches.next() => if !is_usable { return },
                Some(first) = queue.recv() => {
                    if self.unanswered.load(Ordering::Acquire) > LOAD_OF_ONE_CALLER {
                        yield_now().await;
                    }
                    unsent.push_back(first);
                    unsent.extend(std::iter::from_fn(|| queue.try_recv().ok()));
                }
            }
            let size = batch_size(self.unanswered.load(Ordering::Acquire));
            while !unsent.is_empty() && batches.len() < MOST_BATCHES {
                let next = unsent.iter().take(size).take_while(|next| !next.can_block);
                let batch = unsent.drain(..next.count().max(1)).collect();
                let mut batch = Box::pin(unconstrained(self.send_batch(batch)));
                // The first poll sends the batch.
                match (&mut batch).now_or_never() {
                    None => batches.push(batch),
                    Some(true) => {}
                    Some(false) => return,
                }
            }
        }
    }

    /// Returns `false` if replies are missing, so that later ones would reach the wrong callers.
    async fn send_batch(&self, batch: Vec<Queued>) -> bool {
        let count = batch.len();
        let largest_reply = batch.iter().fold(0, |largest, next| next.largest_reply.max(largest));
        let (mut pipeline, mut callers) =
            (Pipeline::with_capacity(count), Vec::with_capacity(count));
        for Queued { command, caller, .. } in batch {
            pipeline.add_command(command);
            callers.push(caller);
        }
        self.limit.raise(largest_reply);
        let replies = self.connection.clone().send_packed_commands(&pipeline, 0, count).await;
        self.limit.lower(largest_reply);
        self.unanswered.fetch_sub(count, Ordering::AcqRel);
        // Sending fails if the caller has been dropped.
        match replies {
            Ok(replies) if replies.len() != count => return false,
            Ok(replies) => callers
                .into_iter()
                .zip(replies)
                .for_each(|(to, reply)| drop(to.send(answer(Ok(reply))))),
            Err(error) => {
                let error = || self.limit.failure().map_or_else(|| answer(Err(error.clone())), Err);
                callers.into_iter().for_each(|to| drop(to.send(error())));
            }
        }
        true
    }
}

/// The largest number of unanswered batches. On a connection from a pool, the client library buffers at most 50, so a
/// further batch might not be sent when it is first polled.
pub(crate) const MOST_BATCHES: usize = 48;
