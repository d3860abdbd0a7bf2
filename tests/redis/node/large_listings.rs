//! Listing and resetting many locks through a `Redlock`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::StreamExt;
use redlock_core::{
    Capability, Cursor, KeyState, LockNode, LockPage, NodeError, NodeInfo, Redlock, Reply, Request,
    Resource, Token, async_trait,
};
use redlock_redis_rs::RedisNode;
use redlocks_tests::server::Servers;

use crate::common::{HOUR, PATIENCE, create_locks, open};

/// Counts pages and concurrent requests.
#[derive(Clone, Debug)]
struct Counted {
    node: RedisNode,
    pages: Arc<AtomicUsize>,
    longest: Arc<AtomicUsize>,
    calls: Arc<AtomicUsize>,
    most_calls: Arc<AtomicUsize>,
}

#[async_trait]
impl LockNode for Counted {
    fn label(&self) -> &str {
        self.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let now = self.calls.fetch_add(1, SeqCst) + 1;
        self.most_calls.fetch_max(now, SeqCst);
        let answer = self.node.call(request).await;
        self.calls.fetch_sub(1, SeqCst);
        answer
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.node.inspect(resource).await
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new().with(Capability::Admin)
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        self.pages.fetch_add(1, SeqCst);
        let page = self.node.list(prefix, from).await?;
        self.longest.fetch_max(page.locks.len(), SeqCst);
        Ok(page)
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.node.reset(resource).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redlock_lists_thousands_of_locks_with_bounded_memory() {
    list_with_bounded_memory(3_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_redlock_lists_a_hundred_thousand_locks_with_bounded_memory() {
    list_with_bounded_memory(100_000).await;
}

/// `locks` is the number of locks on each of the two nodes.
async fn list_with_bounded_memory(locks: usize) {
    let servers = Servers::start(2).unwrap();
    let mut nodes = Vec::new();
    for server in servers.iter() {
        create_locks(server, "job:", locks);
        server
            .cmd::<()>(&["SET", "other", "t", "PX", "3600000"])
            .unwrap();
        nodes.push(Counted {
            node: open(&server.url()),
            pages: Arc::default(),
            longest: Arc::default(),
            calls: Arc::default(),
            most_calls: Arc::default(),
        });
    }
    let redlock = Redlock::builder().nodes(nodes.clone());
    let redlock = redlock
        .ttl(Duration::from_millis(HOUR))
        .node_timeout(PATIENCE);
    let redlock = redlock.build().unwrap();

    let mut list = redlock.list("job:").unwrap();
    for _ in 0..10 {
        list.next().await.unwrap().unwrap();
    }
    // Pages are requested when they are needed.
    for node in &nodes {
        assert!(node.pages.load(SeqCst) <= 3, "{:?}", node.pages);
    }
    let mut listed = 10;
    while let Some(found) = list.next().await {
        let found = found.unwrap();
        let expected = found.resource().as_str().replace("job:", "t");
        assert_eq!(found.token().as_bytes(), expected.as_bytes());
        listed += 1;
    }
    // Some locks may be listed twice.
    assert!(
        (2 * locks..=2 * locks + locks / 10).contains(&listed),
        "{listed} were listed"
    );

    let mut removed = redlock.reset_all("job:").unwrap();
    let mut count = 0;
    while let Some(one) = removed.next().await {
        one.unwrap();
        count += 1;
    }
    assert_eq!(count, 2 * locks);
    for (node, server) in nodes.iter().zip(servers.iter()) {
        assert_eq!(server.keys().unwrap(), ["other"]);
        let (longest, most) = (node.longest.load(SeqCst), node.most_calls.load(SeqCst));
        assert!(
            longest < 500 && most <= 16,
            "{longest} in a page, {most} calls at once"
        );
        assert!(most > 1, "the requests are not concurrent");
    }
}
