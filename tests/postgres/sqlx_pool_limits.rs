//! Verifies that a node's connections follow its SQLx pool's connect options, limits and shutdown,
//! against a real PostgreSQL server.

use futures::StreamExt;
use redlock_testkit::NodeExt;
use redlocks::{Error, Redlock, node::Vote};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    postgres::Postgres,
    server::{Direction, Flow},
};
use tokio::time::timeout;

use super::sqlx::{PgPool, postgres::PgPoolOptions};
use crate::support::{
    HOUR, LONG, MS, acquire, builder, hour, redlock, resource, token, wait_until,
    with_test_timeouts,
};

async fn wait_for_connections(server: &Postgres, count: usize) {
    let description = format!("{count} connections are left");
    wait_until(&description, async || {
        server.connections().unwrap() == count
    })
    .await;
}

#[tokio::test]
async fn locks_survive_role_rotation() {
    let server = Postgres::start().unwrap();
    let pool = PgPool::connect_lazy(&server.url_for("first", "secret")).unwrap();
    let node = with_test_timeouts(pool.clone());
    server.sql(&node.setup_sql()).unwrap();
    let roles = "CREATE ROLE app; GRANT USAGE ON SCHEMA redlocks TO app;
        GRANT ALL ON redlocks.locks TO app;
        CREATE USER first PASSWORD 'secret' IN ROLE app;
        CREATE USER second PASSWORD 'secret' IN ROLE app";
    server.sql(roles).unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());

    pool.set_connect_options(server.url_for("second", "secret").parse().unwrap());
    server.sql("DROP ROLE first").unwrap();
    let vote = node.extend(resource("r"), &token("mine"), hour()).await;
    assert_eq!(vote.unwrap(), Vote::granted());
}

#[tokio::test]
async fn node_follows_pool_to_another_database() {
    let [old, new] = [(); 2].map(|()| Postgres::start().unwrap());
    let pool = PgPool::connect_lazy(&old.url()).unwrap();
    let node = with_test_timeouts(pool.clone());
    let locks = builder().node(node.clone()).build().unwrap();
    let guard = locks.lock("r").await.unwrap();
    let _subscription = node.subscribe_to(&resource("r"), None).await.unwrap();

    pool.set_connect_options(new.url().parse().unwrap());
    assert!(matches!(guard.extend(HOUR).await, Err(Error::Lost { .. })));
    let _guard = locks.lock("r").await.unwrap();
    assert!(redlock(&new.url()).is_locked("r").await.unwrap());
    wait_for_connections(&old, 0).await;
}

#[tokio::test]
async fn connection_past_max_lifetime_is_used_until_reconnect_succeeds() {
    let server = Postgres::start().unwrap();
    server
        .sql("CREATE USER app SUPERUSER PASSWORD 'secret'")
        .unwrap();
    let options = PgPoolOptions::new().max_lifetime(1_000 * MS);
    let node = with_test_timeouts(
        options
            .connect_lazy(&server.url_for("app", "secret"))
            .unwrap(),
    );
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    let renew = async || {
        let vote = node.extend(resource("r"), &token("mine"), hour()).await;
        assert_eq!(vote.unwrap(), Vote::granted());
    };
    let refused_at = server.sql("ALTER ROLE app NOLOGIN; SELECT now()").unwrap();
    wait_until("authentication fails", async || {
        server.log().contains("not permitted to log in")
    })
    .await;
    renew().await;

    server.sql("ALTER ROLE app LOGIN").unwrap();
    let old = format!(
        "SELECT pid FROM pg_stat_activity WHERE usename = 'app' AND backend_start < '{refused_at}'"
    );
    wait_until("the connection is replaced", async || {
        renew().await;
        server.sql(&old).unwrap().is_empty()
    })
    .await;
    let mut notifications = node.subscribe_to(&resource("r"), None).await.unwrap();
    assert_eq!(timeout(LONG, notifications.next()).await.unwrap(), None);
}

#[tokio::test]
async fn idle_timeout_closes_connections_except_active_listener() {
    let server = Postgres::start().unwrap();
    let options = PgPoolOptions::new().idle_timeout(100 * MS);
    let node = with_test_timeouts(options.connect_lazy(&server.url()).unwrap());
    let mut notifications = node.subscribe_to(&resource("r"), None).await.unwrap();
    wait_for_connections(&server, 1).await;
    node.notify(&resource("r")).await.unwrap();
    timeout(LONG, notifications.next()).await.unwrap().unwrap();
    drop(notifications);
    wait_for_connections(&server, 0).await;
}

#[tokio::test]
async fn closed_pool_rejects_acquires_and_does_not_block_drop_database() {
    let server = Postgres::start().unwrap();
    server.sql("CREATE DATABASE postgres_test").unwrap();
    let pool = PgPool::connect_lazy(&format!("{}_test", server.url())).unwrap();
    let [holder, waiter] = [(); 2].map(|()| {
        builder()
            .node(with_test_timeouts(pool.clone()))
            .build()
            .unwrap()
    });
    let guard = holder.lock("r").await.unwrap();
    tokio::spawn(waiter.lock("r").into_future());
    wait_until("the waiter is queued", async || {
        holder.inspect("r").await.unwrap().waiting() == 1
    })
    .await;

    pool.close().await;
    wait_for_connections(&server, 0).await;
    let error = holder.lock("free").await.unwrap_err();
    assert!(error.to_string().contains("pool is closed"), "{error}");
    assert!(guard.release().await.is_released());
    wait_for_connections(&server, 0).await;
    let drop_database = move || server.sql("DROP DATABASE postgres_test");
    tokio::task::spawn_blocking(drop_database)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn job_is_marked_done_after_pool_closes() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let pool = PgPool::connect_lazy(&proxy.url()).unwrap();
    let builder = Redlock::builder()
        .node(with_test_timeouts(pool.clone()))
        .ttl(HOUR);
    let locks = builder.node_timeout(1_000 * MS).build().unwrap();
    let job = async |_| {
        pool.close().await;
        wait_for_connections(&server, 0).await;
        // Slow down the reconnect so that the first attempt to mark the job as done times out.
        proxy.set(Direction::Replies, Flow::Delay(250 * MS));
    };
    assert_eq!(locks.once("job", 1, HOUR).run(job).await.unwrap(), Some(()));
    assert!(locks.flush(FLUSH_TIMEOUT).await);
    let other = redlock(&server.url());
    assert!(other.once("job", 1, HOUR).is_done().await.unwrap());
    assert!(!other.is_locked("job").await.unwrap());
}
