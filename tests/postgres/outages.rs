//! The outages of `redlocks_tests::outages`, for a node with the default timeouts.

use std::sync::Arc;

use redlocks::{node::LockNode, postgres::PostgresNode};
use redlocks_tests::outages::{Failed, Outage, Route, run_on_postgres};

async fn survives(outage: Outage, route: Route) {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, Failed> {
        let node: Arc<dyn LockNode> = Arc::new(PostgresNode::open(&url)?);
        Ok(node)
    };
    match run_on_postgres(outage, route, connect).await {
        Ok(report) => println!("{report}"),
        Err(error) => panic!("{outage:?}: {error}"),
    }
}

macro_rules! on_both_routes {
    ($($name:ident: $outage:ident,)*) => {
        $(mod $name {
            use super::*;

            #[tokio::test]
            #[ignore = "slow"]
            async fn direct() {
                survives(Outage::$outage, Route::Direct).await;
            }

            #[tokio::test]
            #[ignore = "slow"]
            async fn through_pgbouncer() {
                survives(Outage::$outage, Route::ThroughPgBouncer).await;
            }
        })*

        #[test]
        fn every_outage_of_postgres_has_its_test() {
            let tested = [$(Outage::$outage,)* Outage::WrongPassword];
            let untested = Outage::ALL.into_iter().filter(|outage| !tested.contains(outage));
            let of_redis = [Outage::RejectedSubscriptions, Outage::RejectedQueries];
            assert_eq!(untested.collect::<Vec<_>>(), of_redis);
        }
    };
}

on_both_routes! {
    absent_at_start: AbsentAtStart,
    killed: Killed,
    hung: Hung,
    refused: Refused,
    cut_in_the_middle_of_a_reply: CutInReply,
    lost_replies: LostReplies,
    lost_requests: LostRequests,
    a_request_that_arrives_late: LateRequest,
    a_standby_promoted: Replica,
    failover: Failover,
    distant: Distant,
    closed_while_idle: ClosedWhileIdle,
    dead_connection: DeadConnection,
    dead_connection_while_reading: DeadConnectionWhileReading,
}

/// The pooler of the tests checks no passwords.
#[tokio::test]
#[ignore = "slow"]
async fn a_wrong_password_made_right() {
    survives(Outage::WrongPassword, Route::Direct).await;
}
