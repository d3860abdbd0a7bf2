//! Verifies, against real servers and PgBouncer, that the node handles PostgreSQL behavior that has
//! broken other lock libraries.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, channel::mpsc, future::join_all, stream};
use redlock_testkit::NodeExt;
use redlocks::node::{
    Capability, Delivery, FailureKind, Fence, KeyState, LockNode, Ticket, Ttl, Vote,
};
use redlocks::postgres::PostgresNode;
use redlocks_tests::{
    contention::acquires_under_contention,
    postgres::{PgBouncer, Postgres, PostgresOptions},
    secrets::Transcript,
};
use tokio::{join, time::timeout};
use tokio_postgres::{AsyncMessage, NoTls};

use crate::support::{
    LONG, MS, acquire, acquire_sql, acquire_with_ticket, advance_time, begin_with, builder, config,
    hour, is_held_by_another, open, redlock, resource, token, wait_until, with_test_timeouts,
};

#[tokio::test]
async fn ttl_starts_after_waiting_for_table_lock() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    node.notify(&resource("r")).await.unwrap();
    let blocker = begin_with(&server, "LOCK redlocks.locks").await;
    let (vote, unblocked_at) = join!(acquire(&node, "r", "mine"), async {
        // The statement only blocks briefly, so poll on an open connection. Starting `psql` for
        // each query is slow enough to miss it.
        let blocked = "SELECT FROM pg_locks WHERE NOT granted";
        let until_blocked =
            async { while blocker.query(blocked, &[]).await.unwrap().is_empty() {} };
        timeout(LONG, until_blocked).await.unwrap();
        let now = blocker.query_one("SELECT clock_timestamp()::text", &[]);
        let now: String = now.await.unwrap().get(0);
        blocker.batch_execute("COMMIT").await.unwrap();
        now
    });
    assert_eq!(vote, Vote::granted());
    // A statement waits at most 50 ms for a table lock.
    let sql = format!(
        "SELECT expires_at - interval '59 minutes 59.9 seconds' >= '{unblocked_at}' FROM redlocks.locks"
    );
    assert_eq!(server.sql(&sql).unwrap(), "t");
}

#[tokio::test]
async fn blocked_extension_does_not_revive_expired_lock() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    let blocker = begin_with(&server, "UPDATE redlocks.locks SET expires_at = now()").await;
    let mine = token("mine");
    let (vote, ()) = join!(node.extend(resource("r"), &mine, hour()), async {
        // Renewals are sent before reads, so the first attempt has hit the locked row by the time
        // this returns.
        node.inspect(&resource("r")).await.unwrap();
        blocker.batch_execute("COMMIT").await.unwrap();
    });
    assert_eq!(vote.unwrap(), Vote::not_held());
}

#[tokio::test]
async fn racing_first_acquire_is_refused_at_every_isolation_level() {
    let server = Postgres::start().unwrap();
    for level in ["read committed", "repeatable read", "serializable"] {
        server.set("default_transaction_isolation", level).unwrap();
        let node = open(&server.url());
        node.notify(&resource("other")).await.unwrap();
        let first = begin_with(&server, &acquire_sql(level, "first")).await;
        let (vote, ()) = join!(acquire(&node, level, "second"), async {
            // Acquires are sent before reads, so the second acquire has reached the server by the
            // time this returns.
            node.inspect(&resource(level)).await.unwrap();
            first.batch_execute("COMMIT").await.unwrap();
        });
        assert!(is_held_by_another(vote), "{level}: {vote:?}");
    }
}

#[tokio::test]
async fn acquires_racing_with_sweep_have_one_winner() {
    let server = Postgres::start().unwrap();
    let nodes = [open(&server.url()), open(&server.url())];
    nodes[0].notify(&resource("r")).await.unwrap();
    for end in ["COMMIT", "ROLLBACK"] {
        advance_time(&server, "1 day");
        let sweep = begin_with(&server, "SELECT redlocks.locks_v1_sweep()").await;
        let left = sweep
            .query("SELECT FROM redlocks.locks", &[])
            .await
            .unwrap();
        assert!(left.is_empty());
        let (one, other, ()) = join!(
            acquire(&nodes[0], "r", "one"),
            acquire(&nodes[1], "r", "other"),
            async {
                nodes[1].inspect(&resource("r")).await.unwrap();
                sweep.batch_execute(end).await.unwrap();
            }
        );
        assert_ne!(one == Vote::granted(), other == Vote::granted(), "{end}");
    }
}

#[tokio::test]
async fn mutual_exclusion_holds_across_time_zones() {
    let server = Postgres::start().unwrap();
    let in_zone = |zone| open(&format!("{}?options=-ctimezone%3D{zone}", server.url()));
    let west = in_zone("Pacific/Pago_Pago");
    let east = in_zone("Pacific/Kiritimati");
    for (name, first, second) in [("a", &west, &east), ("b", &east, &west)] {
        assert_eq!(acquire(first, name, "first").await, Vote::granted());
        assert!(is_held_by_another(acquire(second, name, "second").await));
        let state = second.inspect(&resource(name)).await.unwrap();
        let KeyState::Held { remaining, .. } = state else {
            panic!("{state:?}");
        };
        assert!(remaining.unwrap() <= hour().get(), "{remaining:?}");
    }
}

#[tokio::test]
async fn refused_requests_write_nothing() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let theirs = token("theirs");
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    node.notify(&resource("free")).await.unwrap();
    let multi = redlock(&server.url()).lock_all(["free", "r"]);
    let sql = "SELECT pg_snapshot_xmax(pg_current_snapshot()), pg_current_wal_insert_lsn(), \
               xmin, xmax FROM redlocks.locks";
    // Retry, because the server occasionally writes in the background. If refusals wrote anything,
    // every round would fail.
    wait_until("refusals use no transaction ID or WAL", async || {
        let before = server.sql(sql).unwrap();
        let fence = Fence::new(1);
        for vote in [
            node.acquire(&name, &theirs, hour()).await,
            node.acquire_fenced(&name, &theirs, hour(), fence).await,
            node.extend(&name, &theirs, hour()).await,
            node.raise_fence(&name, &theirs, fence).await,
            node.release_and_notify(&name, &theirs).await,
        ] {
            assert!(is_held_by_another(vote.unwrap()));
        }
        assert!(multi.try_acquire().await.unwrap().is_none());
        server.sql(sql).unwrap() == before
    })
    .await;
}

#[tokio::test]
async fn displaced_ticket_rejoins_expired_queue() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let [early, late] = [1, 2].map(|number| Ticket::after(number, 0, LONG));
    node.notify(&resource("r")).await.unwrap();
    let reserve = format!(
        "UPDATE redlocks.locks SET reserved_for = '{late}', queue_expires_at = now(), \
         reserved_until = now() + interval '1 hour'"
    );
    server.sql(&reserve).unwrap();
    assert_eq!(
        acquire_with_ticket(&node, "r", early).await,
        Vote::granted()
    );
    assert_eq!(node.queue_length(&resource("r")).await.unwrap(), 1);
}

#[tokio::test]
async fn release_notifies_only_while_there_is_a_subscriber() {
    let server = Postgres::start().unwrap();
    let (client, mut connection) = tokio_postgres::connect(&server.url(), NoTls).await.unwrap();
    let (sender, mut messages) = mpsc::unbounded();
    let received = stream::poll_fn(move |context| connection.poll_message(context));
    tokio::spawn(received.map(Ok).forward(sender));
    let node = open(&server.url());
    let name = resource("r");
    node.notify(&name).await.unwrap();
    let channel = server
        .sql("SELECT redlocks.locks_v1_channel(sha256('r'))")
        .unwrap();
    client
        .batch_execute(&format!("LISTEN {channel}"))
        .await
        .unwrap();

    let mut release_notifies = async || {
        node.notify(&name).await.unwrap();
        server.sql(&format!("NOTIFY {channel}, 'end'")).unwrap();
        let mut count = 0;
        loop {
            match timeout(LONG, messages.next()).await.unwrap().unwrap() {
                Ok(AsyncMessage::Notification(sent)) if sent.payload() == "end" => break,
                Ok(AsyncMessage::Notification(_)) => count += 1,
                other => panic!("{other:?}"),
            }
        }
        count > 0
    };
    assert!(!release_notifies().await);
    let subscription = node.subscribe_to(&name, None).await.unwrap();
    assert!(release_notifies().await);
    drop(subscription);
    // Retry, in case a renewal of the subscriber flag was still in flight.
    let stopped_notifying = async || {
        advance_time(&server, "1 minute");
        !release_notifies().await
    };
    wait_until("releases stop notifying", stopped_notifying).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn subscription_renews_its_flag_and_disconnects_on_drop() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let subscription = node.subscribe_to(&resource("r"), None).await.unwrap();
    advance_time(&server, "1 minute");
    let sql = "SELECT watched_until > now() FROM redlocks.locks";
    wait_until("the subscriber flag is renewed", async || {
        server.sql(sql).unwrap() == "t"
    })
    .await;
    drop(subscription);
    wait_until("one connection is left", async || {
        server.connections().unwrap() == 1
    })
    .await;
}

/// Asserts that four clients contending for a lock never hold it at the same time.
async fn assert_mutual_exclusion(url: &str) {
    let is_held = AtomicBool::new(false);
    let client = async |_| {
        let redlock = redlock(url);
        for _ in 0..3 {
            let guard = redlock.lock("r").await.unwrap();
            assert!(
                !is_held.swap(true, Ordering::SeqCst),
                "mutual exclusion violated"
            );
            tokio::time::sleep(10 * MS).await;
            is_held.store(false, Ordering::SeqCst);
            assert!(guard.release().await.is_released());
        }
    };
    join_all((0..4).map(client)).await;
}

#[tokio::test]
async fn authentication_failures_through_pgbouncer_are_permanent() {
    let server = Postgres::start().unwrap();
    let roles = "SET password_encryption = 'scram-sha-256';
        CREATE ROLE with_scram LOGIN PASSWORD 'right';
        SET password_encryption = 'md5';
        CREATE ROLE with_md5 LOGIN PASSWORD 'right' IN ROLE postgres";
    server.sql(roles).unwrap();
    let pooler = PgBouncer::start_with_authentication(&server).unwrap();
    let port = pooler.port();
    let try_lock = async |credentials: &str| {
        let url = format!("postgres://{credentials}@127.0.0.1:{port}/postgres");
        redlock(&url).lock("r").try_acquire().await
    };
    assert!(try_lock("with_md5:right").await.unwrap().is_some());
    let mut errors = vec![
        try_lock("with_scram:wrong").await.unwrap_err(),
        try_lock("with_md5:wrong").await.unwrap_err(),
        try_lock("unknown:right").await.unwrap_err(),
    ];
    errors.retain(redlocks::Error::is_transient);
    assert!(errors.is_empty(), "reported as transient: {errors:#?}");
}

#[tokio::test]
async fn rejection_during_pgbouncer_maintenance_is_transient() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    pooler.disable().unwrap();
    let lock = redlock(&pooler.url()).lock("r");
    let error = lock.try_acquire().await.unwrap_err();
    // This rejection has the same SQLSTATE as a wrong password.
    assert!(error.to_string().contains("rejected"), "{error}");
    assert!(error.is_transient(), "{error}");
}

#[tokio::test]
async fn waiters_poll_behind_pgbouncer() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    let url = format!("{}?pgbouncer=true", pooler.url());
    assert!(!open(&url).info().supports(Capability::Notifications));
    assert_mutual_exclusion(&url).await;
}

#[tokio::test]
async fn polling_waiter_behind_pgbouncer_is_not_starved() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    let polling = redlock(&format!("{}?pgbouncer=true", pooler.url()));
    let others = [(); 2].map(|()| redlock(&server.url()));
    assert!(
        acquires_under_contention(&polling, &others, LONG)
            .await
            .unwrap()
    );
}

#[tokio::test]
async fn node_detects_pooler_and_disables_notifications() {
    let server = Postgres::start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    let node = PostgresNode::new(config(&pooler.url()).response_timeout(3_000 * MS)).unwrap();
    assert!(node.info().supports(Capability::Notifications));
    let error = node.subscribe_to(&resource("r"), None).await.err().unwrap();
    assert!(error.to_string().contains("pooler"), "{error}");
    assert!(!node.info().supports(Capability::Notifications));

    let direct = with_test_timeouts(config(&pooler.url()).subscribe_with(config(&server.url())));
    let mut notifications = direct.subscribe_to(&resource("r"), None).await.unwrap();
    node.notify(&resource("r")).await.unwrap();
    timeout(LONG, notifications.next()).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn locks_work_behind_pgbouncer_without_url_parameter() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    assert_mutual_exclusion(&pooler.url()).await;
}

#[tokio::test]
async fn standby_does_not_vote_until_promoted() {
    let mut server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.make_standby().unwrap();

    let node = open(&server.url());
    let error = node.acquire(&name, &mine, hour()).await.unwrap_err();
    assert!(error.to_string().contains("standby"), "{error}");
    assert_eq!(error.kind(), FailureKind::Rejected);
    assert_eq!(error.delivery(), Delivery::NotSent);
    // The routine checks too, because a pooler can reroute a validated connection to another
    // server.
    let error = server.sql(&acquire_sql("r", "mine")).unwrap_err();
    assert!(error.to_string().contains("standby"), "{error}");

    server.promote().unwrap();
    wait_until("the node votes", async || node.inspect(&name).await.is_ok()).await;
    assert!(is_held_by_another(acquire(&node, "r", "theirs").await));
    assert_eq!(acquire(&node, "free", "theirs").await, Vote::granted());
}

#[tokio::test]
async fn non_durable_commits_warn_and_strict_mode_rejects_them() {
    let server = PostgresOptions::new().set("fsync", "off").start().unwrap();
    let node = open(&server.url());
    let transcript = Transcript::default();
    let builder = builder().node(node).observer(transcript.clone());
    let _guard = builder.build().unwrap().lock("r").await.unwrap();
    transcript.assert_no_secrets(&["can lose held locks in a crash"]);

    let strict = with_test_timeouts(config(&server.url()).strict());
    let name = resource("free");
    let mine = token("mine");
    let error = strict.acquire(&name, &mine, hour()).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert!(error.to_string().contains("fsync"), "{error}");

    // This setting is harmless, because the node overrides it for its own commits.
    server.set("synchronous_commit", "off").unwrap();
    server.set("fsync", "on").unwrap();
    let votes = async || strict.acquire(&name, &mine, hour()).await.is_ok();
    wait_until("the strict node votes", votes).await;
    assert!(
        !strict
            .info()
            .risks()
            .any(|(kind, _)| kind == "non_durable_commits")
    );
}

#[tokio::test]
async fn locks_and_job_marks_survive_a_crash_with_synchronous_commit_off() {
    let options = PostgresOptions::new().set("wal_writer_delay", "10s");
    let mut server = options.set("synchronous_commit", "off").start().unwrap();
    let job = |url: &str| redlock(url).once("report", "today", 10 * LONG);
    assert_eq!(
        acquire(&open(&server.url()), "r", "mine").await,
        Vote::granted()
    );
    job(&server.url()).run(async |_| ()).await.unwrap().unwrap();
    server.kill();
    server.restart().unwrap();
    let vote = acquire(&open(&server.url()), "r", "theirs").await;
    assert!(is_held_by_another(vote));
    assert!(job(&server.url()).is_done().await.unwrap());
}

/// Acquires and extensions commit durably, even after a release on the same connection. Releases
/// commit asynchronously, and that setting must not leak into later transactions.
#[tokio::test]
async fn acquire_and_extension_survive_a_crash() {
    let options = PostgresOptions::new().set("wal_writer_delay", "10s");
    let mut server = options.start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    node.notify(&resource("released")).await.unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.restart().unwrap();

    let node = open(&server.url());
    let vote = node.extend(&name, &mine, Ttl::MAX).await;
    assert_eq!(vote.unwrap(), Vote::granted());
    server.restart().unwrap();
    let sql = "SELECT expires_at > now() + '1 year' FROM redlocks.locks WHERE name = 'r'";
    assert_eq!(server.sql(sql).unwrap(), "t");
}

#[tokio::test]
async fn names_with_nul_or_sql_injection_stay_distinct_and_parameterized() {
    let options = PostgresOptions::new()
        .set("log_statement", "all")
        .set("log_parameter_max_length", "0");
    let server = options.start().unwrap();
    let node = open(&server.url());
    for name in ["zebra", "zebra\0", "zebra\0b", "zebra'; DROP TABLE x; --"] {
        let mut notifications = node.subscribe_to(&resource(name), None).await.unwrap();
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let page = node.list(name, None).await.unwrap();
        let listed: Vec<_> = page.locks.into_iter().map(|lock| lock.resource).collect();
        assert_eq!(listed, [resource(name)]);
        let holder = node.reset(&resource(name)).await.unwrap();
        assert_eq!(holder, Some(token("mine")));
        timeout(LONG, notifications.next()).await.unwrap().unwrap();
        assert_eq!(acquire(&node, name, "next").await, Vote::granted());
    }
    let log = server.log();
    assert!(log.contains("locks_v1_run($1") && !log.contains("zebra"));
}
