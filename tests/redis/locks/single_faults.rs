//! Verifies that one faulty node out of five doesn't delay locking, using real Redis servers with
//! one behind a proxy.

use std::time::Instant;

use futures::future::join_all;
use redlocks_tests::{
    FLUSH_TIMEOUT,
    server::{Direction, Flow, Proxy, Server},
};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{NODE_TIMEOUT, count_keys, five_servers},
};

/// Breaks the first server or the connection to it.
type Fault = fn(&Server, &Proxy);

also_with_mixed_libraries!(
    single_node_fault_does_not_delay_locks,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn single_node_fault_does_not_delay_locks(libraries: Libraries) {
    let faults: [(&str, Fault); 8] = [
        ("hung", |server, _| server.suspend()),
        ("replica", |server, _| server.make_read_only().unwrap()),
        ("no memory", |server, _| server.fill_memory().unwrap()),
        ("refused", |_, proxy| {
            proxy.refuse();
            proxy.cut();
        }),
        ("cut in a reply", |_, proxy| {
            proxy.set(Direction::Replies, Flow::CutAfter(1))
        }),
        ("replies lost", |_, proxy| {
            proxy.set(Direction::Replies, Flow::Drop)
        }),
        ("requests lost", |_, proxy| {
            proxy.set(Direction::Requests, Flow::Drop)
        }),
        ("slow", |_, proxy| proxy.set(Direction::Replies, Flow::Hold)),
    ];
    for (name, fault) in faults {
        let servers = five_servers();
        let proxy = Proxy::start(&servers[0]).unwrap();
        let urls = servers[1..].iter().map(Server::url).chain([proxy.url()]);
        let redlock = libraries.open(urls);
        redlock.lock("r").await.unwrap().release().await;
        // Wait for the slower nodes to connect too.
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        fault(&servers[0], &proxy);
        let lock_cycle = async |round| {
            // Use a fresh name, because a slow node may still have the previous round's key.
            let lock = redlock.lock(format!("{name} {round}"));
            let start = Instant::now();
            lock.try_acquire().await.unwrap().unwrap().release().await;
            assert!(
                start.elapsed() < NODE_TIMEOUT,
                "{name}: {:?}",
                start.elapsed()
            );
        };
        // Concurrent requests are batched into shared script calls.
        join_all((20..100).map(lock_cycle)).await;
        for round in 0..20 {
            lock_cycle(round).await;
        }
        servers[0].resume();
        servers[0].promote().unwrap();
        servers[0].free_memory().unwrap();
        proxy.heal().unwrap();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(count_keys(&servers), 0, "{name}");
    }
}
