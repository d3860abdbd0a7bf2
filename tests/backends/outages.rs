//! The outages of `redlocks_tests::outages`, and a history of locks while the server fails.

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

async fn survives(kind: BackendKind, outage: Outage) {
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
                survives(kind, Outage::$outage).await;
            }
        )*

        #[test]
        fn every_outage_has_its_test() {
            assert_eq!([$(Outage::$outage),*], Outage::ALL);
        }
    };
}

outages! {
    absent_at_start: AbsentAtStart;
    killed: Killed;
    hung: Hung;
    refused: Refused;
    cut_in_the_middle_of_a_reply: CutInReply;
    lost_replies: LostReplies;
    lost_requests: LostRequests;
    // An API server abandons a request as soon as its client has closed the connection.
    a_request_that_arrives_late: LateRequest, except: kubernetes;
    a_wrong_password_made_right: WrongPassword;
    // All API servers are equal, and hide the failovers of etcd.
    a_replica_promoted: Replica, except: kubernetes;
    failover: Failover, except: kubernetes;
    distant: Distant;
    closed_while_idle: ClosedWhileIdle;
    dead_connection: DeadConnection;
    dead_connection_while_reading: DeadConnectionWhileReading;
    // These two are about the commands of Redis.
    rejected_subscriptions: RejectedSubscriptions, except: postgres, mysql, kubernetes;
    rejected_queries: RejectedQueries, except: postgres, mysql, kubernetes;
}

on_each_backend!(
    #[ignore = "slow"]
    locks_exclude_each_other_while_the_server_freezes_and_crashes
);
async fn locks_exclude_each_other_while_the_server_freezes_and_crashes(kind: BackendKind) {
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
            // Without a queue, the clients often race for the lock.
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
        let wanted = counter.get() + 10;
        wait_until("the clients make progress", async || {
            counter.get() >= wanted
        })
        .await;
    };
    let faults = async {
        for _ in 0..2 {
            progress().await;
            server.stop();
            sleep(ttl + ttl / 4).await;
            server.resume();
            progress().await;
            server.restart();
            progress().await;
            // These requests arrive after other clients have held the lock.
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
