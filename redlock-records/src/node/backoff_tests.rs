//! Verifies reconnect and write backoff against a fake server, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures::future::join_all;
use scopeguard::ScopeGuard;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::*;
use crate::{
    Record, RecordKey, Snapshot, VersionedRecord,
    fixtures::{Table, acquire, request},
};

/// A stable address that points to a different server after a failover.
#[derive(Clone)]
struct Address(Arc<Mutex<Server>>);

/// A handle to the fake server. Each clone acts as a connection.
#[derive(Clone, Default, derive_more::Deref)]
struct Server(Arc<ServerState>);

#[derive(Default)]
struct ServerState {
    health: watch::Sender<Health>,
    table: Mutex<Table>,
    handshakes: AtomicUsize,
    aborted_handshakes: AtomicUsize,
    closed: AtomicUsize,
    /// The number of writes that have hung. Each one ties up a server connection.
    hanging_writes: AtomicUsize,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Health {
    #[default]
    Healthy,
    Down,
    Frozen,
    /// The server responds, but commits hang.
    DiskFull,
    /// Every swap fails with a conflict.
    Contended,
    UntrustedCertificate,
    /// The server refuses new connections.
    Full,
    /// The server accepts connections, but rejects reads.
    Throttled,
}

impl Server {
    fn set(&self, health: Health) {
        self.health.send_replace(health);
    }

    /// Waits until the server is no longer frozen, then returns its health, or an error if it's
    /// down.
    async fn receive(&self) -> Result<Health> {
        let mut health = self.health.subscribe();
        let thawed = health.wait_for(|health| *health != Health::Frozen).await;
        match *thawed.unwrap() {
            Health::Down => Err(NodeError::new("store", FailureKind::Unreachable)),
            health => Ok(health),
        }
    }

    async fn commit(&self) {
        if *self.health.borrow() == Health::DiskFull {
            self.hanging_writes.fetch_add(1, SeqCst);
            let mut health = self.health.subscribe();
            let _ = health.wait_for(|health| *health != Health::DiskFull).await;
        }
    }
}

#[async_trait]
impl RecordStore for Address {
    fn label(&self) -> &str {
        "store"
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>> {
        let server = locked(&self.0).clone();
        server.handshakes.fetch_add(1, SeqCst);
        let handshake = scopeguard::guard(server, |server| {
            server.aborted_handshakes.fetch_add(1, SeqCst);
        });
        match handshake.receive().await {
            Ok(Health::UntrustedCertificate) => {
                Err(NodeError::new("store", FailureKind::Misconfigured))
            }
            Ok(Health::Full) => Err(NodeError::new("store", FailureKind::Rejected)),
            result => {
                let server = ScopeGuard::into_inner(handshake);
                result.map(|_| Box::new(server) as _)
            }
        }
    }

    fn counts_toward_host_block(&self, error: &NodeError) -> bool {
        error.kind() == FailureKind::Misconfigured
    }
}

#[async_trait]
impl RecordConnection for Server {
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot> {
        sleep(ROUND_TRIP).await;
        if self.receive().await? == Health::Throttled {
            return Err(NodeError::new("store", FailureKind::Rejected));
        }
        Ok(locked(&self.table).read(keys))
    }

    async fn compare_and_swap(
        &mut self,
        old: Option<&VersionedRecord>,
        new: &Record,
    ) -> Result<bool> {
        sleep(ROUND_TRIP).await;
        if self.receive().await? == Health::Contended {
            return Ok(false);
        }
        self.commit().await;
        Ok(locked(&self.table).compare_and_swap(old, new))
    }

    async fn keys(&mut self, _: Option<&RecordKey>, _: u32) -> Result<Vec<RecordKey>> {
        unreachable!("these tests never list keys")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64> {
        self.commit().await;
        Ok(0)
    }

    async fn close(self: Box<Self>) {
        self.closed.fetch_add(1, SeqCst);
    }
}

/// A node's connection pool and the server it initially connects to.
struct Process {
    pool: Pool,
    address: Address,
    server: Server,
    next_resource: AtomicUsize,
}

impl Process {
    fn new(health: Health) -> Self {
        let server = Server::default();
        server.set(health);
        let address = Address(Arc::new(Mutex::new(server.clone())));
        Self {
            pool: Pool::new(Arc::new(address.clone()), RiskPolicy::Accept),
            address,
            server,
            next_resource: AtomicUsize::new(0),
        }
    }

    /// Acquires a lock on a previously unused resource.
    async fn lock(&self) -> Result<Reply> {
        let mut request = request("a", "mine", acquire(None));
        let name = self.next_resource.fetch_add(1, SeqCst).to_string();
        request.resources = Resource::new(name).unwrap().into();
        let mut connection = self.pool.get().await;
        Session::new("store", &mut connection).call(&request).await
    }

    /// Keeps the node busy for `duration` with sweeps and more callers than it has connections.
    async fn run_load_for(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let caller = async |number| {
            while Instant::now() < deadline {
                match number {
                    0 => drop(self.pool.get().await.sweep(1).await),
                    _ => drop(self.lock().await),
                }
                sleep(50 * ROUND_TRIP).await;
            }
        };
        join_all((0..8).map(caller)).await;
    }

    /// Asserts that concurrent requests all succeed, which they wouldn't during a backoff.
    async fn assert_not_throttled(&self) {
        for result in join_all((0..8).map(|_| self.lock())).await {
            result.unwrap();
        }
    }

    /// Retries until a lock request succeeds, and returns the elapsed time.
    async fn recovery_time(&self) -> Duration {
        let start = Instant::now();
        let lock = async {
            while self.lock().await.is_err() {
                sleep(ROUND_TRIP).await;
            }
        };
        timeout(3600 * SECOND, lock).await.unwrap();
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn errors_that_count_toward_host_block_back_off() {
    let process = Process::new(Health::UntrustedCertificate);
    process.run_load_for(30 * SECOND).await;
    // Every connection tries once, followed by single retries after 1 s, 5 s and 21 s.
    assert_eq!(process.server.handshakes.load(SeqCst), 4 + 3);
    // Further retries follow at 85 s and 341 s, then every five minutes.
    process.run_load_for(1770 * SECOND).await;
    assert_eq!(process.server.handshakes.load(SeqCst), 4 + 3 + 2 + 4);
    let error = process.lock().await.unwrap_err();
    assert!(!error.kind().is_permanent(), "{error}");
    let text = "waiting up to 5 minutes to reconnect after this error: store cannot be used";
    assert!(error.to_string().contains(text), "{error}");

    process.server.set(Health::Healthy);
    assert!(process.recovery_time().await <= 300 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn failed_handshake_during_restart_does_not_delay_recovery() {
    let process = Process::new(Health::UntrustedCertificate);
    process.run_load_for(SECOND / 2).await;
    process.server.set(Health::Down);
    process.run_load_for(30 * SECOND).await;
    process.server.set(Health::Healthy);
    assert!(process.recovery_time().await < SECOND / 2);
}

#[tokio::test(start_paused = true)]
async fn handshake_timeout_does_not_prolong_host_block_backoff() {
    let process = Process::new(Health::UntrustedCertificate);
    process.run_load_for(30 * SECOND).await;
    // The retry at 85 s times out. If that counted as a failure, the next would be at 341 s.
    process.server.set(Health::Frozen);
    process.run_load_for(60 * SECOND).await;
    *locked(&process.address.0) = Server::default();
    let recovery = process.recovery_time().await;
    assert!(recovery < 10 * SECOND, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn handshakes_with_frozen_server_are_not_aborted() {
    let process = Process::new(Health::Frozen);
    process.run_load_for(30 * SECOND).await;
    let handshakes = process.server.handshakes.load(SeqCst);
    assert!(handshakes <= 4 + 30 / 5, "{handshakes}");

    process.server.set(Health::Healthy);
    assert!(process.recovery_time().await < SECOND / 2);
    assert_eq!(process.server.aborted_handshakes.load(SeqCst), 0);
    assert_eq!(process.server.closed.load(SeqCst), handshakes);
    process.assert_not_throttled().await;
}

#[tokio::test(start_paused = true)]
async fn failover_from_frozen_server_recovers_within_ten_seconds() {
    let process = Process::new(Health::Frozen);
    let failover = async {
        sleep(1001 * SECOND).await;
        *locked(&process.address.0) = Server::default();
        process.recovery_time().await
    };
    let ((), recovery) = tokio::join!(process.run_load_for(1020 * SECOND), failover);
    assert!(recovery < 10 * SECOND, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_back_off_while_commits_hang() {
    let process = Process::new(Health::DiskFull);
    process.run_load_for(60 * SECOND).await;
    let after_a_minute = process.server.hanging_writes.load(SeqCst);
    // Up to seven writes start before the fourth timeout, followed by single retries after 5 s,
    // 10 s, 20 s and 40 s.
    assert!(after_a_minute <= 7 + 4, "{after_a_minute}");
    process.run_load_for(600 * SECOND).await;
    let later = process.server.hanging_writes.load(SeqCst) - after_a_minute;
    assert_eq!(later, 10, "expected one write per minute");

    let error = process.lock().await.unwrap_err();
    assert!(error.to_string().contains("backing off"), "{error}");
    process.pool.get().await.read(&[]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn throttled_writes_keep_their_connection() {
    let process = Process::new(Health::DiskFull);
    // After six timeouts, the delay outlasts the write that started it.
    for _ in 0..6 {
        process.lock().await.unwrap_err();
    }
    let before = process.server.handshakes.load(SeqCst);
    for _ in 0..3 {
        let error = process.lock().await.unwrap_err();
        assert!(error.to_string().contains("backing off"), "{error}");
    }
    assert_eq!(process.server.handshakes.load(SeqCst) - before, 1);
}

#[tokio::test(start_paused = true)]
async fn three_write_timeouts_do_not_trigger_backoff() {
    let process = Process::new(Health::DiskFull);
    join_all((0..3).map(|_| process.lock())).await;
    process.server.set(Health::Healthy);
    process.assert_not_throttled().await;
}

#[tokio::test(start_paused = true)]
async fn failover_recovers_while_commits_hang_on_old_primary() {
    // Fail over at various points in the maximum backoff interval.
    for seconds in (200..260).step_by(7) {
        let process = Process::new(Health::DiskFull);
        process.run_load_for(seconds * SECOND).await;
        // The old primary keeps its connections open and still serves reads.
        *locked(&process.address.0) = Server::default();
        let recovery = process.recovery_time().await;
        assert!(recovery <= 60 * SECOND, "{seconds}: {recovery:?}");
        process.assert_not_throttled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn mid_swap_stall_on_all_connections_does_not_delay_recovery() {
    for stall in [4, 6, 12, 30] {
        let process = Process::new(Health::Healthy);
        let stall = async {
            // Freeze the server after the reads complete, but before the swaps do.
            sleep(ROUND_TRIP + ROUND_TRIP / 2).await;
            process.server.set(Health::Frozen);
            sleep(stall * SECOND).await;
            process.server.set(Health::Healthy);
        };
        tokio::join!(join_all((0..4).map(|_| process.lock())), stall);
        assert!(process.recovery_time().await < SECOND / 2);
    }
}

/// An unresponsive semi-synchronous replica blocks all commits for ten seconds.
#[tokio::test(start_paused = true)]
async fn brief_commit_stall_does_not_delay_recovery() {
    let process = Process::new(Health::DiskFull);
    let repair = async {
        sleep(12 * SECOND).await;
        process.server.set(Health::Healthy);
        process.recovery_time().await
    };
    let ((), recovery) = tokio::join!(process.run_load_for(20 * SECOND), repair);
    assert!(recovery < SECOND / 2, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn stale_backoff_rejects_no_requests() {
    let process = Process::new(Health::DiskFull);
    process.run_load_for(30 * SECOND).await;
    process.server.set(Health::Healthy);
    sleep(120 * SECOND).await;
    process.assert_not_throttled().await;
}

#[tokio::test(start_paused = true)]
async fn writes_back_off_again_after_idle_period() {
    let process = Process::new(Health::DiskFull);
    for _ in 0..2 {
        join_all((0..4).map(|_| process.lock())).await;
        let before = process.server.hanging_writes.load(SeqCst);
        join_all((0..4).map(|_| process.lock())).await;
        assert_eq!(process.server.hanging_writes.load(SeqCst) - before, 1);
        sleep(120 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn swap_conflict_does_not_consume_the_attempt_after_backoff() {
    let process = Process::new(Health::DiskFull);
    join_all((0..4).map(|_| process.lock())).await;
    process.server.set(Health::Contended);
    process.lock().await.unwrap_err();
    process.server.set(Health::Healthy);
    process.lock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_share_an_open_connection_in_order_while_the_server_is_full() {
    let process = Process::new(Health::Healthy);
    process.lock().await.unwrap();
    process.server.set(Health::Full);
    let finish = async |_| process.lock().await.map(|_| Instant::now()).unwrap();
    let finished = join_all((0..30).map(finish)).await;
    // Only the first few requests race, for the refusals.
    assert!(finished[MAX_CONNECTIONS..].is_sorted(), "{finished:?}");

    let sweep = async { process.pool.get().await.sweep(1).await };
    let (locked, swept) = tokio::join!(process.lock(), sweep);
    locked.unwrap();
    swept.unwrap();
}

#[tokio::test(start_paused = true)]
async fn connection_limit_is_reported_until_the_server_accepts_more() {
    let process = Process::new(Health::Healthy);
    process.lock().await.unwrap();
    for (health, expected) in [
        (Health::Full, Some("connection_limit")),
        (Health::Healthy, None),
    ] {
        process.server.set(health);
        sleep(SECOND).await;
        process.assert_not_throttled().await;
        let info = process.pool.info();
        assert_eq!(info.risks().next().map(|(kind, _)| kind), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_read_is_not_reported_as_a_connection_limit() {
    let process = Process::new(Health::Healthy);
    process.lock().await.unwrap();
    let busy = process.pool.get().await;
    process.server.set(Health::Throttled);
    process.lock().await.unwrap_err();
    process.server.set(Health::Healthy);
    drop(busy);
    process.assert_not_throttled().await;
    assert_eq!(process.server.handshakes.load(SeqCst), 2);
    assert_eq!(process.pool.info().risks().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_shared_connection_ends_when_it_breaks() {
    let process = Process::new(Health::Healthy);
    process.lock().await.unwrap();
    process.server.set(Health::Full);
    let crash = async {
        sleep(ROUND_TRIP / 2).await;
        process.server.set(Health::Down);
    };
    let requests = timeout(SECOND, join_all((0..8).map(|_| process.lock())));
    let (results, ()) = tokio::join!(requests, crash);
    assert!(results.unwrap().iter().all(Result::is_err));
}

const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(10);
