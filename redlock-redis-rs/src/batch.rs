//! Sends concurrent commands as one pipeline: [`CommandQueue`].

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt, TryFutureExt,
    future::BoxFuture,
    task::{ArcWake, AtomicWaker, waker_ref},
};
use redis::{Arg, Cmd, Pipeline, RedisResult, aio::MultiplexedConnection};
use redlock_redis::{ClientError, Command, Limit, Value};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{mpsc, oneshot},
    task::{coop::unconstrained, yield_now},
    time::{Instant, Sleep, sleep},
};

use crate::client::{answer, packed};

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
    limit: Arc<Limit>,
}

/// The sender of a command.
struct Caller {
    /// `None` after the timeout.
    answer: Option<oneshot::Sender<Answer>>,
    timeout: Option<Duration>,
    largest_reply: u64,
}

pub(crate) type Answer = Result<Value, ClientError>;

impl CommandQueue {
    /// Returns the queue and the task that serves it. The task also polls `driver`, and ends when
    /// `driver` does.
    pub(crate) fn new(
        connection: MultiplexedConnection,
        driver: impl Future<Output = ()> + Send + 'static,
        limit: Arc<Limit>,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared { connection, queue, unanswered: 0.into(), limit });
        let task = run(Arc::clone(&shared), driver, queued).boxed();
        (Self(shared), task)
    }

    /// Queues a command, and returns a future for the answer.
    pub(crate) fn send(&self, command: &Command<'_>) -> impl Future<Output = Answer> + use<> {
        let (answer, answered) = oneshot::channel();
        let (timeout, largest_reply) = (command.timeout(), command.largest_reply());
        let caller = Caller { answer: Some(answer), timeout, largest_reply };
        self.0.unanswered.fetch_add(1, Ordering::AcqRel);
        // If the task has ended, this drops the command, and the answer is an error.
        let _ = self.0.queue.send((packed(command), caller));
        let closed = |_| Err(ClientError::closed(io::Error::from(io::ErrorKind::BrokenPipe)));
        // One background task collects hundreds of late answers. With its budget used up, it would poll them in vain.
        unconstrained(answered).unwrap_or_else(closed)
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
    let (mut received, mut unsent) = (Vec::new(), VecDeque::new());
    let (mut batches, mut callers) = (VecDeque::<Batch>::new(), Callers::default());
    let [driver_waker, replies_waker] = [(); 2].map(|()| Arc::<PausableWaker>::default());
    let has_threads = Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread;
    let mut is_busy = false;
    poll_fn(|context| {
        if has_threads && is_busy && (1..SMALLEST_SPLIT).contains(&queue.len()) {
            // Yield once, so that other callers can add their commands. With several threads, tokio runs this task
            // right after the first caller.
            is_busy = false;
            ready!(pin!(yield_now()).poll(context));
        }
        driver_waker.pause();
        replies_waker.pause();
        while let Poll::Ready(1..) = queue.poll_recv_many(context, &mut received, usize::MAX) {}
        let now = Instant::now();
        for (command, caller) in received.drain(..) {
            unsent.push_back((command, caller.largest_reply));
            callers.waiting.push_back((now, caller));
            // One caller alone can have two unanswered commands: an acquire and its release.
            is_busy = callers.waiting.len() > 2;
        }
        // With two batches under way, the server works on one while the callers prepare the other.
        let size = (callers.waiting.len() / 2).clamp(SMALLEST_SPLIT, LARGEST_BATCH);
        while !unsent.is_empty() && batches.len() < MOST_BATCHES {
            let commands = unsent.iter().take(size);
            let count = commands.take_while(|(command, _)| !can_block(command)).count().max(1);
            batches.push_back(Batch::send(&shared, unsent.drain(..count)));
        }
        let end = driver_waker.poll(&mut driver, context);
        let mut woken = 0;
        while (woken < size || end.is_ready())
            && let Some(batch) = batches.front_mut()
            && let Poll::Ready(replies) = replies_waker.poll(&mut batch.replies, context)
        {
            woken += batch.count;
            shared.unanswered.fetch_sub(batch.count, Ordering::AcqRel);
            shared.limit.lower(batch.largest_reply);
            match replies {
                // All later replies would reach the wrong callers.
                Ok(replies) if replies.len() != batch.count => return Poll::Ready(()),
                Ok(replies) => {
                    replies.into_iter().for_each(|reply| callers.answer(answer(Ok(reply))))
                }
                Err(error) => {
                    let error =
                        || shared.limit.violation().map_or_else(|| answer(Err(error.clone())), Err);
                    (0..batch.count).for_each(|_| callers.answer(error()));
                }
            }
            batches.pop_front();
        }
        if woken >= size || (!unsent.is_empty() && batches.len() < MOST_BATCHES) {
            // Continue when the woken callers have queued their next commands.
            context.waker().wake_by_ref();
        } else {
            callers.poll_timeouts(context);
        }
        end
    })
    .await;
}

/// Commands that were sent as one pipeline.
struct Batch {
    count: usize,
    largest_reply: u64,
    replies: BoxFuture<'static, RedisResult<Vec<redis::Value>>>,
}

impl Batch {
    /// Hands commands to the client library. Each comes with the size limit for its reply.
    fn send(shared: &Shared, commands: impl ExactSizeIterator<Item = (Cmd, u64)>) -> Self {
        let (count, mut connection) = (commands.len(), shared.connection.clone());
        let (mut pipeline, mut largest_reply) = (Pipeline::with_capacity(count), 0);
        for (command, limit) in commands {
            pipeline.add_command(command);
            largest_reply = largest_reply.max(limit);
        }
        shared.limit.raise(largest_reply);
        let replies = async move { connection.send_packed_commands(&pipeline, 0, count).await };
        let mut replies = unconstrained(replies).boxed();
        // The first poll sends the batch.
        if let Some(result) = (&mut replies).now_or_never() {
            replies = std::future::ready(result).boxed();
        }
        Self { count, largest_reply, replies }
    }
}

/// The callers that wait for an answer, with one timer for all of them.
#[derive(Default)]
struct Callers {
    /// In the order of their commands, each with the time when it was queued.
    waiting: VecDeque<(Instant, Caller)>,
    /// How many of the first callers have timed out, or have no timeout.
    skipped: usize,
    /// Fires at the next timeout, or earlier.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Callers {
    /// Gives a reply to the first caller.
    fn answer(&mut self, answer: Answer) {
        self.skipped = self.skipped.saturating_sub(1);
        if let Some((_, Caller { answer: Some(caller), .. })) = self.waiting.pop_front() {
            // The caller may have been dropped.
            let _ = caller.send(answer);
        }
    }

    /// Gives an error to the callers that have waited too long.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) {
        while self.timer.as_mut().is_none_or(|timer| timer.poll_unpin(context).is_ready()) {
            self.timer = None;
            let Some((since, caller)) = self.waiting.get_mut(self.skipped) else { return };
            let waited = since.elapsed();
            match caller.timeout {
                Some(limit) if waited < limit => self.timer = Some(Box::pin(sleep(limit - waited))),
                Some(limit) => {
                    caller.answer.take().map(|to| to.send(Err(ClientError::TimedOut(limit))));
                    self.skipped += 1;
                }
                None => self.skipped += 1,
            }
        }
    }
}

/// Keeps the task from waking itself for a future that it is about to poll. Tokio would wake another thread each time.
#[derive(Default)]
struct PausableWaker(AtomicWaker);

impl PausableWaker {
    /// Ignores wake-ups until the next [`poll`](Self::poll).
    fn pause(&self) {
        self.0.take();
    }

    fn poll<F: Future + Unpin>(
        self: &Arc<Self>,
        future: &mut F,
        task: &Context<'_>,
    ) -> Poll<F::Output> {
        self.0.register(task.waker());
        future.poll_unpin(&mut Context::from_waker(&waker_ref(self)))
    }
}

impl ArcWake for PausableWaker {
    fn wake_by_ref(this: &Arc<Self>) {
        this.0.wake();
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

/// Fewer commands than this are not split into two batches, because each batch costs system calls.
const SMALLEST_SPLIT: usize = 32;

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
        let (queue, task) = CommandQueue::new(connection, driver, Arc::default());
        tokio::spawn(task);
        queue
    }

    fn get(queue: &CommandQueue, number: u64) -> impl Future<Output = Answer> + use<> {
        queue.send(&Command::new("GET").arg(number))
    }

    /// Sends more commands than tokio's cooperative budget allows in one poll. The server closes
    /// the connection right after its replies.
    #[tokio::test]
    async fn many_commands_arrive_in_order_and_each_is_answered() {
        let (ours, theirs) = duplex(1 << 20);
        let server = tokio::spawn(serve(theirs, 1_000));
        let queue = connect(ours).await;
        let answers = join_all((0..1_000).map(|number| get(&queue, number))).await;
        assert!(answers.into_iter().all(|answer| answer.unwrap() == Value::Okay));
        let expected: Vec<_> = (0..1_000).map(|number| format!("GET {number}")).collect();
        assert_eq!(server.await.unwrap(), expected);
    }

    /// The server answers only after the last command. With one batch for each task, that command is never sent.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn commands_of_many_tasks_share_batches() {
        const TASKS: usize = 3 * MOST_BATCHES;
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(serve(theirs, TASKS));
        let queue = connect(ours).await;
        let start = move |_| {
            let (queue, ping) =
                (queue.clone(), Command::new("PING").within(Duration::from_secs(60)));
            tokio::spawn(async move { queue.send(&ping).await })
        };
        // Start the tasks on the only worker, so that all are ready before the first one runs.
        let answers = tokio::spawn(async { join_all((0..TASKS).map(start)).await }).await.unwrap();
        assert!(answers.iter().all(|answer| matches!(answer, Ok(Ok(Value::Okay)))));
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

    /// There are more batches than can be under way, so the last commands time out before they are sent.
    #[tokio::test(start_paused = true)]
    async fn each_command_has_its_own_timeout_and_late_replies_reach_no_other_caller() {
        const LIMIT: Duration = Duration::from_secs(1);
        let (ours, mut theirs) = duplex(1 << 20);
        let queue = connect(ours).await;
        let (first, mut timed) = (get(&queue, 0), Vec::new());
        for _ in 0..2 * MOST_BATCHES {
            let (sent, answer) = (Instant::now(), queue.send(&Command::new("PING").within(LIMIT)));
            timed.push(tokio::spawn(async move { (answer.await, sent.elapsed()) }));
            sleep(Duration::from_millis(3)).await;
        }
        let last = get(&queue, 1);
        for result in join_all(timed).await {
            assert!(matches!(result, Ok((Err(ClientError::TimedOut(LIMIT)), LIMIT))), "{result:?}");
        }
        for number in 0..2 * MOST_BATCHES + 2 {
            theirs.write_all(format!(":{number}\r\n").as_bytes()).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(first.await.unwrap(), Value::Int(0));
        assert_eq!(last.await.unwrap(), Value::Int(2 * MOST_BATCHES as i64 + 1));
    }

    #[tokio::test]
    async fn a_command_that_blocks_delays_no_earlier_answer() {
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(serve(theirs, 4));
        let queue = connect(ours).await;
        let (first, second) = (get(&queue, 1), get(&queue, 2));
        let (wait, last) = (queue.send(&Command::new("WAIT")), get(&queue, 3));
        let (first, second, wait, last) = tokio::join!(first, second, wait, last);
        assert_eq!((first.unwrap(), second.unwrap()), (Value::Okay, Value::Okay));
        assert!(wait.is_err() && last.is_err());
    }
}
