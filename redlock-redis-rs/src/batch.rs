//! Sends concurrent commands as one pipeline: [`CommandQueue`].

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use redis::{Arg, Cmd, Pipeline, RedisResult, Value, aio::MultiplexedConnection};
use tokio::{
    sync::{mpsc, oneshot},
    task::coop::unconstrained,
};

/// A connection that many tasks share.
///
/// One task sends all commands, and pipelines those that arrive at about the same time.
#[derive(Clone)]
pub struct CommandQueue(Arc<Shared>);

struct Shared {
    connection: MultiplexedConnection,
    queue: mpsc::UnboundedSender<(Cmd, Caller)>,
    /// The number of commands that the server has not answered, even if their callers were dropped.
    unanswered: AtomicUsize,
}

type Caller = oneshot::Sender<RedisResult<Value>>;

impl CommandQueue {
    /// Returns the queue and the task that serves it. The task also polls `driver`, and ends when
    /// `driver` does.
    pub(crate) fn new(
        connection: MultiplexedConnection,
        driver: impl Future<Output = ()> + Send + 'static,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared { connection, queue, unanswered: AtomicUsize::new(0) });
        let task = run(Arc::clone(&shared), driver, queued).boxed();
        (Self(shared), task)
    }

    /// Queues a command, and returns a future for the answer.
    pub(crate) fn send(&self, command: Cmd) -> impl Future<Output = RedisResult<Value>> + use<> {
        let (answer, answered) = oneshot::channel();
        self.0.unanswered.fetch_add(1, Ordering::AcqRel);
        // If the task has ended, this drops the command, and the answer is an error.
        let _ = self.0.queue.send((command, answer));
        answered.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::BrokenPipe).into()))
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

async fn run(
    shared: Arc<Shared>,
    driver: impl Future<Output = ()>,
    mut queue: mpsc::UnboundedReceiver<(Cmd, Caller)>,
) {
    let mut driver = pin!(driver);
    let mut batches: VecDeque<BoxFuture<'_, ()>> = VecDeque::new();
    let mut queued = Vec::new();
    poll_fn(|context| {
        while let Poll::Ready(1..) = queue.poll_recv_many(context, &mut queued, usize::MAX) {}
        while !queued.is_empty() && batches.len() < MOST_BATCHES {
            let commands = queued.iter().take(LARGEST_BATCH);
            let count = commands.take_while(|(command, _)| !can_block(command)).count().max(1);
            let mut pipeline = Pipeline::with_capacity(count);
            let mut callers = Vec::with_capacity(count);
            for (command, caller) in queued.drain(..count) {
                pipeline.add_command(command);
                callers.push(caller);
            }
            let mut batch = unconstrained(send(&shared, pipeline, callers)).boxed();
            // The first poll hands the batch to the driver, which is polled below.
            if batch.poll_unpin(context).is_pending() {
                batches.push_back(batch);
            }
        }
        let end = driver.as_mut().poll(context);
        while batches.front_mut().is_some_and(|batch| batch.poll_unpin(context).is_ready()) {
            batches.pop_front();
        }
        if !queued.is_empty() && batches.len() < MOST_BATCHES {
            context.waker().wake_by_ref();
        }
        end
    })
    .await;
}

async fn send(shared: &Shared, pipeline: Pipeline, callers: Vec<Caller>) {
    let mut connection = shared.connection.clone();
    let values = connection.send_packed_commands(&pipeline, 0, callers.len()).await;
    shared.unanswered.fetch_sub(callers.len(), Ordering::AcqRel);
    match values {
        Ok(values) => {
            for (caller, value) in callers.into_iter().zip(values) {
                // The caller may have been dropped.
                let _ = caller.send(value.extract_error());
            }
        }
        Err(error) => {
            for caller in callers {
                let _ = caller.send(Err(error.clone()));
            }
        }
    }
}

/// Whether the command can block on the server. Such a command gets its own batch, so that it does
/// not hold up the replies to earlier commands.
fn can_block(command: &Cmd) -> bool {
    matches!(command.args_iter().next(), Some(Arg::Simple(b"BLPOP" | b"WAIT" | b"WAITAOF")))
}

/// The largest number of unanswered batches. On a connection from a pool, the client library buffers at most 50, so a
/// further batch might not be sent when it is first polled.
const MOST_BATCHES: usize = 48;

/// The largest number of commands in a batch. No caller gets its answer before the whole batch is answered.
const LARGEST_BATCH: usize = 128;

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use redis::RedisConnectionInfo;
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex},
        task::coop::consume_budget,
    };

    use super::*;
    use crate::client::without_timeouts;

    /// Reads `count` commands, then answers all except `WAIT` at once. Returns the commands in
    /// order.
    async fn serve(stream: DuplexStream, count: usize) -> Vec<String> {
        let mut lines = BufReader::new(stream).lines();
        let mut commands = Vec::new();
        while commands.len() < count {
            let line = lines.next_line().await.unwrap().unwrap();
            let length: usize = line.strip_prefix('*').unwrap().parse().unwrap();
            let mut words = Vec::new();
            for _ in 0..length {
                lines.next_line().await.unwrap().unwrap();
                words.push(lines.next_line().await.unwrap().unwrap());
            }
            commands.push(words.join(" "));
        }
        let answered = commands.iter().take_while(|command| !command.starts_with("WAIT"));
        let answers = "+OK\r\n".repeat(answered.count());
        lines.into_inner().write_all(answers.as_bytes()).await.unwrap();
        commands
    }

    async fn connect(stream: DuplexStream) -> CommandQueue {
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let connected =
            MultiplexedConnection::new_with_config(&settings, stream, without_timeouts()).await;
        let (connection, driver) = connected.unwrap();
        let (queue, task) = CommandQueue::new(connection, driver);
        tokio::spawn(task);
        queue
    }

    fn get(
        queue: &CommandQueue,
        number: usize,
    ) -> impl Future<Output = RedisResult<Value>> + use<> {
        let mut command = redis::cmd("GET");
        command.arg(number);
        queue.send(command)
    }

    /// Sends more commands than tokio's cooperative budget allows in one poll. The server closes
    /// the connection right after its replies.
    #[tokio::test]
    async fn many_commands_arrive_in_order_and_each_is_answered() {
        let (ours, theirs) = duplex(1 << 20);
        let server = tokio::spawn(serve(theirs, 1_000));
        let queue = connect(ours).await;
        let answers = join_all((0..1_000).map(|number| get(&queue, number))).await;
        assert!(answers.into_iter().all(|answer| answer == Ok(Value::Okay)));
        let expected: Vec<_> = (0..1_000).map(|number| format!("GET {number}")).collect();
        assert_eq!(server.await.unwrap(), expected);
    }

    #[tokio::test]
    async fn a_command_of_a_task_without_budget_is_not_overtaken() {
        let (ours, theirs) = duplex(1 << 20);
        let server = tokio::spawn(serve(theirs, 2));
        let queue = connect(ours).await;
        let busy = async move {
            while consume_budget().now_or_never().is_some() {}
            let mut first = get(&queue, 1).boxed();
            assert!((&mut first).now_or_never().is_none());
            tokio::spawn(get(&queue, 2)).await.unwrap().unwrap();
            first.await.unwrap();
        };
        tokio::spawn(busy).await.unwrap();
        assert_eq!(server.await.unwrap(), ["GET 1", "GET 2"]);
    }

    #[tokio::test]
    async fn a_command_that_blocks_delays_no_earlier_answer() {
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(serve(theirs, 4));
        let queue = connect(ours).await;
        let (first, second) = (get(&queue, 1), get(&queue, 2));
        let (wait, last) = (queue.send(redis::cmd("WAIT")), get(&queue, 3));
        let (first, second, wait, last) = tokio::join!(first, second, wait, last);
        assert_eq!((first, second), (Ok(Value::Okay), Ok(Value::Okay)));
        assert!(wait.is_err() && last.is_err());
    }
}
