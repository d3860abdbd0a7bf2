//! Passwords and tokens are not shown.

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

/// A node from settings of the client library, with this password.
fn configured(adapter: Adapter, server: &Server, password: &str) -> AnyNode {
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

each_adapter!(errors_and_debug_output_do_not_show_the_password);
async fn errors_and_debug_output_do_not_show_the_password(adapter: Adapter) {
    let mut server = Options::new().password(DECODED).start().unwrap();
    let port = server.port();
    let other = "wrongw0rd";
    let right = format!("redis://:{SECRET}@127.0.0.1:{port}");
    let wrong = format!("redis://{other}:{other}@127.0.0.1:{port}");
    let nodes = [
        adapter.open(&right),
        adapter.open(&wrong),
        configured(adapter, &server, DECODED),
    ];
    assert!(grants_lock(&nodes[0]).await && grants_lock(&nodes[2]).await);
    hidden(&shown(&nodes[1].inspect(&resource("r")).await.unwrap_err()));
    server.kill();
    for node in &nodes {
        assert_eq!(node.label(), format!("127.0.0.1:{port}"));
        hidden(&format!("{node:?} {node:#?}"));
        // The connection may not have been closed yet.
        hidden(&shown(&node.inspect(&resource("r")).await.unwrap_err()));
    }
}

each_adapter!(a_server_that_repeats_the_login_does_not_reveal_it);
async fn a_server_that_repeats_the_login_does_not_reveal_it(adapter: Adapter) {
    let server = Options::new().password("w0rd").start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    for answer in [FakeReply::QuotedArguments, FakeReply::PlainArguments] {
        for command in ["AUTH", "HELLO"] {
            fake.set_reply(command, answer);
        }
        for protocol in ["resp2", "resp3"] {
            let node = adapter.open(&format!("{}?protocol={protocol}", fake.url()));
            hidden(&shown(&node.inspect(&resource("r")).await.unwrap_err()));
            hidden(&shown(
                &node.subscribe_to(&resource("r"), None).await.err().unwrap(),
            ));
        }
    }
}

#[test]
fn an_invalid_url_is_not_shown() {
    let urls = ["redis://a".to_owned(), format!("redis://:{DECODED}@h")];
    let error = RedisNode::open_all(&urls).unwrap_err();
    hidden(&shown(&error));
    assert!(
        error.to_string().starts_with("URL 2: not a valid URL"),
        "{error}"
    );
    assert_eq!(
        RedisNode::open_all(&urls[..1]).unwrap()[0].label(),
        "a:6379"
    );
}

each_adapter!(errors_never_show_a_token);
async fn errors_never_show_a_token(adapter: Adapter) {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = adapter.open(&fake.url());
    let name = resource("r");
    let secret = token("secret-token");
    assert_eq!(
        node.acquire(&name, &secret, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    for (answer, beginning) in [
        (FakeReply::QuotedArguments, "unknown command"),
        (FakeReply::PlainArguments, "cannot run"),
    ] {
        for command in ["SET", "EVAL", "EVALSHA"] {
            fake.set_reply(command, answer);
        }
        for error in [
            node.acquire(&name, &secret, ttl(HOUR)).await.unwrap_err(),
            node.acquire_fenced(&name, &secret, ttl(HOUR), Fence::default())
                .await
                .unwrap_err(),
            node.extend(&name, &secret, ttl(HOUR)).await.unwrap_err(),
            node.release(&name, &secret).await.unwrap_err(),
        ] {
            assert!(error.to_string().contains(beginning), "{error}");
            assert!(!format!("{error} {error:?}").contains("secret"), "{error}");
        }
    }
}
