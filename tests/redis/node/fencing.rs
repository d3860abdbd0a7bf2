//! Counters for fencing tokens.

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

fn count(vote: Vote) -> Fence {
    match vote {
        Vote::Granted { counter, .. } => counter.expect("the grant has no counter"),
        refused => panic!("{refused:?}"),
    }
}

fn micros() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_micros()).unwrap()
}

each_adapter!(the_first_fenced_grant_creates_the_counter_from_the_clock);
async fn the_first_fenced_grant_creates_the_counter_from_the_clock(adapter: Adapter) {
    let server = Server::start().unwrap();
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

    let before = micros();
    let first = count(acquire_fenced(&node, "fenced", Fence::default()).await).get();
    assert!((before..=micros() + 1).contains(&first), "{first}");
    assert_eq!(server.cmd::<u64>(&["GET", COUNTER]).unwrap(), first);
}

each_adapter!(a_fenced_acquire_is_one_command);
async fn a_fenced_acquire_is_one_command(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let theirs = count(acquire_fenced(&node, "theirs", Fence::default()).await);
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
        "the script was loaded when it was first needed"
    );
}

each_adapter!(after_the_last_count_no_lock_is_granted);
async fn after_the_last_count_no_lock_is_granted(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let last = Fence::MAX.get();
    server
        .cmd::<()>(&["SET", COUNTER, &(last - 3).to_string()])
        .unwrap();
    for holder in ["a", "b"] {
        let before = server.cmd::<u64>(&["GET", COUNTER]).unwrap();
        assert_eq!(
            count(acquire_fenced(&node, holder, Fence::default()).await).get(),
            before + 1
        );
        release(&node, holder).await;
    }
    assert_eq!(
        count(acquire_fenced(&node, "c", Fence::default()).await).get(),
        last
    );
    let raised = node
        .raise_fence(&resource("r"), &token("c"), Fence::MAX)
        .await
        .unwrap();
    assert_eq!(count(raised), Fence::MAX);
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
    assert_eq!(server.cmd::<u64>(&["GET", COUNTER]).unwrap(), last);
}

each_adapter!(a_counter_is_kept_for_its_retention);
async fn a_counter_is_kept_for_its_retention(adapter: Adapter) {
    let server = Server::start().unwrap();
    let week = 7 * 24 * 3600 * 1000;
    let by_default = adapter.node(&server);
    acquire_fenced(&by_default, "a", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, week + HOUR));
    release(&by_default, "a").await;
    let node = adapter
        .node(&server)
        .counter_retention(Duration::from_secs(1));
    acquire_fenced(&node, "b", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, HOUR + 1_000));
    // Even a refused request can extend how long the counter is kept.
    acquire_fenced(&by_default, "c", Fence::default()).await;
    assert!(has_ttl(&server, COUNTER, week));
}

each_adapter!(invalid_counters_and_locks_are_errors_and_stay);
async fn invalid_counters_and_locks_are_errors_and_stay(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let ask = async || {
        let hint = Fence::default();
        node.acquire_fenced(&name, &token("mine"), ttl(HOUR), hint)
            .await
            .unwrap_err()
    };
    for odd in ["", "x", "1e3", "-5", "0x10", "1.5", " 7"] {
        server.cmd::<()>(&["SET", COUNTER, odd]).unwrap();
        let error = ask().await;
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Rejected, Delivery::Refused)
        );
        assert_eq!(server.cmd::<String>(&["GET", COUNTER]).unwrap(), odd);
    }
    server.cmd::<()>(&["DEL", COUNTER]).unwrap();
    server.cmd::<()>(&["RPUSH", COUNTER, "1"]).unwrap();
    assert_eq!(ask().await.delivery(), Delivery::Refused);
    assert!(!exists(&server, "r"));
    server.cmd::<()>(&["DEL", COUNTER]).unwrap();
    server.cmd::<()>(&["RPUSH", "r", "mine"]).unwrap();
    assert_eq!(ask().await.delivery(), Delivery::Refused);
    assert!(!exists(&server, COUNTER));
}

each_adapter!(a_full_server_grants_no_fenced_lock);
async fn a_full_server_grants_no_fenced_lock(adapter: Adapter) {
    let server = Server::start().unwrap();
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

each_adapter!(fenced_locks_need_time_and_the_keys_of_counters);
async fn fenced_locks_need_time_and_the_keys_of_counters(adapter: Adapter) {
    let keys = ["~r", "~redlocks:fence*"];
    let allowed = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+time",
    ];
    let enough: Vec<_> = keys.into_iter().chain(allowed).collect();
    let without = |left_out: &str| {
        enough
            .iter()
            .copied()
            .filter(|rule| *rule != left_out)
            .collect::<Vec<_>>()
    };
    let server = Options::new()
        .user("full", "secret", enough.clone())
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
