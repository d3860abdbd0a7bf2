//! Verifies that locks keep working while a real Redis Cluster migrates slots between masters.

use std::time::Duration;

use futures::{FutureExt, StreamExt, TryFutureExt, future::join_all};
use redlock_testkit::NodeExt;
use redlocks::{
    Retry,
    fred::{
        FredNode,
        fred::prelude::{Builder, ClientLike, Config, KeysInterface},
    },
    node::{LockNode, Resource, Token, Vote},
};
use redlocks_tests::{
    Adapter,
    adapter::{TEST_TIMEOUT, with_test_timeouts},
    each_adapter,
    server::Cluster,
    timeouts::wait_until,
};
use tokio::time::{sleep, timeout};

use crate::{
    managed::support::{cluster_url, has_subscriber, hour, redlock},
    support::cluster::{grants_lock_on, name_on, partial_coverage_cluster},
};

/// A slot migration in progress.
struct Migration<'a> {
    cluster: &'a Cluster,
    slot: u16,
    source: usize,
    target: usize,
}

impl<'a> Migration<'a> {
    fn begin(cluster: &'a Cluster, name: &str) -> Self {
        let slot = cluster.slot(name).unwrap();
        let source = cluster.owner(slot).unwrap();
        let target = (source + 1) % cluster.len();
        cluster.begin_move(slot, target).unwrap();
        Self {
            cluster,
            slot,
            source,
            target,
        }
    }

    fn migrate_key(&self, key: &str) {
        let port = self.cluster[self.target].port().to_string();
        self.cluster[self.source]
            .cmd::<()>(&["MIGRATE", "127.0.0.1", &port, key, "0", "60000"])
            .unwrap();
    }

    /// Returns a resource in a slot that the target already owns.
    fn name_on_target(&self) -> Resource {
        let owner = |name: &str| {
            self.cluster
                .owner(self.cluster.slot(name).unwrap())
                .unwrap()
        };
        let mut names = (0..).map(|number| format!("other{number}"));
        Resource::new(names.find(|name| owner(name) == self.target).unwrap()).unwrap()
    }

    fn assign_to_target(self) {
        self.cluster.finish_move(self.slot, self.target).unwrap();
    }
}

each_adapter!(
    #[ignore = "cluster"]
    lock_and_waiters_survive_slow_migration,
    flavor = "multi_thread",
    worker_threads = 2
);
/// A lock and its waiters survive a migration that outlasts the TTL. The fenced waiter needs the
/// lock and its counter on the same master, so it gets `TRYAGAIN` throughout the migration.
async fn lock_and_waiters_survive_slow_migration(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let client = || redlock(adapter.open(&cluster_url(&cluster)));
    let guard = client().lock("r").fenced().await.unwrap();
    // This policy gives up on an outage within two seconds.
    let lock = || {
        client().lock("r").retry(
            Retry::fixed(Duration::from_millis(100))
                .attempts(10)
                .unwrap(),
        )
    };
    let fenced = tokio::spawn(lock().fenced().into_future().map_ok(drop));
    let plain = tokio::spawn(lock().into_future().map_ok(drop));
    wait_until("a waiter has subscribed", async || {
        cluster.iter().any(has_subscriber)
    })
    .await;

    let migration = Migration::begin(&cluster, "r");
    migration.migrate_key("r");
    sleep(Duration::from_secs(12)).await;
    assert!(
        guard.is_valid(),
        "the lock was not renewed past its 10 s TTL"
    );
    assert!(!fenced.is_finished() && !plain.is_finished());
    migration.assign_to_target();

    assert!(guard.release().await.is_released());
    for waiter in [fenced, plain] {
        timeout(TEST_TIMEOUT, waiter)
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }
}

each_adapter!(
    #[ignore = "cluster"]
    acquire_succeeds_during_slot_migration,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn acquire_succeeds_during_slot_migration(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let [first, second] = [(); 2].map(|()| redlock(adapter.open(&cluster_url(&cluster))));
    first.check().await.unwrap();
    let migration = Migration::begin(&cluster, "r");
    let guard = first.lock("r").try_acquire().await.unwrap().unwrap();
    assert_eq!(cluster[migration.target].keys().unwrap(), ["r"]);
    assert!(second.lock("r").try_acquire().await.unwrap().is_none());
    migration.assign_to_target();
    assert!(second.lock("r").try_acquire().await.unwrap().is_none());
    assert!(guard.release().await.is_released());
}

each_adapter!(
    #[ignore = "cluster"]
    migrated_lock_is_extended_while_target_is_under_load,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn migrated_lock_is_extended_while_target_is_under_load(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.open(&cluster_url(&cluster));
    let name = Resource::new("r").unwrap();
    let token = Token::from_bytes(&b"holder"[..]).unwrap();
    assert_eq!(
        node.acquire(&name, &token, hour()).await.unwrap(),
        Vote::granted()
    );
    let migration = Migration::begin(&cluster, "r");
    migration.migrate_key("r");
    let other = migration.name_on_target();
    let traffic = join_all((0..16).map(async |_| {
        loop {
            node.inspect(&other).await.unwrap();
        }
    }));
    let extensions = async {
        for _ in 0..20 {
            assert_eq!(
                node.extend(&name, &token, hour()).await.unwrap(),
                Vote::granted()
            );
        }
    };
    tokio::select! {
        () = extensions => {}
        _ = traffic => unreachable!(),
    }
}

each_adapter!(
    #[ignore = "cluster"]
    redirection_does_not_mix_up_replies,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn redirection_does_not_mix_up_replies(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.open(&cluster_url(&cluster));
    let redirected = async || {
        drop(
            node.inspect(&Resource::new("moving").unwrap())
                .await
                .unwrap(),
        )
    };
    assert_held_lock_is_refused(&cluster, &node, redirected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cluster"]
async fn redirection_on_application_fred_client_does_not_mix_up_replies() {
    let cluster = Cluster::start().unwrap();
    let config = Config::from_url(&cluster_url(&cluster)).unwrap();
    let client = Builder::from_config(config).build().unwrap();
    client.init().await.unwrap();
    // `fred` may never complete a command that was redirected.
    let limit = Duration::from_millis(200);
    let node = with_test_timeouts(FredNode::new(client.clone()).unwrap());
    let redirected = async || drop(timeout(limit, client.get::<Option<String>, _>("moving")).await);
    assert_held_lock_is_refused(&cluster, &node, redirected).await;
}

/// Asserts that acquiring a held lock is refused while other commands are being redirected to its
/// master.
async fn assert_held_lock_is_refused(
    cluster: &Cluster,
    node: &impl LockNode,
    redirected: impl AsyncFn(),
) {
    let migration = Migration::begin(cluster, "moving");
    let held = migration.name_on_target();
    let [holder, other] =
        ["holder", "other"].map(|token| Token::from_bytes(token.as_bytes()).unwrap());
    assert_eq!(
        node.acquire(&held, &holder, hour()).await.unwrap(),
        Vote::granted()
    );
    for _ in 0..10 {
        // The pause keeps the acquire in flight until the redirection arrives.
        cluster[migration.target]
            .cmd::<()>(&["CLIENT", "PAUSE", "50"])
            .unwrap();
        let (vote, ()) = tokio::join!(node.acquire(&held, &other, hour()), redirected());
        assert!(matches!(vote, Ok(Vote::Refused(_))), "{vote:?}");
    }
}

each_adapter!(moved_slot_is_not_mistaken_for_a_restart);
async fn moved_slot_is_not_mistaken_for_a_restart(adapter: Adapter) {
    let cluster = partial_coverage_cluster();
    let node = adapter.open(&cluster_url(&cluster));
    let moved = name_on(&cluster, 0);
    assert!(grants_lock_on(&node, &moved).await);
    cluster.move_slot(cluster.slot(&moved).unwrap(), 1).unwrap();
    let stayed = name_on(&cluster, 0);

    for name in [&stayed, &moved, &stayed, &moved] {
        // Each acquire then probes the master again.
        sleep(Duration::from_millis(500)).await;
        assert!(grants_lock_on(&node, name).await);
    }
    let restart = node.restarts().unwrap().next().now_or_never();
    assert_eq!(restart, None);
}
