//! Verifies the errors that a node reports when a real Redis server rejects its requests or
//! credentials, and when the address isn't a Redis server at all.

use std::{
    fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use redlock_core::{Delivery, FailureKind, LockNode, NodeError, ResourceSet, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, exists, grants_lock, has_ttl, load_quickly,
    resource, start_loading, token, ttl,
};

async fn acquire(node: &AnyNode) -> Result<Vote, NodeError> {
    node.acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
}

/// Asserts that an acquire fails with a transient error containing `message`.
async fn assert_rejected(node: &AnyNode, message: &str) {
    assert_acquire_fails(node, message, (FailureKind::Rejected, Delivery::Refused)).await;
}

/// Asserts that an acquire fails with a configuration error containing `message`.
async fn assert_misconfigured(node: &AnyNode, message: &str) {
    assert_acquire_fails(
        node,
        message,
        (FailureKind::Misconfigured, Delivery::Refused),
    )
    .await;
}

async fn assert_acquire_fails(
    node: &AnyNode,
    message: &str,
    (kind, delivery): (FailureKind, Delivery),
) {
    let error = acquire(node).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert_eq!(error.delivery(), delivery, "{error}");
    assert!(error.to_string().contains(message), "{error}");
}

each_adapter!(auth_with_wrong_password_is_a_configuration_error);
async fn auth_with_wrong_password_is_a_configuration_error(adapter: Adapter) {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://:w0rd@127.0.0.1:{}", server.port());
    let error = acquire(&adapter.open(&url)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(!exists(&server, "r"));
}

each_adapter!(missing_auth_is_a_configuration_error);
async fn missing_auth_is_a_configuration_error(adapter: Adapter) {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://127.0.0.1:{}", server.port());
    assert_acquire_fails(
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

each_adapter!(refused_database_selection_is_a_configuration_error);
async fn refused_database_selection_is_a_configuration_error(adapter: Adapter) {
    let options = Options::new().password("s3same");
    let options = options.user("u", "secret", ["~*", "+@all", "-select"]);
    let server = options.start().unwrap();
    for (credentials, settings, code) in [
        ("", "1", "NOAUTH"),
        ("", "1?protocol=resp3", "NOAUTH"),
        ("u:secret@", "1", "NOPERM"),
    ] {
        let url = format!(
            "redis://{credentials}127.0.0.1:{}/{settings}",
            server.port()
        );
        let failure = (FailureKind::Misconfigured, Delivery::NotSent);
        assert_acquire_fails(&adapter.open(&url), code, failure).await;
    }
}

each_adapter!(missing_acl_permission_is_a_configuration_error);
async fn missing_acl_permission_is_a_configuration_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let user = [
        "ACL", "SETUSER", "u", "on", ">secret", "~*", "+@all", "-set",
    ];
    server.cmd::<()>(&user).unwrap();
    let url = format!("redis://u:secret@127.0.0.1:{}", server.port());
    assert_misconfigured(&adapter.open(&url), "permissions").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(multi_lock_that_fails_halfway_leaves_no_key);
async fn multi_lock_that_fails_halfway_leaves_no_key(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    // The script may access both keys, but can only set the first. Selectors require Redis 7.
    let user = ["ACL", "SETUSER", "default", "-set", "(+set ~a)"];
    server.cmd::<()>(&user).unwrap();
    let node = adapter.open(&server.url());
    let both = ResourceSet::new([resource("a"), resource("b")]).unwrap();
    let result = node.acquire(&both, &token("mine"), ttl(HOUR)).await;
    assert_eq!(result.unwrap_err().kind(), FailureKind::Misconfigured);
    assert!(!exists(&server, "a"));
}

each_adapter!(documented_acl_allows_locking);
async fn documented_acl_allows_locking(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let mut user = vec!["ACL", "SETUSER", "u", "on", ">secret", "~lock:*"];
    user.extend([
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info",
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
    assert!(node.info().server_id().is_some());
    assert_misconfigured(&node, "permissions").await;
}

each_adapter!(release_fails_without_acl_permission_to_delete);
async fn release_fails_without_acl_permission_to_delete(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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

each_adapter!(demoted_master_is_rejected_until_promoted);
async fn demoted_master_is_rejected_until_promoted(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert_eq!(acquire(&node).await.unwrap(), Vote::granted());
    server.make_read_only().unwrap();
    assert_rejected(&node, "READONLY You can't write").await;
    // `READONLY` makes the node reconnect, in case the address now points to a new master.
    for _ in 0..2 {
        let error = acquire(&node).await.unwrap_err();
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        assert!(
            error.to_string().contains("the server is a replica"),
            "{error}"
        );
    }
    server.promote().unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || async { acquire(&node).await.is_ok() }).await;
}

each_adapter!(requests_to_replica_fail_even_if_acl_denies_info);
async fn requests_to_replica_fail_even_if_acl_denies_info(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let user = [
        "ACL", "SETUSER", "u", "on", ">secret", "~*", "+@all", "-info",
    ];
    server.cmd::<()>(&user).unwrap();
    // Without `INFO`, the node can't tell that the server is a replica.
    let node = adapter
        .open(&format!("redis://u:secret@127.0.0.1:{}", server.port()))
        .allow_eviction();
    assert_eq!(acquire(&node).await.unwrap(), Vote::granted());
    assert_eq!(node.info().server_id(), None);
    server.make_read_only().unwrap();
    assert_rejected(&node, "READONLY You can't write").await;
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

each_adapter!(extend_and_release_work_when_out_of_memory);
async fn extend_and_release_work_when_out_of_memory(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let held = resource("held");
    let mine = token("mine");
    node.acquire(&held, &mine, ttl(HOUR)).await.unwrap();
    server.fill_memory().unwrap();
    // Force the node to reload its scripts while the server is out of memory.
    server.flush_scripts().unwrap();
    assert_rejected(&node, "OOM").await;
    assert_eq!(
        node.extend(&held, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "held", 2 * HOUR));
    assert_eq!(node.release(&held, &mine).await.unwrap(), Vote::granted());
    assert!(!exists(&server, "held") && !exists(&server, "r"));
}

each_adapter!(server_with_too_few_replicas_rejects_acquire);
async fn server_with_too_few_replicas_rejects_acquire(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    server
        .cmd::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"])
        .unwrap();
    assert_rejected(&node, "NOREPLICAS").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(server_with_failed_snapshot_rejects_acquire);
async fn server_with_failed_snapshot_rejects_acquire(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    // Connect now: once saving has failed, the server would reject the handshake.
    node.inspect(&resource("r")).await.unwrap();
    server
        .cmd::<()>(&["CONFIG", "SET", "save", "3600 1"])
        .unwrap();
    fs::remove_dir_all(server.dir()).unwrap();
    server.cmd::<()>(&["BGSAVE"]).unwrap();
    assert_eventually(TEST_TIMEOUT, || async {
        let info: String = server.cmd(&["INFO", "persistence"]).unwrap();
        info.contains("rdb_last_bgsave_status:err")
    })
    .await;
    assert_rejected(&node, "MISCONF").await;
    assert!(!exists(&server, "r"));
}

each_adapter!(
    busy_server_rejects_acquire,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn busy_server_rejects_acquire(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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
                assert_eventually(TEST_TIMEOUT, || async {
                    let name = resource(&format!("{:?}", std::time::Instant::now()));
                    node.acquire(&name, &token("mine"), ttl(HOUR))
                        .await
                        .is_err()
                })
                .await;
                assert_rejected(&node, "BUSY").await;
            });
        });
        server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
    });
    assert!(!exists(&server, "r"));
}

each_adapter!(
    busy_server_does_not_bypass_settings_check,
    flavor = "multi_thread",
    worker_threads = 2
);
/// A `BUSY` reply must not make the node skip its settings check, which only runs once a minute.
async fn busy_server_does_not_bypass_settings_check(adapter: Adapter) {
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
        let ping = || server.cmd::<()>(&["PING"]);
        let is_busy = || ping().is_err_and(|error| error.to_string().contains("BUSY"));
        while !is_busy() {
            thread::yield_now();
        }
        let result = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(acquire(&node))
        });
        let server_id = node.info().server_id();
        // Kill the script before asserting anything. Otherwise a failure would leave the other
        // thread waiting for it forever.
        server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
        let error = result.unwrap_err();
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Rejected, Delivery::NotSent)
        );
        assert!(error.to_string().contains("BUSY"), "{error}");
        assert!(server_id.is_none());
    });
    assert_eventually(TEST_TIMEOUT, || async {
        let error = acquire(&node).await.unwrap_err();
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        error.to_string().contains("may evict held locks")
    })
    .await;
    assert!(!exists(&server, "r"));
}

each_adapter!(loading_server_rejects_acquire);
async fn loading_server_rejects_acquire(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    assert_acquire_fails(&node, "LOADING", (FailureKind::Rejected, Delivery::NotSent)).await;
    assert!(node.info().server_id().is_none());
    load_quickly(&server);
    assert_eventually(TEST_TIMEOUT, || async { acquire(&node).await.is_ok() }).await;
    assert!(node.info().server_id().is_some());
}

/// Starts a TCP listener that passes each connection to `serve`, and returns its address.
fn spawn_listener(serve: impl Fn(TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        listener
            .incoming()
            .for_each(|stream| serve(stream.unwrap()))
    });
    address
}

async fn assert_connect_fails(adapter: Adapter, address: SocketAddr, kind: FailureKind) {
    assert_connect_fails_with_timeout(adapter, TEST_TIMEOUT, address, kind).await;
}

async fn assert_connect_fails_with_timeout(
    adapter: Adapter,
    timeout: Duration,
    address: SocketAddr,
    kind: FailureKind,
) {
    let node = adapter
        .open(&format!("redis://{address}"))
        .connect_timeout(timeout);
    let error = acquire(&node).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    // The node returns the same error without reconnecting.
    assert_eq!(acquire(&node).await.unwrap_err().kind(), kind);
}

each_adapter!(http_response_is_a_protocol_error);
async fn http_response_is_a_protocol_error(adapter: Adapter) {
    let address = spawn_listener(|mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
        // Closing the socket with unread data would reset the connection, possibly before the
        // client reads the response.
        let _ = stream.shutdown(Shutdown::Write);
        thread::spawn(move || stream.read_to_end(&mut Vec::new()));
    });
    assert_connect_fails(adapter, address, FailureKind::Protocol).await;
}

each_adapter!(connection_closed_on_accept_is_reported_as_unreachable);
async fn connection_closed_on_accept_is_reported_as_unreachable(adapter: Adapter) {
    assert_connect_fails(adapter, spawn_listener(drop), FailureKind::Unreachable).await;
}

each_adapter!(unresponsive_server_hits_connect_timeout);
async fn unresponsive_server_hits_connect_timeout(adapter: Adapter) {
    let address = spawn_listener(|stream| {
        let _ = (&stream).read_to_end(&mut Vec::new());
    });
    assert_connect_fails_with_timeout(
        adapter,
        Duration::from_millis(200),
        address,
        FailureKind::TimedOut,
    )
    .await;
}

each_adapter!(closed_ports_and_unknown_hosts_are_unreachable);
async fn closed_ports_and_unknown_hosts_are_unreachable(adapter: Adapter) {
    let mut server = Server::start_settled().unwrap();
    server.kill();
    assert_connect_fails(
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

each_adapter!(missing_auth_is_a_configuration_error_with_resp3);
async fn missing_auth_is_a_configuration_error_with_resp3(adapter: Adapter) {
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

each_adapter!(nonexistent_database_is_a_configuration_error);
async fn nonexistent_database_is_a_configuration_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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
