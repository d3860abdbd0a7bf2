//! The raw loop's pipelined redis-rs adapter.

use std::{mem, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use redis::{Cmd, Pipeline, Value, aio::MultiplexedConnection};
use tokio::{
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        oneshot,
    },
    task::yield_now,
};

use super::{Library, RedisRs, Token};
use crate::Failure;

/// Uses a background task per server to batch concurrent commands into redis-rs pipelines.
pub(in crate::client) struct Pipelined;

/// A queued command and the channel for its result.
type Queued = (Arc<Cmd>, oneshot::Sender<bool>);

impl Library for Pipelined {
    type Server = UnboundedSender<Queued>;
    type Command = Arc<Cmd>;

    async fn connect(url: &str) -> Result<Self::Server, Failure> {
        let (sender, queue) = unbounded_channel();
        tokio::spawn(run(RedisRs::connect(url).await?, queue));
        Ok(sender)
    }

    fn acquire(resource: &str, token: &Token) -> Arc<Cmd> {
        Arc::new(RedisRs::acquire(resource, token))
    }

    fn release(resource: &str, token: &Token) -> Arc<Cmd> {
        Arc::new(RedisRs::release(resource, token))
    }

    async fn send(server: Self::Server, command: &Arc<Cmd>) -> bool {
        let (sender, reply) = oneshot::channel();
        // If the background task has exited, the sender is dropped and the receive below fails.
        let _ = server.send((Arc::clone(command), sender));
        reply.await.unwrap_or(false)
    }
}

/// Sends queued commands in batches, yielding before each one so that other tasks can add to it.
async fn run(server: MultiplexedConnection, mut queue: UnboundedReceiver<Queued>) {
    let mut in_flight = FuturesUnordered::new();
    let mut batch = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            count = queue.recv_many(&mut batch, MAX_BATCH_SIZE) => {
                if count == 0 {
                    return;
                }
                yield_now().await;
                while let Ok(command) = queue.try_recv() {
                    batch.push(command);
                }
                in_flight.push(send_batch(server.clone(), mem::take(&mut batch)));
            }
        }
    }
}

async fn send_batch(mut server: MultiplexedConnection, batch: Vec<Queued>) {
    let mut pipeline = Pipeline::with_capacity(batch.len());
    for (command, _) in &batch {
        pipeline.add_command(Cmd::clone(command));
    }
    let replies = server.send_packed_commands(&pipeline, 0, batch.len()).await;
    for ((_, caller), reply) in batch.into_iter().zip(replies.unwrap_or_default()) {
        // The caller stops listening once it has a quorum.
        let _ = caller.send(matches!(reply, Value::Okay | Value::Int(1)));
    }
}

const MAX_BATCH_SIZE: usize = 128;
