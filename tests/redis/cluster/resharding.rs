//! Slots that move between the masters of a cluster.

use std::time::Duration;

use futures::{TryFutureExt, future::join_all};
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
};
use tokio::time::{sleep, timeout};

use crate::managed::support::{cluster_url, has_subscriber, hour, redlock, until};

/// The slot of a name, and the masters that it moves between.
struct Move<'a> {
    cluster: &'a Cluster,
    slot: u16,
    source: usize,
    target: usize,
}

impl<'a> Move<'a> {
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

    fn key(&self, key: &str) {
        let port = self.cluster[self.target].port().to_string();
        self.cluster[self.source]
            .cmd::<()>(&["MIGRATE", "127.0.0.1", &port, key, "0", "60000"])
            .unwrap();
    }

    /// The name of a resource in another slot of the target.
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
    a_lock_and_its_waiter_survive_a_slow_migration,
    flavor = "multi_thread",
    worker_threads = 2
);
/// The fenced waiter needs the lock and its counter on one master, so it gets `TRYAGAIN` all the
/// time.
async fn a_lock_and_its_waiter_survive_a_slow_migration(adapter: Adapter) {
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
    until("a waiter has subscribed", async || {
        cluster.iter().any(has_subscriber)
    })
    .await;

    let moving = Move::begin(&cluster, "r");
    moving.key("r");
    sleep(Duration::from_secs(12)).await;
    assert!(guard.is_valid(), "the TTL is ten seconds");
    assert!(!fenced.is_finished() && !plain.is_finished());
    moving.assign_to_target();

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
    a_free_resource_can_be_locked_while_its_slot_moves,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_free_resource_can_be_locked_while_its_slot_moves(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let [first, second] = [(); 2].map(|()| redlock(adapter.open(&cluster_url(&cluster))));
    first.check().await.unwrap();
    let moving = Move::begin(&cluster, "r");
    let guard = first.lock("r").try_acquire().await.unwrap().unwrap();
    assert_eq!(cluster[moving.target].keys().unwrap(), ["r"]);
    assert!(second.lock("r").try_acquire().await.unwrap().is_none());
    moving.assign_to_target();
    assert!(second.lock("r").try_acquire().await.unwrap().is_none());
    assert!(guard.release().await.is_released());
}

each_adapter!(
    #[ignore = "cluster"]
    a_moved_lock_is_extended_while_its_new_master_is_busy,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_moved_lock_is_extended_while_its_new_master_is_busy(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let node = adapter.open(&cluster_url(&cluster));
    let name = Resource::new("r").unwrap();
    let token = Token::from_bytes(&b"holder"[..]).unwrap();
    assert_eq!(
        node.acquire(&name, &token, hour()).await.unwrap(),
        Vote::granted()
    );
    let moving = Move::begin(&cluster, "r");
    moving.key("r");
    let other = moving.name_on_target();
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
    a_redirection_does_not_change_the_reply_to_another_command,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_redirection_does_not_change_the_reply_to_another_command(adapter: Adapter) {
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
async fn a_redirection_on_the_program_s_fred_client_does_not_change_the_reply_to_a_lock() {
    let cluster = Cluster::start().unwrap();
    let config = Config::from_url(&cluster_url(&cluster)).unwrap();
    let client = Builder::from_config(config).build().unwrap();
    client.init().await.unwrap();
    // `fred` may never answer a command that it has redirected.
    let limit = Duration::from_millis(200);
    let node = with_test_timeouts(FredNode::new(client.clone()).unwrap());
    let redirected = async || drop(timeout(limit, client.get::<Option<String>, _>("moving")).await);
    assert_held_lock_is_refused(&cluster, &node, redirected).await;
}

/// Asks for a held lock, while other commands are redirected to the master that has it.
async fn assert_held_lock_is_refused(
    cluster: &Cluster,
    node: &impl LockNode,
    redirected: impl AsyncFn(),
) {
    let moving = Move::begin(cluster, "moving");
    let held = moving.name_on_target();
    let [holder, other] =
        ["holder", "other"].map(|token| Token::from_bytes(token.as_bytes()).unwrap());
    assert_eq!(
        node.acquire(&held, &holder, hour()).await.unwrap(),
        Vote::granted()
    );
    for _ in 0..10 {
        // The pause keeps the acquire unanswered until the redirection has arrived.
        cluster[moving.target]
            .cmd::<()>(&["CLIENT", "PAUSE", "50"])
            .unwrap();
        let (vote, ()) = tokio::join!(node.acquire(&held, &other, hour()), redirected());
        assert!(matches!(vote, Ok(Vote::Refused(_))), "{vote:?}");
    }
}
