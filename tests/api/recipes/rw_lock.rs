use redlocks::{Error, Guard, Redlock, recipes::RwLock};
use tokio::time::{Instant, sleep};

use super::process;
use crate::support::{MS, Nodes, SECOND};

async fn readers(lock: &RwLock, count: usize) -> Vec<Guard> {
    let mut guards = Vec::new();
    for _ in 0..count {
        guards.push(lock.read().await.unwrap());
    }
    guards
}

#[tokio::test(start_paused = true)]
async fn there_are_many_readers_or_one_writer() {
    let nodes = Nodes::new(3);
    let here = process(&nodes, "a").rw_lock("r");
    let there = process(&nodes, "b").rw_lock("r");
    let reading = readers(&here, 16).await;
    let others = readers(&there, 16).await;
    assert!(
        here.try_read().await.unwrap().is_none(),
        "there are 32 readers"
    );
    drop(others);
    assert!(there.try_write().await.unwrap().is_none());
    let error = there.clone().timeout(100 * MS).write().await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    drop(reading);
    let writing = there.write().await.unwrap();
    for lock in [&here, &there] {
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
    assert!(writing.is_valid(), "it is renewed");
    writing.release().await;
    let start = Instant::now();
    drop((here.read().await.unwrap(), there.read().await.unwrap()));
    assert!(start.elapsed() < 20 * MS, "{:?}", start.elapsed());
}

/// Readers overlap all the time, so there is never a moment without one.
#[tokio::test(start_paused = true)]
async fn a_writer_does_not_wait_for_readers_that_came_later() {
    let nodes = Nodes::new(3);
    let mut tasks = Vec::new();
    for number in 0..4 {
        let lock = process(&nodes, &format!("reader{number}")).rw_lock("r");
        tasks.push(tokio::spawn(async move {
            sleep(number * 25 * MS).await;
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
async fn a_writer_follows_a_waiting_reader_of_its_process_at_once() {
    let nodes = Nodes::new(3);
    let here = process(&nodes, "a").rw_lock("r");
    let there = process(&nodes, "b").rw_lock("r");
    let mut others = readers(&there, 32).await;
    let start = Instant::now();
    let release = async {
        sleep(100 * MS).await;
        others.pop();
        sleep(20 * MS).await;
        others.clear();
    };
    let read = async {
        let _guard = here.read().await.unwrap();
        sleep(100 * MS).await;
    };
    let write = async {
        sleep(50 * MS).await;
        drop(here.write().await.unwrap());
    };
    futures::join!(release, read, write);
    assert!(start.elapsed() < 300 * MS, "{:?}", start.elapsed());
}

/// There is always another writer that waits.
#[tokio::test(start_paused = true)]
async fn a_reader_does_not_wait_for_all_later_writers() {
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
        .map(|number| write(process(&nodes, &format!("writer{number}"))))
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
async fn a_reader_gets_its_turn_between_the_writers_of_one_process() {
    let nodes = Nodes::new(3);
    let here = process(&nodes, "a").rw_lock("r");
    let there = process(&nodes, "b").rw_lock("r");
    for lock in [there.clone(), there.clone(), there] {
        tokio::spawn(async move {
            loop {
                let _guard = lock.write().await.unwrap();
                sleep(50 * MS).await;
            }
        });
    }
    for _ in 0..10 {
        sleep(77 * MS).await;
        here.clone()
            .timeout(300 * MS)
            .read()
            .await
            .unwrap()
            .release()
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn writing_needs_nodes_that_lock_several_resources() {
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
async fn the_error_of_the_33rd_reader_names_the_limit() {
    let nodes = Nodes::new(3);
    let lock = process(&nodes, "one").rw_lock("r").timeout(SECOND);
    let _readers = futures::future::try_join_all((0..32).map(|_| lock.read()))
        .await
        .unwrap();
    let error = lock.read().await.unwrap_err().to_string();
    assert!(error.ends_with("up to 32 readers"), "{error}");
}
