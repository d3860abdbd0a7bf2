//! Verifies against real servers that `check` starts a client on the caller's runtime, which
//! `docs/runtimes.md` relies on for frameworks with one runtime per worker.
//!
//! Redis is exempt because it reconnects on a worker, and Kubernetes uses the same node as MySQL.

use redlocks::{Redlock, Retry};
use redlocks_tests::{backend::BackendKind, on_each_backend};
use tokio::runtime::{Builder, Runtime};

use crate::support::{LONG, builder, open};

on_each_backend!(sync check_keeps_client_off_workers_after_reconnect, except: redis, kubernetes);
fn check_keeps_client_off_workers_after_reconnect(kind: BackendKind) {
    let backend = kind.start();
    let proxy = backend.proxy_for(&backend.url());
    let main = Runtime::new().unwrap();
    let redlock = builder().node(open(&proxy.url())).build().unwrap();

    main.block_on(redlock.check()).unwrap();
    proxy.cut();

    assert_blocked_worker_stalls_no_other(&redlock);
}

on_each_backend!(sync check_during_outage_keeps_client_off_workers, except: redis, kubernetes);
fn check_during_outage_keeps_client_off_workers(kind: BackendKind) {
    let backend = kind.start();
    let proxy = backend.proxy_for(&backend.url());
    let main = Runtime::new().unwrap();
    let builder = builder().node(open(&proxy.url())).retry(Retry::none());
    let redlock = builder.build().unwrap();

    proxy.refuse();
    let error = main.block_on(redlock.check()).unwrap_err();
    assert!(error.is_transient(), "{error}");
    proxy.accept().unwrap();

    assert_blocked_worker_stalls_no_other(&redlock);
}

/// Locks on two workers in turn. A current-thread runtime only runs during `block_on`, so the
/// worker that triggered the connection is blocked throughout the other's turn.
fn assert_blocked_worker_stalls_no_other(redlock: &Redlock) {
    let workers = [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    for (index, worker) in workers.iter().enumerate() {
        worker.block_on(async {
            let name = format!("worker:{index}");
            let lock = redlock.lock(name).retry(Retry::default().unlimited());
            drop(lock.await.unwrap());
            assert!(redlock.flush(LONG).await, "the background release stalled");
        });
    }
}
