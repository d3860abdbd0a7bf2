//! Verifies that a holder gets past a TLS connection attempt to an address that drops packets,
//! using a real server and a listener whose backlog is full.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use redlocks::{
    adapter::{
        ClientError, Connector, FromUrl, Node, NodeUrl, Opened, ServerAddress, SharedConnector,
    },
    node::async_trait,
    redis_rs::RedisConnection,
    runtime::TokioRuntime,
};
use redlocks_tests::{
    server::Server,
    timeouts::{self, HOUR, LONG, MS, wait_until},
};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{sleep, timeout},
};

/// Claims to use TLS. Its second attempt never completes, as if it were stuck on an old address.
struct MovedName {
    server: SharedConnector<RedisConnection>,
    probed_port: u16,
    attempts: AtomicU16,
}

#[async_trait]
impl Connector<RedisConnection> for MovedName {
    fn label(&self) -> String {
        self.server.label()
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        if self.attempts.fetch_add(1, Ordering::SeqCst) == 1 {
            pending::<()>().await;
        }
        self.server.connect(timeout).await
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    fn address(&self) -> Option<ServerAddress> {
        Some(ServerAddress::Host {
            host: "127.0.0.1".to_owned(),
            port: self.probed_port,
            tls: true,
        })
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn holder_dials_again_once_a_silent_tls_address_responds() {
    let mut server = Server::start().unwrap();
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let silent = socket.listen(0).unwrap();
    let address = silent.local_addr().unwrap();
    let _fills_backlog = TcpStream::connect(address).await.unwrap();
    let connector = Arc::new(MovedName {
        server: RedisConnection::connector(&NodeUrl::parse(&server.url()).unwrap()).unwrap(),
        probed_port: address.port(),
        attempts: AtomicU16::new(0),
    });
    let attempts = || connector.attempts.load(Ordering::SeqCst);
    let shared: SharedConnector<_> = Arc::<MovedName>::clone(&connector);
    let node = Node::new(shared).unwrap().connect_timeout(HOUR);
    let builder = timeouts::builder().runtime(TokioRuntime::new());
    let guard = builder.node(node).build().unwrap().lock("r").await.unwrap();
    // Only a holder that has begun to watch for restarts probes.
    sleep(200 * MS).await;

    server.restart().unwrap();
    wait_until("the holder reconnects", async || attempts() == 2).await;
    sleep(1200 * MS).await;
    assert_eq!(attempts(), 2);
    drop(silent);
    let loss = timeout(LONG, guard.lost()).await;
    loss.expect("the holder is still waiting for its first attempt");
}
