//! Reproduces the incidents in `docs/troubleshooting.md` on real servers, and verifies that the CLI
//! can diagnose and resolve them without any special setup in the application.

use std::{collections::BTreeSet, future::pending, process, time::Duration};

use redlock_core::hash_tag;
use redlocks::{Error, Redlock, admin::Part};
use redlocks_tests::{
    backend::BackendKind,
    on_each_backend,
    postgres::Postgres,
    server::{Monitor, Server, Servers},
};
use tokio::{task::spawn_blocking, time::sleep};

use crate::support::{CommandOutput, TEST_TIMEOUT, redlock};

#[tokio::test]
async fn hung_job_is_traced_to_its_host_on_redis() {
    let servers = Servers::start(3).unwrap();
    assert_status_identifies_hung_job(&servers.urls()).await;
    let clients: String = servers[0].cmd(&["CLIENT", "LIST"]).unwrap();
    assert!(clients.contains(" name=redlocks "), "{clients}");
}

#[tokio::test]
async fn hung_job_is_traced_to_its_host_on_postgres() {
    let server = Postgres::start().unwrap();
    assert_status_identifies_hung_job(&[server.url()]).await;
    let view = "SELECT holder, held_since > now() - interval '1 hour' FROM redlocks.locks_held \
                WHERE name = 'report'";
    let row = server.sql(view).unwrap();
    assert!(row.ends_with(&format!("/{}|t", process::id())), "{row}");
    let sessions = "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'redlocks'";
    assert_eq!(server.sql(sessions).unwrap(), "t");
}

#[tokio::test]
async fn semaphores_and_rw_locks_are_shown_by_name() {
    let servers = Servers::start(1).unwrap();
    let urls = servers.urls();
    let client = open_client(&urls);
    let _permits = client.semaphore("render", 2).acquire_many(2).await.unwrap();
    let _reader = client.rw_lock("prices").read().await.unwrap();
    let _writer = client.rw_lock("stock").write().await.unwrap();
    for _ in 0..3 {
        let semaphore = open_client(&urls).semaphore("render", 2);
        tokio::spawn(async move { semaphore.acquire().await });
    }

    let first_line = "\"render\" is a semaphore: 2 permits held, 3 processes waiting\n";
    let status = wait_for_output(&urls, &["status", "render"], first_line).await;
    assert_eq!(
        status.matches(&format!("/{} for ", process::id())).count(),
        2
    );
    let list = wait_for_output(&urls, &["list"], "2 permits held, 3 processes waiting").await;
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
    wait_for_output(
        &urls,
        &["list", "--internal"],
        "render#redlocks:{37ec}permit:1\t",
    )
    .await;
}

#[cfg(unix)]
#[tokio::test]
async fn list_shows_last_run_and_its_host() {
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
    wait_for_output(&urls, &run, "done").await;
    let list = wait_for_output(&urls, &["list"], " ago on web-3\n").await;
    assert!(
        list.starts_with("report\t-\t-\t-\t-\tlast run succeeded "),
        "{list}"
    );
}

on_each_backend!(reset_frees_stuck_semaphore_or_writer);
async fn reset_frees_stuck_semaphore_or_writer(kind: BackendKind) {
    let backend = kind.start();
    let urls = [backend.url()];
    // On Kubernetes, a write lock takes 33 writes, which can outlast the default node timeout.
    let [stuck, other] = [(); 2].map(|()| open_client(&urls));
    let _permits = stuck.semaphore("render", 2).acquire_many(2).await.unwrap();
    let _writer = stuck.rw_lock("stock").write().await.unwrap();
    // A foreign key with the same name must not hide the semaphore.
    let token = redlocks::node::Token::from_bytes("a cached page").unwrap();
    let _cached = stuck
        .lock("render")
        .try_acquire_with_token(token)
        .await
        .unwrap();
    wait_for_output(&urls, &["status", "render"], "2 permits held").await;
    for name in ["render", "stock"] {
        wait_for_output(&urls, &["reset", name], "removed every holder's lock").await;
    }
    let semaphore = other.semaphore("render", 2).timeout(Duration::ZERO);
    assert_eq!(semaphore.acquire_many(2).await.unwrap().len(), 2);
    assert!(other.rw_lock("stock").try_write().await.unwrap().is_some());
}

/// A sharding proxy routes a script by its first key, so any key with a different hash tag would be
/// read from the wrong server.
#[tokio::test]
async fn multi_key_requests_for_a_recipe_share_one_hash_tag() {
    let server = Server::start().unwrap();
    let urls = [server.url()];
    let monitor = Monitor::start(&server).unwrap();
    let client = open_client(&urls);
    let semaphore = client.semaphore("render", 3);
    let _permits = semaphore.acquire_many(3).await.unwrap();
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    let _writer = client.rw_lock("stock").write().await.unwrap();
    assert!(client.rw_lock("stock").try_read().await.unwrap().is_none());
    for (name, state) in [("render", "3 permits held"), ("stock", "writer")] {
        wait_for_output(&urls, &["status", name], state).await;
        wait_for_output(&urls, &["reset", name], "removed every holder's lock").await;
    }

    let commands = monitor.finish(&server).unwrap();
    let requests = commands.iter().map(|command| script_keys(command));
    let requests: Vec<_> = requests.filter(|keys| keys.len() > 1).collect();
    let bulk_reads = requests
        .iter()
        .filter(|keys| keys.len() > Part::MAX_PERMITS);
    assert!(bulk_reads.count() >= 4, "expected one for each command");
    for keys in requests {
        let tags: BTreeSet<_> = keys
            .iter()
            .map(|key| hash_tag(key).unwrap_or(key))
            .collect();
        assert_eq!(tags.len(), 1, "a request mixes hash tags: {tags:?}");
    }
}

/// Returns the keys in a line from a [`Monitor`], or nothing if the command isn't a script.
fn script_keys(command: &str) -> Vec<&str> {
    let words: Vec<_> = command.split('"').skip(1).step_by(2).collect();
    match &words[..] {
        ["EVALSHA", _, count, args @ ..] => args[..count.parse().unwrap()].to_vec(),
        _ => Vec::new(),
    }
}

on_each_backend!(reset_allows_rerun_only_with_last_run_flag);
async fn reset_allows_rerun_only_with_last_run_flag(kind: BackendKind) {
    let backend = kind.start();
    let urls = [backend.url()];
    let client = redlocks::open(&urls).unwrap();
    let runs = async |day| {
        client
            .once("report", day, 10 * TEST_TIMEOUT)
            .run(async |_| ())
            .await
            .unwrap()
            .is_some()
    };
    assert!(runs("monday").await);
    wait_for_output(&urls, &["reset", "report", "--json"], "--last-run").await;
    assert!(runs("tuesday").await);
    wait_for_output(&urls, &["reset", "report", "--last-run"], "can run again").await;
    assert_eq!([runs("monday").await, runs("tuesday").await], [false, true]);
}

/// Asserts that `status` identifies a hung job's process. Monday's run succeeds, Tuesday's hangs,
/// and Wednesday's is stuck waiting behind it.
async fn assert_status_identifies_hung_job(urls: &[String]) {
    let job = |day| {
        redlocks::open(urls)
            .unwrap()
            .once("report", day, 10 * TEST_TIMEOUT)
    };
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
    let status = wait_for_output(urls, &["status", "report"], expected).await;
    assert!(status.starts_with("\"report\" is held by "), "{status}");
    assert!(status.contains(&format!("{this_process} for ")), "{status}");
    assert!(status.trim_end().ends_with(&this_process), "{status}");
}

/// Returns a client with timeouts long enough to keep its locks on a loaded machine.
fn open_client(urls: &[String]) -> Redlock {
    let builder = redlocks::builder(urls).unwrap();
    builder
        .ttl(10 * TEST_TIMEOUT)
        .node_timeout(TEST_TIMEOUT)
        .build()
        .unwrap()
}

/// Reruns a command until its stdout contains `text`, then returns that output.
pub(crate) async fn wait_for_output(urls: &[String], args: &[&str], text: &str) -> String {
    let start = std::time::Instant::now();
    loop {
        let mut command = redlock(args);
        command.env("REDLOCK_NODES", urls.join(" "));
        let output = spawn_blocking(move || command.output().unwrap());
        let output = CommandOutput::new(output.await.unwrap());
        if output.stdout.contains(text) {
            return output.stdout;
        }
        assert!(
            start.elapsed() < TEST_TIMEOUT,
            "{text:?} not found in {output:?}"
        );
        sleep(Duration::from_millis(50)).await;
    }
}
