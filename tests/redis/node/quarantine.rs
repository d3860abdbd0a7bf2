//! Verifies that the restart quarantine stops a real Redis server from granting locks while it may
//! have lost some that are still held.

use std::time::{Duration, Instant};

use redlock_core::{
    Delivery, FailureKind, Fence, LockNode, NodeError, Operation, Refusal, Request, RestartPolicy,
    Ticket, Vote,
};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, assert_eventually, exists, has_ttl, resource, token, ttl};

/// The key that stores the server's epoch: its run ID and the time its quarantine started.
const EPOCH: &str = "redlocks:epoch";

/// Returns a node whose quarantine outlasts the test.
fn with_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    adapter
        .node(server)
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
        .unwrap()
}

/// Returns a node whose quarantine lasts about two seconds.
fn with_short_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    adapter
        .node(server)
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(900) })
        .unwrap()
}

/// Returns a node whose quarantine has already elapsed.
fn after_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    end_quarantine(server);
    with_quarantine(adapter, server)
}

/// Ends the quarantine by backdating the server's epoch by a day.
fn end_quarantine(server: &Server) {
    let info: String = server.cmd(&["INFO", "server"]).unwrap();
    let id = info
        .lines()
        .find_map(|line| line.strip_prefix("run_id:"))
        .unwrap();
    let (seconds, _): (u64, u64) = server.cmd(&["TIME"]).unwrap();
    let epoch = format!("{id} {}", (seconds - 24 * 3600) * 1_000_000);
    server.cmd::<()>(&["SET", EPOCH, &epoch]).unwrap();
}

async fn try_acquire(node: &AnyNode, name: &str) -> Result<Vote, NodeError> {
    node.acquire(&resource(name), &token("mine"), ttl(HOUR))
        .await
}

fn is_quarantined(error: &NodeError) -> bool {
    let remaining = error.quarantine().unwrap_or_default();
    error.kind() == FailureKind::Quarantined && remaining > Duration::ZERO
}

/// Returns `true` if the quarantine started within the last minute.
fn started_recently(error: &NodeError) -> bool {
    error.quarantine().unwrap() > Duration::from_millis(HOUR) - TEST_TIMEOUT
}

each_adapter!(reservation_cannot_be_claimed_during_quarantine);
async fn reservation_cannot_be_claimed_during_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let ticket = Ticket::after(0, 0, Duration::from_secs(60));
    server
        .cmd::<()>(&["SET", "r", &ticket.to_value(), "PX", "3600000"])
        .unwrap();
    let acquire = Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    };
    let claim = Request::new(resource("r"), token("t"), acquire).with_ticket(ticket);
    let error = with_quarantine(adapter, &server)
        .call(&claim)
        .await
        .unwrap_err();
    assert!(is_quarantined(&error), "{error}");
    assert_eq!(
        after_quarantine(adapter, &server)
            .call(&claim)
            .await
            .unwrap()
            .vote,
        Vote::granted()
    );
}

each_adapter!(new_server_is_quarantined);
async fn new_server_is_quarantined(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_quarantine(adapter, &server);
    let error = try_acquire(&node, "r").await.unwrap_err();
    assert!(
        is_quarantined(&error) && started_recently(&error),
        "{error}"
    );
    assert_eq!(error.delivery(), Delivery::Refused);
    let name = resource("r");
    let mine = token("mine");
    let fenced = node
        .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
        .await;
    assert!(is_quarantined(&fenced.unwrap_err()));
    assert!(!exists(&server, "r"));
    // A second node sees the same quarantine instead of starting its own.
    let remaining = with_quarantine(adapter, &server)
        .check()
        .await
        .unwrap_err()
        .quarantine()
        .unwrap();
    assert!(remaining <= error.quarantine().unwrap());
}

each_adapter!(server_votes_after_quarantine_elapses);
async fn server_votes_after_quarantine_elapses(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_short_quarantine(adapter, &server);
    let other = with_short_quarantine(adapter, &server);
    let name = resource("r");
    let mine = token("mine");
    let start = Instant::now();
    let error = node.acquire(&name, &mine, ttl(900)).await.unwrap_err();
    assert!(is_quarantined(&error), "{error}");
    let remaining = error.quarantine().unwrap();
    assert_eventually(TEST_TIMEOUT, async || {
        node.acquire(&name, &mine, ttl(900)).await.is_ok()
    })
    .await;
    // Allow for rounding, since the server and the client both count whole milliseconds.
    let elapsed = start.elapsed();
    let tolerance = Duration::from_millis(5);
    assert!(
        elapsed + tolerance >= remaining && elapsed >= Duration::from_millis(900),
        "the quarantine ended too early: after {elapsed:?} of {remaining:?}"
    );
    assert_eventually(TEST_TIMEOUT, async || other.check().await.is_ok()).await;
}

each_adapter!(restart_flush_or_server_replacement_starts_quarantine);
async fn restart_flush_or_server_replacement_starts_quarantine(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    assert!(
        try_acquire(&after_quarantine(adapter, &server), "ended")
            .await
            .is_ok()
    );
    assert!(has_ttl(&server, "ended", HOUR));
    assert_eq!(
        server.cmd::<String>(&["GET", "ended"]).unwrap(),
        "mine",
        "the value should be the bare token"
    );

    let node = after_quarantine(adapter, &server);
    server.cmd::<()>(&["FLUSHALL"]).unwrap();
    assert!(is_quarantined(
        &try_acquire(&node, "emptied").await.unwrap_err()
    ));

    let node = after_quarantine(adapter, &server);
    let epoch: String = server.cmd(&["GET", EPOCH]).unwrap();
    // Change the run ID, as if the epoch had been replicated from another server.
    let other_epoch = format!(
        "{}{}",
        if epoch.starts_with('0') { "1" } else { "0" },
        &epoch[1..]
    );
    server.cmd::<()>(&["SET", EPOCH, &other_epoch]).unwrap();
    let error = try_acquire(&node, "promoted").await.unwrap_err();
    assert!(started_recently(&error), "{error}");

    let node = after_quarantine(adapter, &server);
    assert!(try_acquire(&node, "before").await.is_ok());
    server.restart().unwrap();
    // The quarantine applies to existing nodes as well as new ones.
    assert_eventually(TEST_TIMEOUT, || async {
        try_acquire(&node, "r")
            .await
            .is_err_and(|error| error.kind() == FailureKind::Quarantined)
    })
    .await;
    assert!(is_quarantined(
        &try_acquire(&with_quarantine(adapter, &server), "r")
            .await
            .unwrap_err()
    ));
    assert!(server.keys().unwrap().iter().all(|key| key == EPOCH));
}

each_adapter!(backward_clock_jump_restarts_quarantine);
async fn backward_clock_jump_restarts_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = after_quarantine(adapter, &server);
    let epoch: String = server.cmd(&["GET", EPOCH]).unwrap();
    let (id, since) = epoch.split_once(' ').unwrap();
    // Move the epoch into the future, as if the clock had jumped backward.
    let later = since.parse::<u64>().unwrap() + 48 * 3_600_000_000;
    server
        .cmd::<()>(&["SET", EPOCH, &format!("{id} {later}")])
        .unwrap();
    assert!(is_quarantined(&try_acquire(&node, "r").await.unwrap_err()));
}

each_adapter!(extend_and_release_work_during_quarantine);
async fn extend_and_release_work_during_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_quarantine(adapter, &server);
    let name = resource("r");
    server
        .cmd::<()>(&["SET", "r", "theirs", "PX", "600000"])
        .unwrap();
    // A quarantined server still reports existing holders.
    assert!(matches!(
        try_acquire(&node, "r").await.unwrap(),
        Vote::Refused(Refusal::HeldByAnother {
            holder: Some(_),
            ..
        })
    ));
    server
        .cmd::<()>(&["SET", "r", "mine", "PX", "500000"])
        .unwrap();
    let error = try_acquire(&node, "r").await.unwrap_err();
    assert!(is_quarantined(&error));
    assert_eq!(
        error.delivery(),
        Delivery::Unknown,
        "delivery should be unknown when the key already holds our token"
    );
    server
        .cmd::<()>(&["SET", "r", "mine", "PX", "600000"])
        .unwrap();
    assert_eq!(
        node.extend(&name, &token("mine"), ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(
        node.release(&name, &token("mine")).await.unwrap(),
        Vote::granted()
    );
}

each_adapter!(ttl_above_quarantine_max_is_rejected);
async fn ttl_above_quarantine_max_is_rejected(adapter: Adapter) {
    let server = Server::start().unwrap();
    end_quarantine(&server);
    let node = with_short_quarantine(adapter, &server);
    let name = resource("r");
    let mine = token("mine");
    let long = ttl(901);
    node.check().await.unwrap();
    let scripts = server.calls("evalsha").unwrap() + server.calls("eval").unwrap();
    for error in [
        node.acquire(&name, &mine, long).await.unwrap_err(),
        node.extend(&name, &mine, long).await.unwrap_err(),
        node.acquire_fenced(&name, &mine, long, Fence::default())
            .await
            .unwrap_err(),
    ] {
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Misconfigured, Delivery::NotSent)
        );
        assert!(
            error
                .to_string()
                .contains("901ms exceeds the restart quarantine's maximum of 900ms"),
            "{error}"
        );
    }
    assert_eq!(
        server.calls("evalsha").unwrap() + server.calls("eval").unwrap(),
        scripts
    );
    assert!(node.acquire(&name, &mine, ttl(900)).await.is_ok());
}

each_adapter!(fencing_works_after_quarantine);
async fn fencing_works_after_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = after_quarantine(adapter, &server);
    let name = resource("r");
    let acquire_fence = async |holder| match node
        .acquire_fenced(&name, &token(holder), ttl(HOUR), Fence::default())
        .await
        .unwrap()
    {
        Vote::Granted { counter, .. } => counter.unwrap().get(),
        other => panic!("{other:?}"),
    };
    let first = acquire_fence("a").await;
    node.release(&name, &token("a")).await.unwrap();
    assert!(acquire_fence("b").await > first);
}

each_adapter!(quarantine_requires_acl_permission_for_info);
async fn quarantine_requires_acl_permission_for_info(adapter: Adapter) {
    let rules = ["~*", "&*", "+@all", "-@dangerous"];
    let server = Options::new()
        .user("poor", "secret", rules)
        .start()
        .unwrap();
    end_quarantine(&server);
    let url = server.url_for("poor").unwrap();
    let node = adapter.open(&url).allow_eviction();
    node.check().await.unwrap();
    assert!(try_acquire(&node, "trusted").await.is_ok());
    let node = node
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
        .unwrap();
    for _ in 0..2 {
        let errors = [
            node.check().await.unwrap_err(),
            try_acquire(&node, "r").await.unwrap_err(),
            node.acquire_fenced(&resource("r"), &token("mine"), ttl(HOUR), Fence::default())
                .await
                .unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), FailureKind::Unsupported, "{error}");
            assert_eq!(error.delivery(), Delivery::Refused, "{error}");
            assert!(error.to_string().contains("requires INFO"), "{error}");
        }
    }
    assert!(!exists(&server, "r"));
}
