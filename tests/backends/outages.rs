//! Runs the `redlocks_tests::outages` suite against a real server for each backend, and checks a
//! lock history recorded while the server fails.

use std::{cell::Cell, sync::Arc};

use futures::future::join_all;
use redlocks::{
    node::Resource,
    runtime::{Runtime, TokioRuntime},
};
use redlocks_tests::{
    backend::BackendKind,
    history::{Grant, History, Outcome, Update},
    on_each_backend,
    outages::{Outage, run_on},
};
use tokio::{select, time::sleep};

use crate::support::{MS, builder, default_node, wait_until};

async fn assert_survives(kind: BackendKind, outage: Outage) {
    match run_on(kind, outage, async |url: String| Ok(default_node(&url))).await {
        Ok(report) => println!("{report}"),
        Err(error) => panic!("{outage:?}: {error}"),
    }
}

macro_rules! outages {
    ($($name:ident: $outage:ident $(, except: $($except:ident),+)?;)*) => {
        $(
            on_each_backend!(#[ignore = "slow"] $name $(, except: $($except),+)?);
            async fn $name(kind: BackendKind) {
                assert_survives(kind, Outage::$outage).await;
            }
        )*

        #[test]
        fn every_outage_has_a_test() {
            assert_eq!([$(Outage::$outage),*], Outage::ALL);
        }
    };
}

outages! {
    absent_at_start: AbsentAtStart;
    killed: Killed;
    hung: Hung;
    refused: Refused;
    disconnect_mid_reply: DisconnectMidReply;
    lost_replies: LostReplies;
    lost_requests: LostRequests;
    // An API server abandons a request as soon as the client disconnects.
    late_request: LateRequest, except: kubernetes;
    wrong_password_corrected: WrongPassword;
    // API servers are interchangeable and hide etcd failovers from clients.
    replica_promoted: Replica, except: kubernetes;
    failover: Failover, except: kubernetes;
    high_latency: HighLatency;
    closed_while_idle: ClosedWhileIdle;
    dead_connection: DeadConnection;
    dead_connection_while_reading: DeadConnectionWhileReading;
    // These two involve Redis-specific commands.
    rejected_subscriptions: RejectedSubscriptions, except: postgres, mysql, kubernetes;
    rejected_queries: RejectedQueries, except: postgres, mysql, kubernetes;
}

on_each_backend!(
    #[ignore = "slow"]
    mutual_exclusion_holds_while_server_freezes_and_crashes
);
async fn mutual_exclusion_holds_while_server_freezes_and_crashes(kind: BackendKind) {
    let server = kind.start_for_faults();
    let proxy = server.proxy_for(&server.url());
    let resource = || Resource::new("r").unwrap();
    let clock = Arc::new(TokioRuntime::new());
    let history = History::new(Arc::clone(&clock) as _);
    let counter = Cell::new(0);
    let ttl = 1_000 * MS;

    let client = async |name: &str| {
        let builder = builder().ttl(ttl).node_timeout(ttl / 4);
        let redlock = builder.node(default_node(&proxy.url())).build().unwrap();
        loop {
            let requested = clock.now();
            // `try_acquire` doesn't queue, so the clients often race for the lock.
            let Ok(Some(guard)) = redlock.lock("r").fenced().try_acquire().await else {
                sleep(5 * MS).await;
                continue;
            };
            let fence = guard.fence().into();
            let is_valid = || guard.is_valid();
            let granted = clock.now();
            if let Some(hold) = history.begin(name, guard.resource(), is_valid) {
                history.grant(Grant::new(name, resource(), fence, requested, granted));
                let hold = hold.fenced(fence);
                let read = counter.get();
                sleep(10 * MS).await;
                if hold.confirm(is_valid) {
                    counter.set(read + 1);
                    history.update(Update::new(name, resource(), read, Outcome::Done));
                }
            }
            guard.release().await;
        }
    };
    let progress = async || {
        let target = counter.get() + 10;
        wait_until("the clients make progress", async || {
            counter.get() >= target
        })
        .await;
    };
    let faults = async {
        for _ in 0..2 {
            progress().await;
            server.suspend();
            sleep(ttl + ttl / 4).await;
            server.resume();
            progress().await;
            server.restart();
            progress().await;
            // Delay in-flight requests until other clients have held the lock.
            proxy.freeze();
            sleep(20 * MS).await;
            proxy.strand();
            progress().await;
            proxy.deliver();
        }
        progress().await;
    };
    select! {
        _ = join_all(["a", "b", "c", "d"].map(client)) => {}
        () = faults => {}
    }
    assert_eq!(history.check(), []);
}
