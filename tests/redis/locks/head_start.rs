//! Verifies that a holder learns of a lost lock before a waiter acquires it, using separate
//! processes and real Redis servers that lose their data.
//!
//! Whether the holder is in time depends on the machine's speed, so only the exhaustive tests check
//! that. The others check each half: the waiter is held back, and the holder doesn't wait for its
//! next renewal.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use redlock_testkit::SimRandom;
use redlocks::settings::RestartPolicy;
use redlocks_tests::{
    adapter::{cluster_url, sentinel_url},
    server::{Cluster, Proxy, Sentinel, Server, Servers},
    timeouts::{HOUR, LONG},
};

/// How the servers lose the lock.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// This many independent servers restart.
    Restart(usize),
    /// The address starts to lead to another server, which has been running for a while.
    Replacement,
    /// A master restarts before its sentinels fail it over.
    SentinelRestart,
    /// A cluster's master restarts before it is failed over.
    ClusterRestart,
}

/// A client library, a recipe and a fault.
type Case = (&'static str, &'static str, Fault);

const RECIPES: [Case; 11] = [
    ("redis-rs", "lock", Fault::Restart(1)),
    ("redis-rs", "unrenewed", Fault::Restart(1)),
    ("redis-rs", "blocked", Fault::Restart(1)),
    ("redis-rs", "blocking", Fault::Restart(1)),
    ("redis-rs", "fenced", Fault::Restart(1)),
    ("redis-rs", "multi", Fault::Restart(1)),
    ("redis-rs", "semaphore", Fault::Restart(1)),
    ("redis-rs", "writer", Fault::Restart(1)),
    ("redis-rs", "reentrant", Fault::Restart(1)),
    ("redis-rs", "leader", Fault::Restart(1)),
    ("redis-rs", "job", Fault::Restart(1)),
];

const CLIENTS: [Case; 10] = [
    ("fred", "lock", Fault::Restart(1)),
    ("fred", "blocked", Fault::Restart(1)),
    ("pool", "lock", Fault::Restart(1)),
    ("borrowed", "lock", Fault::Restart(1)),
    ("python", "lock", Fault::Restart(1)),
    ("redis-rs", "lock", Fault::Restart(3)),
    ("borrowed", "semaphore", Fault::Restart(3)),
    ("redis-rs", "lock", Fault::Replacement),
    ("fred", "lock", Fault::Replacement),
    ("borrowed", "lock", Fault::Replacement),
];

const TOPOLOGIES: [Case; 5] = [
    ("redis-rs", "lock", Fault::SentinelRestart),
    ("fred", "lock", Fault::SentinelRestart),
    ("redis-rs", "lock", Fault::ClusterRestart),
    ("redis-rs", "blocked", Fault::ClusterRestart),
    ("fred", "lock", Fault::ClusterRestart),
];

#[test]
#[ignore = "slow"]
fn every_recipe_gets_a_head_start() {
    assert_head_start(&RECIPES);
}

#[test]
#[ignore = "slow"]
fn every_client_gets_a_head_start() {
    assert_head_start(&CLIENTS);
}

#[test]
#[ignore = "slow"]
fn sentinel_and_cluster_clients_get_a_head_start() {
    assert_head_start(&TOPOLOGIES);
}

#[test]
#[ignore = "slow"]
fn trust_policy_gives_two_holders() {
    assert!(count_overlaps(&RECIPES[..2], "restart_policy=trust", 2) > 0);
}

/// Set `ROUNDS` for more restarts, and `URL_PARAMETERS` to compare with another policy.
#[test]
#[ignore = "depends on the machine's speed"]
fn exhaustive_restarts_never_give_two_holders() {
    let rounds = std::env::var("ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let parameters = std::env::var("URL_PARAMETERS").unwrap_or_default();
    let overlaps = [&RECIPES[..], &CLIENTS, &TOPOLOGIES]
        .map(|cases| count_overlaps(cases, &parameters, rounds));
    assert_eq!(overlaps, [0; 3]);
}

fn assert_head_start(cases: &[Case]) {
    for_each_concurrently(cases, |case| {
        // With this TTL, the holder would time out long before its first renewal.
        let times = run(case, "", HOUR, Duration::ZERO);
        let pause = times.acquired.saturating_sub(times.fault);
        assert!(pause >= RestartPolicy::HEAD_START, "{case:?}: {pause:?}");
    });
}

/// Injects each case's fault at random points of the default renewal period, and returns how often
/// both guards were valid.
fn count_overlaps(cases: &[Case], parameters: &str, rounds: usize) -> usize {
    let random = SimRandom::new(0);
    let counts = for_each_concurrently(cases, |case| {
        let round = |_| {
            let delay = random.between(Duration::ZERO, DEFAULT_TTL / 3);
            run(case, parameters, DEFAULT_TTL, delay)
        };
        let times: Vec<_> = (0..rounds).map(round).collect();
        let overlaps = times.iter().filter(|it| it.last_valid >= it.acquired);
        let overlaps = overlaps.count();
        let margins = times
            .iter()
            .map(|it| it.acquired.saturating_sub(it.last_valid));
        let margin = margins.min().unwrap();
        println!("{case:?}: {overlaps} of {rounds} overlapped, smallest margin {margin:?}");
        overlaps
    });
    counts.into_iter().sum()
}

fn for_each_concurrently<T: Send>(cases: &[Case], run: impl Fn(Case) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let threads = cases.iter().map(|case| scope.spawn(|| run(*case)));
        let threads: Vec<_> = threads.collect();
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Wall-clock times, which all processes share.
struct Times {
    /// When the fault began.
    fault: Duration,
    /// When the holder's guard was last valid.
    last_valid: Duration,
    /// When the waiter acquired the lock.
    acquired: Duration,
}

/// Starts a holder and a waiter, and injects the fault after `delay`.
fn run(case: Case, parameters: &str, ttl: Duration, delay: Duration) -> Times {
    let compete = |urls: Vec<String>, inject: &mut dyn FnMut()| {
        let separator = |url: &str| if url.contains('?') { '&' } else { '?' };
        let with_parameters = |url: &String| format!("{url}{}{parameters}", separator(url));
        let urls: Vec<_> = urls.iter().map(with_parameters).collect();
        let holder = Contender::start(case, ttl, &urls);
        holder.next_time("the holder acquires the lock");
        let waiter = Contender::start(case, ttl, &urls);
        thread::sleep(delay);
        let fault = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        inject();
        Times {
            fault,
            last_valid: holder.next_time("the holder learns of its loss"),
            acquired: waiter.next_time("the waiter acquires the lock"),
        }
    };
    match case.2 {
        Fault::Restart(count) => {
            let mut servers = Servers::start(count).unwrap();
            compete(servers.urls(), &mut || {
                // One at a time, the holder could restore its keys and keep the lock.
                servers.iter_mut().for_each(Server::kill);
                servers.iter_mut().for_each(|it| it.restart().unwrap());
            })
        }
        Fault::Replacement => {
            let [old, new] = [(); 2].map(|()| Server::start().unwrap());
            let proxy = Proxy::start(&old).unwrap();
            compete(vec![proxy.url()], &mut || {
                proxy.redirect_to(&new);
                proxy.cut();
            })
        }
        Fault::SentinelRestart => {
            let mut sentinel = Sentinel::start(0, 3).unwrap();
            let url = sentinel_url(Sentinel::NAME, &sentinel.urls());
            compete(vec![url], &mut || sentinel.servers()[0].restart().unwrap())
        }
        Fault::ClusterRestart => {
            let mut cluster = Cluster::start().unwrap();
            let owner = cluster.owner(cluster.slot("{r}").unwrap()).unwrap();
            let url = cluster_url(cluster.urls());
            compete(vec![url], &mut || cluster[owner].restart().unwrap())
        }
    }
}

/// A `contender` process, which is killed on drop.
struct Contender {
    case: Case,
    child: Child,
    times: Receiver<Duration>,
}

impl Contender {
    /// Starts the process and waits until it has connected.
    fn start(case: Case, ttl: Duration, urls: &[String]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_contender"))
            .args([case.0, case.1, &ttl.as_secs().to_string()])
            .args(urls)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, times) = channel();
        thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let _ = sender.send(Duration::from_micros(line.parse().unwrap()));
            }
        });
        let contender = Self { case, child, times };
        contender.next_time("the process connects");
        contender
    }

    fn next_time(&self, event: &str) -> Duration {
        let time = self.times.recv_timeout(LONG);
        time.unwrap_or_else(|error| panic!("{:?}: waiting until {event}: {error}", self.case))
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const DEFAULT_TTL: Duration = Duration::from_secs(10);
