//! Shares a socket between tasks: [`CommandQueue`].
//!
//! The shared connections of the client libraries cannot limit replies. They also cost a task switch and several
//! allocations for each command. So the queue uses a library only to encode commands and parse replies.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io, mem,
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use futures::{FutureExt, TryFutureExt, future::BoxFuture, task::AtomicWaker};
use tokio::{
    io::AsyncReadExt,
    sync::oneshot,
    task::{coop::unconstrained, yield_now},
    time::{Instant, Sleep, sleep},
};

use crate::{ClientError, Command, ReplyScanner, Socket, Value, command::LARGEST_LOCK_REPLY};

/// The reply to a command, or the reason why there is none.
pub type Answer = Result<Value, ClientError>;

/// The functions of a client library that translate commands and replies.
#[derive(Clone, Copy)]
pub struct Codec {
    /// Appends a command to a buffer.
    pub encode: Encoder,
    /// Parses one complete reply. It fails if the reply is malformed, which ends the connection.
    pub parse: Parser,
}

type Encoder = fn(&Command<'_>, &mut Vec<u8>);
type Parser = fn(&[u8]) -> io::Result<Answer>;

/// A connection that many tasks share.
///
/// Callers add their commands to a buffer. A caller that is alone, or completes a batch, also writes the buffer to the
/// socket. One task writes the rest, and reads the replies. If only a few short replies are expected, the connection
/// is *quiet*, and the socket's waker reads them instead.
#[derive(Clone)]
pub struct CommandQueue(Arc<Shared>);

struct Shared {
    /// Never locked during a system call.
    queue: Mutex<Queue>,
    /// Locked before `queue`. Callers never wait for it. `None` when the task has ended.
    wire: Mutex<Option<Wire>>,
    task: AtomicWaker,
    encode: Encoder,
}

/// The commands that wait for the next write.
#[derive(Default)]
struct Queue {
    bytes: Vec<u8>,
    callers: VecDeque<Caller>,
    /// The number of bytes that have left the queue.
    taken: u64,
    /// The recent peak of unanswered commands.
    load: usize,
    is_closed: bool,
}

/// The socket, and the commands that have left the queue.
struct Wire {
    socket: Pin<Box<dyn Socket>>,
    unwritten: VecDeque<u8>,
    /// The number of bytes written so far.
    written: u64,
    /// Prevents further writes. TLS may keep the bytes of a write that fails, so they could be sent twice.
    error: Option<io::Error>,
    /// Set if reading has failed in the waker. The task reports it.
    read_error: Option<io::Error>,
    /// The beginning of the next reply.
    received: Vec<u8>,
    scanner: ReplyScanner,
    parse: Parser,
    callers: Callers,
}

/// The sender of a command.
struct Caller {
    /// `None` after the timeout.
    answer: Option<oneshot::Sender<Answer>>,
    /// The number of bytes in all earlier commands.
    position: u64,
    since: Instant,
    timeout: Option<Duration>,
    largest_reply: u64,
}

impl CommandQueue {
    /// Returns the queue and the task that serves it. Dropping the task closes the socket.
    #[must_use]
    pub fn new(
        socket: Pin<Box<dyn Socket>>,
        Codec { encode, parse }: Codec,
    ) -> (Self, BoxFuture<'static, ()>) {
        let wire = Mutex::new(Some(Wire {
            socket,
            unwritten: VecDeque::new(),
            written: 0,
            error: None,
            read_error: None,
            received: Vec::new(),
            scanner: ReplyScanner::default(),
            parse,
            callers: Callers::default(),
        }));
        let shared =
            Arc::new(Shared { queue: Mutex::default(), wire, task: AtomicWaker::new(), encode });
        let running = scopeguard::guard(Arc::clone(&shared), |shared| shared.close());
        (Self(shared), async move { running.run().await }.boxed())
    }

    /// Queues a command, and returns a future for the answer.
    pub fn send(&self, command: &Command<'_>) -> impl Future<Output = Answer> + use<> {
        let (answer, answered) = oneshot::channel();
        let mut queue = lock(&self.0.queue);
        queue.push(command, self.0.encode, answer);
        let (count, batch_size) = (queue.callers.len(), queue.batch_size());
        drop(queue);
        let needs_task = if count >= batch_size { !self.0.try_write() } else { count == 1 };
        if needs_task {
            self.0.task.wake();
        }
        receive(answered)
    }

    /// Whether the task has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        lock(&self.0.queue).is_closed
    }
}

impl Shared {
    /// Writes the queue without waiting. Returns `false` if the task has to continue, or to start its timer.
    fn try_write(&self) -> bool {
        let Ok(mut wire) = self.wire.try_lock() else { return false };
        let Some(wire) = &mut *wire else { return false };
        let mut context = Context::from_waker(Waker::noop());
        let Poll::Ready(result) = wire.poll_write(&self.queue, &mut context) else { return false };
        wire.error = result.err();
        wire.error.is_none() && wire.callers.timer.is_some()
    }

    /// Reads the replies of a quiet connection without waiting. Returns `false` if the task has to continue.
    fn try_read(self: &Arc<Self>) -> bool {
        let Ok(mut wire) = self.wire.try_lock() else { return false };
        let Some(wire) = wire.as_mut().filter(|wire| wire.is_quiet()) else { return false };
        // Ignore tokio's cooperative budget. Tokio may be calling its deferred wakers, and deferring another would panic.
        let read = unconstrained(poll_fn(|context| wire.poll_read(context)));
        // A panic of the parser must not reach tokio's I/O driver.
        let read = pin!(AssertUnwindSafe(read).catch_unwind());
        let Poll::Ready(result) = read.poll(&mut Context::from_waker(&Arc::clone(self).into()))
        else {
            return true;
        };
        // The task reports the error, so that callers find the connection closed when they try again.
        wire.read_error =
            result.map_or_else(|_| Some(io::Error::other("the parser has panicked")), Result::err);
        false
    }

    async fn run(self: &Arc<Self>) {
        let (reader, mut has_yielded) = (Waker::from(Arc::clone(self)), false);
        poll_fn(|context| {
            if !mem::take(&mut has_yielded) && lock(&self.queue).is_filling() {
                // Let other callers add their commands. Tokio may run this task right after the first one.
                has_yielded = true;
                ready!(pin!(yield_now()).poll(context));
            }
            self.task.register(context.waker());
            let mut wire = lock(&self.wire);
            let Some(wire) = &mut *wire else { return Poll::Ready(()) };
            let written = wire.poll_write(&self.queue, context);
            let reader = if wire.is_quiet() { &reader } else { context.waker() };
            // Read even after a failed write, because the server may have sent the reason.
            match (wire.poll_read(&mut Context::from_waker(reader)), written) {
                (_, Poll::Ready(Err(error))) | (Poll::Ready(Err(error)), _) => {
                    while !wire.callers.waiting.is_empty() {
                        wire.callers.answer(Err(ClientError::closed(error.to_string())));
                    }
                    wire.error = Some(error);
                    Poll::Ready(())
                }
                _ => {
                    wire.callers.poll_timeouts(context);
                    Poll::Pending
                }
            }
        })
        .await;
    }

    fn close(&self) {
        let queue =
            mem::replace(&mut *lock(&self.queue), Queue { is_closed: true, ..Queue::default() });
        let wire = lock(&self.wire).take();
        // This wakes the callers, so no mutex may be locked.
        drop((queue, wire));
    }
}

/// The socket's waker on a quiet connection.
///
/// Waking the task would be slower. When several servers answer at once, tokio would wake another thread for their tasks.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        if !self.try_read() {
            self.task.wake();
        }
    }
}

impl Queue {
    /// Drops `answer` if the connection is closed.
    fn push(&mut self, command: &Command<'_>, encode: Encoder, answer: oneshot::Sender<Answer>) {
        if !self.is_closed {
            self.callers.push_back(Caller {
                answer: Some(answer),
                position: self.taken + self.bytes.len() as u64,
                since: Instant::now(),
                timeout: command.timeout(),
                largest_reply: command.largest_reply(),
            });
            encode(command, &mut self.bytes);
        }
    }

    fn batch_size(&self) -> usize {
        if self.load <= LOAD_OF_ONE_CALLER { 1 } else { batch_size(self.load) }
    }

    fn is_filling(&self) -> bool {
        (1..self.batch_size()).contains(&self.callers.len())
    }
}

impl Wire {
    /// Empties the queue, and writes as much as the socket accepts.
    fn poll_write(
        &mut self,
        queue: &Mutex<Queue>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        self.error.take().map_or(Ok(()), Err)?;
        let mut queue = lock(queue);
        if !queue.callers.is_empty() {
            self.unwritten.extend(&queue.bytes);
            self.callers.waiting.append(&mut queue.callers);
            queue.load = self.callers.waiting.len().max(queue.load / 2);
            queue.taken += queue.bytes.len() as u64;
            queue.bytes.clear();
            queue.bytes.shrink_to(LARGEST_IDLE_BUFFER);
        }
        drop(queue);
        while !self.unwritten.is_empty() {
            match ready!(self.socket.as_mut().poll_write(context, self.unwritten.as_slices().0))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += self.unwritten.drain(..count).len() as u64,
            }
        }
        self.unwritten.shrink_to(LARGEST_IDLE_BUFFER);
        self.socket.as_mut().poll_flush(context)
    }

    /// Gives each reply to its caller, until the connection fails.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.read_error.take().map_or(Ok(()), Err)?;
        loop {
            let (mut start, mut scanned) = (0, self.received.len());
            self.received.reserve(4096);
            if ready!(pin!(self.socket.read_buf(&mut self.received)).poll(context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            while scanned < self.received.len() {
                // A RESP3 push message is not a reply to any command.
                let caller = self.callers.waiting.front().filter(|_| self.received[start] != b'>');
                let limit = caller
                    .filter(|caller| caller.position < self.written)
                    .map(|caller| caller.largest_reply);
                let is_usual = |(reply, _): &(&[u8], _)| self.received[start..].starts_with(reply);
                if start == scanned
                    && limit.is_some()
                    && let Some((reply, value)) = USUAL_REPLIES.into_iter().find(is_usual)
                {
                    self.callers.answer(Ok(value));
                    (start, scanned) = (start + reply.len(), start + reply.len());
                    continue;
                }
                let length = self.scanner.scan(&self.received[scanned..], limit);
                let Some(length) = length.map_err(io::Error::other)? else { break };
                scanned += length;
                self.callers.answer((self.parse)(&self.received[start..scanned])?);
                start = scanned;
            }
            if start > 0 {
                self.received.drain(..start);
                self.received.shrink_to(LARGEST_IDLE_BUFFER);
            }
        }
    }

    /// Whether reading is so little work that a waker can do it: at most a few short replies, without TLS.
    fn is_quiet(&self) -> bool {
        let waiting = &self.callers.waiting;
        self.read_error.is_none()
            && waiting.len() <= LOAD_OF_ONE_CALLER
            && waiting.iter().all(|caller| caller.largest_reply <= LARGEST_LOCK_REPLY)
            && self.socket.as_ref().get_ref().is_plain()
    }
}

/// The callers that wait for an answer, with one timer for all of them.
#[derive(Default)]
struct Callers {
    /// In the order of their commands.
    waiting: VecDeque<Caller>,
    /// How many of the first callers have timed out, or have no timeout.
    skipped: usize,
    /// Fires at the next timeout, or earlier.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Callers {
    /// Gives a reply to the first caller.
    fn answer(&mut self, answer: Answer) {
        self.skipped = self.skipped.saturating_sub(1);
        if let Some(Caller { answer: Some(caller), .. }) = self.waiting.pop_front() {
            // The caller may have been dropped.
            let _ = caller.send(answer);
        }
    }

    /// Gives an error to the callers that have waited too long.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) {
        // Reading a large reply can use up the budget of the task.
        while self
            .timer
            .as_mut()
            .is_none_or(|timer| unconstrained(timer).poll_unpin(context).is_ready())
        {
            self.timer = None;
            let Some(caller) = self.waiting.get_mut(self.skipped) else { return };
            let waited = caller.since.elapsed();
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

/// Waits for an answer. If its sender is dropped, the connection has ended.
pub fn receive(answer: oneshot::Receiver<Answer>) -> impl Future<Output = Answer> {
    let closed = |_| Err(ClientError::closed(io::Error::from(io::ErrorKind::BrokenPipe)));
    // One background task collects hundreds of late answers. With its budget used up, it would poll them in vain.
    unconstrained(answer).unwrap_or_else(closed)
}

/// Half of the unanswered commands, so that the server works on one batch while the callers prepare the other.
///
/// Smaller batches would cost too many system calls, and larger ones would delay their first caller.
#[must_use]
pub fn batch_size(unanswered: usize) -> usize {
    (unanswered / 2).clamp(32, 128)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The usual replies to an acquire and a release, which need no parser.
const USUAL_REPLIES: [(&[u8], Value); 3] =
    [(b"+OK\r\n", Value::Okay), (b":-2\r\n", Value::Int(-2)), (b"$-1\r\n", Value::Nil)];

/// How many unanswered commands a single caller can have, because it does not wait for a slow server.
pub const LOAD_OF_ONE_CALLER: usize = 3;

/// A buffer that has grown for a large cached value does not keep its memory.
const LARGEST_IDLE_BUFFER: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncWriteExt, BufWriter},
        net::{TcpListener, TcpStream},
        sync::Notify,
        time::timeout,
    };

    use super::*;
    use crate::script::Script;

    /// A connection whose task runs only when the test polls it.
    struct Fixture {
        queue: CommandQueue,
        task: BoxFuture<'static, ()>,
        woken: Arc<Notify>,
        server: TcpStream,
    }

    impl Fixture {
        async fn new<S: Socket>(wrap: impl FnOnce(TcpStream) -> S, parse: Parser) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let ours = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            ours.writable().await.unwrap();
            let codec =
                Codec { encode: |command, bytes| bytes.extend(command.name().bytes()), parse };
            let (queue, task) = CommandQueue::new(Box::pin(wrap(ours)), codec);
            Self { queue, task, woken: Arc::default(), server: listener.accept().await.unwrap().0 }
        }

        fn poll_task(&mut self) -> Poll<()> {
            let woken = Arc::clone(&self.woken);
            let waker = waker_fn::waker_fn(move || woken.notify_one());
            self.task.poll_unpin(&mut Context::from_waker(&waker))
        }

        /// Sends `bytes` from the server. Returns whether the answer arrives without waking the task.
        async fn is_answered_by_waker(
            &mut self,
            bytes: &[u8],
            answer: impl Future<Output = Answer>,
        ) -> bool {
            self.server.write_all(bytes).await.unwrap();
            let first = async {
                tokio::select! {
                    biased;
                    _ = answer => true,
                    () = self.woken.notified() => false,
                }
            };
            timeout(PATIENCE, first).await.expect("nothing was woken")
        }
    }

    const PATIENCE: Duration = Duration::from_secs(60);

    fn inspect() -> Command<'static> {
        Command::script(Script::INSPECT, ["r"]).within(2 * PATIENCE)
    }

    fn reject(_: &[u8]) -> io::Result<Answer> {
        Err(io::ErrorKind::InvalidData.into())
    }

    /// Sends one command, lets the task run, and sends the `others`. Returns whether the waker reads the first reply.
    async fn is_read_by_waker<S: Socket>(
        wrap: impl FnOnce(TcpStream) -> S,
        others: &[Command<'_>],
    ) -> bool {
        let mut fixture = Fixture::new(wrap, reject).await;
        let first = fixture.queue.send(&inspect());
        assert!(fixture.poll_task().is_pending());
        others.iter().for_each(|command| drop(fixture.queue.send(command)));
        fixture.is_answered_by_waker(b"+OK\r\n", first).await
    }

    #[tokio::test]
    async fn the_waker_reads_only_a_few_short_replies_from_a_plain_socket() {
        let plain = |socket| socket;
        assert!(is_read_by_waker(plain, &[inspect(), inspect()]).await);
        assert!(!is_read_by_waker(plain, &[inspect(), inspect(), inspect()]).await);
        assert!(!is_read_by_waker(plain, &[Command::new("INFO")]).await);
        assert!(!is_read_by_waker(BufWriter::new, &[]).await);
    }

    #[tokio::test]
    async fn the_task_ends_the_connection_after_a_failure_in_the_waker() {
        for parse in [reject, |_: &[u8]| panic!("a bug in the parser")] {
            let mut fixture = Fixture::new(|socket| socket, parse).await;
            let mut first = pin!(fixture.queue.send(&inspect()));
            let second = fixture.queue.send(&inspect());
            assert!(fixture.poll_task().is_pending());
            assert!(!fixture.is_answered_by_waker(b":1\r\n+OK\r\n", &mut first).await);
            assert!(fixture.poll_task().is_ready() && fixture.queue.is_closed());
            assert!(first.await.is_err() && second.await.is_err());
        }
    }
}
