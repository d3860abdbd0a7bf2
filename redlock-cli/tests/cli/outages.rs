//! Scheduled commands and waits, while the only server stalls or restarts.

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
    a_command_runs_once_if_the_server_stalls_as_it_ends
);
async fn a_command_runs_once_if_the_server_stalls_as_it_ends(kind: BackendKind) {
    let store = kind.start_for_faults();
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
        let mut first = start(&store, &args);
        let mut lines = BufReader::new(first.stdout.as_mut().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "ran");
        let second = start(&store, &args);
        store.stop();
        // This ends the command.
        drop(first.stdin.take());
        sleep(Duration::from_millis(millis));
        store.resume();
        assert_eq!([first, second].map(finish).concat(), "");

        let library = redlocks::open(store.url())
            .unwrap()
            .once_per_tick(&name, DAY);
        assert_eq!(library.run(async |_| ()).await.unwrap(), None);
    }
}

on_each_backend!(#[ignore = "slow"] sync commands_wait_through_a_restart);
fn commands_wait_through_a_restart(kind: BackendKind) {
    let store = kind.start_for_faults();
    store.kill();
    let hosts = [(); 3].map(|()| {
        start(
            &store,
            &["run", "job", "--once-per=1d", "--", "echo", "ran"],
        )
    });
    let waiter = start(&store, &["run", "other", "--wait=1m", "--", "echo", "ran"]);
    sleep(Duration::from_secs(10));
    store.restart();
    assert_eq!(hosts.map(finish).concat(), "ran\n");
    assert_eq!(finish(waiter), "ran\n");
}

/// Starts the command with its default timeout.
fn start(store: &Backend, args: &[&str]) -> Child {
    let mut command = isolated(args);
    command.env("REDLOCK_NODES", store.url());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn finish(command: Child) -> String {
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
