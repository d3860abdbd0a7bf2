//! Verifies, against a real PostgreSQL server, that notifications only reach the processes waiting
//! for them, that subscriptions are cheap, and that `LISTEN` failures are reported.

use std::time::Instant;

use futures::{StreamExt, future::try_join_all, stream::BoxStream};
use redlock_testkit::NodeExt;
use redlocks::{
    node::{LockNode, Notification, SubscribeRequest, Ticket, Vote},
    observe::{Observer, Warning},
};
use redlocks_tests::postgres::{Postgres, PostgresOptions};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    time::timeout,
};

use crate::support::{
    LONG, acquire, acquire_with_ticket, builder, config, open, resource, token, wait_until,
    with_test_timeouts,
};

#[tokio::test]
async fn follower_receives_no_notifications_for_other_locks() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let follower = with_test_timeouts(config(&server.url()).subscribe_with(config(&proxy.url())));
    let mut election = subscribe(&follower, "leader", 1).await;
    let node = open(&server.url());
    let mut busy = subscribe(&node, "busy", 2).await;

    let before = proxy.traffic().replies.arrived;
    let start = Instant::now();
    for _ in 0..100 {
        node.notify(&resource("busy")).await.unwrap();
        next(&mut busy).await;
    }
    // Notifications arrive in order, so any for the other lock would precede this one.
    node.notify(&resource("leader")).await.unwrap();
    next(&mut election).await;
    // A notification is about 100 bytes. The health check is smaller and runs every two seconds.
    let expected = 1000 + 50 * start.elapsed().as_secs();
    let received = proxy.traffic().replies.arrived - before;
    assert!(received <= expected, "{received} bytes");
}

#[tokio::test]
async fn handoffs_always_notify_next_waiter_but_broadcasts_are_rate_limited() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mut own = subscribe(&node, "r", 7).await;
    let other_node = open(&server.url());
    let mut other = subscribe(&other_node, "r", 8).await;

    let start = Instant::now();
    for number in 0..50 {
        let ticket = Ticket::after(number, 7, LONG);
        assert_eq!(acquire(&node, "r", "holder").await, Vote::granted());
        assert_ne!(
            acquire_with_ticket(&node, "r", ticket).await,
            Vote::granted()
        );
        node.release_and_notify(&name, &token("holder"))
            .await
            .unwrap();
        assert_eq!(next(&mut own).await, Some(ticket));
        assert_eq!(
            acquire_with_ticket(&node, "r", ticket).await,
            Vote::granted()
        );
        node.release(&name, &token("waiter")).await.unwrap();
    }
    let max_broadcasts = 1 + start.elapsed().as_millis() / 100;
    // With an empty queue, a release is always broadcast.
    node.notify(&name).await.unwrap();
    let mut broadcasts = 0;
    while next(&mut other).await.is_some() {
        broadcasts += 1;
    }
    assert!(
        (1..=max_broadcasts).contains(&broadcasts),
        "got {broadcasts} broadcasts, expected 1 to {max_broadcasts}"
    );
}

#[tokio::test]
async fn subscriptions_are_batched_and_unlisten_on_drop() {
    let server = start_with_statistics("all");
    let node = open(&server.url());
    let _keep_alive = subscribe(&node, "other", 0).await;
    let request = |id| SubscribeRequest::new(resource("r"), Some(id));
    let requests: Vec<_> = (0..1000).map(request).collect();
    let subscriptions = try_join_all(requests.iter().map(|request| node.subscribe(request)));
    let subscriptions = subscriptions.await.unwrap();

    assert_eq!(calls(&server, "LISTEN redlocks%"), 2 + 1001);
    let statements = calls(&server, "DO %redlocks.listen%");
    assert!((2..200).contains(&statements), "{statements}");
    drop(subscriptions);
    let are_unsubscribed = async || calls(&server, "UNLISTEN redlocks%") == 1001;
    wait_until("the channels are unsubscribed", are_unsubscribed).await;
}

#[tokio::test]
async fn subscriptions_do_not_flood_pg_stat_statements() {
    let server = start_with_statistics("top");
    let node = open(&server.url());
    for id in 0..100 {
        drop(subscribe(&node, "r", id).await);
    }
    let entries = server
        .sql("SELECT count(*) FROM pg_stat_statements")
        .unwrap();
    // Most of the entries come from creating the table and its routines.
    assert!(entries.parse::<u32>().unwrap() < 100, "{entries}");
}

#[tokio::test]
async fn failed_listen_warns_with_the_cause() {
    let server = Postgres::start().unwrap();
    let holder = open(&server.url());
    assert_eq!(acquire(&holder, "r", "holder").await, Vote::granted());
    for condition in [
        "insufficient_privilege",
        "feature_not_supported",
        "internal_error",
    ] {
        // PostgreSQL can't disable `LISTEN`, so overload the function that builds the statement.
        let sabotage = format!(
            "CREATE OR REPLACE FUNCTION pg_catalog.format(text, text) RETURNS text
            LANGUAGE plpgsql AS $$ BEGIN
                IF $1 LIKE 'LISTEN%' THEN
                    RAISE {condition} USING MESSAGE = 'LISTEN is disabled';
                END IF;
                RETURN format($1, VARIADIC ARRAY[$2]);
            END $$"
        );
        server.sql(&sabotage).unwrap();

        let (sender, mut warnings) = unbounded_channel();
        let builder = builder().observer(NotificationWarnings(sender));
        let redlock = builder.node(open(&server.url())).build().unwrap();
        let warning = tokio::select! {
            warning = warnings.recv() => warning.unwrap(),
            result = redlock.lock("r") => panic!("no warning for {condition}: {result:?}"),
        };
        assert!(warning.contains("LISTEN is disabled"), "{warning}");
    }
}

#[tokio::test]
async fn internal_error_while_the_listener_connects_is_transient() {
    let server = Postgres::start().unwrap();
    // Overload a function that the listener calls to identify the database, before any `LISTEN`.
    let sabotage = "CREATE FUNCTION pg_catalog.concat(bigint, name) RETURNS text
        LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('application_name') LIKE '%listener%' THEN
                RAISE internal_error USING MESSAGE = 'try again later';
            END IF;
            RETURN $1::text || $2::text;
        END $$";
    server.sql(sabotage).unwrap();

    let node = open(&server.url());
    let error = node.subscribe_to(&resource("r"), None).await.err().unwrap();
    assert!(error.to_string().contains("try again later"), "{error}");
    assert!(!error.kind().is_permanent(), "{error}");
}

/// Forwards the text of each [`Warning::NoNotifications`].
#[derive(Debug)]
struct NotificationWarnings(UnboundedSender<String>);

impl Observer for NotificationWarnings {
    fn warning(&self, warning: &Warning) {
        if let Warning::NoNotifications { .. } = warning {
            self.0.send(warning.to_string()).unwrap();
        }
    }
}

fn start_with_statistics(track: &str) -> Postgres {
    let options = PostgresOptions::new()
        .set("shared_preload_libraries", "pg_stat_statements")
        .set("pg_stat_statements.track", track);
    let server = options.start().unwrap();
    server.sql("CREATE EXTENSION pg_stat_statements").unwrap();
    server
}

/// Returns how many times statements matching the `LIKE` pattern have run.
fn calls(server: &Postgres, pattern: &str) -> u32 {
    let sql = format!(
        "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE '{pattern}'"
    );
    server.sql(&sql).unwrap().parse().unwrap()
}

type Notifications = BoxStream<'static, Notification>;

async fn subscribe(node: &impl LockNode, name: &str, ticket_id: u32) -> Notifications {
    let request = SubscribeRequest::new(resource(name), Some(ticket_id));
    node.subscribe(&request).await.unwrap()
}

/// Waits for the next notification and returns its ticket.
async fn next(notifications: &mut Notifications) -> Option<Ticket> {
    timeout(LONG, notifications.next())
        .await
        .unwrap()
        .unwrap()
        .next
}
