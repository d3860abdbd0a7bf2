//! Verifies that the clients and CLI commands don't disturb an ordinary SQLx application that
//! shares a real PgBouncer with them.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use redlocks::{
    Redlock,
    postgres::{FenceTransaction, PostgresConfig, PostgresNode, tokio_postgres::Config},
};
use redlocks_tests::postgres::{PgBouncer, Postgres};
use sqlx_0_8::{
    Executor, PgPool, Row,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use tokio::{join, task::spawn_blocking, time::sleep};

use crate::postgres::run;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn application_sharing_pooler_sees_no_errors_or_leaked_session_state() {
    let server = Postgres::start().unwrap();
    server.sql("CREATE TABLE orders ()").unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    let url = pooler.url();
    let app_pool = pool(&url);
    let is_done = Cell::new(false);
    let insert = async {
        while !is_done.get() {
            let mut transaction = app_pool.begin().await.unwrap();
            transaction
                .execute("INSERT INTO orders SELECT")
                .await
                .unwrap();
            sleep(Duration::from_millis(2)).await;
            transaction.commit().await.unwrap();
        }
    };
    join!(insert, async {
        let cli_url = url.clone();
        spawn_blocking(move || use_each_command(&cli_url))
            .await
            .unwrap();
        use_each_client(&url, &server.url()).await;
        is_done.set(true);
    });
    assert_eq!(session_state(&server, &app_pool).await, [""; 0]);

    let state =
        "LISTEN news; SET work_mem = '7MB'; SELECT pg_advisory_lock(1); PREPARE plan AS SELECT";
    app_pool.execute(state).await.unwrap();
    assert_eq!(
        session_state(&server, &app_pool).await,
        ["news", "work_mem", "advisory", "plan"]
    );
}

fn pool(url: &str) -> PgPool {
    let options: PgConnectOptions = url.parse().unwrap();
    // PgBouncer rejects the `extra_float_digits` startup parameter.
    PgPoolOptions::new()
        .max_connections(20)
        .connect_lazy_with(options.extra_float_digits(None))
}

fn use_each_command(url: &str) {
    let token = run(url, &["lock", "a", "10m"], 0).stdout;
    run(url, &["doctor"], 0);
    run(url, &["lock", "a", "10m", "--wait=1s"], 1);
    run(url, &["extend", "a", token.trim_end(), "20m"], 0);
    run(url, &["status", "a"], 0);
    run(url, &["list"], 0);
    run(url, &["unlock", "a", token.trim_end()], 0);
    run(url, &["run", "a", "--once-per=1d", "--", "true"], 0);
    run(url, &["lock", "a", "10m", "--fencing"], 0);
    run(url, &["reset", "a"], 0);
}

/// Makes each kind of client contend for one lock. The last client subscribes to notifications, so
/// releases send `NOTIFY`.
async fn use_each_client(pooled: &str, direct: &str) {
    let pool = pool(pooled);
    let configs = [
        PostgresConfig::new(pooled).unwrap(),
        pooled.parse::<Config>().unwrap().into(),
        PostgresConfig::from(pool.clone()).strict(),
        PostgresConfig::from(pool.clone()).subscribe_with(PostgresConfig::new(direct).unwrap()),
    ];
    let contend = async |config: PostgresConfig| {
        let node = PostgresNode::new(
            config
                .connect_timeout(TEST_TIMEOUT)
                .response_timeout(TEST_TIMEOUT),
        )
        .unwrap();
        let redlock = Redlock::builder()
            .node(node)
            .ttl(10 * TEST_TIMEOUT)
            .node_timeout(TEST_TIMEOUT)
            .build()
            .unwrap();
        for _ in 0..5 {
            let guard = redlock.lock("busy").timeout(TEST_TIMEOUT).await.unwrap();
            let mut transaction = pool.begin().await.unwrap();
            redlock
                .fence(&mut transaction, &guard.lease())
                .await
                .unwrap();
            sleep(Duration::from_millis(50)).await;
            transaction.commit().await.unwrap();
            guard.release().await;
        }
    };
    join_all(configs.map(contend)).await;
}

/// Checks out all of the pooler's server connections and returns any session state left on them.
async fn session_state(server: &Postgres, pool: &PgPool) -> Vec<String> {
    // PgBouncer itself sets a few parameters for each client.
    let sql = "SELECT pg_listening_channels()
        UNION ALL SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val
            AND name NOT IN ('TimeZone', 'DateStyle', 'client_encoding')
        UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
        UNION ALL SELECT name FROM pg_prepared_statements";
    let transactions = join_all((0..server.connections().unwrap()).map(|_| pool.begin())).await;
    let mut state = Vec::new();
    for transaction in transactions {
        let mut transaction = transaction.unwrap();
        let rows = transaction.fetch_all(sql).await.unwrap();
        state.extend(rows.iter().map(|row| row.get::<String, _>(0)));
        transaction.commit().await.unwrap();
    }
    state
}
