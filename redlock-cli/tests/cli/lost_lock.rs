//! Tests that `run` stops the command and reports the loss when it loses its lock, using real Redis
//! servers.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use redlocks_tests::{server::Server, timeouts::block_until};
use rustix::process::Signal;

use crate::{
    run::is_alive,
    support::{RunningCommand, TEST_TIMEOUT, TestCli},
};

/// A script that prints its PID and starts a child. Both processes ignore SIGTERM.
const IGNORE_SIGTERM: &str = "trap '' TERM; echo $$; (for n in $(seq 200); do sleep 1; done) & \
                        for n in $(seq 200); do sleep 1; done";

#[test]
fn command_is_killed_before_lock_expires() {
    assert_killed_before_expiry(3);
}

#[test]
#[ignore = "slow"]
fn twenty_commands_are_killed_before_their_locks_expire() {
    assert_killed_before_expiry(20);
}

/// Suspends every server to block renewals, then asserts that all `count` commands are gone before
/// their locks expire.
///
/// The commands are killed half a second before the TTL expires. That margin can't be increased,
/// but a kill only takes a few milliseconds.
fn assert_killed_before_expiry(count: usize) {
    // Declared first so that the servers are dropped first, which makes the commands of a
    // failed trial exit.
    let mut trials: Vec<Trial> = Vec::new();
    let cli = TestCli::start();
    trials.extend((0..count).map(|trial| Trial::start(&cli, trial)));
    for trial in &trials {
        cli.wait_for_every_key(&trial.name);
    }
    let last = trials.last().unwrap();
    cli.wait_for_renewal(&last.name, last.ttl);
    cli.pause_writes();
    let expiries: Vec<_> = cli
        .servers
        .iter()
        .map(|server| expiries(server, &trials))
        .collect();
    for (index, trial) in trials.iter_mut().enumerate() {
        let mut key_expiries: Vec<_> = expiries
            .iter()
            .map(|per_server| per_server[index])
            .collect();
        // The lock loses its quorum once two of the three keys have expired.
        key_expiries.sort();
        trial.expires_at = key_expiries[1];
    }
    cli.suspend_servers();
    while trials.iter().any(|trial| trial.exited_at.is_none()) {
        for trial in trials.iter_mut().filter(|trial| trial.exited_at.is_none()) {
            assert!(
                trial.expires_at.elapsed() < TEST_TIMEOUT,
                "the command for {} is still running",
                trial.name
            );
            trial.exited_at = (!is_alive(&trial.group)).then(Instant::now);
        }
        thread::sleep(Duration::from_millis(1));
    }
    for trial in &mut trials {
        let (code, stderr) = trial.running.wait();
        assert_eq!(code, Some(76), "{stderr}");
        assert!(stderr.contains("lost"), "{stderr}");
    }
    let late = |trial: &Trial| trial.exited_at?.checked_duration_since(trial.expires_at);
    let late: Vec<_> = trials.iter().filter_map(late).collect();
    assert!(
        late.is_empty(),
        "{} of {count} commands outlived their locks by {late:?}",
        late.len()
    );
}

struct Trial {
    name: String,
    ttl: Duration,
    running: RunningCommand,
    group: String,
    /// When another client could acquire the lock.
    expires_at: Instant,
    /// When the command's last process exited.
    exited_at: Option<Instant>,
}

impl Trial {
    fn start(cli: &TestCli, trial: usize) -> Self {
        let name = format!("a{trial}");
        let millis = 2500 + 50 * trial as u64;
        let ttl = format!("{millis}ms");
        let mut command = cli.with_default_timeout(&["run", &name, "--ttl", &ttl, "--grace", "1s"]);
        command.args(["--wait", "30s", "--", "sh", "-c", IGNORE_SIGTERM]);
        let mut running = RunningCommand::start(&mut command);
        let group = running.next_line();
        let ttl = Duration::from_millis(millis);
        Self {
            name,
            ttl,
            running,
            group,
            expires_at: Instant::now(),
            exited_at: None,
        }
    }
}

/// Returns the earliest time at which each trial's key can expire. The requests are pipelined,
/// because keys could expire between separate round trips.
fn expiries(server: &Server, trials: &[Trial]) -> Vec<Instant> {
    let commands: Vec<_> = trials
        .iter()
        .map(|trial| format!("PTTL {}\r\n", trial.name))
        .collect();
    let mut connection = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    let now = Instant::now();
    connection.write_all(commands.concat().as_bytes()).unwrap();
    let replies = BufReader::new(connection).lines().take(trials.len());
    let expiry = |reply: String| {
        assert_ne!(reply, ":-2", "no renewal within the TTL");
        now + Duration::from_millis(reply[1..].parse().expect("the key should have a TTL"))
    };
    replies.map(Result::unwrap).map(expiry).collect()
}

#[test]
fn command_has_grace_period_to_clean_up_after_sigterm() {
    let cli = TestCli::start();
    let script = "trap 'echo cleaning up; sleep 0.2; echo done; exit 0' TERM; echo $$; \
                  while :; do sleep 0.01; done";
    let args = [
        "run",
        "a",
        "--ttl",
        "61500ms",
        "--grace",
        "1m",
        "--wait=30s",
        "--",
        "sh",
        "-c",
        script,
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    let group = running.next_line();
    cli.suspend_servers();
    assert_eq!(running.next_line(), "cleaning up");
    assert_eq!(running.next_line(), "done");
    cli.resume_servers();
    let (code, stderr) = running.wait();
    assert_eq!(
        code,
        Some(76),
        "lock loss should override the command's exit code: {stderr}"
    );
    assert!(!is_alive(&group));
}

#[test]
fn command_is_stopped_if_another_client_takes_lock() {
    let cli = TestCli::start();
    let args = [
        "run",
        "a",
        "--ttl",
        "3s",
        "--wait",
        "30s",
        "--",
        "sh",
        "-c",
        IGNORE_SIGTERM,
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    let group = running.next_line();
    for server in cli.servers.iter() {
        server
            .cmd::<()>(&["SET", "a", "another", "PX", "60000"])
            .unwrap();
    }
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(!is_alive(&group));
    assert_eq!(cli.holders("a"), vec![Some("another".to_owned()); 3]);
}

#[test]
fn hung_command_is_stopped_after_max_hold() {
    let cli = TestCli::start();
    for (name, option) in [("a", "--wait=30s"), ("b", "--once-per=1d")] {
        let mut command = cli.with_default_timeout(&["run", name, option, "--ttl=2s"]);
        command.args([
            "--grace=100ms",
            "--max-hold=2s",
            "--json",
            "--",
            "sh",
            "-c",
            IGNORE_SIGTERM,
        ]);
        let mut running = RunningCommand::start(&mut command);
        let group = running.next_line();
        let (code, stderr) = running.wait();
        assert_eq!(code, Some(76), "{stderr}");
        assert!(stderr.contains("maximum hold time"), "{stderr}");
        assert!(
            stderr.contains(r#""outcome":"max_hold_exceeded""#),
            "{stderr}"
        );
        assert!(!stderr.contains("lost"), "{stderr}");
        cli.assert_holder(name, None);
        assert!(!is_alive(&group));
    }
}

#[test]
#[ignore = "slow"]
fn min_hold_may_last_as_long_as_max_hold() {
    let cli = TestCli::start();
    let args = ["run", "a", "--min-hold=6s", "--max-hold=6s", "--", "true"];
    let (code, stderr) = RunningCommand::start(&mut cli.with_default_timeout(&args)).wait();
    assert_eq!((code, &*stderr), (Some(0), ""));
    cli.assert_holder("a", None);
}

#[test]
#[ignore = "slow"]
fn max_hold_stops_leftovers_but_the_job_counts_as_done() {
    let cli = TestCli::start();
    // The leftover's grace period would end after the limit.
    let mut command = cli.with_default_timeout(&["run", "a", "--once-per=1d", "--grace=7s"]);
    command.args(["--max-hold=12s", "--", "sh", "-c", "sleep 6; sleep 100 &"]);
    let (code, stderr) = RunningCommand::start(&mut command).wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(
        stderr.contains("counts as done") && !stderr.contains("lost"),
        "{stderr}"
    );
    let next = cli.run(&["run", "a", "--once-per=1d", "--", "echo", "ran"]);
    assert_eq!((next.code, &*next.stdout), (Some(0), ""), "{next:?}");
}

#[test]
#[ignore = "slow"]
fn watchdog_kills_command_that_max_hold_is_stopping() {
    let cli = TestCli::start();
    let script = "trap 'echo ignored' TERM; echo $$; for n in $(seq 200); do sleep 1; done";
    let mut command = cli.with_default_timeout(&["run", "a", "--max-hold=12s", "--grace=7s"]);
    let mut running = RunningCommand::start(command.args(["--", "sh", "-c", script]));
    let group = running.next_line();
    assert_eq!(running.next_line(), "ignored");
    running.signal(Signal::KILL);
    block_until("the command has exited", || !is_alive(&group));
    let holders = cli.holders("a");
    assert!(holders.iter().all(Option::is_some), "{holders:?}");
}

#[test]
fn lock_loss_is_reported_even_if_command_succeeds() {
    let cli = TestCli::start();
    let (reader, writer) = std::io::pipe().unwrap();
    let args = [
        "run",
        "a",
        "--ttl",
        "10m",
        "--",
        "sh",
        "-c",
        "echo; read end; exit 0",
    ];
    let mut command = cli.command(&args);
    let mut running = RunningCommand::start(command.stdin(reader));
    running.next_line();
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    drop(command);
    drop(writer);
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(
        stderr.contains("another client may have held the lock"),
        "{stderr}"
    );
}

#[test]
fn suspended_command_is_killed_on_lock_loss() {
    let cli = TestCli::start();
    let args = [
        "run",
        "a",
        "--ttl",
        "2s",
        "--wait",
        "30s",
        "--",
        "sh",
        "-c",
        "echo $$; kill -STOP $$; sleep 100",
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    let group = running.next_line();
    cli.suspend_servers();
    let (code, stderr) = running.wait();
    cli.resume_servers();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(!is_alive(&group));
}

#[test]
fn command_is_stopped_when_redlock_resumes_after_expiry() {
    let cli = TestCli::start();
    let args = [
        "run",
        "a",
        "--ttl",
        "2s",
        "--wait",
        "30s",
        "--",
        "sh",
        "-c",
        IGNORE_SIGTERM,
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    let group = running.next_line();
    running.signal(Signal::STOP);
    block_until("the lock has expired", || cli.holders("a") == vec![None; 3]);
    assert!(
        is_alive(&group),
        "the command should keep running while redlock is suspended"
    );
    running.signal(Signal::CONT);
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(!is_alive(&group));
}
