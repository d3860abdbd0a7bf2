//! Tests `run --tick` and the marks that it shares with the library, against a real server for each
//! backend.

use std::{
    thread,
    time::{Duration, SystemTime},
};

use futures::{TryStreamExt, future::BoxFuture};
use redlocks::{
    Redlock,
    recipes::Job,
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use redlocks_tests::{
    backend::BackendKind,
    on_each_backend,
    timeouts::{HOUR, LONG},
};

use crate::{
    incidents::wait_for_output,
    postgres::{assert_contains, run},
    support::{CommandOutput, RunningCommand, isolated},
};

on_each_backend!(cli_and_library_share_marks);
async fn cli_and_library_share_marks(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let redlock = client(url);

    assert_eq!(bill(url, "monday", "echo ran", 0).stdout, "ran\n");
    let monday = job(&redlock, "monday").run(async |_| ());
    assert_eq!(monday.await.unwrap(), None);

    let tuesday = job(&redlock, "tuesday").run(async |_| ());
    assert_eq!(tuesday.await.unwrap(), Some(()));
    assert_eq!(bill(url, "tuesday", "echo ran", 0).stdout, "");

    // The whole interval is the window, so both marks are kept for two days.
    let marks = redlock.list("billing#").unwrap();
    let marks: Vec<_> = marks.try_collect().await.unwrap();
    assert_eq!(marks.len(), 2, "{marks:?}");
    for mark in marks {
        let remaining = mark.remaining().unwrap();
        assert!((47 * HOUR..49 * HOUR).contains(&remaining), "{mark:?}");
    }
}

on_each_backend!(sync failed_command_is_retried_and_next_tick_runs);
fn failed_command_is_retried_and_next_tick_runs(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    bill(url, "monday", "exit 7", 7);
    assert_eq!(bill(url, "monday", "echo ran", 0).stdout, "ran\n");
    // Cron emails any output.
    let skipped = bill(url, "monday", "echo ran", 0);
    assert_eq!(skipped.stdout + &skipped.stderr, "");
    assert_eq!(bill(url, "tuesday", "echo ran", 0).stdout, "ran\n");
}

on_each_backend!(only_skip_of_long_finished_tick_warns);
async fn only_skip_of_long_finished_tick_warns(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    // In hours. A long TTL keeps a mark for more than two intervals, and a short window for less.
    for (age, window, ttl, warns) in [
        (0, 1, 1, false),
        (35, 24, 1, false),
        (37, 24, 1, true),
        (35, 24, 100, false),
        (37, 24, 100, true),
    ] {
        let tick = format!("{age},{window},{ttl}");
        let builder = redlocks::builder(url).unwrap().node_timeout(LONG);
        let builder = builder.ttl(ttl * HOUR).runtime(Backdated(age * HOUR));
        let job = builder
            .build()
            .unwrap()
            .once("billing", &tick, window * HOUR);
        assert_eq!(job.run(async |_| ()).await.unwrap(), Some(()));

        let skipped = bill(url, &tick, "echo ran", 0);
        assert_eq!(skipped.stdout, "");
        if warns {
            assert_contains(&skipped.stderr, "check that --tick changes");
        } else {
            assert_eq!(skipped.stderr, "", "{tick}");
        }
    }
}

#[test]
fn skip_warns_although_ttl_keeps_mark_for_many_intervals() {
    let backend = BackendKind::Redis.start();
    let url = &backend.url();
    let job = [
        "run",
        "billing",
        "--tick=1",
        "--once-per=1s",
        "--ttl=1h",
        "--",
        "true",
    ];
    run(url, &job, 0);
    // Let the mark reach the age of one and a half intervals.
    thread::sleep(Duration::from_millis(1600));
    assert_contains(&run(url, &job, 0).stderr, "check that --tick changes");
}

on_each_backend!(admin_commands_name_and_clear_last_tick);
async fn admin_commands_name_and_clear_last_tick(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    // The last run's tick sorts first, and looks like parts of other keys.
    let [first, last] = ["monday", "2026-12-01 02:00 {eu}*:tick:1"];
    bill(url, first, "true", 0);
    bill(url, last, "true", 0);

    let tick = format!(" for tick {last:?}");
    let list = run(url, &["list"], 0).stdout;
    let start = format!("billing\t-\t-\t-\t-\tlast run succeeded{tick} ");
    assert!(list.starts_with(&start), "{list}");
    assert!(list.ends_with(" ago on 1,web\n"), "{list}");
    let locks = run(url, &["list", "--json"], 0).json("locks");
    assert_eq!(locks[0]["last_run"]["tick"], last);
    // `status` leaves out the last run if a loaded machine makes the search too slow.
    wait_for_output(&[backend.url()], &["status", "billing"], &tick).await;

    let reset = run(url, &["reset", "billing", "--last-run"], 0);
    assert_contains(&reset.stdout, &tick);
    assert_eq!(bill(url, first, "echo ran", 0).stdout, "");
    assert_eq!(bill(url, last, "echo ran", 0).stdout, "ran\n");
    let reset = run(url, &["reset", "billing", "--last-run", "--json"], 0);
    assert_eq!(reset.json("tick"), last);
}

#[test]
fn invalid_tick_is_rejected_before_command_starts() {
    let backend = BackendKind::Redis.start();
    let url = &backend.url();
    for (tick, cause) in [
        ("", "--tick is empty: check that the variable"),
        ("monday\r", r#"the tick "monday\r" contains a carriage"#),
        (" monday", "starts with a space"),
        ("\"monday\"", "remove the quotes"),
        ("$(date -u +%F)", "hasn't been expanded"),
        ("a#redlocks:b", "is reserved"),
        (&"x".repeat(20_000), "shorten or hash it"),
    ] {
        let output = bill(url, tick, "echo ran", 2);
        assert_eq!(output.stdout, "");
        assert_contains(&output.stderr, cause);
    }
    let output = run(url, &["run", "billing", "--tick=1", "--", "true"], 2);
    assert_contains(&output.stderr, "--once-per");
}

#[test]
#[ignore = "slow"]
fn wait_for_hung_run_ends_after_interval_plus_ttl() {
    let backend = BackendKind::Redis.start();
    let url = backend.url();
    run(&url, &["lock", "billing", "10m", "--wait=1m"], 0);
    let mut command = isolated(&["run", "billing", "--tick=1", "--once-per=1s", "--ttl=5s"]);
    command.args(["--", "true"]).env("REDLOCK_NODES", url);
    let (code, stderr) = RunningCommand::start(&mut command).wait();
    assert_eq!(code, Some(75), "{stderr}");
    assert_contains(&stderr, " 6s");
}

/// Runs `script` as a daily job, and asserts that the CLI exits with `code`.
#[track_caller]
fn bill(url: &str, tick: &str, script: &str, code: i32) -> CommandOutput {
    let job = ["run", "billing", "--tick", tick, "--once-per=1d"];
    let options = ["--owner=1,web", "--", "sh", "-c", script];
    run(url, &[job, options].concat(), code)
}

fn client(url: &str) -> Redlock {
    let builder = redlocks::builder(url).unwrap();
    builder.ttl(HOUR).node_timeout(LONG).build().unwrap()
}

fn job(redlock: &Redlock, tick: &str) -> Job {
    redlock.once("billing", tick, 24 * HOUR)
}

/// A runtime whose wall clock is this far behind, so that its marks look old.
#[derive(Debug)]
struct Backdated(Duration);

impl Runtime for Backdated {
    fn now(&self) -> Moment {
        TokioRuntime::new().now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        TokioRuntime::new().sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        TokioRuntime::new().spawn(task)
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::now() - self.0
    }
}
