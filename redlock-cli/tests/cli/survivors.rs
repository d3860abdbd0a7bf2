//! Tests how `run` treats processes that it can't kill, using real Redis servers.

use std::{io::Write, time::Duration};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{RunningCommand, TestCli};

const TTL: Duration = Duration::from_secs(6);

/// A `run` whose command has left a process that survives SIGKILL.
///
/// Another user's process would require root. Instead, the survivor's parent starts its own session
/// and uses ptrace to hold it at exit, where SIGKILL has no effect.
struct Survivor {
    running: RunningCommand,
    tracer: Tracer,
    /// The survivor's PID.
    id: String,
}

/// Lets the survivor exit when dropped.
struct Tracer(Pid);

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::KILL);
    }
}

impl Survivor {
    /// Tells `run` to stop, and returns once it has failed to kill the process.
    fn after_sigterm(cli: &TestCli) -> Option<Self> {
        let mut survivor = Self::start(cli, &[])?;
        survivor.running.signal(Signal::TERM);
        while !survivor.running.next_line().contains("could not be killed") {}
        Some(survivor)
    }

    /// Returns once the process can't be killed, or `None` if ptrace isn't allowed.
    fn start(cli: &TestCli, options: &[&str]) -> Option<Self> {
        // 0x4206 is PTRACE_SEIZE, and 0x40 is PTRACE_O_TRACEEXIT.
        let script = "my $ptrace = `uname -m` =~ /x86_64/ ? 101 : 117; $| = 1; \
                      my $child = fork // die; if (!$child) { close STDOUT; close STDERR; sleep 100 while 1; } \
                      require POSIX; POSIX::setsid(); print \"$$\\n\"; \
                      syscall($ptrace, 0x4206, $child, 0, 0x40) == 0 or die \"ptrace: $!\"; \
                      print \"$child\\n\"; close STDOUT; close STDERR; sleep 100 while 1;";
        // The subshell orphans the tracer, so `run` treats it as a daemon and leaves it alone.
        let shell = "(perl -e \"$SCRIPT\" 2>&1 &); echo started; exec sleep 100";
        let mut command = cli.with_default_timeout(&["run", "a", "--ttl=6s", "--grace=500ms"]);
        command
            .args(options)
            .args(["--", "sh", "-c", shell])
            .env("SCRIPT", script);
        let mut running = RunningCommand::with_merged_output(command);
        let mut lines = [(); 3].map(|()| running.next_line()).to_vec();
        lines.retain(|line| line != "started");
        if lines[1].starts_with("ptrace: ") {
            // The test runner would capture `eprintln!`, and discard it because the test passes.
            let notice = "NOT RUN: the tests of unkillable processes require ptrace";
            let _ = writeln!(std::io::stderr(), "\n{notice} ({})", lines[1]);
            return None;
        }
        let tracer = Tracer(Pid::from_raw(lines[0].parse().unwrap()).unwrap());
        let id = lines.remove(1);
        Some(Self {
            running,
            tracer,
            id,
        })
    }
}

#[test]
#[ignore = "slow"]
fn lock_is_renewed_until_unkillable_process_exits() {
    let cli = TestCli::start();
    let Some(mut survivor) = Survivor::after_sigterm(&cli) else {
        return;
    };
    // SIGHUP isn't a request to give up, since a closed terminal sends it too.
    survivor.running.signal(Signal::HUP);
    cli.wait_for_renewal("a", TTL);
    drop(survivor.tracer);
    assert_eq!(survivor.running.wait().0, Some(143));
    cli.assert_holder("a", None);
}

#[test]
fn second_signal_leaves_the_lock_to_expire() {
    let cli = TestCli::start();
    let Some(mut survivor) = Survivor::after_sigterm(&cli) else {
        return;
    };
    cli.wait_for_every_key("a");
    survivor.running.signal(Signal::TERM);
    assert!(survivor.running.next_line().contains("was not released"));
    assert_eq!(survivor.running.wait().0, Some(76));
    let holders = cli.holders("a");
    assert!(holders.iter().all(Option::is_some), "{holders:?}");
}

#[test]
#[ignore = "slow"]
fn loss_ends_the_wait_for_an_unkillable_process() {
    let cli = TestCli::start();
    let Some(mut survivor) = Survivor::after_sigterm(&cli) else {
        return;
    };
    cli.pause_writes();
    while !survivor.running.next_line().contains("lost \"a\"") {}
    assert_eq!(survivor.running.wait().0, Some(76));
}

#[test]
#[ignore = "slow"]
fn max_hold_keeps_the_lock_until_unkillable_process_exits() {
    for option in ["--wait=30s", "--min-hold=6s", "--once-per=1d"] {
        let cli = TestCli::start();
        let Some(mut survivor) = Survivor::start(&cli, &["--max-hold=6s", option]) else {
            return;
        };
        let limit = r#"redlock: "a" reached its maximum hold time of 6s"#;
        let running = &mut survivor.running;
        assert_eq!(
            running.next_line(),
            format!("{limit}; stopping the command")
        );
        let waiting = running.next_line();
        let expected = format!(
            "keeping the lock and waiting for PID {} (perl)",
            survivor.id
        );
        assert!(waiting.ends_with(&expected), "{waiting}");
        cli.wait_for_renewal("a", TTL);

        drop(survivor.tracer);
        let expected = format!("{limit}; the processes that could not be killed have exited");
        assert_eq!(running.next_line(), expected);
        assert_eq!(running.wait().0, Some(76));
        cli.assert_holder("a", None);
        let next = cli.run(&["run", "a", "--once-per=1d", "--", "echo", "ran"]);
        assert_eq!(next.stdout, "ran\n", "{next:?}");
    }
}
