//! Verifies that a node created from an SQLx pool only keeps its statement prepared on a direct
//! connection, and that its check for a pooler leaves no trace, against a real PostgreSQL server
//! and PgBouncer.

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, LockNode, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::{
    postgres::{ADMIN, PgBouncer, PoolMode, Postgres},
    server::Proxy,
};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::{
    sqlx::{self, Executor, PgPool, postgres::PgPoolOptions},
    sqlx_pool::connect_options,
};
use crate::support::{
    acquire, config, hour, is_held_by_another, open, resource, rows, token, wait_until,
    with_test_timeouts,
};

#[tokio::test]
async fn request_takes_one_round_trip_directly_and_four_through_a_pooler() {
    for (mode, expected) in ROUTES.into_iter().zip([1, 4, 4]) {
        let server = start();
        let route = Route::new(&server, ADMIN, mode);
        let node = with_test_timeouts(pool(&route.url));
        let acquire = async || assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
        assert_eq!(route.round_trips(acquire).await, expected, "{mode:?}");
        let prepared = if mode.is_none() { "sqlx_s_1" } else { "" };
        assert_eq!(observed(&server, "prepared"), prepared, "{mode:?}");
    }
}

/// Without the client's separate `COMMIT`, a delayed reset could remove a later holder's lock.
#[tokio::test]
async fn reset_is_sent_in_a_transaction() {
    let server = start();
    let route = Route::new(&server, ADMIN, None);
    let node = with_test_timeouts(pool(&route.url));
    let reset = async || drop(node.reset(&resource("r")).await.unwrap());
    acquire(&node, "r", "mine").await;
    assert_eq!(route.round_trips(reset).await, 4);
    assert_eq!(acquire(&node, "r", "other").await, Vote::granted());
}

#[tokio::test]
async fn check_for_a_pooler_takes_no_round_trip_of_its_own() {
    // The startup message and the handshake precede the request.
    for (mode, expected) in ROUTES.into_iter().zip([2 + 2, 2 + 4, 2 + 4]) {
        let server = start();
        let route = Route::new(&server, ADMIN, mode);
        let first_request = async || {
            let url = format!("{}?sslmode=disable&application_name=shop", route.url);
            let node = with_test_timeouts(pool(&url));
            node.inspect(&resource("r")).await.unwrap();
        };
        assert_eq!(route.round_trips(first_request).await, expected, "{mode:?}");
    }
}

#[tokio::test]
async fn node_configured_for_a_pooler_skips_the_check_and_never_prepares() {
    let server = start();
    server.set("log_statement", "all").unwrap();
    let url = server.url();
    let new = || PostgresConfig::from(pool(&url));
    let configs = [
        new().without_notifications(),
        new().subscribe_with(config(&url)),
        pool(&format!("{url}?statement-cache-capacity=0")).into(),
    ];
    for config in configs {
        acquire_several(&with_test_timeouts(config)).await;
        assert_eq!(observed(&server, "prepared"), "");
        assert!(!server.log().contains("RESET application_name"));
    }
    acquire_several(&with_test_timeouts(new())).await;
    assert!(server.log().contains("RESET application_name"));
}

/// With its cache enabled, SQLx 0.9 would give the hook's statement a name.
#[tokio::test]
async fn hook_prepares_no_more_than_it_does_on_the_pool() {
    let server = start();
    let options = PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { sqlx::query("SELECT").execute(connection).await.map(drop) })
    });
    let pool =
        options.connect_lazy_with(connect_options(&server.url()).statement_cache_capacity(0));
    pool.execute("INSERT INTO observed TABLE session")
        .await
        .unwrap();
    let on_pool = observed(&server, "prepared");
    acquire_several(&with_test_timeouts(pool)).await;
    assert_eq!(observed(&server, "prepared"), on_pool);
}

#[tokio::test]
async fn application_name_is_restored() {
    for mode in ROUTES {
        let server = start();
        let route = Route::new(&server, ADMIN, mode);
        let named = |name| connect_options(&route.url).application_name(name);
        let quoted = r"it's a \' $$ {shop}; --";
        let append = "SELECT set_config('application_name', \
            current_setting('application_name') || ' eu', false)";
        for (pool, expected) in [
            (PgPool::connect_lazy_with(named("shop")), "shop"),
            (PgPool::connect_lazy_with(named(quoted)), quoted),
            (
                with_hook(append).connect_lazy_with(named("shop")),
                "shop eu",
            ),
            (
                with_hook("SET application_name = 'hooked'").connect_lazy_with(named("shop")),
                "hooked",
            ),
        ] {
            acquire_several(&with_test_timeouts(pool)).await;
            assert_eq!(observed(&server, "name"), expected, "{mode:?}");
        }
    }
}

#[tokio::test]
async fn application_name_need_not_fit_the_database_encoding() {
    let server = Postgres::start().unwrap();
    for encoding in ["UTF8", "LATIN1", "EUC_JP"] {
        let create =
            format!("CREATE DATABASE \"{encoding}\" ENCODING {encoding} TEMPLATE template0");
        server.sql(&create).unwrap();
        let options = connect_options(&server.url()).database(encoding);
        let pool = PgPool::connect_lazy_with(options.application_name("店 🔒"));
        let node = with_test_timeouts(pool);
        node.inspect(&resource("r")).await.unwrap();
    }
}

#[tokio::test]
async fn direct_connection_keeps_the_default_name_and_shows_no_tokens() {
    // The node repeats its handshake after creating the table.
    let server = Postgres::start().unwrap();
    let node = with_test_timeouts(pool(&server.url()));
    assert_eq!(acquire(&node, "r", "s3cret").await, Vote::granted());
    // The sweep has now finished, so the renewal is the connection's last statement.
    node.inspect(&resource("r")).await.unwrap();
    let vote = node.extend(resource("r"), &token("s3cret"), hour()).await;
    assert_eq!(vote.unwrap(), Vote::granted());

    let activity = "SELECT application_name, split_part(query, ' /*', 1) \
        FROM pg_stat_activity WHERE client_addr IS NOT NULL";
    assert_eq!(
        server.sql(activity).unwrap(),
        r#"redlocks|CALL "redlocks".locks_v1_run($1, NULL)"#
    );
}

#[tokio::test]
async fn no_name_is_left_on_any_of_the_poolers_server_processes() {
    let server = start();
    let pooler = PgBouncer::start(&server).unwrap();
    // With several idle processes, the pooler uses a different one for each transaction.
    let clients = join_all([(); 5].map(|()| begin(&pooler))).await;
    for client in &clients {
        client.batch_execute("COMMIT").await.unwrap();
    }
    let node = with_test_timeouts(pool(&pooler.url()));
    // A later transaction could hide a name that the handshake has left behind.
    node.missing_objects().await.unwrap();
    let names = "SELECT DISTINCT application_name FROM pg_stat_activity WHERE client_port > 0";
    assert_eq!(server.sql(names).unwrap(), "");

    acquire_several(&node).await;
    for client in join_all([(); 5].map(|()| begin(&pooler))).await {
        let messages = client.simple_query("SHOW application_name").await.unwrap();
        let is_unnamed =
            |message: &_| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some(""));
        assert!(messages.iter().any(is_unnamed), "{messages:?}");
    }
}

#[tokio::test]
async fn user_and_host_need_not_fit_in_a_url() {
    let server = start();
    let role = r#"CREATE ROLE "a:b/c" LOGIN SUPERUSER"#;
    server.sql(role).unwrap();
    // SQLx treats a host that starts with a slash as the directory of a Unix socket.
    let options = connect_options(&server.url()).host(server.dir().to_str().unwrap());
    let pool = PgPool::connect_lazy_with(options.username("a:b/c"));
    acquire_several(&with_test_timeouts(pool)).await;
    assert_eq!(observed(&server, "prepared"), "sqlx_s_1");
}

#[tokio::test]
async fn serializable_role_with_a_hook_needs_no_access_to_pg_settings() {
    for mode in ROUTES {
        let server = start();
        let role = "CREATE ROLE app LOGIN NOINHERIT IN ROLE postgres;
            ALTER ROLE app SET default_transaction_isolation = serializable;
            GRANT USAGE ON SCHEMA redlocks TO app;
            GRANT SELECT, INSERT, UPDATE, DELETE ON redlocks.locks, observed, session TO app;
            REVOKE ALL ON pg_settings FROM PUBLIC;
            REVOKE ALL ON FUNCTION pg_show_all_settings FROM PUBLIC";
        server.sql(role).unwrap();
        let route = Route::new(&server, "app", mode);
        let options = with_hook("SET search_path = ''");
        acquire_several(&with_test_timeouts(
            options.connect_lazy_with(connect_options(&route.url)),
        ))
        .await;
        let state = observed(&server, "prepared <> '', isolation");
        let is_prepared = if mode.is_none() { "t" } else { "f" };
        assert_eq!(state, format!("{is_prepared}|read committed"), "{mode:?}");
    }
}

#[tokio::test]
async fn grant_is_committed_if_a_hook_leaves_a_transaction_open() {
    let server = start();
    let node = with_test_timeouts(with_hook("BEGIN").connect_lazy(&server.url()).unwrap());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&server), ["r"]);
}

#[tokio::test]
async fn statement_is_replaced_after_an_error() {
    let server = start();
    let constraint = "ALTER TABLE redlocks.locks ADD CHECK (name <> 'invalid')";
    server.sql(constraint).unwrap();
    let node = with_test_timeouts(pool(&server.url()));
    for expected in ["sqlx_s_1", "sqlx_s_2", "sqlx_s_3"] {
        acquire_several(&node).await;
        assert_eq!(observed(&server, "prepared"), expected);
        let mine = token("mine");
        let vote = node.acquire(resource("invalid"), &mine, hour()).await;
        vote.unwrap_err();
    }
}

/// On some older servers, such as 15.4, a prepared `CALL` still refers to the dropped procedure.
#[tokio::test]
async fn first_request_after_a_restore_succeeds() {
    for mode in ROUTES {
        let server = Postgres::start().unwrap();
        let route = Route::new(&server, ADMIN, mode);
        let [idle, active] = [(); 2].map(|()| with_test_timeouts(pool(&route.url)));
        for node in [&idle, &active] {
            assert_eq!(acquire(node, "r", "mine").await, Vote::granted());
            // This request queues behind the sweep.
            node.inspect(&resource("r")).await.unwrap();
        }
        let run = |program, args: &[&str]| {
            let mut command = server.program(program).unwrap();
            let output = command.current_dir(server.dir()).args(args).output();
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        };
        run("pg_dump", &["--format=custom", "--file=dump"]);
        server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
        let error = active.inspect(&resource("r")).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
        assert!(error.to_string().contains("have been removed"), "{error}");

        run("pg_restore", &["--exit-on-error", "dump"]);
        for node in [&idle, &active] {
            let acquire = async || assert!(is_held_by_another(acquire(node, "r", "theirs").await));
            let expected = if mode.is_none() { 1 } else { 4 };
            assert_eq!(route.round_trips(acquire).await, expected, "{mode:?}");
        }
    }
}

#[tokio::test]
async fn lock_survives_demotion_and_promotion() {
    for mode in ROUTES {
        let mut server = start();
        let route = Route::new(&server, ADMIN, mode);
        let node = with_test_timeouts(pool(&route.url));
        assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
        let prepared = observed(&server, "prepared");

        server.make_standby().unwrap();
        wait_until("the node rejects the standby", async || {
            let error = node.inspect(&resource("r")).await.unwrap_err();
            error.to_string().contains("standby")
        })
        .await;
        server.promote().unwrap();
        let responds = async || node.inspect(&resource("r")).await.is_ok();
        wait_until("the node votes", responds).await;
        assert!(is_held_by_another(acquire(&node, "r", "theirs").await));
        acquire_several(&node).await;
        assert_eq!(observed(&server, "prepared"), prepared, "{mode:?}");
    }
}

/// The hook stands in for another client of a pooler that passes the check.
#[tokio::test]
async fn connection_stops_preparing_if_its_statement_already_exists() {
    let server = start();
    let options = with_hook("PREPARE sqlx_s_1 AS SELECT");
    let node = with_test_timeouts(options.connect_lazy(&server.url()).unwrap());
    acquire_several(&node).await;
    assert_eq!(observed(&server, "prepared"), "sqlx_s_1");
    assert_eq!(server.log().matches("already exists").count(), 1);
}

/// The trigger stands in for a pooler that passes the check and then switches server processes.
#[tokio::test]
async fn connection_stops_preparing_if_its_statement_is_missing() {
    let server = start();
    let trigger = "CREATE FUNCTION deallocate() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN EXECUTE ''DEALLOCATE ALL''; RETURN NULL; END';
        CREATE TRIGGER deallocate AFTER INSERT ON redlocks.locks
            FOR EACH ROW WHEN (NEW.name = 'switch') EXECUTE FUNCTION deallocate()";
    server.sql(trigger).unwrap();
    let node = with_test_timeouts(pool(&server.url()));
    // The first grant is followed by a sweep, which would hide an error.
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(observed(&server, "prepared"), "sqlx_s_1");
    assert_eq!(acquire(&node, "switch", "mine").await, Vote::granted());
    acquire_several(&node).await;
    assert_eq!(observed(&server, "prepared"), "");
    assert_eq!(server.log().matches("does not exist").count(), 1);
}

/// A direct connection, and PgBouncer in both modes.
const ROUTES: [Option<PoolMode>; 3] = [None, Some(PoolMode::Transaction), Some(PoolMode::Session)];

/// A path to the server, through a proxy that counts round trips.
struct Route {
    url: String,
    proxy: Proxy,
    _pooler: Option<PgBouncer>,
}

impl Route {
    fn new(server: &Postgres, role: &str, mode: Option<PoolMode>) -> Self {
        let pooler = mode.map(|mode| PgBouncer::start_as(server, role, mode).unwrap());
        let proxy = match &pooler {
            Some(pooler) => pooler.proxy().unwrap(),
            None => server.proxy().unwrap(),
        };
        Self {
            url: format!("postgres://{role}@127.0.0.1:{}/postgres", proxy.port()),
            proxy,
            _pooler: pooler,
        }
    }

    /// Returns the fewest round trips in several runs, since connecting, a sweep or a health check
    /// can add to any one of them.
    async fn round_trips(&self, run: impl AsyncFn()) -> u64 {
        let mut fewest = u64::MAX;
        for _ in 0..10 {
            let before = self.proxy.traffic().requests.reads;
            run().await;
            fewest = fewest.min(self.proxy.traffic().requests.reads - before);
        }
        fewest
    }
}

/// Starts a server that records the session's state whenever a lock is written.
fn start() -> Postgres {
    let server = Postgres::start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    let observe = "CREATE VIEW session AS SELECT
            array_to_string(ARRAY(SELECT name FROM pg_prepared_statements), ' ') AS prepared,
            current_setting('application_name') AS name,
            current_setting('transaction_isolation') AS isolation;
        CREATE TABLE observed (LIKE session);
        CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN INSERT INTO public.observed TABLE public.session; RETURN NULL; END';
        CREATE TRIGGER observe AFTER INSERT OR UPDATE ON redlocks.locks
            FOR EACH ROW EXECUTE FUNCTION observe()";
    server.sql(observe).unwrap();
    server
}

/// Returns the distinct values that `columns` have had since the last call, one per line.
fn observed(server: &Postgres, columns: &str) -> String {
    let sql = format!(
        "WITH taken AS (DELETE FROM observed RETURNING *) SELECT DISTINCT {columns}, '.' FROM taken"
    );
    let rows = server.sql(&sql).unwrap();
    assert_ne!(rows, "", "no lock was written");
    rows.replace("|.", "")
}

fn pool(url: &str) -> PgPool {
    PgPool::connect_lazy_with(connect_options(url))
}

fn with_hook(sql: &'static str) -> PgPoolOptions {
    PgPoolOptions::new().after_connect(move |connection, _| {
        Box::pin(async move { connection.execute(sql).await.map(drop) })
    })
}

async fn acquire_several(node: &PostgresNode) {
    for name in ["a", "b", "c"] {
        assert_eq!(acquire(node, name, "mine").await, Vote::granted());
        node.release(resource(name), &token("mine")).await.unwrap();
    }
}

/// Connects without an application name, and occupies one of the pooler's server processes.
async fn begin(pooler: &PgBouncer) -> Client {
    let (client, connection) = tokio_postgres::connect(&pooler.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("BEGIN").await.unwrap();
    client
}
