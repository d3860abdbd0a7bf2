//! No command is sent twice, even after its connection has ended.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use fred::{
    interfaces::ClientLike,
    types::config::{Config, ServerConfig},
};
use redlock_core::{Delivery, FailureKind, KeyState, LockNode};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{PATIENCE, clients::fred_config, patient},
    server::Server,
};

use super::reconnecting;
use crate::helpers::{HOUR, exists, resource, token, ttl, until, votes};

/// Sends an acquire, and drops it.
async fn send_and_drop(node: &FredNode, name: &str) {
    let name = resource(name);
    let mine = token("mine");
    let mut acquire = pin!(node.acquire(&name, &mine, ttl(HOUR)));
    for _ in 0..20 {
        assert!(futures::poll!(&mut acquire).is_pending());
        tokio::task::yield_now().await;
    }
}

/// A node with its own connection, and one on a client that would reconnect and repeat commands.
async fn nodes(config: Config) -> [FredNode; 2] {
    let client = reconnecting(config.clone()).build().unwrap();
    client.init().await.unwrap();
    [FredNode::new(config), FredNode::new(client)].map(|node| patient(node.unwrap()))
}

#[tokio::test]
async fn a_dropped_command_is_not_sent_again_after_a_restart() {
    let mut server = Server::start().unwrap();
    let nodes = nodes(fred_config(&server)).await;
    for node in &nodes {
        assert!(votes(node).await);
    }
    server.stop();
    for node in &nodes {
        send_and_drop(node, "r").await;
    }
    server.kill();
    server.restart().unwrap();
    for node in &nodes {
        until(PATIENCE, || votes(node)).await;
        // Commands run in order, so all earlier ones have finished when this one returns.
        assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    }
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys,
        "a command was sent again after the restart"
    );
}

/// A proxy that can lose an answer and close its connection.
struct Proxy {
    address: SocketAddr,
    cuts: Arc<AtomicBool>,
}

impl Proxy {
    fn start(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let cuts = Arc::new(AtomicBool::new(false));
        let cut = Arc::clone(&cuts);
        thread::spawn(move || {
            for client in listener.incoming() {
                let client = client.unwrap();
                let cut = Arc::clone(&cut);
                let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else {
                    return;
                };
                let to = server.try_clone().unwrap();
                let from = client.try_clone().unwrap();
                thread::spawn(move || pass(from, to, || true));
                thread::spawn(move || pass(server, client, || !cut.swap(false, Ordering::SeqCst)));
            }
        });
        Self { address, cuts }
    }

    fn lose_the_next_answer(&self) {
        self.cuts.store(true, Ordering::SeqCst);
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, goes_on: impl Fn() -> bool) {
    let mut buffer = [0; 4096];
    while let Ok(count) = from.read(&mut buffer) {
        if count == 0 || !goes_on() || to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_an_answer_is_carried_out_once() {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(server.port());
    let address = ServerConfig::new_centralized("127.0.0.1", proxy.address.port());
    for node in nodes(Config {
        server: address,
        ..Config::default()
    })
    .await
    {
        lose_answers(&node, &server, &proxy).await;
    }
}

async fn lose_answers(node: &FredNode, server: &Server, proxy: &Proxy) {
    assert!(votes(node).await);
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    let name = resource("r");
    let mine = token("mine");
    proxy.lose_the_next_answer();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    until(PATIENCE, || async { node.inspect(&name).await.is_ok() }).await;
    assert_eq!(server.calls("set").unwrap(), 1);

    proxy.lose_the_next_answer();
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    until(PATIENCE, || async { node.inspect(&name).await.is_ok() }).await;
    assert!(!exists(server, name.as_str()));
    // The check of each new connection sends one `DEL` and one `PEXPIRE`.
    let checks = server.calls("pexpire").unwrap();
    assert_eq!(server.calls("del").unwrap(), checks + 1);
}
