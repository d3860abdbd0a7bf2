//! Finding the current version of a row: beside an old snapshot, and during an update.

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

/// How often the lock is used beside the snapshot.
const USES: u32 = 500;

/// The server also checks its primary key at each grant. That is not counted, and still grows.
#[tokio::test]
async fn no_request_reads_the_old_versions_that_a_snapshot_keeps() {
    let (server, _) = install();
    // Each connection keeps the plans that it has made while the table had one row.
    let early = connect(&server).await;
    run_all_steps(&early).await;
    server.sql("VACUUM ANALYZE redlocks.locks").unwrap();
    run_all_steps(&early).await;
    let _snapshot = take_snapshot(&server).await;
    use_many_times(&server).await;
    // By now, the primary key is the smallest index.
    let late = connect(&server).await;
    run_all_steps(&late).await;
    add_other_rows(&server);

    for client in [early, late] {
        // Otherwise, `watch` would not write.
        let unwatch = "UPDATE redlocks.locks SET watched_until = NULL WHERE name = 'r'";
        server.sql(unwatch).unwrap();
        let mut counts = Vec::new();
        for step in steps() {
            let (answer, rows) = count_rows(&client, send(&client, &step.request)).await;
            step.check(&answer);
            counts.push((step.name, rows));
        }
        assert!(counts.iter().all(|(_, rows)| *rows < 50), "{counts:?}");
    }
}

/// This fails if the statement can use the index on `id` and `granted_at`.
#[tokio::test]
async fn the_check_in_a_transaction_finds_its_row_by_the_token() {
    let (server, node) = install();
    let _snapshot = take_snapshot(&server).await;
    add_other_rows(&server);
    use_many_times(&server).await;
    let client = connect(&server).await;
    assert_eq!(send(&client, &acquire("mine")).await["granted"], true);
    let sql = node.fence_sql();
    let check = async { client.query(&sql, &[&&b"r"[..], &&b"mine"[..]]).await };
    let (pinned, rows) = count_rows(&client, check).await;
    assert_eq!(pinned.unwrap().len(), 1);
    assert!(rows < 50, "{rows}");
}

#[tokio::test]
async fn a_clock_that_was_set_back_changes_no_answer() {
    let (server, _) = install();
    let client = connect(&server).await;
    run_all_steps(&client).await;
    let _snapshot = take_snapshot(&server).await;
    let ahead = "UPDATE redlocks.locks SET granted_at = now() + interval '1 day'";
    server.sql(ahead).unwrap();
    run_all_steps(&client).await;
}

/// Each request is paused after it has found the row, and an update commits before it continues.
#[tokio::test]
async fn a_row_that_has_just_been_updated_is_at_worst_busy() {
    let (server, _) = install();
    let client = connect(&server).await;
    run_all_steps(&client).await;
    server.sql(PAUSE_IN_A_SEARCH).unwrap();
    let other = connect(&server).await;
    // The row is skipped if the request has already locked it.
    let update = "UPDATE redlocks.locks SET name = name
        WHERE id IN (SELECT id FROM redlocks.locks FOR NO KEY UPDATE SKIP LOCKED)";
    let is_paused = "SELECT FROM pg_locks WHERE NOT granted";

    for search in 1..=3 {
        let mut pauses = 0;
        for step in steps() {
            let pause = format!("SELECT setval('searches', -{search}), pg_advisory_lock(1)");
            other.batch_execute(&pause).await.unwrap();
            let mut request = pin!(send(&client, &step.request));
            let paused = wait_until("the request is paused", async || {
                !other.query(is_paused, &[]).await.unwrap().is_empty()
            });
            // Some requests need fewer searches.
            let early_answer = select! {
                answer = &mut request => Some(answer),
                () = paused => None,
            };
            pauses += u32::from(early_answer.is_none());
            other.batch_execute(update).await.unwrap();
            let resume = "SELECT pg_advisory_unlock(1)";
            other.batch_execute(resume).await.unwrap();
            let mut answer = match early_answer {
                Some(answer) => answer,
                None => request.await,
            };
            if answer["busy"] == "row" {
                answer = send(&client, &step.request).await;
            }
            step.check(&answer);
        }
        assert!(pauses > 0, "{search}");
    }
}

/// Makes `_find` wait for the advisory lock 1 when the sequence `searches` reaches 0.
const PAUSE_IN_A_SEARCH: &str = "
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

/// A request for the lock `r`, and the fields that its answer must have.
struct Step {
    name: &'static str,
    request: Value,
    expected: Value,
}

impl Step {
    fn check(&self, answer: &Value) {
        assert_eq!(answer["busy"], Value::Null, "{}", self.name);
        for (field, value) in self.expected.as_object().unwrap() {
            assert_eq!(answer[field], *value, "{}: {answer}", self.name);
        }
    }
}

/// Each kind of request for a lock with waiters. The lock is free before and after them.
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
        step.check(&send(client, &step.request).await);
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

/// Without autovacuum, the plans do not depend on how long the test takes.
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

async fn use_many_times(server: &Postgres) {
    let client = connect(server).await;
    for number in 0..USES {
        let token = number.to_string();
        for request in [acquire(&token), json!({"op": "release", "token": token})] {
            assert_eq!(send(&client, &request).await["granted"], true);
        }
    }
}

/// Runs a statement, and counts the rows and index entries that its scans read.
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
