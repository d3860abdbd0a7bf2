//! What a node shares with the program, and what it does not.

use std::{
    io::{BufRead, BufReader, Lines, Write},
    net::TcpStream,
    time::Duration,
};

use redlocks::{
    Redlock, Renewal,
    node::LockNode,
    redis_rs::{
        RedisNode,
        deadpool_redis::{Manager, Pool},
        redis::{
            self, AsyncConnectionConfig, Client,
            aio::{ConnectionManager, ConnectionManagerConfig},
        },
    },
};
use redlocks_tests::server::Server;

use crate::locks::support::{LONG, NODE_TIMEOUT, wait_for_renewals};

#[tokio::test]
async fn locks_use_the_programs_connection_manager() {
    let server = Server::start().unwrap();
    let monitor = Monitor::start(&server);
    let client = Client::open(server.url()).unwrap();
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let mut manager = ConnectionManager::new_with_config(client, config)
        .await
        .unwrap();
    redis::cmd("PING")
        .arg(PROGRAM)
        .exec_async(&mut manager)
        .await
        .unwrap();
    let node = RedisNode::new(manager).unwrap();
    use_lock(node.connect_timeout(LONG).response_timeout(LONG)).await;
    monitor.assert_one_connection_of_the_program(&server);
}

#[tokio::test]
async fn locks_use_the_programs_multiplexed_connection() {
    let server = Server::start().unwrap();
    let monitor = Monitor::start(&server);
    let client = Client::open(server.url()).unwrap();
    let config = without_timeouts();
    let mut connection = client
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap();
    redis::cmd("PING")
        .arg(PROGRAM)
        .exec_async(&mut connection)
        .await
        .unwrap();
    let node = RedisNode::new(connection).unwrap();
    use_lock(node.connect_timeout(LONG).response_timeout(LONG)).await;
    monitor.assert_one_connection_of_the_program(&server);
}

#[tokio::test]
async fn a_lock_is_renewed_while_the_pool_is_exhausted() {
    let server = Server::start().unwrap();
    let manager = Manager::new_with_config(server.url(), without_timeouts()).unwrap();
    let pool = Pool::builder(manager).max_size(2).build().unwrap();
    let node = RedisNode::new(pool.clone())
        .unwrap()
        .connect_timeout(LONG)
        .response_timeout(LONG);
    let redlock = Redlock::builder()
        .node(node)
        .ttl(10 * LONG)
        .node_timeout(NODE_TIMEOUT);
    let redlock = redlock
        .renewal(Renewal::every(Duration::from_millis(50)))
        .build()
        .unwrap();
    let guard = redlock.lock("job").await.unwrap();

    let _taken = [pool.get().await.unwrap(), pool.get().await.unwrap()];
    assert_eq!(pool.status().available, 0);
    // The first renewal may have been sent before the pool was exhausted.
    wait_for_renewals(&guard, 2).await;

    let closed: u64 = server.cmd(&["CLIENT", "KILL", "TYPE", "normal"]).unwrap();
    assert!(
        closed >= 3,
        "the node has one connection, and the program has two"
    );
    wait_for_renewals(&guard, 2).await;

    guard.release().await;
    assert!(server.keys().unwrap().is_empty());
}

/// Acquires, inspects and releases the lock `job`.
async fn use_lock(node: impl LockNode) {
    let redlock = Redlock::builder()
        .node(node)
        .ttl(10 * LONG)
        .node_timeout(NODE_TIMEOUT);
    let redlock = redlock.build().unwrap();
    let guard = redlock.lock("job").await.unwrap();
    assert!(redlock.is_locked("job").await.unwrap());
    guard.release().await;
}

fn without_timeouts() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
}

/// The commands that a server runs, in lines like `+1.5 [0 127.0.0.1:4000] "SET" "job" …`.
struct Monitor(Lines<BufReader<TcpStream>>);

impl Monitor {
    fn start(server: &Server) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
        stream.set_read_timeout(Some(LONG)).unwrap();
        stream.write_all(b"MONITOR\r\n").unwrap();
        let mut lines = BufReader::new(stream).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "+OK");
        Self(lines)
    }

    /// Checks that all commands for the lock came from one address, and that the program has used
    /// this address too.
    fn assert_one_connection_of_the_program(self, server: &Server) {
        server.cmd::<()>(&["ECHO", "the end"]).unwrap();
        let lines: Vec<String> = self
            .0
            .map(Result::unwrap)
            .take_while(|line| !line.contains("the end"))
            .collect();
        let senders = |argument: &str| -> Vec<&str> {
            let commands = lines
                .iter()
                .filter(|line| line.contains(&format!("\"{argument}\"")));
            let clients = commands.filter_map(|line| line.split(['[', ']']).nth(1));
            clients.filter(|client| !client.ends_with("lua")).collect()
        };
        let lock = senders("job");
        assert!(lock.len() >= 3, "{lines:#?}");
        assert!(lock.iter().all(|sender| *sender == lock[0]), "{lines:#?}");
        assert!(senders(PROGRAM).contains(&lock[0]), "{lines:#?}");
    }
}

/// The program sends this on each of its connections.
const PROGRAM: &str = "program";
