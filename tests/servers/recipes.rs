//! Semaphores, scheduled jobs and leader election, while servers and hosts fail.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use futures::future::join_all;
use redlock_testkit::server::{Options, Servers};
use redlocks::Redlock;

use crate::{
    common::{LONG, with_short_timeout},
    soak::disturb,
    support::{MS, count_keys, five, node, redlock},
};

/// When a task had a permit, and how long it has waited for it.
struct Hold {
    from: Instant,
    to: Instant,
    waited: Duration,
}

/// Repeatedly holds a permit, and records when.
async fn hold_repeatedly(
    redlock: Redlock,
    done: Arc<AtomicBool>,
    served: Arc<AtomicU32>,
) -> Vec<Hold> {
    let (mut holds, mut began) = (Vec::new(), Instant::now());
    while !done.load(Ordering::Relaxed) {
        let semaphore = redlock.semaphore("render", PERMITS);
        // An error means an outage. Retry, and count the time as part of the wait.
        let Ok(guard) = semaphore.timeout(Duration::from_secs(5)).acquire().await else { continue };
        let mut hold: Option<Hold> = None;
        for _ in 0..5 {
            // Read the clock first: if the guard is still valid afterwards, it was also valid at
            // this time.
            let now = Instant::now();
            if guard.is_valid() {
                hold.get_or_insert(Hold { from: now, to: now, waited: now - began }).to = now;
            }
            tokio::time::sleep(MS).await;
        }
        if holds.is_empty() && hold.is_some() {
            served.fetch_add(1, Ordering::Relaxed);
        }
        holds.extend(hold);
        guard.release().await;
        began = Instant::now();
    }
    redlock.settled().await;
    holds
}

/// The largest number of tasks that had a permit at the same time.
fn most_at_once(holds: &[Hold]) -> i32 {
    let begins = holds.iter().map(|hold| (hold.from, 1));
    let ends = holds.iter().map(|hold| (hold.to, -1));
    let mut changes: Vec<(Instant, i32)> = begins.chain(ends).collect();
    // If one hold ends at the moment when another begins, the end is counted first.
    changes.sort_unstable();
    let mut count = 0;
    let counts = changes.into_iter().map(|(_, change)| {
        count += change;
        count
    });
    counts.max().unwrap_or_default()
}

#[test]
fn overlapping_holds_are_counted() {
    let start = Instant::now();
    let hold = |from: u32, to: u32| Hold {
        from: start + from * MS,
        to: start + to * MS,
        waited: Duration::ZERO,
    };
    assert_eq!(most_at_once(&[hold(0, 5), hold(5, 9), hold(9, 12)]), 1);
    assert_eq!(most_at_once(&[hold(0, 5), hold(4, 9), hold(8, 12), hold(1, 20)]), 3);
}

/// Each of 8 runtimes has its own connections and 8 tasks, like a process.
fn share_a_semaphore(seconds: u64) {
    let mut servers = Servers::with(5, &Options::new().persistent()).unwrap();
    let (done, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
    let processes: Vec<_> = (0..8)
        .map(|_| {
            let (done, served) = (Arc::clone(&done), Arc::clone(&served));
            let redlock = with_short_timeout(&servers, node);
            let run = async move {
                let task = |_| {
                    let (done, served) = (Arc::clone(&done), Arc::clone(&served));
                    tokio::spawn(hold_repeatedly(redlock.clone(), done, served))
                };
                join_all((0..8).map(task)).await
            };
            thread::spawn(move || {
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                runtime.enable_all().build().unwrap().block_on(run)
            })
        })
        .collect();
    let start = Instant::now();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let seconds = Duration::from_secs(seconds);
    // On a busy machine, it takes longer until each task has had a permit.
    let continues = || {
        let all_served = served.load(Ordering::Relaxed) == 64 || start.elapsed() > seconds + LONG;
        start.elapsed() < seconds || !all_served
    };
    let rounds = runtime.block_on(disturb(&mut servers, continues));
    done.store(true, Ordering::Relaxed);
    let tasks = processes.into_iter().flat_map(|process| process.join().unwrap());
    let tasks: Vec<Vec<Hold>> = tasks.map(Result::unwrap).collect();
    let fewest = tasks.iter().map(Vec::len).min().unwrap();
    let holds: Vec<Hold> = tasks.into_iter().flatten().collect();
    let mut waits: Vec<Duration> = holds.iter().map(|hold| hold.waited).collect();
    waits.sort_unstable();
    let most = most_at_once(&holds);
    println!(
        "{} permits in {:?} and {rounds} rounds of failures, at least {fewest} for each task, at most {most} \
         at once; waits: median {:?}, longest {:?}",
        holds.len(),
        start.elapsed(),
        waits[waits.len() / 2],
        waits[waits.len() - 1],
    );
    assert!(most <= PERMITS as i32, "{most} tasks had a permit at the same time");
    assert!(fewest > 0, "a task has never had a permit");
    assert_eq!(count_keys(&servers), 0);
}

#[test]
fn a_semaphore_has_no_surplus_holders_while_servers_fail() {
    share_a_semaphore(2);
}

#[test]
#[ignore = "slow"]
fn a_semaphore_has_no_surplus_holders_in_thirty_seconds_of_failing_servers() {
    share_a_semaphore(30);
}

/// Three hosts start each job 0.3 s apart, and a run takes 50 ms.
async fn run_jobs(series: usize, ticks: u32) {
    let servers = five();
    let hosts: Vec<Redlock> = (0..3).map(|_| redlock(&servers)).collect();
    let runs = Arc::new(AtomicU32::new(0));
    let one_series = async |name: usize| {
        for tick in 0..ticks {
            let start = async |(host, redlock): (usize, &Redlock)| {
                tokio::time::sleep(300 * MS * host as u32).await;
                let job = async |_| {
                    runs.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(50 * MS).await;
                };
                redlock.once(format!("job{name}"), tick, LONG).run(job).await.unwrap()
            };
            let ran = join_all(hosts.iter().enumerate().map(start)).await;
            assert_eq!(ran.iter().flatten().count(), 1);
        }
    };
    join_all((0..series).map(one_series)).await;
    assert_eq!(runs.load(Ordering::Relaxed), series as u32 * ticks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduled_job_runs_once_on_three_hosts() {
    run_jobs(5, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_hundred_ticks_are_two_hundred_runs() {
    run_jobs(10, 20).await;
}

/// A process that is killed when this is dropped.
struct Host(Child);

impl Host {
    /// Starts the program, and forwards each line of its output together with the host's number.
    fn start(
        number: usize,
        arguments: [&str; 2],
        servers: &Servers,
        lines: &Sender<(usize, String)>,
    ) -> Self {
        let mut program = Command::new(env!("CARGO_BIN_EXE_host"));
        let program = program.args(arguments).args(servers.urls()).stdout(Stdio::piped());
        let mut child = program.spawn().unwrap();
        let (output, lines) = (BufReader::new(child.stdout.take().unwrap()), lines.clone());
        // This thread ends when the program exits.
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
fn another_host_runs_the_job_of_a_killed_one() {
    let servers = five();
    for tick in 0..20 {
        let (lines, printed) = channel();
        let name = format!("job{tick}");
        let first = Host::start(0, ["long-job", &name], &servers, &lines);
        let wait_for = |text: &str| loop {
            let (host, line) = printed.recv_timeout(LONG).expect("no host runs the job");
            if line == text {
                return host;
            }
        };
        assert_eq!(wait_for("started"), 0);
        let _others = [1, 2].map(|number| Host::start(number, ["job", &name], &servers, &lines));
        drop(first);
        assert_ne!(wait_for("done"), 0);
    }
}

/// Repeatedly kills the leader, and checks that its term does not overlap with its successor's.
fn kill_leaders(times: usize) {
    let servers = five();
    let (lines, printed) = channel();
    let start = |number| Host::start(number, ["leader", "l"], &servers, &lines);
    let mut hosts: BTreeMap<usize, Host> = (0..3).map(|number| (number, start(number))).collect();
    // When each term began and ended, in microseconds, by its fencing token.
    let mut terms: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut takeovers = Vec::new();
    let mut killed_at: Option<u64> = None;
    while takeovers.len() < times {
        let (number, fence, now) = next_record(&printed);
        let is_new = !terms.contains_key(&fence);
        let (begin, end) = terms.entry(fence).or_insert((now, now));
        (*begin, *end) = ((*begin).min(now), (*end).max(now));
        // Records of killed hosts may still arrive.
        if !is_new || !hosts.contains_key(&number) {
            continue;
        }
        takeovers.extend(killed_at.map(|killed| Duration::from_micros(now.saturating_sub(killed))));
        drop(hosts.remove(&number));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
        killed_at = u64::try_from(now).ok();
        let next = number + 3;
        hosts.insert(next, start(next));
    }
    drop(hosts);
    let terms: Vec<_> = terms.into_iter().collect();
    for pair in terms.windows(2) {
        let [(one, (_, end)), (other, (begin, _))] = pair else { unreachable!() };
        assert!(end < begin, "the leaders with the fencing tokens {one} and {other} overlap");
    }
    takeovers.sort_unstable();
    println!(
        "killed {times} leaders with a TTL of 500 ms; the next one followed after {:?} to {:?}, median {:?}",
        takeovers[0],
        takeovers[times - 1],
        takeovers[times / 2]
    );
}

fn next_record(printed: &Receiver<(usize, String)>) -> (usize, u64, u64) {
    let (number, line) = printed.recv_timeout(LONG).expect("there is no leader");
    let (fence, now) = line.split_once(' ').unwrap();
    (number, fence.parse().unwrap(), now.parse().unwrap())
}

#[test]
fn there_is_one_leader_although_leaders_are_killed() {
    kill_leaders(2);
}

#[test]
#[ignore = "slow"]
fn there_is_one_leader_although_fifty_leaders_are_killed() {
    kill_leaders(50);
}

const PERMITS: usize = 5;
