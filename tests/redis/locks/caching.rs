//! Verifies `get_or_compute` with many clients against real Redis servers.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use futures::{StreamExt, future::join_all};
use redlocks::{Redlock, cache::Cache};
use redlocks_tests::{FLUSH_TIMEOUT, server::Server};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS, count_keys, five_servers},
};

const CLIENTS: usize = 50;

/// A client with its own connections, standing in for a separate process.
struct Client {
    redlock: Redlock,
    cache: Arc<dyn Cache>,
    computed: Arc<AtomicUsize>,
}

impl Client {
    async fn get(&self) -> String {
        self.get_while(async { tokio::time::sleep(300 * MS).await })
            .await
    }

    /// Returns the value, awaiting `work` during the computation if this client computes it.
    async fn get_while(&self, work: impl Future<Output = ()>) -> String {
        let request = self
            .redlock
            .get_or_compute(&*self.cache, "rates", 600_000 * MS);
        let request = request.timeout(LONG).cache_timeout(LONG);
        let found = request.run(async || {
            let count = self.computed.fetch_add(1, Ordering::Relaxed) + 1;
            work.await;
            Ok::<_, String>(count.to_string())
        });
        found.await.unwrap()
    }
}

fn clients(libraries: Libraries, servers: &[Server]) -> (Vec<Client>, Arc<AtomicUsize>) {
    let computed = Arc::<AtomicUsize>::default();
    let client = |index| Client {
        redlock: libraries.redlock(servers),
        cache: libraries.cache(index, &servers[0].url()),
        computed: Arc::clone(&computed),
    };
    ((0..CLIENTS).map(client).collect(), computed)
}

also_with_mixed_libraries!(
    cache_miss_is_computed_once_across_fifty_clients,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn cache_miss_is_computed_once_across_fifty_clients(libraries: Libraries) {
    let servers = five_servers();
    let (clients, computed) = clients(libraries, &servers);
    // Connect the clients one at a time. On a loaded machine, connecting them concurrently takes
    // longer than the node timeout.
    for client in &clients {
        client.redlock.check().await.unwrap();
    }
    // Run two tasks per client.
    let all = join_all(clients.iter().chain(&clients).map(Client::get)).await;
    assert!(all.iter().all(|found| found == "1"), "{all:?}");
    assert_eq!(computed.load(Ordering::Relaxed), 1);

    for client in &clients {
        assert!(client.redlock.flush(FLUSH_TIMEOUT).await);
    }
    // Only the cached value remains.
    assert_eq!(count_keys(&servers), 1);
}

also_with_mixed_libraries!(value_is_returned_despite_quorum_loss_during_compute);
async fn value_is_returned_despite_quorum_loss_during_compute(libraries: Libraries) {
    let mut servers = five_servers();
    let (clients, _) = clients(libraries, &servers);
    let outage = async { servers[1..4].iter_mut().for_each(Server::kill) };
    let found = clients[0].get_while(outage).await;
    assert_eq!(found, "1");
    // A cache hit doesn't need the lock.
    assert_eq!(clients[1].get().await, "1");
}

also_with_mixed_libraries!(compute_lock_can_be_listed_and_reset);
/// The lock that guards a computation can be listed and reset, but cached values can't.
async fn compute_lock_can_be_listed_and_reset(libraries: Libraries) {
    let servers = five_servers();
    let (clients, _) = clients(libraries, &servers);
    let Client { redlock, cache, .. } = &clients[0];
    let other = redlock
        .get_or_compute(&**cache, "other", 600_000 * MS)
        .cache_timeout(LONG);
    other
        .run(async || Ok::<_, String>("1".to_owned()))
        .await
        .unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let mut listed = Vec::new();
    let mut removed = Vec::new();
    let reset = async {
        listed = redlock.list("").unwrap().collect().await;
        for prefix in ["redlocks:", "rates"] {
            removed.extend(redlock.reset_all(prefix).unwrap().collect::<Vec<_>>().await);
        }
    };
    let found = clients[0].get_while(reset).await;
    for entry in listed.iter().chain(&removed) {
        assert_eq!(
            entry.as_ref().unwrap().resource().as_str(),
            "rates#redlocks:compute"
        );
    }
    assert!(
        listed.len() >= 3 && removed.len() >= 3,
        "expected at least 3 of each, but listed {listed:?} and removed {removed:?}"
    );
    assert_eq!(found, "1");
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    // The second value is only cached if its computation did not notice the reset.
    assert!((1..=2).contains(&count_keys(&servers)));
}
