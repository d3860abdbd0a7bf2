//! Servers that reject a request or a login, and addresses without a Redis server.

use std::{
    fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use redlock_core::{Delivery, FailureKind, LockNode, NodeError, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, exists, grants_lock, has_ttl, load_quickly, resource, start_loading,
    token, ttl, until,
};

async fn acquire(node: &AnyNode) -> Result<Vote, NodeError> {
    node.acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
}

/// Checks that an acquire fails with a temporary error that contains `words`.
async fn is_rejected(node: &AnyNode, words: &str) {
    fails_with(node, words, (FailureKind::Rejected, Delivery::Refused)).await;
}

/// Checks that an acquire fails with a configuration error that contains `words`.
async fn is_misconfigured(node: &AnyNode, words: &str) {
    fails_with(node, words, (FailureKind::Misconfigured, Delivery::Refused)).await;
}

async fn fails_with(node: &AnyNode, words: &str, (kind, delivery): (FailureKind, Delivery)) {
    let error = acquire(node).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert_eq!(error.delivery(), delivery, "{error}");
    assert!(error.to_string().contains(words), "{error}");
}

each_adapter!(a_wrong_password_is_a_configuration_error);
async fn a_wrong_password_is_a_configuration_error(adapter: Adapter) {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://:w0rd@127.0.0.1:{}", server.port());
    let error = acquire(&adapter.open(&url)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(!exists(&server, "r"));
}

each_adapter!(a_missing_password_is_a_configuration_error);
async fn a_missing_password_is_a_configuration_error(adapter: Adapter) {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://127.0.0.1:{}", server.port());
    fails_with(
        &adapter.open(&url),
        "NOAUTH",
        (FailureKind::Misconfigured, Delivery::NotSent),
    )
    .await;
    assert!(!exists(&server, "r"));
    assert_eq!(
        acquire(&adapter.node(&server)).await.unwrap(),
        Vote::granted()
    );
}

each_adapter!(a_missing_permission_is_a_configuration_error);
async fn a_missing_permission_is_a_configuration_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let user = [
        "ACL", "SETUSER", "u", "on", ">secret", "~*", "+@all", "-set",
    ];
    server.cmd::<()>(&user).unwrap();
    let url = format!("redis://u:secret@127.0.0.1:{}", server.port());
    is_misconfigured(&adapter.open(&url), "permissions").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(the_documented_permissions_are_sufficient);
async fn the_documented_permissions_are_sufficient(adapter: Adapter) {
    let server = Server::start().unwrap();
    let mut user = vec!["ACL", "SETUSER", "u", "on", ">secret", "~lock:*"];
    user.extend([
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha",
    ]);
    server.cmd::<()>(&user).unwrap();
    let url = format!("redis://u:secret@127.0.0.1:{}", server.port());
    let node = adapter.open(&url);
    let name = resource("lock:r");
    let mine = token("mine");
    let theirs = token("theirs");
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    let refused = node.acquire(&name, &theirs, ttl(HOUR)).await.unwrap();
    assert!(matches!(refused, Vote::Refused(_)));
    assert_eq!(
        node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    node.inspect(&name).await.unwrap();
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    assert_eq!(node.info().server_id(), None);
    is_misconfigured(&node, "permissions").await;
}

each_adapter!(without_permission_to_delete_a_release_fails);
async fn without_permission_to_delete_a_release_fails(adapter: Adapter) {
    let server = Server::start().unwrap();
    let user = ["ACL", "SETUSER", "u", "on", ">secret", "~*", "+@all"];
    server.cmd::<()>(&user).unwrap();
    let url = format!("redis://u:secret@127.0.0.1:{}", server.port());
    let node = adapter.open(&url);
    acquire(&node).await.unwrap();
    server.cmd::<()>(&["ACL", "SETUSER", "u", "-del"]).unwrap();
    let error = node
        .release(&resource("r"), &token("mine"))
        .await
        .unwrap_err();
    assert_eq!(error.failure().kind, FailureKind::Misconfigured);
    assert_eq!(error.failure().delivery, Delivery::Refused);
    assert!(exists(&server, "r"));
}

each_adapter!(a_server_that_becomes_a_replica_is_rejected);
async fn a_server_that_becomes_a_replica_is_rejected(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert_eq!(acquire(&node).await.unwrap(), Vote::granted());
    server.make_read_only().unwrap();
    is_rejected(&node, "READONLY You can't write").await;
    // The node has reconnected, because the address may lead to another server.
    for _ in 0..2 {
        let error = acquire(&node).await.unwrap_err();
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        assert!(
            error.to_string().contains("the server is a replica"),
            "{error}"
        );
    }
    server.promote().unwrap();
    until(RECOVERY_TIMEOUT, || async { acquire(&node).await.is_ok() }).await;
}

each_adapter!(requests_to_a_replica_fail_without_permission_for_info);
async fn requests_to_a_replica_fail_without_permission_for_info(adapter: Adapter) {
    let server = Server::start().unwrap();
    let user = [
        "ACL", "SETUSER", "u", "on", ">secret", "~*", "+@all", "-info",
    ];
    server.cmd::<()>(&user).unwrap();
    // Without `INFO`, the node does not know that the server is a replica.
    let node = adapter.open(&format!("redis://u:secret@127.0.0.1:{}", server.port()));
    assert_eq!(acquire(&node).await.unwrap(), Vote::granted());
    server.make_read_only().unwrap();
    is_rejected(&node, "READONLY You can't write").await;
    let error = node
        .release(&resource("r"), &token("mine"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    server
        .cmd::<()>(&["CONFIG", "SET", "replica-serve-stale-data", "no"])
        .unwrap();
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert!(error.to_string().contains("MASTERDOWN"), "{error}");
}

each_adapter!(a_server_without_free_memory_extends_and_releases);
async fn a_server_without_free_memory_extends_and_releases(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let held = resource("held");
    let mine = token("mine");
    node.acquire(&held, &mine, ttl(HOUR)).await.unwrap();
    server.fill_memory().unwrap();
    // The scripts must be sent again.
    server.flush_scripts().unwrap();
    is_rejected(&node, "OOM").await;
    assert_eq!(
        node.extend(&held, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "held", 2 * HOUR));
    assert_eq!(node.release(&held, &mine).await.unwrap(), Vote::granted());
    assert!(!exists(&server, "held") && !exists(&server, "r"));
}

each_adapter!(a_server_without_enough_replicas_rejects_requests);
async fn a_server_without_enough_replicas_rejects_requests(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    server
        .cmd::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"])
        .unwrap();
    is_rejected(&node, "NOREPLICAS").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(a_server_that_cannot_save_rejects_requests);
async fn a_server_that_cannot_save_rejects_requests(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    // Connect now: once saving has failed, the server would reject the handshake.
    node.inspect(&resource("r")).await.unwrap();
    server
        .cmd::<()>(&["CONFIG", "SET", "save", "3600 1"])
        .unwrap();
    fs::remove_dir_all(server.dir()).unwrap();
    server.cmd::<()>(&["BGSAVE"]).unwrap();
    until(TEST_TIMEOUT, || async {
        let info: String = server.cmd(&["INFO", "persistence"]).unwrap();
        info.contains("rdb_last_bgsave_status:err")
    })
    .await;
    is_rejected(&node, "MISCONF").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(
    a_busy_server_rejects_requests,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_busy_server_rejects_requests(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    server
        .cmd::<()>(&["CONFIG", "SET", "lua-time-limit", "10"])
        .unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            server
                .cmd::<()>(&["EVAL", "while true do end", "0"])
                .unwrap_err()
        });
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(async {
                until(TEST_TIMEOUT, || async {
                    let name = resource(&format!("{:?}", std::time::Instant::now()));
                    node.acquire(&name, &token("mine"), ttl(HOUR))
                        .await
                        .is_err()
                })
                .await;
                is_rejected(&node, "BUSY").await;
            });
        });
        server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
    });
    assert!(!exists(&server, "r"));
}

each_adapter!(
    a_server_that_was_busy_is_checked_before_it_votes,
    flavor = "multi_thread",
    worker_threads = 2
);
/// A server is checked only once a minute, so the check must not be skipped while it is busy.
async fn a_server_that_was_busy_is_checked_before_it_votes(adapter: Adapter) {
    let evicting = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Options::new().args(evicting).start().unwrap();
    server
        .cmd::<()>(&["CONFIG", "SET", "lua-time-limit", "10"])
        .unwrap();
    let node = adapter.node(&server).strict();
    thread::scope(|scope| {
        scope.spawn(|| {
            server
                .cmd::<()>(&["EVAL", "while true do end", "0"])
                .unwrap_err()
        });
        let pinged = || server.cmd::<()>(&["PING"]);
        let is_busy = || pinged().is_err_and(|error| error.to_string().contains("BUSY"));
        while !is_busy() {
            thread::yield_now();
        }
        let answer = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(acquire(&node))
        });
        let identity = node.info().server_id();
        // The script must end before the assertions. If one of them failed, the other thread would
        // still wait for the script.
        server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
        let error = answer.unwrap_err();
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Rejected, Delivery::NotSent)
        );
        assert!(error.to_string().contains("BUSY"), "{error}");
        assert!(identity.is_none());
    });
    until(TEST_TIMEOUT, || async {
        let error = acquire(&node).await.unwrap_err();
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        error.to_string().contains("may evict held locks")
    })
    .await;
    assert!(!exists(&server, "r"));
}

each_adapter!(a_server_that_is_loading_its_data_rejects_requests);
async fn a_server_that_is_loading_its_data_rejects_requests(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    fails_with(&node, "LOADING", (FailureKind::Rejected, Delivery::NotSent)).await;
    assert!(node.info().server_id().is_none());
    load_quickly(&server);
    until(TEST_TIMEOUT, || async { acquire(&node).await.is_ok() }).await;
    assert!(node.info().server_id().is_some());
}

/// Accepts connections, and calls `serve` for each.
fn listener(serve: impl Fn(TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        listener
            .incoming()
            .for_each(|stream| serve(stream.unwrap()))
    });
    address
}

async fn fails(adapter: Adapter, address: SocketAddr, kind: FailureKind) {
    fails_within(adapter, TEST_TIMEOUT, address, kind).await;
}

async fn fails_within(adapter: Adapter, limit: Duration, address: SocketAddr, kind: FailureKind) {
    let node = adapter
        .open(&format!("redis://{address}"))
        .connect_timeout(limit);
    let error = acquire(&node).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    // The node returns the same error without trying to connect again.
    assert_eq!(acquire(&node).await.unwrap_err().kind(), kind);
}

each_adapter!(an_http_server_is_a_protocol_error);
async fn an_http_server_is_a_protocol_error(adapter: Adapter) {
    let address = listener(|mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
        // Closing with unread requests would reset the connection, perhaps before the answer is
        // read.
        let _ = stream.shutdown(Shutdown::Write);
        thread::spawn(move || stream.read_to_end(&mut Vec::new()));
    });
    fails(adapter, address, FailureKind::Protocol).await;
}

each_adapter!(a_server_that_closes_the_connection_is_unreachable);
async fn a_server_that_closes_the_connection_is_unreachable(adapter: Adapter) {
    fails(adapter, listener(drop), FailureKind::Unreachable).await;
}

each_adapter!(a_server_that_never_answers_times_out);
async fn a_server_that_never_answers_times_out(adapter: Adapter) {
    let address = listener(|stream| {
        let _ = (&stream).read_to_end(&mut Vec::new());
    });
    fails_within(
        adapter,
        Duration::from_millis(200),
        address,
        FailureKind::TimedOut,
    )
    .await;
}

each_adapter!(closed_ports_and_unknown_hosts_are_unreachable);
async fn closed_ports_and_unknown_hosts_are_unreachable(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    server.kill();
    fails(
        adapter,
        SocketAddr::from(([127, 0, 0, 1], server.port())),
        FailureKind::Unreachable,
    )
    .await;

    let node = adapter.open("redis://no-such-host.invalid");
    let error = acquire(&node).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);

    let socket = adapter.open("unix:///no/such/socket");
    let error = acquire(&socket).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
}

each_adapter!(a_missing_password_is_an_error_with_resp3_too);
async fn a_missing_password_is_an_error_with_resp3_too(adapter: Adapter) {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://127.0.0.1:{}?protocol=resp3", server.port());
    let node = adapter.open(&url);
    let error = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(error.to_string().contains("NOAUTH"), "{error}");
    assert!(!exists(&server, "r"));
}

each_adapter!(a_missing_database_is_a_configuration_error);
async fn a_missing_database_is_a_configuration_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let url = server.url().replace("/0", "/16");
    let error = adapter
        .open(&url)
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Misconfigured, Delivery::NotSent)
    );
}
