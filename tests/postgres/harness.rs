//! The test servers leave nothing behind.

use std::{fs, iter, net::TcpStream, path::Path, sync::mpsc, thread};

use redlocks_tests::postgres::{Postgres, PostgresOptions};

use crate::support::{LONG, connect};

#[tokio::test]
async fn dropping_a_suspended_server_ends_its_processes_and_deletes_its_folder() {
    let mut server = Postgres::start().unwrap();
    let _client = connect(&server).await;
    let folder = server.dir().to_owned();
    let ids = server.sql("SELECT pid FROM pg_stat_activity").unwrap();
    assert!(ids.lines().count() > 2, "{ids}");
    server.stop();
    drop(server);

    assert!(!folder.exists());
    for id in ids.lines() {
        let used = fs::read_link(Path::new("/proc").join(id).join("cwd"));
        assert!(!used.is_ok_and(|used| used.starts_with(&folder)), "{id}");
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

/// Otherwise, the server would wait for such a client until its `authentication_timeout`.
#[test]
fn a_crash_does_not_wait_for_a_client_that_is_connecting() {
    let options = PostgresOptions::new().set("authentication_timeout", "600s");
    let mut server = options.start().unwrap();
    let address = ("127.0.0.1", server.port());
    let (ended, has_ended) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            let clients = iter::from_fn(|| TcpStream::connect(address).ok());
            let _silent: Vec<_> = clients.take(100).collect();
            has_ended.recv_timeout(LONG).unwrap();
        });
        server.kill();
        ended.send(()).unwrap();
    });
}
