//! `run` in a terminal.

use std::{
    io::{PipeWriter, Write, pipe},
    process::Command,
};

use crate::support::{LONG_TIMEOUT, RunningCommand, TestCli, wait_until};

/// Runs a shell command in a new terminal. `$REDLOCK` is the program, and `$TIMEOUT` is
/// [`LONG_TIMEOUT`].
fn start_in_terminal(cli: &TestCli, shell_command: &str) -> (RunningCommand, PipeWriter) {
    let (input, keyboard) = pipe().unwrap();
    // The tests may have been started in the background, where Ctrl-C is ignored.
    let mut command = Command::new("env");
    command
        .args([
            "--default-signal",
            "script",
            "-qec",
            shell_command,
            "/dev/null",
        ])
        .stdin(input);
    command
        .env("REDLOCK", env!("CARGO_BIN_EXE_redlock"))
        .env("SHELL", "/bin/sh");
    command
        .env("REDLOCK_NODES", cli.servers.urls().join(" "))
        .env("PS1", "")
        .env("LC_ALL", "C");
    command.env("TIMEOUT", LONG_TIMEOUT);
    (RunningCommand::start(&mut command), keyboard)
}

/// Waits for a line that starts with this text. Other lines are skipped, because the terminal
/// echoes its input.
fn wait_for_line(running: &mut RunningCommand, start: &str) {
    while !running.next_line().starts_with(start) {}
}

/// Types Ctrl-Z when the command has the terminal, which it shows by reading a line.
///
/// A command that reads before `run` has handed over the terminal is stopped for a moment. The
/// SIGCONT that follows discards a Ctrl-Z that was typed in between.
fn suspend(running: &mut RunningCommand, keyboard: &mut PipeWriter) {
    wait_for_line(running, "started");
    writeln!(keyboard).unwrap();
    wait_for_line(running, "ready");
    keyboard.write_all(CTRL_Z).unwrap();
}

/// The part of a script that [`suspend`] talks to. Afterwards, `$a` is the next line of input.
const SUSPENDED: &str = "echo started; read a </dev/tty; echo ready; read a </dev/tty";
const SHELL: &str = "bash --norc --noediting -i";
const CTRL_C: &[u8] = b"\x03";
const CTRL_Z: &[u8] = b"\x1a";

#[test]
fn the_command_can_read_from_the_terminal() {
    let cli = TestCli::start();
    for (input, pipeline) in [("", ""), ("</dev/tty", ""), ("</dev/tty", "| cat")] {
        // Each round has its own name, because a slow server may still store the previous key.
        let command = format!(
            "\"$REDLOCK\" run $TIMEOUT a$$ -- sh -c 'echo ready; read a {input}; echo \"got $a\"' {pipeline}"
        );
        let (mut running, mut keyboard) = start_in_terminal(&cli, &command);
        wait_for_line(&mut running, "ready");
        keyboard.write_all(b"hello\n").unwrap();
        wait_for_line(&mut running, "got hello");
        assert_eq!(running.wait().0, Some(0), "{command}");
    }
}

#[test]
fn a_script_can_read_from_the_terminal_after_the_command() {
    let cli = TestCli::start();
    let script = "\"$REDLOCK\" run $TIMEOUT a -- true; echo ready; read a; echo \"got $a\"";
    let (mut running, mut keyboard) = start_in_terminal(&cli, script);
    wait_for_line(&mut running, "ready");
    keyboard.write_all(b"hello\n").unwrap();
    wait_for_line(&mut running, "got hello");
    assert_eq!(running.wait().0, Some(0));
}

#[test]
fn ctrl_z_suspends_the_command_and_returns_to_the_shell() {
    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    for nested in ["", "\"$REDLOCK\" run $TIMEOUT b --"] {
        let script = format!("sh -c '{SUSPENDED}; echo \"got $a\"'");
        writeln!(
            keyboard,
            "\"$REDLOCK\" run $TIMEOUT a --pass-nodes --ttl 10m -- {nested} {script}"
        )
        .unwrap();
        suspend(&mut running, &mut keyboard);
        wait_for_line(&mut running, "[1]+  Stopped");
        writeln!(keyboard, "fg\nhello").unwrap();
        wait_for_line(&mut running, "got hello");
    }
    writeln!(keyboard, "exit 7").unwrap();
    assert_eq!(running.wait().0, Some(7));
}

/// The terminal suspends only the group in the foreground, but the lock is no longer renewed.
#[cfg(target_os = "linux")]
#[test]
fn ctrl_z_suspends_the_other_groups_of_the_command() {
    use crate::descendants::state;

    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    let worker = r#"timeout 100 sh -c "echo worker \$\$; exec sleep 100""#;
    let script = format!("sh -c '{worker} & read a </dev/tty; {SUSPENDED}'");
    writeln!(
        keyboard,
        "\"$REDLOCK\" run $TIMEOUT a --ttl 10m -- {script}"
    )
    .unwrap();
    let worker = loop {
        if let Some(id) = running.next_line().strip_prefix("worker ") {
            break rustix::process::Pid::from_raw(id.parse().unwrap()).unwrap();
        }
    };
    writeln!(keyboard).unwrap();
    suspend(&mut running, &mut keyboard);
    wait_for_line(&mut running, "[1]+  Stopped");
    wait_until("the worker is suspended", || state(worker) == Some('T'));
    writeln!(keyboard, "fg; exit $?").unwrap();
    wait_until("the worker continues", || state(worker) == Some('S'));
    writeln!(keyboard).unwrap();
    assert_eq!(running.wait().0, Some(0));
}

#[test]
fn a_suspended_command_is_stopped_if_its_lock_has_ended() {
    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    let script = format!("sh -c '{SUSPENDED}; echo continued'");
    writeln!(
        keyboard,
        "\"$REDLOCK\" run a --ttl 2s --wait 1m -- {script}"
    )
    .unwrap();
    suspend(&mut running, &mut keyboard);
    wait_until("the lock has expired", || cli.holders("a") == vec![None; 3]);
    writeln!(keyboard, "fg; exit $?").unwrap();
    assert_eq!(running.wait().0, Some(76));
}

/// A background process receives SIGTTIN when another process in its pipeline reads from the
/// terminal.
#[test]
fn the_lock_is_not_suspended_if_another_program_needs_the_terminal() {
    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    // The first signal shows that the command is supervised.
    let script = "trap \"kill -TTIN $PPID; kill -USR2 $PPID\" USR1; \
                  trap \"echo forwarded; exit\" USR2; \
                  kill -USR1 $PPID; while :; do sleep 0.01; done";
    writeln!(
        keyboard,
        "\"$REDLOCK\" run $TIMEOUT a --ttl 10m -- sh -c '{script}'; exit 7"
    )
    .unwrap();
    wait_for_line(&mut running, "forwarded");
    assert_eq!(running.wait().0, Some(7));
}

#[test]
fn ctrl_c_ends_the_command_and_its_script() {
    let cli = TestCli::start();
    for shell in ["sh", "bash"] {
        let script =
            "\"$REDLOCK\" run $TIMEOUT a -- sh -c \"echo ready; read a </dev/tty\"; exit 7";
        let (mut running, mut keyboard) =
            start_in_terminal(&cli, &format!("{shell} -c '{script}'"));
        wait_for_line(&mut running, "ready");
        keyboard.write_all(CTRL_C).unwrap();
        assert_eq!(running.wait().0, Some(130), "{shell}");
        cli.assert_holder("a", None);
    }
}

#[test]
fn sigint_for_redlock_alone_does_not_interrupt_its_script() {
    let cli = TestCli::start();
    // With these handlers, the command ends by SIGINT only after another forwarded signal.
    let delayed = "$SIG{INT} = sub { kill TERM => getppid }; \
                   $SIG{TERM} = sub { $SIG{INT} = q(DEFAULT); kill INT => $$ };";
    for handlers in ["", delayed] {
        let job = format!("perl -e '{handlers} kill INT => getppid; sleep 1 for 1..100'");
        let script = format!("\"$REDLOCK\" run $TIMEOUT a$$ -- {job}; [ $? = 130 ] && exit 7");
        let (mut running, _keyboard) = start_in_terminal(&cli, &script);
        assert_eq!(running.wait().0, Some(7), "{script}");
    }
}
