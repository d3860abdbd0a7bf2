//! Verifies that listing and resetting thousands of locks neither blocks a real Redis server nor
//! buffers all the results in the client.

use std::{
    collections::BTreeMap,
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
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Server, Servers},
};

use crate::support::{HOUR, create_locks, list_locks, resource, token};

/// Returns how many times the server has run each command since the last call, including from
/// scripts.
///
/// Unlike timings, these counts don't depend on machine load.
fn take_command_counts(server: &Server) -> BTreeMap<String, u64> {
    let info: String = server.cmd(&["INFO", "commandstats"]).unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    let count = |line: &str| {
        let (command, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        Some((command.to_owned(), rest.split(',').next()?.parse().ok()?))
    };
    info.lines().filter_map(count).collect()
}

/// Returns `true` if at most `limit` commands ran and none was `KEYS`, whose cost grows with the
/// keyspace.
fn is_bounded(commands: &BTreeMap<String, u64>, limit: u64) -> bool {
    !commands.contains_key("keys") && commands.values().sum::<u64>() <= limit
}

each_adapter!(
    #[ignore = "slow"]
    listing_thousands_of_locks_does_not_block_the_server,
    flavor = "multi_thread"
);
async fn listing_thousands_of_locks_does_not_block_the_server(adapter: Adapter) {
    assert_listing_does_not_block(adapter, 20_000).await;
}

each_adapter!(
    #[ignore = "slow"]
    exhaustive_listing_a_hundred_thousand_locks_does_not_block_the_server,
    flavor = "multi_thread"
);
async fn exhaustive_listing_a_hundred_thousand_locks_does_not_block_the_server(adapter: Adapter) {
    assert_listing_does_not_block(adapter, 100_000).await;
}

async fn assert_listing_does_not_block(adapter: Adapter, locks: usize) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    create_locks(&server, "job:", locks);
    create_locks(&server, "other:", 20_000);
    assert!(
        !is_bounded(&take_command_counts(&server), 1000),
        "commands run by scripts should be counted"
    );
    server.cmd::<()>(&["KEYS", "none"]).unwrap();
    assert!(
        !is_bounded(&take_command_counts(&server), 1000),
        "`KEYS` should count as unbounded"
    );

    let mut found = BTreeMap::new();
    let mut cursor = None;
    let mut pages = 0;
    loop {
        let page = node.list("job:", cursor.as_ref()).await.unwrap();
        let commands = take_command_counts(&server);
        assert!(is_bounded(&commands, 1000), "page {pages}: {commands:?}");
        assert_eq!(commands.get("scan"), Some(&1), "page {pages}");
        pages += 1;
        assert!(
            page.locks.len() < 500,
            "{} locks in one page",
            page.locks.len()
        );
        found.extend(
            page.locks
                .into_iter()
                .map(|held| (held.resource, held.token)),
        );
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    assert_eq!(found.len(), locks);
    assert_eq!(found[&resource("job:77")], Some(token("t77")));
    assert!(
        pages >= (locks + 20_000) / 500,
        "only {pages} pages, so each one scanned too many keys"
    );

    for (name, token) in found.iter().take(200) {
        assert_eq!(node.reset(name).await.unwrap(), *token);
        let commands = take_command_counts(&server);
        assert!(
            is_bounded(&commands, 30) && !commands.contains_key("scan"),
            "{commands:?}"
        );
    }
    assert_eq!(list_locks(&node, "job:").await.len(), locks - 200);
}

/// A node wrapper that tracks page counts, page sizes and peak concurrency.
#[derive(Clone, Debug)]
struct CountingNode {
    node: AnyNode,
    pages: Arc<AtomicUsize>,
    max_page_len: Arc<AtomicUsize>,
    in_flight: Arc<AtomicUsize>,
    max_in_flight: Arc<AtomicUsize>,
}

#[async_trait]
impl LockNode for CountingNode {
    fn label(&self) -> &str {
        self.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let in_flight = self.in_flight.fetch_add(1, SeqCst) + 1;
        self.max_in_flight.fetch_max(in_flight, SeqCst);
        let reply = self.node.call(request).await;
        self.in_flight.fetch_sub(1, SeqCst);
        reply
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
        self.max_page_len.fetch_max(page.locks.len(), SeqCst);
        Ok(page)
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.node.reset(resource).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redlock_lists_thousands_of_locks_with_bounded_memory() {
    assert_listing_memory_is_bounded(3_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn exhaustive_redlock_lists_a_hundred_thousand_locks_with_bounded_memory() {
    assert_listing_memory_is_bounded(100_000).await;
}

/// Lists and resets `locks` locks on each of two nodes, asserting that page size and concurrency
/// stay bounded.
async fn assert_listing_memory_is_bounded(locks: usize) {
    let servers = Servers::start(2).unwrap();
    let mut nodes = Vec::new();
    for server in servers.iter() {
        create_locks(server, "job:", locks);
        server
            .cmd::<()>(&["SET", "other", "t", "PX", "3600000"])
            .unwrap();
        nodes.push(CountingNode {
            node: Adapter::REDIS_RS.open(&server.url()),
            pages: Arc::default(),
            max_page_len: Arc::default(),
            in_flight: Arc::default(),
            max_in_flight: Arc::default(),
        });
    }
    let redlock = Redlock::builder().nodes(nodes.clone());
    let redlock = redlock
        .ttl(Duration::from_millis(HOUR))
        .node_timeout(TEST_TIMEOUT);
    let redlock = redlock.build().unwrap();

    let mut list = redlock.list("job:").unwrap();
    for _ in 0..10 {
        list.next().await.unwrap().unwrap();
    }
    // Pages are fetched lazily.
    for node in &nodes {
        assert!(node.pages.load(SeqCst) <= 3, "{:?}", node.pages);
    }
    let mut listed = 10;
    while let Some(entry) = list.next().await {
        let entry = entry.unwrap();
        let expected = entry.resource().as_str().replace("job:", "t");
        assert_eq!(entry.token().unwrap().as_bytes(), expected.as_bytes());
        listed += 1;
    }
    // Some locks may be listed twice.
    assert!(
        (2 * locks..=2 * locks + locks / 10).contains(&listed),
        "listed {listed} locks"
    );

    let mut removed = redlock.reset_all("job:").unwrap();
    let mut count = 0;
    while let Some(result) = removed.next().await {
        result.unwrap();
        count += 1;
    }
    assert_eq!(count, 2 * locks);
    for (node, server) in nodes.iter().zip(servers.iter()) {
        assert_eq!(server.keys().unwrap(), ["other"]);
        let max_page_len = node.max_page_len.load(SeqCst);
        let max_in_flight = node.max_in_flight.load(SeqCst);
        assert!(
            max_page_len < 500 && max_in_flight <= 16,
            "{max_page_len} locks in one page, {max_in_flight} concurrent calls"
        );
        assert!(max_in_flight > 1, "the requests should run concurrently");
    }
}
