//! Verifies that a node can be shared between Tokio runtimes that shut down at different times,
//! against a real PostgreSQL server.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, poll};
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, LockNode, Vote},
    observe::{NodeFailed, Observer},
};
use redlocks_tests::postgres::Postgres;
use tokio::runtime::{Builder, Runtime};

use crate::support::{LONG, acquire, begin_with, builder, hour, open, resource, token};

#[test]
fn cancelled_acquire_is_cleaned_up_after_worker_runtime_shuts_down() {
    let server = Postgres::start().unwrap();
    let failures = Arc::new(Failures::default());
    let builder = builder().node(open(&server.url()));
    let redlock = builder.observer(Arc::clone(&failures)).build().unwrap();
    let main = runtime();
    main.block_on(async { redlock.lock("r").await.unwrap().release().await });

    // The request stays pending, because the connection runs on the idle main runtime.
    let worker = runtime();
    let attempt = worker.block_on(async { redlock.lock("r").try_acquire().now_or_never() });
    assert!(attempt.is_none());
    drop(worker);
    assert!(main.block_on(redlock.flush(LONG)));
    assert!(!main.block_on(redlock.is_locked("r")).unwrap());
    assert_eq!(*failures.0.lock().unwrap(), [""; 0]);
}

#[test]
fn retries_of_busy_row_survive_runtime_shutdowns() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let main = runtime();
    assert_eq!(main.block_on(acquire(&node, "r", "mine")), Vote::granted());
    let other = main.block_on(begin_with(&server, "SELECT FROM redlocks.locks FOR UPDATE"));

    let mine = token("mine");
    let mut extension = pin!(node.extend(resource("r"), &mine, hour()));
    for _ in 0..10 {
        assert!(runtime().block_on(async { poll!(&mut extension).is_pending() }));
        // This request queues behind the extension, so the next poll finds a response.
        main.block_on(node.inspect(&resource("r"))).unwrap();
    }
    main.block_on(other.batch_execute("COMMIT")).unwrap();
    assert_eq!(main.block_on(extension).unwrap(), Vote::granted());
}

#[test]
fn request_outside_any_runtime_is_an_error() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let main = runtime();
    main.block_on(node.inspect(&name)).unwrap();

    let error = node.inspect(&name).now_or_never().unwrap().unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

/// Collects failed requests, which is how the library reports a panic that it has caught.
#[derive(Debug, Default)]
struct Failures(Mutex<Vec<String>>);

impl Observer for Failures {
    fn node_failed(&self, event: &NodeFailed<'_>) {
        self.0.lock().unwrap().push(event.error.to_string());
    }
}

/// Returns a runtime whose tasks only run during `block_on`.
fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}
