//! Tests terminal input and job control under `run`, using a pseudoterminal and real Redis servers.

use std::{
    io::{PipeWriter, Write, pipe},
    process::Command,
};

use redlocks_tests::timeouts::block_until;

use crate::support::{NODE_TIMEOUT_ARG, RunningCommand, TestCli};

/// Runs a shell command in a new terminal, with `$REDLOCK` set to the binary's path and `$TIMEOUT`
/// to [`NODE_TIMEOUT_ARG`].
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
    command.env("TIMEOUT", NODE_TIMEOUT_ARG);
    (RunningCommand::start(&mut command), keyboard)
}

/// Waits for a line that starts with `prefix`, skipping other lines because the terminal echoes its
/// input.
fn wait_for_line(running: &mut RunningCommand, prefix: &str) {
    while !running.next_line().starts_with(prefix) {}
}

/// Types Ctrl-Z once the command has read a line, which proves that it's in the foreground.
///
/// A command that reads before `run` hands over the terminal is briefly suspended, and the SIGCONT
/// that resumes it would discard a Ctrl-Z typed in the meantime.
fn suspend(running: &mut RunningCommand, keyboard: &mut PipeWriter) {
    wait_for_line(running, "started");
    writeln!(keyboard).unwrap();
    wait_for_line(running, "ready");
    keyboard.write_all(CTRL_Z).unwrap();
}

/// The script fragment that [`suspend`] interacts with. It leaves the next line of input in `$a`.
const SUSPEND_SCRIPT: &str = "echo started; read a </dev/tty; echo ready; read a </dev/tty";
const SHELL: &str = "bash --norc --noediting -i";
const CTRL_C: &[u8] = b"\x03";
const CTRL_Z: &[u8] = b"\x1a";

#[test]
fn command_can_read_from_terminal() {
    let cli = TestCli::start();
    for (input, pipeline) in [("", ""), ("</dev/tty", ""), ("</dev/tty", "| cat")] {
        // Use a new name for each iteration, because a slow server may still have the previous key.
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
fn calling_script_can_read_from_terminal_after_run() {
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
        let script = format!("sh -c '{SUSPEND_SCRIPT}; echo \"got $a\"'");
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

/// Ctrl-Z must suspend all of the command's process groups, because renewals stop. The terminal
/// itself only suspends the foreground group.
#[cfg(target_os = "linux")]
#[test]
fn ctrl_z_suspends_descendant_process_groups() {
    use crate::descendants::state;

    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    let worker = r#"timeout 100 sh -c "echo worker \$\$; exec sleep 100""#;
    let script = format!("sh -c '{worker} & read a </dev/tty; {SUSPEND_SCRIPT}'");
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
    block_until("the worker is suspended", || state(worker) == Some('T'));
    writeln!(keyboard, "fg; exit $?").unwrap();
    block_until("the worker resumes", || state(worker) == Some('S'));
    writeln!(keyboard).unwrap();
    assert_eq!(running.wait().0, Some(0));
}

#[test]
fn suspended_command_is_stopped_if_lock_has_expired() {
    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    let script = format!("sh -c '{SUSPEND_SCRIPT}; echo continued'");
    writeln!(
        keyboard,
        "\"$REDLOCK\" run a --ttl 2s --wait 1m -- {script}"
    )
    .unwrap();
    suspend(&mut running, &mut keyboard);
    block_until("the lock has expired", || cli.holders("a") == vec![None; 3]);
    writeln!(keyboard, "fg; exit $?").unwrap();
    assert_eq!(running.wait().0, Some(76));
}

/// `redlock` keeps running after SIGTTIN, which a background process receives when another process
/// in its pipeline reads from the terminal.
#[test]
fn sigttin_does_not_suspend_redlock() {
    let cli = TestCli::start();
    let (mut running, mut keyboard) = start_in_terminal(&cli, SHELL);
    // The first signal confirms that `redlock` has started forwarding signals.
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
fn ctrl_c_interrupts_command_and_calling_script() {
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
fn sigint_sent_only_to_redlock_does_not_interrupt_calling_script() {
    let cli = TestCli::start();
    // With these handlers, the command only dies from SIGINT after a second signal is forwarded.
    let delayed = "$SIG{INT} = sub { kill TERM => getppid }; \
                   $SIG{TERM} = sub { $SIG{INT} = q(DEFAULT); kill INT => $$ };";
    for handlers in ["", delayed] {
        let job = format!("perl -e '{handlers} kill INT => getppid; sleep 1 for 1..100'");
        let script = format!("\"$REDLOCK\" run $TIMEOUT a$$ -- {job}; [ $? = 130 ] && exit 7");
        let (mut running, _keyboard) = start_in_terminal(&cli, &script);
        assert_eq!(running.wait().0, Some(7), "{script}");
    }
}
