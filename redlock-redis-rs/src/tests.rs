//! The order, the timeouts and the replies of commands on both kinds of connection.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use redis::{RedisConnectionInfo, aio::MultiplexedConnection};
use redlock_redis::{
    ClientError, Command, Connection, Value,
    queue::{Answer, CommandQueue},
};
use tokio::{
    io::{
        AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, DuplexStream, duplex,
        join,
    },
    task::coop::consume_budget,
    time::{Instant, sleep},
};

use crate::{
    batch::{Batcher, MOST_BATCHES},
    client::{CODEC, RedisConnection, without_timeouts},
};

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

#[derive(Clone, Copy)]
enum Kind {
    Queue,
    Batcher,
}

async fn connect(kind: Kind, stream: DuplexStream) -> RedisConnection {
    if let Kind::Queue = kind {
        // Like TLS, this stream must be flushed.
        let (queue, task) =
            CommandQueue::new(Box::pin(BufWriter::with_capacity(64, stream)), CODEC);
        tokio::spawn(task);
        return RedisConnection::Server(queue);
    }
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    let connected =
        MultiplexedConnection::new_with_config(&settings, stream, without_timeouts()).await;
    let (connection, driver) = connected.unwrap();
    let (queue, task) = Batcher::new(connection, Arc::default());
    tokio::spawn(driver);
    tokio::spawn(task);
    RedisConnection::Multiplexed(queue)
}

fn get(queue: &RedisConnection, number: u64) -> impl Future<Output = Answer> + use<> {
    queue.send(Command::new("GET").arg(number))
}

/// Sends more commands than tokio's cooperative budget allows in one poll. The server closes
/// the connection right after its replies.
#[tokio::test]
async fn many_commands_arrive_in_order_and_each_is_answered() {
    for kind in [Kind::Queue, Kind::Batcher] {
        let (ours, theirs) = duplex(1 << 20);
        let server = tokio::spawn(serve(theirs, 1_000));
        let queue = connect(kind, ours).await;
        let answers = join_all((0..1_000).map(|number| get(&queue, number))).await;
        assert!(answers.into_iter().all(|answer| answer.unwrap() == Value::Okay));
        let expected: Vec<_> = (0..1_000).map(|number| format!("GET {number}")).collect();
        assert_eq!(server.await.unwrap(), expected);
    }
}

/// The server answers only after the last command. With one batch for each task, that command is never sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_of_many_tasks_share_batches() {
    for kind in [Kind::Queue, Kind::Batcher] {
        const TASKS: usize = 3 * MOST_BATCHES;
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(serve(theirs, TASKS));
        let queue = connect(kind, ours).await;
        let start = move |_| {
            let (queue, ping) =
                (queue.clone(), Command::new("PING").within(Duration::from_secs(60)));
            tokio::spawn(async move { queue.send(ping).await })
        };
        // Start the tasks on the only worker, so that all are ready before the first one runs.
        let answers = tokio::spawn(async { join_all((0..TASKS).map(start)).await }).await.unwrap();
        assert!(answers.iter().all(|answer| matches!(answer, Ok(Ok(Value::Okay)))));
    }
}

#[tokio::test]
async fn a_command_of_a_task_without_budget_is_not_overtaken() {
    for kind in [Kind::Queue, Kind::Batcher] {
        let (ours, theirs) = duplex(1 << 20);
        let server = tokio::spawn(serve(theirs, 2));
        let queue = connect(kind, ours).await;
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
}

/// There are more batches than can be under way, so the last commands time out before they are sent.
#[tokio::test(start_paused = true)]
async fn each_command_has_its_own_timeout_and_late_replies_reach_no_other_caller() {
    for kind in [Kind::Queue, Kind::Batcher] {
        const LIMIT: Duration = Duration::from_secs(1);
        let (ours, mut theirs) = duplex(1 << 20);
        let queue = connect(kind, ours).await;
        let (first, mut timed) = (get(&queue, 0), Vec::new());
        for _ in 0..2 * MOST_BATCHES {
            let (sent, answer) = (Instant::now(), queue.send(Command::new("PING").within(LIMIT)));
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
}

#[tokio::test]
async fn a_command_that_blocks_delays_no_earlier_answer() {
    for kind in [Kind::Queue, Kind::Batcher] {
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(serve(theirs, 4));
        let queue = connect(kind, ours).await;
        let (first, second) = (get(&queue, 1), get(&queue, 2));
        let (wait, last) = (queue.send(Command::new("WAIT")), get(&queue, 3));
        let (first, second, wait, last) = tokio::join!(first, second, wait, last);
        assert_eq!((first.unwrap(), second.unwrap()), (Value::Okay, Value::Okay));
        assert!(wait.is_err() && last.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn commands_and_replies_can_be_split_at_any_byte() {
    let (ours, theirs) = duplex(1);
    let server = tokio::spawn(serve(theirs, 200));
    let queue = connect(Kind::Queue, ours).await;
    let mut answers = Vec::new();
    for number in 0..200 {
        answers.push(queue.send(Command::new("GET").arg(number).within(Duration::from_secs(60))));
        sleep(Duration::from_millis(number % 2)).await;
    }
    assert!(join_all(answers).await.into_iter().all(|answer| answer.unwrap() == Value::Okay));
    let expected: Vec<_> = (0..200).map(|number| format!("GET {number}")).collect();
    assert_eq!(server.await.unwrap(), expected);
}

#[tokio::test]
async fn a_caller_that_is_alone_writes_without_the_task() {
    let (ours, theirs) = duplex(1024);
    let (queue, task) = CommandQueue::new(Box::pin(ours), CODEC);
    let answer = queue.send(&Command::new("PING"));
    assert_eq!(serve(theirs, 1).now_or_never().unwrap(), ["PING"]);
    drop(task);
    assert!(queue.is_closed() && answer.await.is_err());
    assert!(queue.send(&Command::new("PING")).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_command_after_a_pause_has_a_timeout() {
    const LIMIT: Duration = Duration::from_secs(1);
    let (ours, _theirs) = duplex(1024);
    let queue = connect(Kind::Queue, ours).await;
    for _ in 0..2 {
        sleep(5 * LIMIT).await;
        let answer =
            tokio::time::timeout(2 * LIMIT, queue.send(Command::new("PING").within(LIMIT)));
        assert!(matches!(answer.await, Ok(Err(ClientError::TimedOut(LIMIT)))));
    }
}

#[tokio::test]
async fn no_reply_counts_after_a_push_message_or_a_malformed_reply() {
    for bytes in [">1\r\n+news\r\n+OK\r\n", "*x\r\n+OK\r\n", "$0\r\nxx+OK\r\n"] {
        let (ours, mut theirs) = duplex(1024);
        let queue = connect(Kind::Queue, ours).await;
        let (first, second) = (get(&queue, 1), get(&queue, 2));
        theirs.write_all(bytes.as_bytes()).await.unwrap();
        assert!(first.await.is_err() && second.await.is_err(), "{bytes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn callers_on_many_threads_get_their_own_replies() {
    let server = redlock_testkit::server::Server::start().unwrap();
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (queue, task) = CommandQueue::new(Box::pin(socket), CODEC);
    tokio::spawn(task);
    for tasks in [1, 2, 5, 100, 2] {
        let start = |task: u64| {
            let queue = queue.clone();
            tokio::spawn(async move {
                for number in (0..200).map(|round| task * 1000 + round) {
                    let echo = Command::new("ECHO").arg(number).within(Duration::from_secs(60));
                    assert_eq!(
                        queue.send(&echo).await.unwrap().into_text(),
                        Some(number.to_string())
                    );
                }
            })
        };
        join_all((0..tasks).map(start)).await.into_iter().for_each(Result::unwrap);
    }
}

#[tokio::test]
async fn a_reply_to_a_command_that_was_not_written_is_rejected() {
    let (ours, mut theirs) = duplex(10);
    let (queue, task) = CommandQueue::new(Box::pin(ours), CODEC);
    let [first, second] = [(); 2].map(|()| queue.send(&Command::new("PING")));
    theirs.write_all(b"+OK\r\n+OK\r\n").await.unwrap();
    tokio::spawn(task);
    assert!(first.await.is_ok() && second.await.is_err());
}

/// Records the size of each write.
#[derive(Clone, Default)]
struct Writes {
    sizes: Arc<Mutex<Vec<usize>>>,
    error: Option<io::ErrorKind>,
}

impl AsyncWrite for Writes {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.sizes.lock().unwrap().push(bytes.len());
        Poll::Ready(self.error.map_or(Ok(bytes.len()), |error| Err(error.into())))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn nothing_is_written_after_a_write_has_failed() {
    let writes = Writes { error: Some(io::ErrorKind::OutOfMemory), ..Writes::default() };
    let (silent, _theirs) = duplex(1);
    let (queue, task) = CommandQueue::new(Box::pin(join(silent, writes.clone())), CODEC);
    let answers = [(); 3].map(|()| queue.send(&Command::new("PING")));
    task.await;
    assert!(join_all(answers).await.iter().all(Result::is_err));
    assert_eq!(writes.sizes.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_writes_batches() {
    let (writes, (silent, _theirs)) = (Writes::default(), duplex(1));
    let (queue, task) = CommandQueue::new(Box::pin(join(silent, writes.clone())), CODEC);
    tokio::spawn(task);
    let ping = Command::new("PING").within(Duration::from_secs(1));
    join_all((0..50).map(|_| queue.send(&ping))).await;
    let expected = [1, 1, 1, 1, 32, 14].map(|count| count * "*1\r\n$4\r\nPING\r\n".len());
    assert_eq!(*writes.sizes.lock().unwrap(), expected);
}
