//! The servers of the module `server`.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    panic,
    path::PathBuf,
};

use redlocks_tests::server::{Options, Server};

fn get(server: &Server) -> Option<String> {
    server.cmd(&["GET", "key"]).unwrap()
}

#[test]
fn a_password_is_part_of_the_url_but_not_of_debug_output() {
    let server = Options::new().password("open sesame").start().unwrap();
    assert_eq!(get(&server), None);
    assert!(server.url().contains("open%20sesame"));
    assert!(!format!("{server:?}").contains("sesame"));
}

#[test]
fn a_panic_ends_the_servers_and_deletes_their_directories() {
    let mut paths: Option<(PathBuf, String, String)> = None;
    let result = panic::catch_unwind(panic::AssertUnwindSafe(|| {
        let server = Server::start().unwrap();
        let other = Options::new().tls().start().unwrap();
        let processes = [&server, &other].map(|server| format!("/proc/{}", server.pid()));
        let [process, with_tls] = processes;
        paths = Some((server.dir().to_owned(), process, with_tls));
        server.stop();
        panic!("expected");
    }));
    assert!(result.is_err());
    let (directory, process, with_tls) = paths.unwrap();
    assert!(!directory.exists());
    assert!(!PathBuf::from(process).exists() && !PathBuf::from(with_tls).exists());
}

#[test]
fn the_error_for_a_missing_program_describes_the_solution() {
    let error = Options::new().binary("no-such-server").start().unwrap_err();
    assert_eq!(
        error.to_string(),
        "the program `no-such-server` is not installed: install it (Debian: apt-get install \
         redis-server), or set REDLOCKS_SERVER to another one"
    );
}

#[test]
fn a_server_with_tls_accepts_no_plain_connections() {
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
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer);
    assert!(
        !answer.starts_with(b"+PONG") && !answer.starts_with(b"-NOAUTH"),
        "{answer:?}"
    );
    assert!(Server::start().unwrap().certificate().is_none());
}

#[test]
fn users_have_the_configured_permissions_also_after_a_restart() {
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
