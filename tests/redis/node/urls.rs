//! Verifies URL parsing and node labels, and that a URL's settings take effect on a real Redis
//! server.

use redlock_core::LockNode;
use redlocks::{adapter::UrlProblem, redis_rs::RedisNode};
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Options, Server},
};

use crate::support::{assert_eventually, assert_url_problem, grants_lock};

fn label(adapter: Adapter, url: &str) -> String {
    adapter.try_open(url).unwrap().label().to_owned()
}

each_adapter!(sync label_contains_address_but_no_credentials);
fn label_contains_address_but_no_credentials(adapter: Adapter) {
    for (url, expected) in [
        ("redis://127.0.0.1:7001", "127.0.0.1:7001"),
        ("redis://127.0.0.1:7001/0", "127.0.0.1:7001"),
        ("redis://example.org/3", "example.org:6379/3"),
        ("redis://user:secret@h:1/2", "h:1/2"),
        ("redis://:secret@h", "h:6379"),
        ("redis://:se%2Fcr%40et@h", "h:6379"),
        ("redis://[::1]:7001", "[::1]:7001"),
        ("valkey://h?protocol=resp3", "h:6379"),
        #[cfg(unix)]
        ("unix:///run/r.sock", "unix:/run/r.sock"),
        #[cfg(unix)]
        (
            "unix:///run/r.sock?db=1&user=u&pass=secret",
            "unix:/run/r.sock/1",
        ),
    ] {
        assert_eq!(label(adapter, url), expected);
    }
}

each_adapter!(sync url_errors_describe_problem_without_leaking_url);
fn url_errors_describe_problem_without_leaking_url(adapter: Adapter) {
    for (url, problem) in [
        (":secret@h:6379", UrlProblem::Scheme),
        ("redis://:sec/ret@h", UrlProblem::Syntax),
        ("redis://u:123/secret@h", UrlProblem::Unescaped),
        ("redis://h/secret", UrlProblem::Database),
        ("redis://h?protocol=secret", UrlProblem::Settings),
        ("redis://h%1B", UrlProblem::Settings),
        ("redis://:%FFsecret@h", UrlProblem::Settings),
        #[cfg(unix)]
        ("unix:///path?db=secret", UrlProblem::SocketPath),
        #[cfg(unix)]
        ("unix:///:secret@/run/r.sock", UrlProblem::SocketCredentials),
    ] {
        assert_url_problem(url, adapter.try_open(url).unwrap_err(), problem);
    }
}

#[tokio::test]
#[cfg(unix)]
async fn password_that_the_applications_client_took_for_a_socket_path_is_not_shown() {
    let client = redis::Client::open("unix:///:secret@/nonexistent/r.sock").unwrap();
    let node = RedisNode::new(client).unwrap();
    let error = node.check().await.unwrap_err().to_string();
    assert!(error.contains("credentials in the path"), "{error}");
    assert!(!error.contains("secret"), "{error}");
}

each_adapter!(url_without_password_authenticates_as_its_user);
async fn url_without_password_authenticates_as_its_user(adapter: Adapter) {
    let server = Server::start().unwrap();
    server
        .cmd::<()>(&[
            "ACL", "SETUSER", "free", "on", "nopass", "~*", "&*", "+@all",
        ])
        .unwrap();
    let node = adapter.open(&format!("redis://free@127.0.0.1:{}", server.port()));
    assert!(grants_lock(&node).await);
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    assert!(clients.contains(" user=free "), "{clients}");
}

each_adapter!(sync tls_urls_are_parsed_like_plain_urls);
fn tls_urls_are_parsed_like_plain_urls(adapter: Adapter) {
    assert_eq!(label(adapter, "rediss://u:secret@h/1"), "h:6379/1");
    let url = "rediss://h/#secret";
    assert_url_problem(
        url,
        adapter.try_open(url).unwrap_err(),
        UrlProblem::Fragment,
    );
}

#[test]
fn default_node_points_to_localhost() {
    assert_eq!(RedisNode::default().label(), "127.0.0.1:6379");
    assert_eq!(RedisNode::default().with_label("east").label(), "east");
    assert!(format!("{:?}", RedisNode::default()).contains("127.0.0.1:6379"));
}

each_adapter!(url_selects_socket_user_database_and_protocol);
async fn url_selects_socket_user_database_and_protocol(adapter: Adapter) {
    let server = Options::new().unix_socket().start().unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "u", "on", ">p@ssw0rd", "~*", "+@all"])
        .unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "free", "on", "nopass", "~*", "+@all"])
        .unwrap();
    let socket = server.unix_socket().unwrap();
    let port = server.port();
    let path = socket.display();
    for (url, label, user) in [
        (
            format!("unix://{path}?db=2&user=u&pass=p%40ssw0rd"),
            format!("unix:{path}/2"),
            "u",
        ),
        (
            format!("unix://{path}?db=3&protocol=resp3"),
            format!("unix:{path}/3"),
            "default",
        ),
        (
            format!("redis://u:p%40ssw0rd@127.0.0.1:{port}/4"),
            format!("127.0.0.1:{port}/4"),
            "u",
        ),
        (
            format!("redis://u:p%40ssw0rd@127.0.0.1:{port}/5?protocol=resp3"),
            format!("127.0.0.1:{port}/5"),
            "u",
        ),
        (
            format!("valkey://free@127.0.0.1:{port}/6?protocol=3"),
            format!("127.0.0.1:{port}/6"),
            "free",
        ),
    ] {
        let node = adapter.open(&url);
        assert_eq!(node.label(), label);
        assert!(grants_lock(&node).await, "{url}");
        let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
        let node_client = clients
            .lines()
            .find(|line| !line.contains("cmd=client"))
            .unwrap();
        assert!(
            node_client.contains(&format!(" user={user} ")),
            "{url}: {node_client}"
        );
        let version = if url.contains("protocol") {
            " resp=3"
        } else {
            " resp=2"
        };
        // Redis 6 doesn't report the protocol version.
        assert!(
            node_client.contains(version) || !node_client.contains(" resp="),
            "{url}: {node_client}"
        );
        drop(node);
        assert_eventually(TEST_TIMEOUT, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
    let keyspace: String = server.cmd(&["INFO", "keyspace"]).unwrap();
    for database in 2..=6 {
        assert!(
            keyspace.contains(&format!("db{database}:keys=1")),
            "{keyspace}"
        );
    }
}
