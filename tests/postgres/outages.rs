//! The outages of `redlocks_tests::outages`, through PgBouncer. `tests/stores` runs them without it.

use std::sync::Arc;

use redlocks::{node::LockNode, postgres::PostgresNode};
use redlocks_tests::outages::{Failed, Outage, run_on_pgbouncer};

async fn survives(outage: Outage) {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, Failed> {
        let node: Arc<dyn LockNode> = Arc::new(PostgresNode::open(&url)?);
        Ok(node)
    };
    match run_on_pgbouncer(outage, connect).await {
        Ok(report) => println!("{report}"),
        Err(error) => panic!("{outage:?}: {error}"),
    }
}

macro_rules! outages {
    ($($name:ident: $outage:ident,)*) => {
        $(
            #[tokio::test]
            #[ignore = "slow"]
            async fn $name() {
                survives(Outage::$outage).await;
            }
        )*

        #[test]
        fn every_outage_of_a_pooler_has_its_test() {
            // The pooler of the tests checks no passwords.
            let tested = [$(Outage::$outage,)* Outage::WrongPassword];
            let untested = Outage::ALL.into_iter().filter(|outage| !tested.contains(outage));
            let of_redis = [Outage::RejectedSubscriptions, Outage::RejectedQueries];
            assert_eq!(untested.collect::<Vec<_>>(), of_redis);
        }
    };
}

outages! {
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
