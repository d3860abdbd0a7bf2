//! Restarts of servers, and several runtimes. Every adapter runs these tests with its own `common`
//! module.

use std::thread;

use redlock_core::{Delivery, FailureKind, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Server;
use tokio::runtime::{Builder, Runtime};

use crate::common::{
    HOUR, RETURN, close_connections_repeatedly, node, resource, token, ttl, until, votes,
};

#[tokio::test]
async fn a_server_that_starts_late_votes() {
    let mut server = Server::start().unwrap();
    server.kill();
    let node = node(&server);
    let error = node
        .acquire(&resource("r"), &token("t"), ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable);
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(!votes(&node).await);
    server.restart().unwrap();
    until(RETURN, || votes(&node)).await;
}

#[tokio::test]
async fn a_restarted_server_votes_with_a_new_identity() {
    let mut server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    let before = node.info().server_id();
    server.kill();
    until(RETURN, || async { !votes(&node).await }).await;
    server.restart().unwrap();
    until(RETURN, || votes(&node)).await;
    assert!(node.info().server_id().is_some());
    assert_ne!(node.info().server_id(), before);
}

#[tokio::test]
async fn after_a_closed_connection_the_node_votes_again() {
    let server = Server::start().unwrap();
    close_connections_repeatedly(&node(&server), &server).await;
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn a_node_reconnects_after_its_runtime_has_ended() {
    let server = Server::start().unwrap();
    let node = node(&server);
    for _ in 0..3 {
        assert!(
            runtime().block_on(votes(&node)),
            "the node does not vote in a new runtime"
        );
    }
}

#[test]
fn running_runtimes_share_one_connection() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let build = |_| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let runtimes = [0; 4].map(build);
    thread::scope(|scope| {
        for (number, runtime) in runtimes.iter().enumerate() {
            let (node, name, mine) = (&node, resource(&format!("r{number}")), token("mine"));
            scope.spawn(move || {
                runtime.block_on(async {
                    for _ in 0..50 {
                        let vote = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
                        assert_eq!(vote, Vote::granted());
                        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
                    }
                });
            });
        }
    });
    assert_eq!(server.connections().unwrap().len(), 1);
}

#[test]
fn without_a_runtime_requests_fail() {
    let server = Server::start().unwrap();
    let (new, used) = (node(&server), node(&server));
    assert!(runtime().block_on(votes(&used)));
    for node in [new, used] {
        let error = futures::executor::block_on(node.inspect(&resource("r"))).unwrap_err();
        assert_eq!(error.kind(), FailureKind::Other);
        assert_eq!(error.delivery(), Delivery::NotSent);
        assert!(error.to_string().contains("runtime"), "{error}");
    }
}
