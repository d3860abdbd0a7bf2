//! Servers that may have lost locks.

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

use crate::support::{HOUR, exists, has_ttl, resource, token, ttl, until};

const EPOCH: &str = "redlocks:epoch";

/// A node with a quarantine that does not end during a test.
fn with_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    adapter
        .node(server)
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
        .unwrap()
}

/// A node with a quarantine of about two seconds.
fn with_short_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    adapter
        .node(server)
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(900) })
        .unwrap()
}

/// A node with a quarantine that has ended.
fn after_quarantine(adapter: Adapter, server: &Server) -> AnyNode {
    end_quarantine(server);
    with_quarantine(adapter, server)
}

/// Ends the quarantine by recording that the server has been running for a day.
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

async fn takes(node: &AnyNode, name: &str) -> Result<Vote, NodeError> {
    node.acquire(&resource(name), &token("mine"), ttl(HOUR))
        .await
}

fn is_quarantined(error: &NodeError) -> bool {
    let left = error.quarantine().unwrap_or_default();
    error.kind() == FailureKind::Quarantined && left > Duration::ZERO
}

/// Whether the quarantine has started within the last minute.
fn has_just_begun(error: &NodeError) -> bool {
    error.quarantine().unwrap() > Duration::from_millis(HOUR) - TEST_TIMEOUT
}

each_adapter!(a_reservation_cannot_be_claimed_in_quarantine);
async fn a_reservation_cannot_be_claimed_in_quarantine(adapter: Adapter) {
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

each_adapter!(a_new_server_is_in_quarantine);
async fn a_new_server_is_in_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_quarantine(adapter, &server);
    let error = takes(&node, "r").await.unwrap_err();
    assert!(is_quarantined(&error) && has_just_begun(&error), "{error}");
    assert_eq!(error.delivery(), Delivery::Refused);
    let name = resource("r");
    let mine = token("mine");
    let counted = node
        .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
        .await;
    assert!(is_quarantined(&counted.unwrap_err()));
    assert!(!exists(&server, "r"));
    // The quarantine is the same for all nodes.
    let left = with_quarantine(adapter, &server)
        .check()
        .await
        .unwrap_err()
        .quarantine()
        .unwrap();
    assert!(left <= error.quarantine().unwrap());
}

each_adapter!(a_server_votes_after_its_quarantine);
async fn a_server_votes_after_its_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_short_quarantine(adapter, &server);
    let other = with_short_quarantine(adapter, &server);
    let name = resource("r");
    let mine = token("mine");
    let start = Instant::now();
    let error = node.acquire(&name, &mine, ttl(900)).await.unwrap_err();
    assert!(is_quarantined(&error), "{error}");
    let left = error.quarantine().unwrap();
    until(TEST_TIMEOUT, async || {
        node.acquire(&name, &mine, ttl(900)).await.is_ok()
    })
    .await;
    // The clocks of the server and the client count whole milliseconds.
    let waited = start.elapsed();
    let reading = Duration::from_millis(5);
    assert!(
        waited + reading >= left && waited >= Duration::from_millis(900),
        "{waited:?} {left:?}"
    );
    until(TEST_TIMEOUT, async || other.check().await.is_ok()).await;
}

each_adapter!(a_restart_an_emptied_and_a_replaced_server_start_a_quarantine);
async fn a_restart_an_emptied_and_a_replaced_server_start_a_quarantine(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    assert!(
        takes(&after_quarantine(adapter, &server), "ended")
            .await
            .is_ok()
    );
    assert!(has_ttl(&server, "ended", HOUR));
    assert_eq!(
        server.cmd::<String>(&["GET", "ended"]).unwrap(),
        "mine",
        "the plain wire format"
    );

    let node = after_quarantine(adapter, &server);
    server.cmd::<()>(&["FLUSHALL"]).unwrap();
    assert!(is_quarantined(&takes(&node, "emptied").await.unwrap_err()));

    let node = after_quarantine(adapter, &server);
    let epoch: String = server.cmd(&["GET", EPOCH]).unwrap();
    let another = format!(
        "{}{}",
        if epoch.starts_with('0') { "1" } else { "0" },
        &epoch[1..]
    );
    server.cmd::<()>(&["SET", EPOCH, &another]).unwrap();
    let error = takes(&node, "promoted").await.unwrap_err();
    assert!(has_just_begun(&error), "{error}");

    let node = after_quarantine(adapter, &server);
    assert!(takes(&node, "before").await.is_ok());
    server.restart().unwrap();
    // The restart starts a quarantine for existing nodes and for new ones.
    until(TEST_TIMEOUT, || async {
        takes(&node, "r")
            .await
            .is_err_and(|error| error.kind() == FailureKind::Quarantined)
    })
    .await;
    assert!(is_quarantined(
        &takes(&with_quarantine(adapter, &server), "r")
            .await
            .unwrap_err()
    ));
    assert!(server.keys().unwrap().iter().all(|key| key == EPOCH));
}

each_adapter!(a_clock_that_was_set_back_starts_a_new_quarantine);
async fn a_clock_that_was_set_back_starts_a_new_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = after_quarantine(adapter, &server);
    let epoch: String = server.cmd(&["GET", EPOCH]).unwrap();
    let (id, since) = epoch.split_once(' ').unwrap();
    let later = since.parse::<u64>().unwrap() + 48 * 3_600_000_000;
    server
        .cmd::<()>(&["SET", EPOCH, &format!("{id} {later}")])
        .unwrap();
    assert!(is_quarantined(&takes(&node, "r").await.unwrap_err()));
}

each_adapter!(during_a_quarantine_locks_can_be_extended_and_released);
async fn during_a_quarantine_locks_can_be_extended_and_released(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = with_quarantine(adapter, &server);
    let name = resource("r");
    server
        .cmd::<()>(&["SET", "r", "theirs", "PX", "600000"])
        .unwrap();
    // Existing locks are reported.
    assert!(matches!(
        takes(&node, "r").await.unwrap(),
        Vote::Refused(Refusal::HeldByAnother {
            holder: Some(_),
            ..
        })
    ));
    server
        .cmd::<()>(&["SET", "r", "mine", "PX", "500000"])
        .unwrap();
    let error = takes(&node, "r").await.unwrap_err();
    assert!(is_quarantined(&error));
    assert_eq!(error.delivery(), Delivery::Unknown, "the key exists");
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

each_adapter!(a_ttl_longer_than_the_quarantine_is_rejected);
async fn a_ttl_longer_than_the_quarantine_is_rejected(adapter: Adapter) {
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

each_adapter!(fenced_locks_work_with_a_quarantine);
async fn fenced_locks_work_with_a_quarantine(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = after_quarantine(adapter, &server);
    let name = resource("r");
    let count = async |holder| match node
        .acquire_fenced(&name, &token(holder), ttl(HOUR), Fence::default())
        .await
        .unwrap()
    {
        Vote::Granted { counter, .. } => counter.unwrap().get(),
        other => panic!("{other:?}"),
    };
    let first = count("a").await;
    node.release(&name, &token("a")).await.unwrap();
    assert!(count("b").await > first);
}

each_adapter!(a_quarantine_needs_permission_for_info);
async fn a_quarantine_needs_permission_for_info(adapter: Adapter) {
    let rules = ["~*", "&*", "+@all", "-@dangerous"];
    let server = Options::new()
        .user("poor", "secret", rules)
        .start()
        .unwrap();
    end_quarantine(&server);
    let url = server.url_for("poor").unwrap();
    let node = adapter.open(&url);
    node.check().await.unwrap();
    assert!(takes(&node, "trusted").await.is_ok());
    let node = node
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
        .unwrap();
    for _ in 0..2 {
        let errors = [
            node.check().await.unwrap_err(),
            takes(&node, "r").await.unwrap_err(),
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
