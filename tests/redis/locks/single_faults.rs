//! A fault of one node of five does not delay locks.

use std::time::Instant;

use futures::future::join_all;
use redlocks_tests::{
    FLUSH_TIMEOUT,
    server::{Direction, Flow, Proxy, Server},
};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{NODE_TIMEOUT, count_keys, five},
};

/// Breaks the first server or the connection to it.
type Fault = fn(&Server, &Proxy);

also_with_mixed_libraries!(
    a_fault_of_one_node_does_not_delay_locks,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_fault_of_one_node_does_not_delay_locks(libraries: Libraries) {
    let faults: [(&str, Fault); 8] = [
        ("hung", |server, _| server.stop()),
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
        let servers = five();
        let proxy = Proxy::start(&servers[0]).unwrap();
        let urls = servers[1..].iter().map(Server::url).chain([proxy.url()]);
        let redlock = libraries.open(urls);
        redlock.lock("r").await.unwrap().release().await;
        // Waits until the slower nodes are connected, too.
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        fault(&servers[0], &proxy);
        let pair = async |round| {
            // Each round has its own name, because a slow node may still store the previous key.
            let lock = redlock.lock(format!("{name} {round}"));
            let start = Instant::now();
            lock.try_acquire().await.unwrap().unwrap().release().await;
            assert!(
                start.elapsed() < NODE_TIMEOUT,
                "{name}: {:?}",
                start.elapsed()
            );
        };
        // Concurrent requests share scripts.
        join_all((20..100).map(pair)).await;
        for round in 0..20 {
            pair(round).await;
        }
        servers[0].resume();
        servers[0].promote().unwrap();
        servers[0].free_memory().unwrap();
        proxy.heal().unwrap();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(count_keys(&servers), 0, "{name}");
    }
}
