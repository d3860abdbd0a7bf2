//! Verifies that names at the size limits work, and that locks beyond them can still be removed.

use futures::TryStreamExt;
use redlock_testkit::NodeExt;
use redlocks::node::{Resource, Token, Ttl};
use redlocks_tests::{backend::BackendKind, on_each_backend};

use crate::support::{HOUR, builder, open, redlock};

const MAX_NAME_BYTES: usize = 16 << 10;

on_each_backend!(longest_name_and_prefix_work);
async fn longest_name_and_prefix_work(kind: BackendKind) {
    let backend = kind.start();
    let name = &"n".repeat(MAX_NAME_BYTES);
    let client = builder().node(open(&backend.url())).key_prefix(name);
    let client = client.build().unwrap();

    let guard = client.lock(name).fenced().await.unwrap();
    assert!(client.is_locked(name).await.unwrap());
    assert!(guard.release().await.is_released());
    // A recipe's keys are longer than its name.
    let permit = client.semaphore(name, 2).acquire().await.unwrap();
    assert!(permit.release().await.is_released());
    let job = client.once(name, name, HOUR);
    assert_eq!(job.run(async |_| ()).await.unwrap(), Some(()));
    assert_eq!(job.run(async |_| ()).await.unwrap(), None);
}

// Record stores write each name separately, which takes too long for a set of this size.
on_each_backend!(#[ignore = "slow"] largest_sets_work, except: mysql, kubernetes);
async fn largest_sets_work(kind: BackendKind) {
    let backend = kind.start();
    let [holder, rival] = [(); 2].map(|()| redlock(&backend.url()));
    for (count, width) in [(5000, 209), (64, MAX_NAME_BYTES)] {
        let names: Vec<_> = (0..count).map(|index| format!("{index:0width$}")).collect();
        let guard = holder.lock_all(&names).ttl(HOUR).await.unwrap();
        let last = rival.lock(&names[count - 1]);
        assert!(last.try_acquire().await.unwrap().is_none());
        assert!(guard.release().await.is_released());
    }
}

on_each_backend!(existing_oversized_lock_can_be_listed_and_reset);
async fn existing_oversized_lock_can_be_listed_and_reset(kind: BackendKind) {
    let backend = kind.start();
    let node = open(&backend.url());
    let client = redlock(&backend.url());
    let name = Resource::new("n".repeat(4 * MAX_NAME_BYTES)).unwrap();
    let token = Token::from_random([1; Token::RANDOM_BYTES]);
    let ttl = Ttl::new(HOUR).unwrap();

    node.acquire(&name, &token, ttl).await.unwrap();
    let listed: Vec<_> = client.list("n").unwrap().try_collect().await.unwrap();
    assert!(listed.iter().map(|lock| lock.resource()).eq([&name]));
    assert!(client.is_locked(&name).await.unwrap());
    assert_eq!(client.reset(&name).await.unwrap().removed(), 1);

    node.acquire(&name, &token, ttl).await.unwrap();
    let removed: Vec<_> = client.reset_all("n").unwrap().try_collect().await.unwrap();
    assert_eq!(removed.len(), 1);
    assert!(!client.is_locked(&name).await.unwrap());
}
