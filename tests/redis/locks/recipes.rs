//! Verifies semaphores, scheduled jobs and leader election against real Redis servers while servers
//! and client processes fail.
//!
//! Timings depend on the machine, so they are printed but not asserted.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
        mpsc::{Sender, TryRecvError, channel},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::future::join_all;
use redlocks::Redlock;
use redlocks_tests::server::{Options, Servers};

use super::{
    libraries::Libraries,
    soak::inject_failures,
    support::{LONG, MS, count_keys, five_servers},
};

/// An interval during which a host reported holding a permit or being the leader.
struct Hold {
    host: usize,
    /// The task's index, or the leader's fencing token.
    id: u64,
    from: Duration,
    to: Duration,
}

impl Hold {
    fn parse((host, line): (usize, String)) -> Self {
        let numbers: Vec<u64> = line
            .split(' ')
            .map(|number| number.parse().unwrap())
            .collect();
        let [from, to] = [numbers[1], numbers[2]].map(Duration::from_micros);
        Self {
            host,
            id: numbers[0],
            from,
            to,
        }
    }
}

/// Returns the wall-clock time, which all hosts share.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Splits `start..end` wherever a hold begins or ends, and returns each period's holder count and
/// duration.
fn periods<'a>(
    holds: impl IntoIterator<Item = &'a Hold>,
    start: Duration,
    end: Duration,
) -> Vec<(i32, Duration)> {
    let changes = holds
        .into_iter()
        .flat_map(|hold| [(hold.from, 1), (hold.to, -1)]);
    let mut changes: Vec<_> = changes.chain([(end, 0)]).collect();
    // On a tie, the end of one hold sorts before the start of the next.
    changes.sort_unstable();
    let mut periods = Vec::new();
    let mut holders = 0;
    let mut since = start;
    for (time, change) in changes {
        let time = time.clamp(start, end);
        periods.push((holders, time - since));
        (holders, since) = (holders + change, time);
    }
    periods
}

#[test]
fn overlapping_holds_are_counted() {
    let holds = [(1, 5), (3, 8), (8, 9)];
    let holds = holds.map(|(from, to)| Hold {
        host: 0,
        id: 0,
        from: MS * from,
        to: MS * to,
    });
    let expected = [(0, 0), (1, 1), (2, 2), (1, 3), (0, 0), (1, 1), (0, 3)];
    assert_eq!(
        periods(&holds, 2 * MS, 12 * MS),
        expected.map(|(count, time)| (count, MS * time))
    );
}

/// Asserts that 8 processes with 8 tasks each never exceed a semaphore's limit while servers fail.
/// Set `HOLD_MS` to change the average hold time.
fn assert_semaphore_limit_holds(seconds: u64) {
    let mut servers = Servers::with(5, &Options::new().persistent()).unwrap();
    let hold = std::env::var("HOLD_MS").unwrap_or_else(|_| "100".to_owned());
    let (lines, printed) = channel();
    let host = |number| Host::start(number, ["permits", &hold], &servers, &lines);
    let mut hosts: Vec<Host> = (0..8).map(host).collect();
    drop(lines);
    let next = || {
        Hold::parse(
            printed
                .recv_timeout(LONG)
                .expect("no task acquired a permit"),
        )
    };
    let mut holds = vec![next()];
    let start = now();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let rounds = runtime.block_on(inject_failures(&mut servers, || {
        now() < start + Duration::from_secs(seconds)
    }));
    let end = now();
    // Closing stdin tells each task to exit after its next permit.
    for host in &mut hosts {
        host.0.stdin = None;
    }
    holds.extend(std::iter::from_fn(|| printed.recv_timeout(LONG).ok()).map(Hold::parse));
    assert_eq!(
        printed.try_recv(),
        Err(TryRecvError::Disconnected),
        "a process did not exit"
    );
    assert!(
        hosts
            .iter_mut()
            .all(|host| host.0.wait().unwrap().success())
    );

    let all = periods(&holds, start, end);
    let max_holders = all.iter().map(|(holders, _)| *holders).max().unwrap();
    let full: Duration = all
        .iter()
        .filter(|(holders, _)| *holders == 5)
        .map(|(_, time)| time)
        .sum();
    let used: Duration = all
        .iter()
        .map(|(holders, time)| *time * holders.unsigned_abs() / 5)
        .sum();
    let [full, used] = [full, used].map(|time| 100.0 * time.div_duration_f64(end - start));
    let host_periods = |host| periods(holds.iter().filter(|hold| hold.host == host), start, end);
    let (_, longest) = (0..8)
        .flat_map(host_periods)
        .filter(|(holders, _)| *holders == 0)
        .max()
        .unwrap();
    println!(
        "{} holds of {hold} ms, {rounds} rounds of failures in {seconds} s: at most {max_holders} concurrent; all 5 permits in use \
         {full:.1}% of the time, each {used:.1}%; a process had none for at most {longest:.1?}",
        holds.len(),
    );
    assert!(
        max_holders <= 5,
        "{max_holders} tasks held a permit concurrently"
    );
    let served: BTreeSet<_> = holds.iter().map(|hold| (hold.host, hold.id)).collect();
    assert_eq!(served.len(), 64, "a task never acquired a permit");
    assert_eq!(count_keys(&servers), 0);
}

#[test]
fn semaphore_limit_holds_during_server_failures() {
    assert_semaphore_limit_holds(2);
}

#[test]
#[ignore = "slow"]
fn exhaustive_semaphore_limit_holds_during_sustained_server_failures() {
    assert_semaphore_limit_holds(30);
}

/// Asserts that a 50 ms job runs once per tick when three hosts start it 300 ms apart.
async fn assert_jobs_run_once(series: usize, ticks: u32) {
    let servers = five_servers();
    let hosts: Vec<Redlock> = (0..3)
        .map(|_| Libraries::RedisRs.redlock(&servers))
        .collect();
    let runs = Arc::new(AtomicU32::new(0));
    let one_series = async |name: usize| {
        for tick in 0..ticks {
            let start = async |(host, redlock): (usize, &Redlock)| {
                tokio::time::sleep(300 * MS * host as u32).await;
                let job = async |_| {
                    runs.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(50 * MS).await;
                };
                redlock
                    .once(format!("job{name}"), tick, LONG)
                    .run(job)
                    .await
                    .unwrap()
            };
            let ran = join_all(hosts.iter().enumerate().map(start)).await;
            assert_eq!(ran.iter().flatten().count(), 1);
        }
    };
    join_all((0..series).map(one_series)).await;
    let ticks = series as u32 * ticks;
    let runs = runs.load(Ordering::Relaxed);
    println!("{ticks} ticks on three hosts: {runs} runs");
    assert_eq!(runs, ticks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_job_runs_once_across_three_hosts() {
    assert_jobs_run_once(5, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn exhaustive_scheduled_jobs_run_once_for_two_hundred_ticks() {
    assert_jobs_run_once(10, 20).await;
}

#[test]
fn blocking_api_supports_semaphores_rw_locks_and_jobs() {
    let servers = Servers::start(1).unwrap();
    let redlock =
        redlocks::blocking::Redlock::new(Libraries::RedisRs.builder(servers.urls())).unwrap();
    let semaphore = redlock.semaphore("s", 3);
    let _permits = (
        semaphore.acquire_many(2).unwrap(),
        semaphore.acquire().unwrap(),
    );
    assert!(semaphore.try_acquire().unwrap().is_none());

    let lock = redlock.rw_lock("r");
    let reading = (lock.read().unwrap(), lock.try_read().unwrap().unwrap());
    assert!(lock.try_write().unwrap().is_none());
    drop(reading);
    let _writing = lock.write().unwrap();
    assert!(lock.try_read().unwrap().is_none());

    let once = redlock.once("job", 1, 10 * LONG);
    let fail = |_: &_| Err::<(), _>(anyhow::anyhow!("the job has failed"));
    assert!(once.run(fail).is_err());
    assert!(once.clone().mark_done_on_error().run(fail).is_err());
    assert_eq!(once.run(fail).unwrap(), None);
}

/// A child process, killed on drop.
struct Host(Child);

impl Host {
    /// Spawns the `host` binary and forwards each line of its output, tagged with `number`.
    fn start(
        number: usize,
        arguments: [&str; 2],
        servers: &Servers,
        lines: &Sender<(usize, String)>,
    ) -> Self {
        let mut program = Command::new(env!("CARGO_BIN_EXE_host"));
        let program = program
            .args(arguments)
            .args(servers.urls())
            .stdout(Stdio::piped());
        let mut child = program.stdin(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let lines = lines.clone();
        // The thread exits along with the child.
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                drop(lines.send((number, line)));
            }
        });
        Self(child)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
#[ignore = "slow"]
fn another_host_takes_over_job_after_crash() {
    let servers = five_servers();
    let run = |tick| {
        let (lines, printed) = channel();
        let name = format!("job{tick}");
        let first = Host::start(0, ["long-job", &name], &servers, &lines);
        let wait_for = |text: &str| loop {
            let (host, line) = printed.recv_timeout(LONG).expect("no host ran the job");
            if line == text {
                return host;
            }
        };
        assert_eq!(wait_for("started"), 0);
        let _others = [1, 2].map(|number| Host::start(number, ["job", &name], &servers, &lines));
        drop(first);
        assert_ne!(wait_for("done"), 0);
    };
    thread::scope(|scope| {
        for series in 0..5 {
            scope.spawn(move || (series..200).step_by(5).for_each(run));
        }
    });
    println!("200 ticks with a host killed during the job: another host completed every one");
}

/// How a leader's term ends.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TermEnd {
    Kill,
    Release,
}

/// Replaces the leader repeatedly and asserts that consecutive terms never overlap.
fn assert_terms_do_not_overlap(times: usize, end: TermEnd, ttl: Duration) {
    let servers = five_servers();
    let (lines, printed) = channel();
    let task = if end == TermEnd::Kill {
        "leader"
    } else {
        "short-leader"
    };
    let millis = ttl.as_millis().to_string();
    let start = |number| Host::start(number, [task, &millis], &servers, &lines);
    let mut hosts: BTreeMap<usize, Host> = (0..3).map(|number| (number, start(number))).collect();
    let mut terms = BTreeMap::new();
    let mut kills = 0;
    while terms.len() <= times || (end == TermEnd::Kill && kills < times) {
        let term = Hold::parse(printed.recv_timeout(LONG).expect("no leader was elected"));
        // Output may still arrive from hosts that have already been killed.
        if end == TermEnd::Kill
            && term.to > term.from + 20 * MS
            && hosts.remove(&term.host).is_some()
        {
            kills += 1;
            hosts.insert(term.host + 3, start(term.host + 3));
        }
        terms.insert(term.id, term);
    }
    drop((hosts, lines));
    terms.extend(
        printed
            .into_iter()
            .map(Hold::parse)
            .map(|term| (term.id, term)),
    );
    let mut gaps = Vec::new();
    for (one, next) in terms.values().zip(terms.values().skip(1)) {
        assert!(
            one.to < next.from,
            "terms {} and {} overlap",
            one.id,
            next.id
        );
        gaps.push(next.from - one.to);
    }
    gaps.sort_unstable();
    println!(
        "{end:?}, {times} times, TTL {ttl:?}: the next leader followed after {:?} to {:?}, median {:?}",
        gaps[0],
        gaps[gaps.len() - 1],
        gaps[gaps.len() / 2]
    );
}

#[test]
fn terms_do_not_overlap_when_leaders_crash() {
    // The node timeout is a quarter of the TTL, and a loaded machine must be able to meet it.
    assert_terms_do_not_overlap(2, TermEnd::Kill, 4_000 * MS);
}

#[test]
#[ignore = "slow"]
fn exhaustive_terms_do_not_overlap_across_fifty_leader_crashes() {
    assert_terms_do_not_overlap(50, TermEnd::Kill, 500 * MS);
}

#[test]
#[ignore = "slow"]
fn terms_do_not_overlap_when_leaders_step_down() {
    assert_terms_do_not_overlap(50, TermEnd::Release, 4_000 * MS);
}
