//! Passwords are not shown. Every adapter runs these tests with its own `common` module.

use std::error::Error;

use crate::common::{Node, configured, open, resource, votes};
use redlock_core::LockNode;
use redlocks_tests::server::{Answer, FakeServer, Options};

const SECRET: &str = "pa%2Fs3%40w0rd%3A%23";
const DECODED: &str = "pa/s3@w0rd:#";

fn hidden(text: &str) {
    for secret in [SECRET, DECODED, "w0rd"] {
        assert!(!text.contains(secret), "{text}");
    }
}

/// All representations of an error and its sources.
fn shown(error: &dyn Error) -> String {
    let mut text = format!("{error} {error:?} {error:#?}");
    let mut cause = error.source();
    while let Some(error) = cause {
        text += &format!(" {error} {error:?}");
        cause = error.source();
    }
    text
}

#[tokio::test]
async fn errors_and_debug_output_do_not_show_the_password() {
    let mut server = Options::new().password(DECODED).start().unwrap();
    let (port, other) = (server.port(), "wrongw0rd");
    let right = format!("redis://:{SECRET}@127.0.0.1:{port}");
    let wrong = format!("redis://{other}:{other}@127.0.0.1:{port}");
    let nodes = [open(&right), open(&wrong), configured(&server, DECODED)];
    assert!(votes(&nodes[0]).await && votes(&nodes[2]).await);
    hidden(&shown(&nodes[1].inspect(&resource("r")).await.unwrap_err()));
    server.kill();
    for node in &nodes {
        assert_eq!(node.label(), format!("127.0.0.1:{port}"));
        hidden(&format!("{node:?} {node:#?}"));
        // The connection may not have been closed yet.
        hidden(&shown(&node.inspect(&resource("r")).await.unwrap_err()));
    }
}

#[tokio::test]
async fn a_server_that_repeats_the_login_does_not_reveal_it() {
    let server = Options::new().password("w0rd").start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    for answer in [Answer::QuotedArguments, Answer::PlainArguments] {
        for command in ["AUTH", "HELLO"] {
            fake.answer(command, answer);
        }
        for protocol in ["resp2", "resp3"] {
            let node = open(&format!("{}?protocol={protocol}", fake.url()));
            hidden(&shown(&node.inspect(&resource("r")).await.unwrap_err()));
            hidden(&shown(&node.subscribe(&resource("r")).await.err().unwrap()));
        }
    }
}

#[test]
fn an_invalid_url_is_not_shown() {
    let urls = ["redis://a".to_owned(), format!("redis://:{DECODED}@h")];
    let error = Node::open_all(&urls).unwrap_err();
    hidden(&shown(&error));
    assert!(
        error.to_string().starts_with("url 2 is not a valid URL"),
        "{error}"
    );
    assert_eq!(Node::open_all(&urls[..1]).unwrap()[0].label(), "a:6379");
}

#[test]
fn the_default_node_is_the_server_on_this_machine() {
    assert_eq!(Node::default().label(), "127.0.0.1:6379");
    assert_eq!(Node::default().labelled("east").label(), "east");
    assert!(format!("{:?}", Node::default()).contains("127.0.0.1:6379"));
}
