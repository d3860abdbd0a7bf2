//! Verifies that a durable node only reports a grant once it's replicated or persisted, using real
//! Redis masters and replicas.

use std::time::Duration;

use redlock_core::{Delivery, FailureKind, Fence, Vote};
use redlock_testkit::NodeExt;
use redlocks::adapter::Durability;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Options, Server},
};

use crate::support::{HOUR, exists, resource, token, ttl};

fn durable(adapter: Adapter, server: &Server, replicas: u32) -> AnyNode {
    adapter
        .node(server)
        .durable(Durability::replicated(replicas, Duration::from_millis(50)))
        .unwrap()
}

each_adapter!(grant_waits_for_replication);
async fn grant_waits_for_replication(adapter: Adapter) {
    let master = Server::start_settled().unwrap();
    let replica = Server::start_settled().unwrap();
    replica.replicate(&master).unwrap();
    let node = adapter
        .node(&master)
        .response_timeout(2 * TEST_TIMEOUT)
        .durable(Durability::replicated(1, TEST_TIMEOUT))
        .unwrap();
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(replica.cmd::<String>(&["GET", "r"]).unwrap(), "mine");
    assert_eq!(
        node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(master.calls("wait").unwrap(), 2);
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    let vote = node
        .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
        .await
        .unwrap();
    let Vote::Granted {
        counter: Some(counter),
        ..
    } = vote
    else {
        panic!("{vote:?}")
    };
    assert_eq!(
        replica.cmd::<u64>(&["GET", "redlocks:fence:{r}"]).unwrap(),
        counter.get()
    );
    node.raise_fence(&name, &mine, Fence::new(counter.get() + 5))
        .await
        .unwrap();
    let raised: u64 = replica.cmd(&["GET", "redlocks:fence:{r}"]).unwrap();
    assert_eq!(raised, counter.get() + 5);
    assert_eq!(master.calls("wait").unwrap(), 4);
}

each_adapter!(replication_timeout_is_an_error);
async fn replication_timeout_is_an_error(adapter: Adapter) {
    let master = Server::start_settled().unwrap();
    let replica = Server::start_settled().unwrap();
    replica.replicate(&master).unwrap();
    let name = resource("r");
    let mine = token("mine");
    replica.suspend();
    for node in [durable(adapter, &master, 1), durable(adapter, &master, 2)] {
        for error in [
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err(),
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap_err(),
        ] {
            assert_eq!(
                (error.kind(), error.delivery()),
                (FailureKind::Other, Delivery::Unknown)
            );
            assert!(error.to_string().contains("did not reach"), "{error}");
            assert!(exists(&master, "r"));
        }
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        let fenced = node
            .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
            .await;
        assert_eq!(fenced.unwrap_err().delivery(), Delivery::Unknown);
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    }
    replica.resume();
}

each_adapter!(refusal_does_not_require_replication);
async fn refusal_does_not_require_replication(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let name = resource("r");
    adapter
        .node(&server)
        .acquire(&name, &token("theirs"), ttl(HOUR))
        .await
        .unwrap();
    let vote = durable(adapter, &server, 1)
        .acquire(&name, &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    assert!(matches!(vote, Vote::Refused(_)));
}

each_adapter!(persisted_durability_requires_syncing_every_write);
async fn persisted_durability_requires_syncing_every_write(adapter: Adapter) {
    let synced = || Options::new().persistent();
    let hidden = synced().args(["--rename-command", "config", "other"]);
    let every_second = synced().args(["--appendfsync", "everysec"]);
    let persisted = |server| {
        let durability = Durability::persisted(0, TEST_TIMEOUT / 2);
        adapter.node(server).durable(durability).unwrap()
    };
    let cases = [
        (Options::new(), "appendonly yes"),
        (every_second, "appendfsync always"),
        (hidden, "allow +config|get"),
    ];
    let cases = cases.map(|(options, remedy)| (options.start().unwrap(), remedy));
    for (server, remedy) in &cases {
        let node = persisted(server);
        let acquired = node
            .acquire(&resource("r"), &token("mine"), ttl(HOUR))
            .await;
        let error = acquired.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains(remedy), "{error}");
        assert!(!exists(server, "r"));
    }
    let server = synced().start().unwrap();
    persisted(&server).check().await.unwrap();
}
