//! Verifies, against in-memory nodes, that the API accepts common string types as names and that a
//! guard is usable through a shared reference.

use std::{borrow::Cow, sync::Arc, time::Duration};

use redlock_testkit::{Fault, RequestKind};
use redlocks::{Guard, Lock, Redlock, node::Ttl};
use tokio::time::sleep;

use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn any_string_type_names_a_lock() {
    fn generic(redlock: &Redlock, name: impl AsRef<str>) -> Lock {
        redlock.lock(name)
    }

    let redlock = Nodes::new(1).redlock();
    let guard = redlock.lock("a").await.unwrap();
    let names: &[&str] = &["a"];
    let shared: &Arc<str> = &Arc::from("a");
    let mut locks = vec![
        redlock.lock_all(names),
        redlock.lock(Cow::from("a")),
        redlock.lock(shared),
        redlock.lock(guard.resource()),
        generic(&redlock, String::from("a")),
    ];
    locks.extend(names.iter().map(|name| redlock.lock(name)));
    for lock in locks {
        assert!(lock.try_acquire().await.unwrap().is_none());
    }
}

/// Checks the signatures at compile time. Never called.
#[expect(dead_code)]
fn any_string_type_names_a_recipe(redlock: &Redlock, name: &&str, cow: Cow<str>, guard: &Guard) {
    drop(redlock.semaphore(name, 2));
    drop(redlock.semaphore(guard.resource(), 2));
    drop(redlock.leader(cow));
}

#[tokio::test(start_paused = true)]
async fn resource_is_comparable_to_str() {
    let guard = Nodes::new(1).redlock().lock("a").await.unwrap();
    assert_eq!(guard.resource(), "a");
    assert_ne!(guard.resource(), "b");
    assert_eq!(*guard.resource(), "a");
    assert_ne!(*guard.resource(), "b");
}

#[test]
fn ttl_converts_into_duration() {
    assert_eq!(Duration::from(Ttl::new(SECOND).unwrap()), SECOND);
}

#[tokio::test(start_paused = true)]
async fn guard_can_be_extended_inside_while_held() {
    let guard = Nodes::new(3).redlock().lock("a").fenced().await.unwrap();
    let work = async {
        for _ in 0..5 {
            sleep(SECOND / 2).await;
            guard.extend(SECOND).await.unwrap();
        }
    };
    guard.while_held(work).await.unwrap();
    assert!(guard.release().await.is_released());
}

#[tokio::test(start_paused = true)]
async fn longer_concurrent_extension_wins_in_either_order() {
    for delay in [Fault::DelayRequest(20 * MS), Fault::DelayReply(20 * MS)] {
        for (slow, fast) in [(2 * SECOND, 10 * SECOND), (10 * SECOND, 2 * SECOND)] {
            let nodes = Nodes::new(3);
            let redlock = nodes.redlock();
            let guard = redlock.lock("a").await.unwrap();
            for node in 0..3 {
                nodes.script(node, RequestKind::Extend, delay);
            }
            futures::try_join!(guard.extend(slow), guard.extend(fast)).unwrap();

            sleep(9 * SECOND).await;
            assert!(guard.is_valid() && guard.remaining() < SECOND);
            assert_eq!(nodes.count_keys(), 3);
            assert!(guard.release().await.is_released());
            nodes.assert_clean(&redlock).await;
        }
    }
}
