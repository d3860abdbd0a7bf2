//! Tests that scheduled and waiting commands survive when their only node stalls or restarts,
//! against a real server for each backend.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    thread::sleep,
    time::Duration,
};

use redlocks_tests::{
    backend::{Backend, BackendKind},
    on_each_backend,
};

use crate::support::isolated;

const DAY: Duration = Duration::from_secs(24 * 3_600);

on_each_backend!(
    #[ignore = "slow"]
    job_runs_once_if_server_stalls_as_command_exits
);
async fn job_runs_once_if_server_stalls_as_command_exits(kind: BackendKind) {
    let backend = kind.start_for_faults();
    for millis in [300, 2_500] {
        let name = format!("job{millis}");
        let args = [
            "run",
            &name,
            "--once-per=1d",
            "--",
            "sh",
            "-c",
            "echo ran; cat",
        ];
        let mut first = start(&backend, &args);
        let mut lines = BufReader::new(first.stdout.as_mut().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "ran");
        let second = start(&backend, &args);
        backend.suspend();
        // Closing stdin makes the command exit.
        drop(first.stdin.take());
        sleep(Duration::from_millis(millis));
        backend.resume();
        assert_eq!([first, second].map(expect_success).concat(), "");

        let library = redlocks::open(backend.url())
            .unwrap()
            .once_per_tick(&name, DAY);
        assert_eq!(library.run(async |_| ()).await.unwrap(), None);
    }
}

on_each_backend!(#[ignore = "slow"] sync commands_wait_through_a_restart);
fn commands_wait_through_a_restart(kind: BackendKind) {
    let backend = kind.start_for_faults();
    backend.kill();
    let hosts = [(); 3].map(|()| {
        start(
            &backend,
            &["run", "job", "--once-per=1d", "--", "echo", "ran"],
        )
    });
    let waiter = start(
        &backend,
        &["run", "other", "--wait=1m", "--", "echo", "ran"],
    );
    sleep(Duration::from_secs(10));
    backend.restart();
    assert_eq!(hosts.map(expect_success).concat(), "ran\n");
    assert_eq!(expect_success(waiter), "ran\n");
}

/// Starts the CLI with the default node timeout.
fn start(backend: &Backend, args: &[&str]) -> Child {
    let mut command = isolated(args);
    command.env("REDLOCK_NODES", backend.url());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn expect_success(command: Child) -> String {
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
