//! Verifies using a node from several Tokio runtimes, or outside any runtime, against a real Redis
//! server.

use std::{thread, time::Duration};

use redlock_core::{Delivery, FailureKind, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, each_adapter, server::Server};
use tokio::runtime::{Builder, Runtime};

use crate::support::{HOUR, grants_lock, poll_and_drop, resource, token, ttl};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

each_adapter!(sync node_reconnects_after_runtime_shutdown);
fn node_reconnects_after_runtime_shutdown(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    for _ in 0..3 {
        assert!(
            runtime().block_on(grants_lock(&node)),
            "the node should grant locks on a new runtime"
        );
    }
}

each_adapter!(sync concurrent_runtimes_share_one_connection);
fn concurrent_runtimes_share_one_connection(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let build = |_| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let runtimes = [0; 4].map(build);
    thread::scope(|scope| {
        for (index, runtime) in runtimes.iter().enumerate() {
            let node = &node;
            let name = resource(&format!("r{index}"));
            let mine = token("mine");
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

each_adapter!(sync requests_fail_outside_a_runtime);
fn requests_fail_outside_a_runtime(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let new = adapter.node(&server);
    let used = adapter.node(&server);
    assert!(runtime().block_on(grants_lock(&used)));
    for node in [new, used] {
        let error = futures::executor::block_on(node.inspect(&resource("r"))).unwrap_err();
        assert_eq!(error.kind(), FailureKind::Other);
        assert_eq!(error.delivery(), Delivery::NotSent);
        assert!(error.to_string().contains("runtime"), "{error}");
    }
}

each_adapter!(sync runtime_shutdown_while_connecting_does_not_block_other_runtimes);
fn runtime_shutdown_while_connecting_does_not_block_other_runtimes(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let first = runtime();
    let abandoned = node.clone();
    first.block_on(async move {
        assert!(!poll_and_drop(abandoned.inspect(&resource("r")), 1).await);
    });
    drop(first);
    assert!(runtime().block_on(grants_lock(&node)));
}

each_adapter!(sync request_fails_if_connecting_runtime_is_not_running);
fn request_fails_if_connecting_runtime_is_not_running(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter
        .node(&server)
        .connect_timeout(Duration::from_millis(100));
    let name = resource("r");
    let idle = runtime();
    {
        let _enter = idle.enter();
        assert!(futures::FutureExt::now_or_never(node.inspect(&name)).is_none());
    }
    let error = runtime().block_on(node.inspect(&name)).unwrap_err();
    assert!(error.to_string().ends_with("is not running"), "{error}");
}

each_adapter!(sync subscribe_fails_outside_a_runtime);
fn subscribe_fails_outside_a_runtime(adapter: Adapter) {
    let node = adapter.try_open("redis://127.0.0.1:1").unwrap();
    let name = resource("r");
    let subscribed = node.subscribe_to(&name, None);
    let error = futures::executor::block_on(subscribed).err().unwrap();
    assert_eq!(error.kind(), FailureKind::Other, "{error}");
}
