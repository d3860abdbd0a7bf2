//! Verifies concurrent requests, which an adapter may pipeline, against a real Redis server.

use std::time::Duration;

use futures::{StreamExt, future::join_all};
use redlock_core::{
    FailureKind, KeyState, LockNode, NodeError, Operation, Refusal, Request, Ticket, Token, Vote,
};
use redlock_testkit::NodeExt;
use redlocks::adapter::Durability;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Proxy, Server},
};
use tokio::time::timeout;

use crate::support::{
    HOUR, assert_eventually, assert_unpolled_requests_do_not_block, exists, node_with_acl,
    poll_and_drop, resource, token, ttl,
};

const TOKEN: &str = "a secret token";
const BURST_SIZE: u64 = 50;
const RELEASE: Operation = Operation::Release { notify: true };

fn acquire() -> Operation {
    Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    }
}

/// Sends `operation` concurrently for the resources `r0`, `r1` and so on.
async fn burst(node: &AnyNode, operation: Operation) -> Vec<Result<Vote, NodeError>> {
    let call = async |index| {
        let request = Request::new(resource(&format!("r{index}")), token(TOKEN), operation);
        node.call(&request).await.map(|reply| reply.vote)
    };
    join_all((0..BURST_SIZE).map(call)).await
}

async fn assert_all_granted(node: &AnyNode, operation: Operation) {
    for vote in burst(node, operation).await {
        assert_eq!(vote.unwrap(), Vote::granted());
    }
}

/// Acquires and releases a burst of locks, and returns how many scripts the server ran.
async fn count_scripts_per_burst(node: &AnyNode, server: &Server) -> u64 {
    let before = server.calls("evalsha").unwrap();
    assert_all_granted(node, acquire()).await;
    assert_all_granted(node, RELEASE).await;
    assert_eq!(server.keys().unwrap(), [""; 0]);
    server.calls("evalsha").unwrap() - before
}

async fn connected(node: AnyNode) -> AnyNode {
    node.check().await.unwrap();
    node
}

each_adapter!(each_request_is_a_separate_command);
/// Requests are never merged, because a sharding proxy routes each command by a single key.
async fn each_request_is_a_separate_command(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = connected(adapter.node(&server)).await;
    assert_eq!(count_scripts_per_burst(&node, &server).await, BURST_SIZE);
    assert_eq!(server.calls("publish").unwrap(), 0);
}

each_adapter!(flushed_script_is_reloaded);
async fn flushed_script_is_reloaded(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = connected(adapter.node(&server)).await;
    server.cmd::<()>(&["SCRIPT", "FLUSH"]).unwrap();
    assert_all_granted(&node, acquire()).await;
    assert_all_granted(&node, RELEASE).await;
    assert_eq!(count_scripts_per_burst(&node, &server).await, BURST_SIZE);
}

each_adapter!(only_one_concurrent_release_of_a_lock_succeeds);
async fn only_one_concurrent_release_of_a_lock_succeeds(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert_all_granted(&node, acquire()).await;
    let names = ["r0", "r1", "r2", "r2", "r2"].map(resource);
    let mine = token(TOKEN);
    let votes = join_all(names.iter().map(|name| node.release(name, &mine))).await;
    let votes = votes.into_iter().map(Result::unwrap);
    assert_eq!(votes.filter(|vote| *vote == Vote::granted()).count(), 3);
}

each_adapter!(acl_denial_fails_only_the_affected_request);
async fn acl_denial_fails_only_the_affected_request(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    // Allow every resource in the burst except `r9`.
    let rules = ["+@all", "resetkeys", "~redlocks:*", "~r??", "~r[0-8]"];
    let node = connected(node_with_acl(adapter, &server, &rules)).await;
    for operation in [acquire(), RELEASE] {
        for (index, vote) in burst(&node, operation).await.into_iter().enumerate() {
            assert_eq!(vote.ok(), (index != 9).then(Vote::granted), "r{index}");
        }
    }
}

each_adapter!(concurrent_release_notifies_its_subscriber);
async fn concurrent_release_notifies_its_subscriber(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mut notifications = node.subscribe_to(&resource("r20"), None).await.unwrap();
    assert_eq!(count_scripts_per_burst(&node, &server).await, BURST_SIZE);
    assert_eq!(server.calls("publish").unwrap(), 1);
    timeout(TEST_TIMEOUT, notifications.next())
        .await
        .unwrap()
        .unwrap();

    assert_all_granted(&node, acquire()).await;
    assert_all_granted(&node, Operation::Release { notify: false }).await;
    assert_eq!(server.calls("publish").unwrap(), 1);
}

each_adapter!(concurrent_release_reserves_lock_for_its_waiter);
async fn concurrent_release_reserves_lock_for_its_waiter(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert_all_granted(&node, acquire()).await;
    let ticket = Ticket::after(1, 0, TEST_TIMEOUT);
    let request = Request::new(resource("r20"), token("waiter"), acquire()).with_ticket(ticket);
    node.call(&request).await.unwrap();
    assert_all_granted(&node, RELEASE).await;
    let state = node.inspect(&resource("r20")).await.unwrap();
    assert_eq!(state, KeyState::Reserved(ticket));
}

each_adapter!(concurrent_grants_require_replication);
async fn concurrent_grants_require_replication(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let durability = Durability::replicated(1, Duration::from_millis(1));
    let node = connected(adapter.node(&server).durable(durability).unwrap()).await;
    for vote in burst(&node, acquire()).await {
        assert!(vote.unwrap_err().to_string().contains("replicas"));
    }
}

each_adapter!(read_only_or_out_of_memory_server_fails_every_acquire);
async fn read_only_or_out_of_memory_server_fails_every_acquire(adapter: Adapter) {
    for fault in [Server::make_read_only, Server::fill_memory] {
        let server = Server::start_settled().unwrap();
        let node = connected(adapter.node(&server)).await;
        fault(&server).unwrap();
        assert!(burst(&node, acquire()).await.iter().all(Result::is_err));
    }
}

each_adapter!(
    #[ignore = "slow"]
    node_reconnects_when_connection_dies_under_load
);
async fn node_reconnects_when_connection_dies_under_load(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    let node = connected(node.response_timeout(Duration::from_secs(2))).await;
    proxy.freeze();
    assert!(burst(&node, acquire()).await.iter().all(Result::is_err));
    assert_eventually(TEST_TIMEOUT, async || {
        burst(&node, acquire()).await.iter().all(Result::is_ok)
    })
    .await;
}

each_adapter!(concurrent_requests_receive_their_own_replies);
async fn concurrent_requests_receive_their_own_replies(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let names: Vec<_> = (0..300)
        .map(|index| resource(&format!("r{index}")))
        .collect();
    let mine = token("mine");
    let theirs = token("theirs");
    // The resources cycle through three states: free, held by another client, and not a lock.
    for index in (0..300).filter(|index| index % 3 == 1) {
        let name = format!("r{index}");
        server
            .cmd::<()>(&["SET", &name, "theirs", "PX", "3600000"])
            .unwrap();
    }
    for index in (0..300).filter(|index| index % 3 == 2) {
        server
            .cmd::<u64>(&["LPUSH", &format!("r{index}"), "no lock"])
            .unwrap();
    }
    let requests = names
        .iter()
        .map(|name| node.acquire(name, &mine, ttl(HOUR)));
    for (index, vote) in join_all(requests).await.into_iter().enumerate() {
        match index % 3 {
            0 => assert_eq!(vote.unwrap(), Vote::granted()),
            1 => {
                let Vote::Refused(Refusal::HeldByAnother { holder, .. }) = vote.unwrap() else {
                    panic!("r{index} should be held by another client")
                };
                assert_eq!(holder, Some(theirs.fingerprint()));
            }
            _ => assert_eq!(vote.unwrap_err().kind(), FailureKind::Misconfigured),
        }
    }
    let requests = names.iter().map(|name| node.release(name, &mine));
    for (index, vote) in join_all(requests).await.into_iter().enumerate() {
        match index % 3 {
            0 => assert_eq!(vote.unwrap(), Vote::granted()),
            1 => {
                assert!(matches!(
                    vote.unwrap(),
                    Vote::Refused(Refusal::HeldByAnother { .. })
                ));
            }
            _ => assert_eq!(vote.unwrap_err().kind(), FailureKind::Misconfigured),
        }
    }
}

each_adapter!(cancelled_acquire_is_not_overtaken_by_its_release);
async fn cancelled_acquire_is_not_overtaken_by_its_release(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    let names: Vec<_> = (0..200)
        .map(|index| resource(&format!("r{index}")))
        .collect();
    let tokens: Vec<Token> = (0..200).map(|index| token(format!("t{index}"))).collect();
    let claims = || names.iter().zip(&tokens);
    let mut acquires: Vec<_> = claims()
        .map(|(name, token)| Box::pin(node.acquire(name, token, ttl(HOUR))))
        .collect();
    for (index, acquire) in acquires.iter_mut().enumerate() {
        // Some requests are dropped while still queued, others after they were sent.
        assert!(futures::poll!(acquire).is_pending());
        if index % 50 == 0 {
            tokio::task::yield_now().await;
        }
    }
    drop(acquires);
    let releases = join_all(claims().map(|(name, token)| node.release(name, token))).await;
    assert!(releases.iter().all(Result::is_ok));
    assert!(names.iter().all(|name| !exists(&server, name.as_str())));
}

each_adapter!(unpolled_requests_do_not_block_the_connection);
async fn unpolled_requests_do_not_block_the_connection(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    assert_unpolled_requests_do_not_block(&adapter.node(&server)).await;
}

each_adapter!(all_requests_fail_when_the_server_dies);
async fn all_requests_fail_when_the_server_dies(adapter: Adapter) {
    let mut server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.suspend();
    let names: Vec<_> = (0..50)
        .map(|index| resource(&format!("r{index}")))
        .collect();
    let mine = token("mine");
    let requests = join_all(
        names
            .iter()
            .map(|name| node.acquire(name, &mine, ttl(HOUR))),
    );
    let kill_server = async {
        // An idle node yields several times before it sends. The runtime has a single thread, so
        // the number of yields doesn't depend on the machine's load.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        server.kill();
    };
    let (votes, ()) = tokio::join!(requests, kill_server);
    for vote in votes {
        assert_eq!(vote.unwrap_err().kind(), FailureKind::Closed);
    }
}

each_adapter!(
    requests_and_replies_stay_ordered_under_load,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn requests_and_replies_stay_ordered_under_load(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let tasks = (0..64).map(|index| {
        let node = node.clone();
        let name = resource(&format!("r{index}"));
        tokio::spawn(async move {
            // The tasks finish at different times, which makes the node switch between pipelines
            // and individual commands.
            for round in 0..2 * index {
                let mine = token(format!("{index}:{round}"));
                node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
                let state = node.inspect(&name).await.unwrap();
                assert!(matches!(state, KeyState::Held { token, .. } if token == mine));
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

                let dropped = token(format!("dropped {index}:{round}"));
                poll_and_drop(node.acquire(&name, &dropped, ttl(HOUR)), 1 + round % 3).await;
                node.release(&name, &dropped).await.unwrap();
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }
    assert_eq!(
        server.keys().unwrap(),
        Vec::<String>::new(),
        "a release overtook its acquire"
    );
}
