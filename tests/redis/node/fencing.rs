//! Verifies the counters behind fencing tokens on a real Redis server.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlock_core::{Delivery, FailureKind, Fence, Refusal, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, exists, has_ttl, resource, token, ttl};

const COUNTER: &str = "redlocks:fence:{r}";

async fn acquire_fenced(node: &AnyNode, holder: &str, hint: Fence) -> Vote {
    node.acquire_fenced(&resource("r"), &token(holder), ttl(HOUR), hint)
        .await
        .unwrap()
}

async fn release(node: &AnyNode, holder: &str) {
    assert_eq!(
        node.release(&resource("r"), &token(holder)).await.unwrap(),
        Vote::granted()
    );
}

fn granted_fence(vote: Vote) -> Fence {
    match vote {
        Vote::Granted { counter, .. } => counter.expect("the grant has no counter"),
        refused => panic!("{refused:?}"),
    }
}

fn now_micros() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_micros()).unwrap()
}

each_adapter!(first_fenced_grant_seeds_counter_from_clock);
async fn first_fenced_grant_seeds_counter_from_clock(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let plain = token("plain");
    let raised = node.raise_fence(&name, &plain, Fence::new(7)).await;
    assert_eq!(raised.unwrap(), Vote::not_held());
    assert!(!exists(&server, COUNTER));

    node.acquire(&name, &plain, ttl(HOUR)).await.unwrap();
    let vote = acquire_fenced(&node, "fenced", Fence::default()).await;
    let Vote::Refused(Refusal::HeldByAnother {
        holder, counter, ..
    }) = vote
    else {
        panic!("{vote:?}")
    };
    assert_eq!((holder, counter), (Some(plain.fingerprint()), None));
    release(&node, "plain").await;

    let before = now_micros();
    let first = granted_fence(acquire_fenced(&node, "fenced", Fence::default()).await).get();
    assert!((before..=now_micros() + 1).contains(&first), "{first}");
    assert_eq!(server.cmd::<u64>(&["GET", COUNTER]).unwrap(), first);
}

each_adapter!(fenced_acquire_is_one_command);
async fn fenced_acquire_is_one_command(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let theirs = granted_fence(acquire_fenced(&node, "theirs", Fence::default()).await);
    let loaded = server.calls("eval").unwrap();
    let scripts = || server.calls("evalsha").unwrap();
    let before = scripts();
    match acquire_fenced(&node, "mine", Fence::default()).await {
        Vote::Refused(Refusal::HeldByAnother {
            remaining,
            holder,
            counter,
            ..
        }) => {
            let remaining = remaining.unwrap();
            let hour = Duration::from_millis(HOUR);
            assert!(
                (hour - TEST_TIMEOUT..=hour).contains(&remaining),
                "{remaining:?}"
            );
            assert_eq!(holder, Some(token("theirs").fingerprint()));
            assert_eq!(counter, Some(theirs));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(scripts(), before + 1);
    release(&node, "theirs").await;
    let before = scripts();
    acquire_fenced(&node, "mine", Fence::default()).await;
    assert_eq!(scripts(), before + 1);
    assert_eq!(
        server.calls("eval").unwrap(),
        loaded,
        "the script should only be loaded on first use"
    );
}

each_adapter!(exhausted_fencing_counter_rejects_acquire);
async fn exhausted_fencing_counter_rejects_acquire(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let max = Fence::MAX.get();
    server
        .cmd::<()>(&["SET", COUNTER, &(max - 3).to_string()])
        .unwrap();
    for holder in ["a", "b"] {
        let before = server.cmd::<u64>(&["GET", COUNTER]).unwrap();
        assert_eq!(
            granted_fence(acquire_fenced(&node, holder, Fence::default()).await).get(),
            before + 1
        );
        release(&node, holder).await;
    }
    assert_eq!(
        granted_fence(acquire_fenced(&node, "c", Fence::default()).await).get(),
        max
    );
    let raised = node
        .raise_fence(&resource("r"), &token("c"), Fence::MAX)
        .await
        .unwrap();
    assert_eq!(granted_fence(raised), Fence::MAX);
    release(&node, "c").await;
    let name = resource("r");
    let error = node
        .acquire_fenced(&name, &token("d"), ttl(HOUR), Fence::default())
        .await;
    let error = error.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected);
    assert_eq!(error.delivery(), Delivery::Refused);
    assert!(error.to_string().contains("reached its maximum"), "{error}");
    assert!(!exists(&server, "r"));
    assert_eq!(server.cmd::<u64>(&["GET", COUNTER]).unwrap(), max);
}

each_adapter!(fencing_counter_ttl_includes_retention_period);
async fn fencing_counter_ttl_includes_retention_period(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let week = 7 * 24 * 3600 * 1000;
    let default_node = adapter.node(&server);
    acquire_fenced(&default_node, "a", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, week + HOUR));
    release(&default_node, "a").await;
    let node = adapter
        .node(&server)
        .counter_retention(Duration::from_secs(1));
    acquire_fenced(&node, "b", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, HOUR + 1_000));
    // Even a refused request can extend how long the counter is kept.
    acquire_fenced(&default_node, "c", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, week));
}

each_adapter!(malformed_counter_or_lock_is_rejected_without_writes);
async fn malformed_counter_or_lock_is_rejected_without_writes(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let acquire_error = async || {
        let hint = Fence::default();
        node.acquire_fenced(&name, &token("mine"), ttl(HOUR), hint)
            .await
            .unwrap_err()
    };
    for malformed in ["", "x", "1e3", "-5", "0x10", "1.5", " 7"] {
        server.cmd::<()>(&["SET", COUNTER, malformed]).unwrap();
        let error = acquire_error().await;
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Rejected, Delivery::Refused)
        );
        assert_eq!(server.cmd::<String>(&["GET", COUNTER]).unwrap(), malformed);
    }
    server.cmd::<()>(&["DEL", COUNTER]).unwrap();
    server.cmd::<()>(&["RPUSH", COUNTER, "1"]).unwrap();
    assert_eq!(acquire_error().await.delivery(), Delivery::Refused);
    assert!(!exists(&server, "r"));
    server.cmd::<()>(&["DEL", COUNTER]).unwrap();
    server.cmd::<()>(&["RPUSH", "r", "mine"]).unwrap();
    assert_eq!(acquire_error().await.delivery(), Delivery::Refused);
    assert!(!exists(&server, COUNTER));
}

each_adapter!(fenced_acquire_fails_when_out_of_memory);
async fn fenced_acquire_fails_when_out_of_memory(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    acquire_fenced(&node, "a", Fence::default()).await;
    server.fill_memory().unwrap();
    let name = resource("other");
    let error = node
        .acquire_fenced(&name, &token("b"), ttl(HOUR), Fence::default())
        .await;
    let error = error.unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Rejected, Delivery::Refused)
    );
    assert!(!exists(&server, "other"));
    release(&node, "a").await;
}

each_adapter!(fencing_requires_acl_for_time_and_counter_keys);
async fn fencing_requires_acl_for_time_and_counter_keys(adapter: Adapter) {
    let keys = ["~r", "~redlocks:fence*"];
    let allowed = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info", "+time",
    ];
    let required: Vec<_> = keys.into_iter().chain(allowed).collect();
    let without = |omitted: &str| {
        required
            .iter()
            .copied()
            .filter(|rule| *rule != omitted)
            .collect::<Vec<_>>()
    };
    let server = Options::new()
        .user("full", "secret", required.clone())
        .user("timeless", "secret", without("+time"))
        .user("keyless", "secret", without("~redlocks:fence*"))
        .start()
        .unwrap();
    let url = |name| server.url_for(name).unwrap();
    let node = adapter.open(&url("full"));
    acquire_fenced(&node, "a", Fence::default()).await;
    release(&node, "a").await;
    for name in ["timeless", "keyless"] {
        let node = adapter.open(&url(name));
        let error = node
            .acquire_fenced(&resource("r"), &token("a"), ttl(HOUR), Fence::default())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert_eq!(error.delivery(), Delivery::Refused, "{error}");
        assert!(!exists(&server, "r"));
    }
}
