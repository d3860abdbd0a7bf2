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

/// redis-rs, with a task for each server that sends the commands of many callers in one pipeline.
pub(in crate::client) struct Pipelined;

/// A command, and the sender for its result.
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
        let (sender, answer) = oneshot::channel();
        // If the task has ended, there is no answer.
        let _ = server.send((Arc::clone(command), sender));
        answer.await.unwrap_or(false)
    }
}

/// Sends all commands that have arrived, after other tasks had the chance to add theirs.
async fn run(server: MultiplexedConnection, mut queue: UnboundedReceiver<Queued>) {
    let mut unanswered = FuturesUnordered::new();
    let mut batch = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = unanswered.next() => {}
            count = queue.recv_many(&mut batch, LARGEST_BATCH) => {
                if count == 0 {
                    return;
                }
                yield_now().await;
                while let Ok(command) = queue.try_recv() {
                    batch.push(command);
                }
                unanswered.push(send_batch(server.clone(), mem::take(&mut batch)));
            }
        }
    }
}

async fn send_batch(mut server: MultiplexedConnection, batch: Vec<Queued>) {
    let mut pipeline = Pipeline::with_capacity(batch.len());
    for (command, _) in &batch {
        pipeline.add_command(Cmd::clone(command));
    }
    let answers = server.send_packed_commands(&pipeline, 0, batch.len()).await;
    for ((_, caller), answer) in batch.into_iter().zip(answers.unwrap_or_default()) {
        // The caller may already have a majority.
        let _ = caller.send(matches!(answer, Value::Okay | Value::Int(1)));
    }
}

const LARGEST_BATCH: usize = 128;
