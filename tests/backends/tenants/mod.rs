//! Verifies the book's pattern for per-tenant schedules, against a real PostgreSQL server.

use std::{sync::Mutex, time::Duration};

use redlocks_tests::postgres::Postgres;

include!("example.rs");

#[test]
fn book_shows_tested_code() {
    let page = include_str!("../../../docs/schedule-admin.md");
    assert!(page.contains(include_str!("example.rs")));
}

#[tokio::test]
async fn each_tenant_is_served_once_per_own_tick() {
    let database = Postgres::start().unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let redlock = redlocks::testkit::redlock(1);
    // The second tenant's report fails, and the third one's schedule is invalid.
    let setup = "CREATE TABLE tenants (id bigint, cron text, time_zone text, next_run_at bigint);
        INSERT INTO tenants VALUES (2, '@daily', 'UTC', 0), (3, 'daily', 'UTC', 0),
            (1, '0 9 * * *', 'Asia/Tokyo', 0), (4, '0 */12 * * *', 'UTC', 43200)";
    database.sql(setup).unwrap();
    for hour in 0..=24 {
        let now = UNIX_EPOCH + Duration::from_secs(hour * 3600);
        send_due_reports(&redlock, &pool, now).await.unwrap();
    }
    let mut sent = SENT.lock().unwrap().split_off(0);
    sent.sort();
    assert_eq!(sent, ["1:0", "1:86400", "4:43200", "4:86400"]);

    // Today, both are overdue, so the schedule's first tick serves them.
    let schedule = redlock.schedule("reports", "* * * * *");
    let _ = schedule.rerun().await.unwrap();
    let is_served = async || SENT.lock().unwrap().len() == 2;
    tokio::select! {
        () = crate::support::wait_until("both tenants are served", is_served) => {}
        result = serve_tenants(&redlock, &pool) => panic!("the schedule ended: {result:?}"),
    }
}

#[expect(clippy::unused_async, reason = "stands in for the reader's function")]
async fn send_report(tenant: i64, idempotency_key: &str) -> anyhow::Result<()> {
    anyhow::ensure!(tenant != 2, "the mailbox is full");
    SENT.lock().unwrap().push(idempotency_key.to_owned());
    Ok(())
}

static SENT: Mutex<Vec<String>> = Mutex::new(Vec::new());
