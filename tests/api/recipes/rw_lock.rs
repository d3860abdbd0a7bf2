//! Tests the read-write lock on in-memory nodes: mutual exclusion, starvation and the reader limit.

use redlocks::{Error, Guard, Redlock, recipes::RwLock};
use tokio::time::{Instant, sleep};

use super::process;
use crate::support::{MS, Nodes, SECOND};

async fn acquire_readers(lock: &RwLock, count: usize) -> Vec<Guard> {
    let mut guards = Vec::new();
    for _ in 0..count {
        guards.push(lock.read().await.unwrap());
    }
    guards
}

#[tokio::test(start_paused = true)]
async fn lock_admits_many_readers_or_one_writer() {
    let nodes = Nodes::new(3);
    let local = process(&nodes, "a").rw_lock("r");
    let remote = process(&nodes, "b").rw_lock("r");
    let read_guards = acquire_readers(&local, 16).await;
    let others = acquire_readers(&remote, 16).await;
    assert!(
        local.try_read().await.unwrap().is_none(),
        "the limit of 32 readers was exceeded"
    );
    drop(others);
    assert!(remote.try_write().await.unwrap().is_none());
    let error = remote.clone().timeout(100 * MS).write().await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    drop(read_guards);
    let write_guard = remote.write().await.unwrap();
    for lock in [&local, &remote] {
        assert!(lock.try_read().await.unwrap().is_none());
        assert!(lock.try_write().await.unwrap().is_none());
        assert!(
            lock.clone()
                .timeout(100 * MS)
                .read()
                .await
                .unwrap_err()
                .is_contended()
        );
    }
    sleep(5 * SECOND).await;
    assert!(write_guard.is_valid(), "the write lock was not renewed");
    write_guard.release().await;
    let start = Instant::now();
    drop((local.read().await.unwrap(), remote.read().await.unwrap()));
    assert!(start.elapsed() < 20 * MS, "{:?}", start.elapsed());
}

/// A writer gets its turn even though overlapping readers would otherwise never leave the lock
/// free.
#[tokio::test(start_paused = true)]
async fn readers_do_not_starve_writer() {
    let nodes = Nodes::new(3);
    let mut tasks = Vec::new();
    for index in 0..4 {
        let lock = process(&nodes, &format!("reader{index}")).rw_lock("r");
        tasks.push(tokio::spawn(async move {
            sleep(index * 25 * MS).await;
            loop {
                let guard = lock.read().await.unwrap();
                sleep(100 * MS).await;
                guard.release().await;
            }
        }));
    }
    sleep(SECOND).await;
    let writer = process(&nodes, "writer").rw_lock("r");
    for _ in 0..5 {
        let start = Instant::now();
        let guard = writer.write().await.unwrap();
        assert!(start.elapsed() < 150 * MS, "{:?}", start.elapsed());
        sleep(10 * MS).await;
        guard.release().await;
        sleep(200 * MS).await;
    }
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn writer_acquires_promptly_after_local_waiting_reader() {
    let nodes = Nodes::new(3);
    let local = process(&nodes, "a").rw_lock("r");
    let remote = process(&nodes, "b").rw_lock("r");
    let mut others = acquire_readers(&remote, 32).await;
    let start = Instant::now();
    let release = async {
        sleep(100 * MS).await;
        others.pop();
        sleep(20 * MS).await;
        others.clear();
    };
    let read = async {
        let _guard = local.read().await.unwrap();
        sleep(100 * MS).await;
    };
    let write = async {
        sleep(50 * MS).await;
        drop(local.write().await.unwrap());
    };
    futures::join!(release, read, write);
    assert!(start.elapsed() < 300 * MS, "{:?}", start.elapsed());
}

/// A reader gets its turn even though another writer is always waiting.
#[tokio::test(start_paused = true)]
async fn writers_do_not_starve_reader() {
    let nodes = Nodes::new(3);
    let write = |redlock: Redlock| {
        tokio::spawn(async move {
            loop {
                let guard = redlock.rw_lock("r").write().await.unwrap();
                sleep(50 * MS).await;
                guard.release().await;
            }
        })
    };
    let tasks: Vec<_> = (0..3)
        .map(|index| write(process(&nodes, &format!("writer{index}"))))
        .collect();
    sleep(SECOND).await;
    let reader = process(&nodes, "reader").rw_lock("r");
    for _ in 0..10 {
        let start = Instant::now();
        reader.read().await.unwrap().release().await;
        assert!(start.elapsed() < 2 * SECOND, "{:?}", start.elapsed());
        sleep(77 * MS).await;
    }
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn writers_in_one_process_do_not_starve_reader() {
    let nodes = Nodes::new(3);
    let local = process(&nodes, "a").rw_lock("r");
    let remote = process(&nodes, "b").rw_lock("r");
    for lock in [remote.clone(), remote.clone(), remote] {
        tokio::spawn(async move {
            loop {
                let _guard = lock.write().await.unwrap();
                sleep(50 * MS).await;
            }
        });
    }
    for _ in 0..10 {
        sleep(77 * MS).await;
        local
            .clone()
            .timeout(300 * MS)
            .read()
            .await
            .unwrap()
            .release()
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn write_requires_multi_lock_support() {
    let nodes = Nodes::new(3);
    nodes
        .memory(1)
        .disable(redlocks::node::Capability::MultiLock);
    let lock = process(&nodes, "a").rw_lock("r");
    let error = lock.write().await.unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert!(
        error
            .to_string()
            .contains("does not support multi-resource locks"),
        "{error}"
    );
    let error = process(&nodes, "a").rw_lock("").read().await.unwrap_err();
    assert_eq!(error.to_string(), "the resource name must not be empty");
}

#[tokio::test(start_paused = true)]
async fn too_many_readers_error_states_limit() {
    let nodes = Nodes::new(3);
    let lock = process(&nodes, "one").rw_lock("r").timeout(SECOND);
    let _readers = futures::future::try_join_all((0..32).map(|_| lock.read()))
        .await
        .unwrap();
    let error = lock.read().await.unwrap_err().to_string();
    assert!(error.ends_with("up to 32 readers"), "{error}");
}
