//! Tests reconnect and write backoff in virtual time.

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

/// The address of a server. A failover replaces the server behind it.
#[derive(Clone)]
struct Address(Arc<Mutex<Server>>);

/// Each clone acts as a connection.
#[derive(Clone, Default, derive_more::Deref)]
struct Server(Arc<ServerState>);

#[derive(Default)]
struct ServerState {
    health: watch::Sender<Health>,
    table: Mutex<Table>,
    logins: AtomicUsize,
    broken_logins: AtomicUsize,
    closed: AtomicUsize,
    /// The server keeps a connection for each of them.
    hanging_writes: AtomicUsize,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Health {
    #[default]
    Working,
    Down,
    Frozen,
    /// The server responds, but commits hang.
    DiskFull,
    /// Each swap finds that its record has changed.
    Contended,
    UntrustedCertificate,
}

impl Server {
    fn set(&self, health: Health) {
        self.health.send_replace(health);
    }

    /// Waits while the server is frozen.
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
        server.logins.fetch_add(1, SeqCst);
        let login = scopeguard::guard(server, |server| {
            server.broken_logins.fetch_add(1, SeqCst);
        });
        match login.receive().await {
            Ok(Health::UntrustedCertificate) => {
                Err(NodeError::new("store", FailureKind::Misconfigured))
            }
            answer => {
                let server = ScopeGuard::into_inner(login);
                answer.map(|_| Box::new(server) as _)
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
        self.receive().await?;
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
        unreachable!("these tests list nothing")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64> {
        self.commit().await;
        Ok(0)
    }

    async fn close(self: Box<Self>) {
        self.closed.fetch_add(1, SeqCst);
    }
}

/// The connections of a node, and the server behind them.
struct Process {
    pool: Pool,
    address: Address,
    server: Server,
    names: AtomicUsize,
}

impl Process {
    fn on(health: Health) -> Self {
        let server = Server::default();
        server.set(health);
        let address = Address(Arc::new(Mutex::new(server.clone())));
        Self {
            pool: Pool::new(Arc::new(address.clone()), Risks::Accept),
            address,
            server,
            names: AtomicUsize::new(0),
        }
    }

    /// Acquires a new name.
    async fn lock(&self) -> Result<Reply> {
        let mut request = request("a", "mine", acquire(None));
        let name = self.names.fetch_add(1, SeqCst).to_string();
        request.resources = Resource::new(name).unwrap().into();
        let mut connection = self.pool.get().await;
        Session::new("store", &mut connection).call(&request).await
    }

    /// Keeps the node busy for `time` with sweeps and more callers than it has connections.
    async fn work_for(&self, time: Duration) {
        let end = Instant::now() + time;
        let caller = async |number| {
            while Instant::now() < end {
                match number {
                    0 => drop(self.pool.get().await.sweep(1).await),
                    _ => drop(self.lock().await),
                }
                sleep(50 * ROUND_TRIP).await;
            }
        };
        join_all((0..8).map(caller)).await;
    }

    /// The time until the next lock is granted.
    async fn recovery(&self) -> Duration {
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
async fn logins_that_count_against_the_host_become_rare() {
    let process = Process::on(Health::UntrustedCertificate);
    process.work_for(30 * SECOND).await;
    // Every connection tries once, followed by single retries after 1 s, 5 s and 21 s.
    assert_eq!(process.server.logins.load(SeqCst), 4 + 3);
    // After 85 s and 341 s, and then every five minutes.
    process.work_for(1770 * SECOND).await;
    assert_eq!(process.server.logins.load(SeqCst), 4 + 3 + 2 + 4);
    let error = process.lock().await.unwrap_err();
    assert!(!error.kind().is_permanent(), "{error}");
    let text = "waiting up to 5 minutes to reconnect after this error: store cannot be used";
    assert!(error.to_string().contains(text), "{error}");

    process.server.set(Health::Working);
    assert!(process.recovery().await <= 300 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_bad_login_during_a_restart_does_not_delay_the_recovery() {
    let process = Process::on(Health::UntrustedCertificate);
    process.work_for(SECOND / 2).await;
    process.server.set(Health::Down);
    process.work_for(30 * SECOND).await;
    process.server.set(Health::Working);
    assert!(process.recovery().await < SECOND / 2);
}

#[tokio::test(start_paused = true)]
async fn no_login_to_a_frozen_server_is_broken_off() {
    let process = Process::on(Health::Frozen);
    process.work_for(30 * SECOND).await;
    let logins = process.server.logins.load(SeqCst);
    assert!(logins <= 4 + 30 / 5, "{logins}");

    process.server.set(Health::Working);
    assert!(process.recovery().await < SECOND / 2);
    assert_eq!(process.server.broken_logins.load(SeqCst), 0);
    assert_eq!(process.server.closed.load(SeqCst), logins);
}

#[tokio::test(start_paused = true)]
async fn a_server_at_a_new_address_is_found_within_ten_seconds() {
    let process = Process::on(Health::Frozen);
    let failover = async {
        sleep(1001 * SECOND).await;
        *locked(&process.address.0) = Server::default();
        process.recovery().await
    };
    let ((), recovery) = tokio::join!(process.work_for(1020 * SECOND), failover);
    assert!(recovery < 10 * SECOND, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn few_writes_start_while_commits_hang() {
    let process = Process::on(Health::DiskFull);
    process.work_for(60 * SECOND).await;
    let after_a_minute = process.server.hanging_writes.load(SeqCst);
    // Up to seven start before the fourth timeout, and then one after 5 s, 10 s, 20 s and 40 s.
    assert!(after_a_minute <= 7 + 4, "{after_a_minute}");
    process.work_for(600 * SECOND).await;
    let later = process.server.hanging_writes.load(SeqCst) - after_a_minute;
    assert_eq!(later, 10, "one each minute");

    let error = process.lock().await.unwrap_err();
    assert!(error.to_string().contains("backing off"), "{error}");
    process.pool.get().await.read(&[]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn locks_work_on_a_new_primary_although_the_old_one_never_answers_its_commits() {
    // Fail over at every point during the longest backoff.
    for seconds in (200..260).step_by(7) {
        let process = Process::on(Health::DiskFull);
        process.work_for(seconds * SECOND).await;
        // The old primary keeps its connections, and still answers reads.
        *locked(&process.address.0) = Server::default();
        let recovery = process.recovery().await;
        assert!(recovery <= 60 * SECOND, "{seconds}: {recovery:?}");
        for result in join_all((0..8).map(|_| process.lock())).await {
            result.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_in_the_middle_of_all_swaps_does_not_delay_the_recovery() {
    for stall in [4, 6, 12, 30] {
        let process = Process::on(Health::Working);
        let stall = async {
            // The reads have been answered by then.
            sleep(ROUND_TRIP + ROUND_TRIP / 2).await;
            process.server.set(Health::Frozen);
            sleep(stall * SECOND).await;
            process.server.set(Health::Working);
        };
        tokio::join!(join_all((0..4).map(|_| process.lock())), stall);
        assert!(process.recovery().await < SECOND / 2);
    }
}

/// A semi-synchronous replica that hangs stops all commits for ten seconds.
#[tokio::test(start_paused = true)]
async fn commits_that_hang_for_twelve_seconds_do_not_delay_the_recovery() {
    let process = Process::on(Health::DiskFull);
    let repair = async {
        sleep(12 * SECOND).await;
        process.server.set(Health::Working);
        process.recovery().await
    };
    let ((), recovery) = tokio::join!(process.work_for(20 * SECOND), repair);
    assert!(recovery < SECOND / 2, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_has_ended_long_ago_rejects_no_request() {
    let process = Process::on(Health::DiskFull);
    process.work_for(30 * SECOND).await;
    process.server.set(Health::Working);
    sleep(120 * SECOND).await;
    for result in join_all((0..8).map(|_| process.lock())).await {
        result.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_swap_that_loses_a_race_does_not_use_up_the_turn_after_a_pause() {
    let process = Process::on(Health::DiskFull);
    join_all((0..4).map(|_| process.lock())).await;
    process.server.set(Health::Contended);
    process.lock().await.unwrap_err();
    process.server.set(Health::Working);
    process.lock().await.unwrap();
}

const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(10);
