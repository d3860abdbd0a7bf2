//! Verifies that passwords and tokens never leak into errors or `Debug` output, using a real Redis
//! server and a fake one that echoes command arguments.

use std::error::Error;

use fred::types::config::Config;
use redis::{Client, IntoConnectionInfo};
use redlock_core::{Fence, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, any_node, clients::fred_config, with_test_timeouts},
    each_adapter,
    server::{FakeReply, FakeServer, Options, Server},
};

use crate::support::{HOUR, grants_lock, resource, token, ttl};

const SECRET: &str = "pa%2Fs3%40w0rd%3A%23";

const DECODED: &str = "pa/s3@w0rd:#";

fn assert_no_secrets(text: &str) {
    for secret in [SECRET, DECODED, "w0rd"] {
        assert!(!text.contains(secret), "{text}");
    }
}

/// Returns the `Display` and `Debug` output of an error and all its sources.
fn format_error_chain(error: &dyn Error) -> String {
    let mut text = format!("{error} {error:?} {error:#?}");
    let mut cause = error.source();
    while let Some(error) = cause {
        text += &format!(" {error} {error:?}");
        cause = error.source();
    }
    text
}

/// Returns a node that gets `password` from the client library's configuration rather than a URL.
fn node_from_config(adapter: Adapter, server: &Server, password: &str) -> AnyNode {
    with_test_timeouts(match adapter {
        Adapter::RedisRs(_) => {
            let url = format!("redis://127.0.0.1:{}", server.port());
            let info = url.into_connection_info().unwrap();
            let settings = info.redis_settings().clone().set_password(password);
            any_node(Client::open(info.set_redis_settings(settings)).unwrap())
        }
        Adapter::Fred(_) => any_node(Config {
            password: Some(password.into()),
            ..fred_config(server)
        }),
    })
}

each_adapter!(errors_and_debug_output_redact_password);
async fn errors_and_debug_output_redact_password(adapter: Adapter) {
    let mut server = Options::new().password(DECODED).start().unwrap();
    let port = server.port();
    let other = "wrongw0rd";
    let right = format!("redis://:{SECRET}@127.0.0.1:{port}");
    let wrong = format!("redis://{other}:{other}@127.0.0.1:{port}");
    let nodes = [
        adapter.open(&right),
        adapter.open(&wrong),
        node_from_config(adapter, &server, DECODED),
    ];
    assert!(grants_lock(&nodes[0]).await && grants_lock(&nodes[2]).await);
    assert_no_secrets(&format_error_chain(
        &nodes[1].inspect(&resource("r")).await.unwrap_err(),
    ));
    server.kill();
    for node in &nodes {
        assert_eq!(node.label(), format!("127.0.0.1:{port}"));
        assert_no_secrets(&format!("{node:?} {node:#?}"));
        // The connection may not have been closed yet.
        assert_no_secrets(&format_error_chain(
            &node.inspect(&resource("r")).await.unwrap_err(),
        ));
    }
}

each_adapter!(credentials_echoed_in_auth_error_are_redacted);
async fn credentials_echoed_in_auth_error_are_redacted(adapter: Adapter) {
    let server = Options::new().password("w0rd").start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    for reply in [FakeReply::QuotedArguments, FakeReply::PlainArguments] {
        for command in ["AUTH", "HELLO"] {
            fake.set_reply(command, reply);
        }
        for protocol in ["resp2", "resp3"] {
            let node = adapter.open(&format!("{}?protocol={protocol}", fake.url()));
            assert_no_secrets(&format_error_chain(
                &node.inspect(&resource("r")).await.unwrap_err(),
            ));
            assert_no_secrets(&format_error_chain(
                &node.subscribe_to(&resource("r"), None).await.err().unwrap(),
            ));
        }
    }
}

#[test]
fn invalid_url_error_does_not_leak_password() {
    let urls = ["redis://a".to_owned(), format!("redis://:{DECODED}@h")];
    let error = RedisNode::open_all(&urls).unwrap_err();
    assert_no_secrets(&format_error_chain(&error));
    assert!(
        error.to_string().starts_with("URL 2: not a valid URL"),
        "{error}"
    );
    assert_eq!(
        RedisNode::open_all(&urls[..1]).unwrap()[0].label(),
        "a:6379"
    );
}

each_adapter!(token_echoed_in_error_is_redacted);
async fn token_echoed_in_error_is_redacted(adapter: Adapter) {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = adapter.open(&fake.url());
    let name = resource("r");
    let secret = token("secret-token");
    assert_eq!(
        node.acquire(&name, &secret, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    for (reply, expected) in [
        (FakeReply::QuotedArguments, "unknown command"),
        (FakeReply::PlainArguments, "cannot run"),
    ] {
        for command in ["SET", "EVAL", "EVALSHA"] {
            fake.set_reply(command, reply);
        }
        for error in [
            node.acquire(&name, &secret, ttl(HOUR)).await.unwrap_err(),
            node.acquire_fenced(&name, &secret, ttl(HOUR), Fence::default())
                .await
                .unwrap_err(),
            node.extend(&name, &secret, ttl(HOUR)).await.unwrap_err(),
            node.release(&name, &secret).await.unwrap_err(),
        ] {
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!format!("{error} {error:?}").contains("secret"), "{error}");
        }
    }
}
