//! Many requests at once, which an adapter may send as pipelines.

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
    HOUR, assert_unpolled_requests_do_not_block, exists, poll_and_drop, resource, token, ttl,
    until, user,
};

const TOKEN: &str = "a secret token";
const MANY: u64 = 50;
const RELEASE: Operation = Operation::Release { notify: true };

fn acquire() -> Operation {
    Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    }
}

/// Sends requests for `r0`, `r1` and so on at once.
async fn burst(node: &AnyNode, operation: Operation) -> Vec<Result<Vote, NodeError>> {
    let call = async |number| {
        let request = Request::new(resource(&format!("r{number}")), token(TOKEN), operation);
        node.call(&request).await.map(|reply| reply.vote)
    };
    join_all((0..MANY).map(call)).await
}

async fn expect_granted(node: &AnyNode, operation: Operation) {
    for vote in burst(node, operation).await {
        assert_eq!(vote.unwrap(), Vote::granted());
    }
}

/// Acquires and releases many locks. Returns the number of scripts.
async fn scripts_for_many_pairs(node: &AnyNode, server: &Server) -> u64 {
    let before = server.calls("evalsha").unwrap();
    expect_granted(node, acquire()).await;
    expect_granted(node, RELEASE).await;
    assert_eq!(server.keys().unwrap(), [""; 0]);
    server.calls("evalsha").unwrap() - before
}

async fn connected(node: AnyNode) -> AnyNode {
    node.check().await.unwrap();
    node
}

each_adapter!(each_request_has_a_command_of_its_own);
/// A proxy that shards routes a command by one key, so no command may serve two calls.
async fn each_request_has_a_command_of_its_own(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = connected(adapter.node(&server)).await;
    assert_eq!(scripts_for_many_pairs(&node, &server).await, MANY);
    assert_eq!(server.calls("publish").unwrap(), 0);
}

each_adapter!(a_server_that_has_forgotten_the_script_receives_it_again);
async fn a_server_that_has_forgotten_the_script_receives_it_again(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = connected(adapter.node(&server)).await;
    server.cmd::<()>(&["SCRIPT", "FLUSH"]).unwrap();
    expect_granted(&node, acquire()).await;
    expect_granted(&node, RELEASE).await;
    assert_eq!(scripts_for_many_pairs(&node, &server).await, MANY);
}

each_adapter!(of_several_releases_of_one_lock_only_one_succeeds);
async fn of_several_releases_of_one_lock_only_one_succeeds(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    expect_granted(&node, acquire()).await;
    let names = ["r0", "r1", "r2", "r2", "r2"].map(resource);
    let mine = token(TOKEN);
    let votes = join_all(names.iter().map(|name| node.release(name, &mine))).await;
    let votes = votes.into_iter().map(Result::unwrap);
    assert_eq!(votes.filter(|vote| *vote == Vote::granted()).count(), 3);
}

each_adapter!(a_denied_key_fails_only_its_own_caller);
async fn a_denied_key_fails_only_its_own_caller(adapter: Adapter) {
    let server = Server::start().unwrap();
    let rules = ["+@all", "resetkeys", "~redlocks:*", "~r??", "~r[0-8]"];
    let node = connected(user(adapter, &server, &rules)).await;
    for operation in [acquire(), RELEASE] {
        for (number, vote) in burst(&node, operation).await.into_iter().enumerate() {
            assert_eq!(vote.ok(), (number != 9).then(Vote::granted), "r{number}");
        }
    }
}

each_adapter!(a_release_among_many_notifies_its_subscriber);
async fn a_release_among_many_notifies_its_subscriber(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let mut notifications = node.subscribe_to(&resource("r20"), None).await.unwrap();
    assert_eq!(scripts_for_many_pairs(&node, &server).await, MANY);
    assert_eq!(server.calls("publish").unwrap(), 1);
    timeout(TEST_TIMEOUT, notifications.next())
        .await
        .unwrap()
        .unwrap();

    expect_granted(&node, acquire()).await;
    expect_granted(&node, Operation::Release { notify: false }).await;
    assert_eq!(server.calls("publish").unwrap(), 1);
}

each_adapter!(a_release_among_many_reserves_the_lock_for_its_waiter);
async fn a_release_among_many_reserves_the_lock_for_its_waiter(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    expect_granted(&node, acquire()).await;
    let ticket = Ticket::after(1, 0, TEST_TIMEOUT);
    let request = Request::new(resource("r20"), token("waiter"), acquire()).with_ticket(ticket);
    node.call(&request).await.unwrap();
    expect_granted(&node, RELEASE).await;
    let state = node.inspect(&resource("r20")).await.unwrap();
    assert_eq!(state, KeyState::Reserved(ticket));
}

each_adapter!(concurrent_grants_must_be_durable_too);
async fn concurrent_grants_must_be_durable_too(adapter: Adapter) {
    let server = Server::start().unwrap();
    let durability = Durability::replicated(1, Duration::from_millis(1));
    let node = connected(adapter.node(&server).durable(durability).unwrap()).await;
    for vote in burst(&node, acquire()).await {
        assert!(vote.unwrap_err().to_string().contains("replicas"));
    }
}

each_adapter!(a_server_that_cannot_write_grants_no_request);
async fn a_server_that_cannot_write_grants_no_request(adapter: Adapter) {
    for fault in [Server::make_read_only, Server::fill_memory] {
        let server = Server::start().unwrap();
        let node = connected(adapter.node(&server)).await;
        fault(&server).unwrap();
        assert!(burst(&node, acquire()).await.iter().all(Result::is_err));
    }
}

each_adapter!(
    #[ignore = "slow"]
    a_connection_that_dies_under_many_requests_is_replaced
);
async fn a_connection_that_dies_under_many_requests_is_replaced(adapter: Adapter) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = adapter.open(&proxy.url());
    let node = connected(node.response_timeout(Duration::from_secs(2))).await;
    proxy.freeze();
    assert!(burst(&node, acquire()).await.iter().all(Result::is_err));
    until(TEST_TIMEOUT, async || {
        burst(&node, acquire()).await.iter().all(Result::is_ok)
    })
    .await;
}

each_adapter!(concurrent_requests_receive_their_own_answers);
async fn concurrent_requests_receive_their_own_answers(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let names: Vec<_> = (0..300)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let mine = token("mine");
    let theirs = token("theirs");
    for number in (0..300).filter(|number| number % 3 == 1) {
        let name = format!("r{number}");
        server
            .cmd::<()>(&["SET", &name, "theirs", "PX", "3600000"])
            .unwrap();
    }
    for number in (0..300).filter(|number| number % 3 == 2) {
        server
            .cmd::<u64>(&["LPUSH", &format!("r{number}"), "no lock"])
            .unwrap();
    }
    let asked = names
        .iter()
        .map(|name| node.acquire(name, &mine, ttl(HOUR)));
    for (number, vote) in join_all(asked).await.into_iter().enumerate() {
        match number % 3 {
            0 => assert_eq!(vote.unwrap(), Vote::granted()),
            1 => {
                let Vote::Refused(Refusal::HeldByAnother { holder, .. }) = vote.unwrap() else {
                    panic!("r{number} is held")
                };
                assert_eq!(holder, Some(theirs.fingerprint()));
            }
            _ => assert_eq!(vote.unwrap_err().kind(), FailureKind::Misconfigured),
        }
    }
    let asked = names.iter().map(|name| node.release(name, &mine));
    for (number, vote) in join_all(asked).await.into_iter().enumerate() {
        match number % 3 {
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

each_adapter!(a_dropped_acquire_is_executed_before_its_release);
async fn a_dropped_acquire_is_executed_before_its_release(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    let names: Vec<_> = (0..200)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let tokens: Vec<Token> = (0..200).map(|number| token(format!("t{number}"))).collect();
    let claims = || names.iter().zip(&tokens);
    let mut acquires: Vec<_> = claims()
        .map(|(name, token)| Box::pin(node.acquire(name, token, ttl(HOUR))))
        .collect();
    for (number, acquire) in acquires.iter_mut().enumerate() {
        // Some requests are dropped while still queued, others after they were sent.
        assert!(futures::poll!(acquire).is_pending());
        if number % 50 == 0 {
            tokio::task::yield_now().await;
        }
    }
    drop(acquires);
    let releases = join_all(claims().map(|(name, token)| node.release(name, token))).await;
    assert!(releases.iter().all(Result::is_ok));
    assert!(names.iter().all(|name| !exists(&server, name.as_str())));
}

each_adapter!(requests_that_are_not_polled_do_not_jam_the_connection);
async fn requests_that_are_not_polled_do_not_jam_the_connection(adapter: Adapter) {
    let server = Server::start().unwrap();
    assert_unpolled_requests_do_not_block(&adapter.node(&server)).await;
}

each_adapter!(all_requests_fail_when_the_server_dies);
async fn all_requests_fail_when_the_server_dies(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.stop();
    let names: Vec<_> = (0..50)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let mine = token("mine");
    let asked = join_all(
        names
            .iter()
            .map(|name| node.acquire(name, &mine, ttl(HOUR))),
    );
    let dies = async {
        // An idle node yields several times before it sends. The runtime has a single thread, so
        // the number of yields doesn't depend on the machine's load.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        server.kill();
    };
    let (votes, ()) = tokio::join!(asked, dies);
    for vote in votes {
        assert_eq!(vote.unwrap_err().kind(), FailureKind::Closed);
    }
}

each_adapter!(
    under_load_each_task_receives_its_own_answers_in_order,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn under_load_each_task_receives_its_own_answers_in_order(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let tasks = (0..64).map(|number| {
        let node = node.clone();
        let name = resource(&format!("r{number}"));
        tokio::spawn(async move {
            // Tasks end at different times, so the node changes between pipelines and single
            // commands.
            for round in 0..2 * number {
                let mine = token(format!("{number}:{round}"));
                node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
                let state = node.inspect(&name).await.unwrap();
                assert!(matches!(state, KeyState::Held { token, .. } if token == mine));
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

                let dropped = token(format!("dropped {number}:{round}"));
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
        "a release has overtaken its acquire"
    );
}
