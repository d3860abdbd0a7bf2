//! URLs and labels. Every adapter runs these tests with its own `common` module.

use redlock_core::LockNode;
use redlock_redis::UrlProblem;
use redlocks_tests::server::Server;

use crate::common::{Node, expect_problem, open, votes};

fn label(url: &str) -> String {
    Node::open(url).unwrap().label().to_owned()
}

#[test]
fn a_label_contains_the_address_but_no_login() {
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
        assert_eq!(label(url), expected);
    }
}

#[test]
fn errors_name_the_problem_but_do_not_show_the_url() {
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
    ] {
        expect_problem(url, Node::open(url).unwrap_err(), problem);
    }
}

#[tokio::test]
async fn a_url_with_a_user_but_no_password_selects_this_user() {
    let server = Server::start().unwrap();
    server
        .cmd::<()>(&[
            "ACL", "SETUSER", "free", "on", "nopass", "~*", "&*", "+@all",
        ])
        .unwrap();
    let node = open(&format!("redis://free@127.0.0.1:{}", server.port()));
    assert!(votes(&node).await);
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    assert!(clients.contains(" user=free "), "{clients}");
}

#[cfg(feature = "tls-ring")]
#[test]
fn urls_with_tls_have_the_same_labels() {
    crate::common::install_crypto_provider();
    assert_eq!(label("rediss://u:secret@h/1"), "h:6379/1");
    let url = "rediss://h/#secret";
    expect_problem(url, Node::open(url).unwrap_err(), UrlProblem::Fragment);
}
