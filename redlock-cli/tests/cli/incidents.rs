//! The incidents of `docs/troubleshooting.md`, with programs that are not prepared for them.

use std::{future::pending, process, time::Duration};

use redlocks::{Error, Redlock};
use redlocks_tests::{backend::BackendKind, on_each_backend, postgres::Postgres, server::Servers};
use tokio::{task::spawn_blocking, time::sleep};

use crate::support::{CommandOutput, LONG, redlock};

#[tokio::test]
async fn the_host_of_a_job_that_hangs_is_found_on_redis() {
    let servers = Servers::start(3).unwrap();
    find_the_job_that_hangs(&servers.urls()).await;
    let clients: String = servers[0].cmd(&["CLIENT", "LIST"]).unwrap();
    assert!(clients.contains(" name=redlocks "), "{clients}");
}

#[tokio::test]
async fn the_host_of_a_job_that_hangs_is_found_on_postgres() {
    let server = Postgres::start().unwrap();
    find_the_job_that_hangs(&[server.url()]).await;
    let view = "SELECT holder, held_since > now() - interval '1 hour' FROM redlocks.locks_held \
                WHERE name = 'report'";
    let row = server.sql(view).unwrap();
    assert!(row.ends_with(&format!("/{}|t", process::id())), "{row}");
    let sessions = "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'redlocks'";
    assert_eq!(server.sql(sessions).unwrap(), "t");
}

#[tokio::test]
async fn semaphores_and_reader_writer_locks_are_shown_under_their_names() {
    let servers = Servers::start(1).unwrap();
    let urls = servers.urls();
    let host = patient_host(&urls);
    let _permits = host.semaphore("render", 2).acquire_many(2).await.unwrap();
    let _reader = host.rw_lock("prices").read().await.unwrap();
    let _writer = host.rw_lock("stock").write().await.unwrap();
    for _ in 0..3 {
        let semaphore = patient_host(&urls).semaphore("render", 2);
        tokio::spawn(async move { semaphore.acquire().await });
    }

    let first_line = "\"render\" is a semaphore: 2 permits held, 3 processes waiting\n";
    let status = until_shown(&urls, &["status", "render"], first_line).await;
    assert_eq!(
        status.matches(&format!("/{} for ", process::id())).count(),
        2
    );
    let list = until_shown(&urls, &["list"], "2 permits held, 3 processes waiting").await;
    let name_and_state = |line: &'_ str| {
        let cells: Vec<_> = line.split('\t').collect();
        format!("{}: {}", cells[0], cells[5])
    };
    assert_eq!(
        list.lines().map(name_and_state).collect::<Vec<_>>(),
        [
            "prices: 1 reader",
            "render: 2 permits held, 3 processes waiting",
            "stock: 1 writer"
        ]
    );
    until_shown(
        &urls,
        &["list", "--internal"],
        "render#redlocks:{37ec}permit:1\t",
    )
    .await;
}

#[cfg(unix)]
#[tokio::test]
async fn the_last_run_of_a_scheduled_command_is_shown_with_its_host() {
    let servers = Servers::start(1).unwrap();
    let urls = servers.urls();
    let run = [
        "run",
        "report",
        "--once-per",
        "1d",
        "--owner",
        "web-3",
        "--",
        "echo",
        "done",
    ];
    until_shown(&urls, &run, "done").await;
    let list = until_shown(&urls, &["list"], " ago on web-3\n").await;
    assert!(
        list.starts_with("report\t-\t-\t-\t-\tlast run succeeded "),
        "{list}"
    );
}

on_each_backend!(one_command_frees_a_stuck_semaphore_or_writer);
async fn one_command_frees_a_stuck_semaphore_or_writer(kind: BackendKind) {
    let store = kind.start();
    let urls = [store.url()];
    // On Kubernetes, a write lock takes 33 writes, which can outlast the default node timeout.
    let [stuck, other] = [(); 2].map(|()| patient_host(&urls));
    let _permits = stuck.semaphore("render", 2).acquire_many(2).await.unwrap();
    let _writer = stuck.rw_lock("stock").write().await.unwrap();
    // Other data with the same name must not hide the semaphore.
    let token = redlocks::node::Token::from_bytes("a cached page").unwrap();
    let _cached = stuck
        .lock("render")
        .try_acquire_with_token(token)
        .await
        .unwrap();
    until_shown(&urls, &["status", "render"], "2 permits held").await;
    for name in ["render", "stock"] {
        until_shown(&urls, &["reset", name], "removed every holder's lock").await;
    }
    let semaphore = other.semaphore("render", 2).timeout(Duration::ZERO);
    assert_eq!(semaphore.acquire_many(2).await.unwrap().len(), 2);
    assert!(other.rw_lock("stock").try_write().await.unwrap().is_some());
}

on_each_backend!(only_an_explicit_option_repeats_the_last_run);
async fn only_an_explicit_option_repeats_the_last_run(kind: BackendKind) {
    let store = kind.start();
    let urls = [store.url()];
    let host = redlocks::open(&urls).unwrap();
    let runs = async |day| {
        host.once("report", day, 10 * LONG)
            .run(async |_| ())
            .await
            .unwrap()
            .is_some()
    };
    assert!(runs("monday").await);
    until_shown(&urls, &["reset", "report", "--json"], "without --once-per").await;
    assert!(runs("tuesday").await);
    until_shown(&urls, &["reset", "report", "--last-run"], "can run again").await;
    assert_eq!([runs("monday").await, runs("tuesday").await], [false, true]);
}

/// Monday's run succeeds, Tuesday's hangs, and Wednesday's waits for it.
async fn find_the_job_that_hangs(urls: &[String]) {
    let job = |day| redlocks::open(urls).unwrap().once("report", day, 10 * LONG);
    job("monday").run(async |_| ()).await.unwrap();
    for day in ["tuesday", "wednesday"] {
        let job = job(day);
        tokio::spawn(async move {
            job.run(async |_| pending::<Result<(), Error>>().await)
                .await
        });
    }
    let this_process = format!("/{}", process::id());
    let expected = "; 1 waiting\nlast run succeeded ";
    let status = until_shown(urls, &["status", "report"], expected).await;
    assert!(status.starts_with("\"report\" is held by "), "{status}");
    assert!(status.contains(&format!("{this_process} for ")), "{status}");
    assert!(status.trim_end().ends_with(&this_process), "{status}");
}

/// A client that loses no lock if the machine is busy.
fn patient_host(urls: &[String]) -> Redlock {
    let builder = redlocks::builder(urls).unwrap();
    builder.ttl(10 * LONG).node_timeout(LONG).build().unwrap()
}

/// Repeats a command until its output contains `text`, and returns that output.
pub(crate) async fn until_shown(urls: &[String], args: &[&str], text: &str) -> String {
    let start = std::time::Instant::now();
    loop {
        let mut command = redlock(args);
        command.env("REDLOCK_NODES", urls.join(" "));
        let output = spawn_blocking(move || command.output().unwrap());
        let output = CommandOutput::new(output.await.unwrap());
        if output.stdout.contains(text) {
            return output.stdout;
        }
        assert!(start.elapsed() < LONG, "{text:?} is not in {output:?}");
        sleep(Duration::from_millis(50)).await;
    }
}
