//! Verifies that `Server` configures, starts and cleans up real Redis processes.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    panic,
    path::PathBuf,
};

use redlock_core::LockNode;
use redlocks_tests::{
    Adapter,
    server::{Options, Server},
};

use crate::support::{grants_lock, is_paused, resource};

fn get(server: &Server) -> Option<String> {
    server.cmd(&["GET", "key"]).unwrap()
}

#[test]
fn password_appears_in_url_but_not_in_debug_output() {
    let server = Options::new().password("open sesame").start().unwrap();
    assert_eq!(get(&server), None);
    assert!(server.url().contains("open%20sesame"));
    assert!(!format!("{server:?}").contains("sesame"));
}

#[test]
fn panic_kills_servers_and_removes_data_dir() {
    let mut paths: Option<(PathBuf, String, String)> = None;
    let result = panic::catch_unwind(panic::AssertUnwindSafe(|| {
        let server = Server::start().unwrap();
        let other = Options::new().tls().start().unwrap();
        let processes = [&server, &other].map(|server| format!("/proc/{}", server.pid()));
        let [process, tls_process] = processes;
        paths = Some((server.dir().to_owned(), process, tls_process));
        server.suspend();
        panic!("expected");
    }));
    assert!(result.is_err());
    let (dir, process, tls_process) = paths.unwrap();
    assert!(!dir.exists());
    assert!(!PathBuf::from(process).exists() && !PathBuf::from(tls_process).exists());
}

#[test]
fn missing_binary_error_explains_how_to_install() {
    let error = Options::new().binary("no-such-server").start().unwrap_err();
    assert_eq!(
        error.to_string(),
        "the program `no-such-server` is not installed: install it (Debian: apt-get install \
         redis-server), or set REDLOCKS_SERVER to another one"
    );
}

#[test]
fn tls_server_rejects_plaintext_connections() {
    let mut server = Options::new()
        .tls()
        .password("p")
        .persistent()
        .start()
        .unwrap();
    assert!(
        server.url().starts_with("rediss://:p@127.0.0.1:"),
        "{}",
        server.url()
    );
    let certificate = fs::read_to_string(server.certificate().unwrap()).unwrap();
    assert!(certificate.starts_with("-----BEGIN CERTIFICATE-----"));
    server.cmd::<()>(&["SET", "key", "value"]).unwrap();
    server.restart().unwrap();
    assert_eq!(get(&server).as_deref(), Some("value"));

    let mut plain = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    plain.write_all(b"PING\r\n").unwrap();
    let mut reply = Vec::new();
    let _ = plain.read_to_end(&mut reply);
    assert!(
        !reply.starts_with(b"+PONG") && !reply.starts_with(b"-NOAUTH"),
        "{reply:?}"
    );
    assert!(Server::start().unwrap().certificate().is_none());
}

#[test]
fn acl_users_keep_their_permissions_after_restart() {
    let rules = ["~lock:*", "+set"];
    let mut server = Options::new().user("u", "p@ss", rules).start().unwrap();
    for _ in 0..2 {
        let user = server.url_for("u").unwrap();
        assert!(user.starts_with("redis://u:p%40ss@"), "{user}");
        let mut connection = redis::Client::open(user).unwrap().get_connection().unwrap();
        let mut set = |key: &str| {
            redis::cmd("SET")
                .arg(key)
                .arg(1)
                .query::<()>(&mut connection)
        };
        set("lock:r").unwrap();
        let error = set("r").unwrap_err().to_string();
        assert!(error.contains("permissions"), "{error}");
        server.restart().unwrap();
    }
    assert_eq!(server.url_for("unknown"), None);
    assert!(!format!("{server:?}").contains("p@ss"));
    let error = Options::new()
        .user("u", "p", ["no-such-rule"])
        .start()
        .unwrap_err();
    assert!(error.to_string().contains("no-such-rule"), "{error}");
}

#[tokio::test]
async fn settled_servers_are_unused_and_cause_no_pause() {
    for _ in 0..3 {
        let server = Server::start_settled().unwrap();
        assert_eq!(server.keys().unwrap(), [""; 0]);
        let node = Adapter::REDIS_RS.node(&server);
        node.inspect(&resource("r")).await.unwrap();
        assert!(!is_paused(&node));
        assert!(grants_lock(&node).await);
    }
}
