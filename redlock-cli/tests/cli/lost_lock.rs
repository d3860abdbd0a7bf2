//! `run` after the lock was lost.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use redlocks_tests::server::Server;
use rustix::process::Signal;

use crate::{
    run::is_alive,
    support::{LONG, RunningCommand, TestCli, wait_until},
};

/// A shell that ignores SIGTERM and prints its process id, with a child that ignores SIGTERM, too.
const STUBBORN: &str = "trap '' TERM; echo $$; (for n in $(seq 200); do sleep 1; done) & \
                        for n in $(seq 200); do sleep 1; done";

#[test]
fn the_command_has_ended_before_the_lock_expires() {
    nothing_is_left_when_the_ttl_ends(3);
}

#[test]
#[ignore = "slow"]
fn twenty_commands_have_ended_before_their_locks_expire() {
    nothing_is_left_when_the_ttl_ends(20);
}

/// Stops all servers, so that no lock is renewed.
///
/// The commands are killed half a second before the TTL expires. No setting widens that margin, and
/// a kill takes a few milliseconds.
fn nothing_is_left_when_the_ttl_ends(count: usize) {
    // Declared first so that the servers are dropped first, which makes the commands of a
    // failed trial exit.
    let mut trials: Vec<Trial> = Vec::new();
    let cli = TestCli::start();
    trials.extend((0..count).map(|trial| Trial::start(&cli, trial)));
    let last = trials.last().unwrap();
    cli.wait_for_renewal(&last.name, last.ttl);
    cli.pause_writes();
    let expiries: Vec<_> = cli
        .servers
        .iter()
        .map(|server| expiries(server, &trials))
        .collect();
    for (index, trial) in trials.iter_mut().enumerate() {
        let mut ends: Vec<_> = expiries.iter().map(|of_server| of_server[index]).collect();
        // The lock loses its majority when two of the three keys have expired.
        ends.sort();
        trial.end = ends[1];
    }
    cli.stop_servers();
    while trials.iter().any(|trial| trial.gone.is_none()) {
        for trial in trials.iter_mut().filter(|trial| trial.gone.is_none()) {
            assert!(
                trial.end.elapsed() < LONG,
                "the command of {} is still running",
                trial.name
            );
            trial.gone = (!is_alive(&trial.group)).then(Instant::now);
        }
        thread::sleep(Duration::from_millis(1));
    }
    for trial in &mut trials {
        let (code, stderr) = trial.running.wait();
        assert_eq!(code, Some(76), "{stderr}");
        assert!(stderr.contains("lost"), "{stderr}");
    }
    let late = |trial: &Trial| trial.gone?.checked_duration_since(trial.end);
    let late: Vec<_> = trials.iter().filter_map(late).collect();
    assert!(
        late.is_empty(),
        "{} of {count} commands were late by {late:?}",
        late.len()
    );
}

struct Trial {
    name: String,
    ttl: Duration,
    running: RunningCommand,
    group: String,
    /// When another client could acquire the lock.
    end: Instant,
    /// When the last process of the command has ended.
    gone: Option<Instant>,
}

impl Trial {
    fn start(cli: &TestCli, trial: usize) -> Self {
        let name = format!("a{trial}");
        let millis = 2500 + 50 * trial as u64;
        let ttl = format!("{millis}ms");
        let mut command = cli.with_default_timeout(&["run", &name, "--ttl", &ttl, "--grace", "1s"]);
        command.args(["--wait", "30s", "--", "sh", "-c", STUBBORN]);
        let mut running = RunningCommand::start(&mut command);
        let group = running.next_line();
        let ttl = Duration::from_millis(millis);
        Self {
            name,
            ttl,
            running,
            group,
            end: Instant::now(),
            gone: None,
        }
    }
}

/// The earliest time at which the key of each trial can expire. This takes one round trip, because
/// keys could expire during many.
fn expiries(server: &Server, trials: &[Trial]) -> Vec<Instant> {
    let commands: Vec<_> = trials
        .iter()
        .map(|trial| format!("PTTL {}\r\n", trial.name))
        .collect();
    let mut connection = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    let now = Instant::now();
    connection.write_all(commands.concat().as_bytes()).unwrap();
    let answers = BufReader::new(connection).lines().take(trials.len());
    let expiry = |answer: String| {
        assert_ne!(answer, ":-2", "no renewal within the TTL");
        now + Duration::from_millis(answer[1..].parse().expect("the key has a TTL"))
    };
    answers.map(Result::unwrap).map(expiry).collect()
}

#[test]
fn the_command_has_time_to_clean_up_after_sigterm() {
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
    cli.stop_servers();
    assert_eq!(running.next_line(), "cleaning up");
    assert_eq!(running.next_line(), "done");
    cli.continue_servers();
    let (code, stderr) = running.wait();
    assert_eq!(
        code,
        Some(76),
        "the exit code of the command does not matter: {stderr}"
    );
    assert!(!is_alive(&group));
}

#[test]
fn the_command_is_stopped_if_another_client_has_the_lock() {
    let cli = TestCli::start();
    let args = [
        "run", "a", "--ttl", "3s", "--wait", "30s", "--", "sh", "-c", STUBBORN,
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
fn a_command_that_hangs_is_stopped_after_the_maximum_hold_time() {
    let cli = TestCli::start();
    for (name, option) in [("a", "--wait=30s"), ("b", "--once-per=1d")] {
        let mut command = cli.with_default_timeout(&["run", name, option, "--ttl=2s"]);
        command.args(["--grace=100ms", "--max-hold=2s", "--", "sh", "-c", STUBBORN]);
        let mut running = RunningCommand::start(&mut command);
        let group = running.next_line();
        let (code, stderr) = running.wait();
        assert_eq!(code, Some(76), "{stderr}");
        assert!(stderr.contains("maximum hold time"), "{stderr}");
        assert!(!is_alive(&group));
    }
}

#[test]
fn a_loss_is_reported_even_if_the_command_has_succeeded() {
    let cli = TestCli::start();
    let (received, sent) = std::io::pipe().unwrap();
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
    let mut running = RunningCommand::start(command.stdin(received));
    running.next_line();
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    drop(command);
    drop(sent);
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(
        stderr.contains("another client may have held the lock"),
        "{stderr}"
    );
}

#[test]
fn a_suspended_command_is_killed() {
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
    cli.stop_servers();
    let (code, stderr) = running.wait();
    cli.continue_servers();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(!is_alive(&group));
}

#[test]
fn the_command_is_stopped_when_a_suspended_run_continues() {
    let cli = TestCli::start();
    let args = [
        "run", "a", "--ttl", "2s", "--wait", "30s", "--", "sh", "-c", STUBBORN,
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    let group = running.next_line();
    running.signal(Signal::STOP);
    wait_until("the lock has expired", || cli.holders("a") == vec![None; 3]);
    assert!(
        is_alive(&group),
        "a suspended process cannot stop its command"
    );
    running.signal(Signal::CONT);
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(!is_alive(&group));
}
