//! Runs the `redlocks_tests::outages` suite against a real PostgreSQL server through PgBouncer.
//! `tests/backends` runs it without a pooler.

use std::sync::Arc;

use redlocks::{node::LockNode, postgres::PostgresNode};
use redlocks_tests::outages::{BoxError, Outage, run_on_pgbouncer};

async fn assert_survives(outage: Outage) {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, BoxError> {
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
                assert_survives(Outage::$outage).await;
            }
        )*

        #[test]
        fn every_pooler_outage_has_a_test() {
            // This PgBouncer instance doesn't check passwords.
            let tested = [$(Outage::$outage,)* Outage::WrongPassword];
            let untested = Outage::ALL.into_iter().filter(|outage| !tested.contains(outage));
            let redis_only = [Outage::RejectedSubscriptions, Outage::RejectedQueries];
            assert_eq!(untested.collect::<Vec<_>>(), redis_only);
        }
    };
}

outages! {
    absent_at_start: AbsentAtStart,
    killed: Killed,
    hung: Hung,
    refused: Refused,
    disconnect_mid_reply: DisconnectMidReply,
    lost_replies: LostReplies,
    lost_requests: LostRequests,
    late_request: LateRequest,
    standby_promoted: Replica,
    failover: Failover,
    high_latency: HighLatency,
    closed_while_idle: ClosedWhileIdle,
    dead_connection: DeadConnection,
    dead_connection_while_reading: DeadConnectionWhileReading,
}
