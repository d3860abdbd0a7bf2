//! Verifies that the test harness crashes, restarts and cleans up real PostgreSQL servers
//! correctly.

use std::{fs, iter, net::TcpStream, path::Path, sync::mpsc, thread};

use redlocks_tests::postgres::{Postgres, PostgresOptions};

use crate::support::{LONG, connect};

#[tokio::test]
async fn dropping_suspended_server_kills_processes_and_deletes_dir() {
    let mut server = Postgres::start().unwrap();
    let _client = connect(&server).await;
    let dir = server.dir().to_owned();
    let pids = server.sql("SELECT pid FROM pg_stat_activity").unwrap();
    assert!(pids.lines().count() > 2, "{pids}");
    server.suspend();
    drop(server);

    assert!(!dir.exists());
    for pid in pids.lines() {
        let cwd = fs::read_link(Path::new("/proc").join(pid).join("cwd"));
        assert!(!cwd.is_ok_and(|cwd| cwd.starts_with(&dir)), "{pid}");
    }
}

#[test]
fn committed_data_survives_a_crash() {
    let mut server = Postgres::start().unwrap();
    server.sql("CREATE TABLE kept AS SELECT 7").unwrap();
    server.restart().unwrap();
    assert_eq!(server.sql("TABLE kept").unwrap(), "7");
    assert!(server.log().contains("not properly shut down"));
}

/// `kill` returns promptly even if clients have connected but not yet authenticated. Left to
/// itself, the server would wait for these clients until `authentication_timeout` elapses.
#[test]
fn kill_does_not_wait_for_connecting_clients() {
    let options = PostgresOptions::new().set("authentication_timeout", "600s");
    let mut server = options.start().unwrap();
    let address = ("127.0.0.1", server.port());
    let (killed_tx, killed_rx) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            let clients = iter::from_fn(|| TcpStream::connect(address).ok());
            let _idle: Vec<_> = clients.take(100).collect();
            killed_rx.recv_timeout(LONG).unwrap();
        });
        server.kill();
        killed_tx.send(()).unwrap();
    });
}
