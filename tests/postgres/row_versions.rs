//! Verifies that requests find a row's current version despite long-lived snapshots and concurrent
//! updates, by calling the SQL routines directly on a real PostgreSQL server.

use std::pin::pin;

use redlocks::postgres::PostgresNode;
use redlocks_tests::postgres::{Postgres, PostgresOptions};
use serde_json::{Value, json};
use tokio::select;
use tokio_postgres::Client;

use crate::support::{begin_with, connect, open, wait_until};

/// Tickets whose reservations last for 100 seconds.
const FIRST: &str = "000000000000001:0000000000:99999";
const SECOND: &str = "000000000000002:0000000000:99999";

/// The number of lock/unlock cycles to run while the snapshot is open.
const CYCLES: u32 = 500;

/// Each request scans only a few rows, even when an open snapshot keeps many old versions alive.
/// This excludes the server's primary key check on every acquisition, whose cost still grows with
/// the number of old versions.
#[tokio::test]
async fn requests_do_not_scan_old_row_versions() {
    let (server, _) = install();
    // This connection caches plans that were made while the table had a single row.
    let early = connect(&server).await;
    run_all_steps(&early).await;
    server.sql("VACUUM ANALYZE redlocks.locks").unwrap();
    run_all_steps(&early).await;
    let _snapshot = take_snapshot(&server).await;
    run_lock_cycles(&server).await;
    // By now, the primary key is the smallest index.
    let late = connect(&server).await;
    run_all_steps(&late).await;
    add_other_rows(&server);

    for client in [early, late] {
        // Clear the flag so that `watch` has to write.
        let unwatch = "UPDATE redlocks.locks SET watched_until = NULL WHERE name = 'r'";
        server.sql(unwatch).unwrap();
        let mut counts = Vec::new();
        for step in steps() {
            let (response, rows) = count_rows(&client, send(&client, &step.request)).await;
            step.assert_response(&response);
            counts.push((step.name, rows));
        }
        assert!(counts.iter().all(|(_, rows)| *rows < 50), "{counts:?}");
    }
}

/// The fencing statement finds its row without scanning old versions. This test fails if the
/// planner can use the `(id, granted_at)` index for the statement.
#[tokio::test]
async fn fencing_statement_finds_row_by_token() {
    let (server, node) = install();
    let _snapshot = take_snapshot(&server).await;
    add_other_rows(&server);
    run_lock_cycles(&server).await;
    let client = connect(&server).await;
    assert_eq!(send(&client, &acquire("mine")).await["granted"], true);
    let sql = node.fence_sql();
    let check = async { client.query(&sql, &[&&b"r"[..], &&b"mine"[..]]).await };
    let (pinned, rows) = count_rows(&client, check).await;
    assert_eq!(pinned.unwrap().len(), 1);
    assert!(rows < 50, "scanned {rows} rows");
}

#[tokio::test]
async fn backward_clock_jump_does_not_affect_responses() {
    let (server, _) = install();
    let client = connect(&server).await;
    run_all_steps(&client).await;
    let _snapshot = take_snapshot(&server).await;
    let ahead = "UPDATE redlocks.locks SET granted_at = now() + interval '1 day'";
    server.sql(ahead).unwrap();
    run_all_steps(&client).await;
}

/// A request that races with an update gets the correct response after at most one retry. The test
/// pauses each request after it finds the row, and commits an update before letting it continue.
#[tokio::test]
async fn concurrent_update_at_worst_requires_a_retry() {
    let (server, _) = install();
    let client = connect(&server).await;
    run_all_steps(&client).await;
    server.sql(PAUSE_IN_LOOKUP).unwrap();
    let other = connect(&server).await;
    // Skip the row if the request has already locked it.
    let update = "UPDATE redlocks.locks SET name = name
        WHERE id IN (SELECT id FROM redlocks.locks FOR NO KEY UPDATE SKIP LOCKED)";
    let is_paused = "SELECT FROM pg_locks WHERE NOT granted";

    for lookup in 1..=3 {
        let mut pauses = 0;
        for step in steps() {
            let pause = format!("SELECT setval('searches', -{lookup}), pg_advisory_lock(1)");
            other.batch_execute(&pause).await.unwrap();
            let mut request = pin!(send(&client, &step.request));
            let paused = wait_until("the request is paused", async || {
                !other.query(is_paused, &[]).await.unwrap().is_empty()
            });
            // Requests that need fewer lookups finish without pausing.
            let early_response = select! {
                response = &mut request => Some(response),
                () = paused => None,
            };
            pauses += u32::from(early_response.is_none());
            other.batch_execute(update).await.unwrap();
            let resume = "SELECT pg_advisory_unlock(1)";
            other.batch_execute(resume).await.unwrap();
            let mut response = match early_response {
                Some(response) => response,
                None => request.await,
            };
            if response["busy"] == "row" {
                response = send(&client, &step.request).await;
            }
            step.assert_response(&response);
        }
        assert!(pauses > 0, "no request paused at lookup {lookup}");
    }
}

/// Makes `_find` block on advisory lock 1 when the `searches` sequence reaches 0.
const PAUSE_IN_LOOKUP: &str = "
    CREATE SEQUENCE searches MINVALUE -10;
    ALTER FUNCTION redlocks.locks_v1_find RENAME TO find;
    CREATE FUNCTION redlocks.locks_v1_find(id bytea) RETURNS tid
    LANGUAGE plpgsql STABLE SET lock_timeout = 0 AS $$
    DECLARE
        place tid := redlocks.find(id);
    BEGIN
        IF nextval('public.searches') = 0 THEN
            PERFORM pg_advisory_xact_lock(1);
        END IF;
        RETURN place;
    END $$";

/// A request for lock `r`, and the fields expected in its response.
struct Step {
    name: &'static str,
    request: Value,
    expected: Value,
}

impl Step {
    fn assert_response(&self, response: &Value) {
        assert_eq!(response["busy"], Value::Null, "{}", self.name);
        for (field, value) in self.expected.as_object().unwrap() {
            assert_eq!(response[field], *value, "{}: {response}", self.name);
        }
    }
}

/// Returns a sequence that exercises every kind of request on a contended lock. The lock starts and
/// ends up free.
#[rustfmt::skip]
fn steps() -> Vec<Step> {
    let step = |name, request, expected| Step { name, request, expected };
    let with = |mut request: Value, field: &str, value: Value| {
        request[field] = value;
        request
    };
    let wait = |ticket: &str| with(acquire("next"), "ticket", ticket.into());
    let extend = |token| json!({"op": "extend", "token": token, "millis": 3_600_000});
    let release = |token| json!({"op": "release", "token": token, "passes_on": true});
    let leave = |ticket| json!({"op": "leave_queue", "ticket": ticket});
    let inspect = || json!({"op": "inspect"});
    let granted = || json!({"granted": true});
    let refused = || json!({"granted": null});
    let raise_fence = json!({"op": "raise_fence", "token": "mine", "fence": 1});
    let set = with(acquire("set"), "names", json!(["r", "free"]));
    vec![
        step("acquire", acquire("mine"), granted()),
        step("repeated acquire", acquire("mine"), granted()),
        step("watch", json!({"op": "watch"}), json!({})),
        step("refusal", acquire("other"), refused()),
        step("refusal of a set", set, refused()),
        step("refusal with a ticket", wait(FIRST), refused()),
        step("extend", extend("mine"), granted()),
        step("extend of another token", extend("other"), refused()),
        step("raise_fence", raise_fence, granted()),
        step("release with a ticket", with(release("mine"), "ticket", SECOND.into()), granted()),
        step("inspect", inspect(), json!({"reserved": FIRST})),
        step("leave_queue with the reservation", leave(FIRST), json!({})),
        step("inspect after leaving", inspect(), json!({"reserved": SECOND})),
        step("acquire with an earlier ticket", wait(FIRST), granted()),
        step("leave_queue", leave(SECOND), json!({})),
        step("release", release("next"), granted()),
        step("acquire after a release", acquire("last"), granted()),
        step("reset", json!({"op": "reset"}), json!({"holder": r"\x6c617374"})),
        step("inspect after a reset", inspect(), json!({"remaining": null, "waiting": 0})),
    ]
}

fn acquire(token: &str) -> Value {
    json!({"op": "acquire", "token": token, "millis": 3_600_000})
}

async fn run_all_steps(client: &Client) {
    for step in steps() {
        step.assert_response(&send(client, &step.request).await);
    }
}

async fn send(client: &Client, request: &Value) -> Value {
    let mut request = request.clone();
    if request["names"].is_null() {
        request["names"] = json!(["r"]);
    }
    let batch = json!([request]).to_string();
    let call = "CALL redlocks.locks_v1_run($1, NULL)";
    let row = client.query_one(call, &[&batch]).await.unwrap();
    serde_json::from_str::<Value>(row.get(0)).unwrap()[0].take()
}

/// Starts a server and creates the lock table. Autovacuum is disabled so that query plans don't
/// depend on how long the test takes.
fn install() -> (Postgres, PostgresNode) {
    let options = PostgresOptions::new().set("autovacuum", "off");
    let server = options.set("synchronous_commit", "off").start().unwrap();
    let node = open(&server.url());
    server.sql(&node.setup_sql()).unwrap();
    (server, node)
}

async fn take_snapshot(server: &Postgres) -> Client {
    let sql = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    begin_with(server, sql).await
}

fn add_other_rows(server: &Postgres) {
    let sql = "INSERT INTO redlocks.locks (id, name, token, expires_at, sweep_at)
        SELECT sha256(int4send(n)), n, '', '-infinity', 'infinity' FROM generate_series(1, 1000) AS n";
    server.sql(sql).unwrap();
}

async fn run_lock_cycles(server: &Postgres) {
    let client = connect(server).await;
    for number in 0..CYCLES {
        let token = number.to_string();
        for request in [acquire(&token), json!({"op": "release", "token": token})] {
            assert_eq!(send(&client, &request).await["granted"], true);
        }
    }
}

/// Runs a statement and counts the rows and index entries that it scans.
async fn count_rows<T>(client: &Client, statement: impl Future<Output = T>) -> (T, i64) {
    let sql = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint FROM pg_class
        WHERE relnamespace = 'redlocks'::regnamespace";
    let total = async || client.query_one(sql, &[]).await.unwrap().get::<_, i64>(0);
    // The server resets these counters only between transactions.
    client.batch_execute("BEGIN").await.unwrap();
    let before = total().await;
    let output = statement.await;
    let rows = total().await - before;
    client.batch_execute("COMMIT").await.unwrap();
    (output, rows)
}
