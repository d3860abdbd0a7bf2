//! Verifies that the node coexists with routine administration of a real PostgreSQL server: logical
//! replication, restores, privilege changes and superuser connections.

use std::sync::{Arc, Mutex};

use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, LockNode, Vote},
    observe::{Observer, Warning},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;

use crate::support::{
    HOUR, acquire, builder, config, hour, is_held_by_another, open, resource, token, wait_until,
    with_test_timeouts,
};

#[tokio::test]
async fn table_is_not_auto_created_if_a_publication_would_include_it() {
    for (schema, tables) in [
        ("redlocks", "ALL TABLES"),
        ("public", "TABLES IN SCHEMA public"),
    ] {
        let server = Postgres::start().unwrap();
        server
            .sql(&format!("CREATE PUBLICATION orders FOR {tables}"))
            .unwrap();
        let node = open(&format!("{}?schema={schema}", server.url()));
        let error = node.notify(&resource("r")).await.unwrap_err().to_string();
        assert!(
            error.contains("`redlock sql`") && error.contains("subscriber"),
            "{error}"
        );
        assert_eq!(server.sql("TABLE pg_publication_tables").unwrap(), "");

        server.sql(&node.setup_sql()).unwrap();
        assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    }
}

#[tokio::test]
async fn requests_fail_during_restore_and_recover_afterward() {
    let server = Postgres::start().unwrap();
    let nodes = [(); 3].map(|()| open(&server.url()));
    for node in &nodes {
        assert_eq!(acquire(node, "r", "mine").await, Vote::granted());
    }
    let run = |program, args: &[&str]| {
        let mut command = server.program(program).unwrap();
        let output = command
            .current_dir(server.dir())
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run("pg_dump", &["--format=custom", "--file=dump"]);
    server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    // Before each section, one more client sends its first request since the schema was dropped.
    for (index, section) in ["pre-data", "data", "post-data"].into_iter().enumerate() {
        for node in &nodes[..=index] {
            let error = node
                .acquire(resource("r"), &token("theirs"), hour())
                .await
                .unwrap_err();
            assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
            node.inspect(&resource("r")).await.unwrap_err();
        }
        run(
            "pg_restore",
            &["--exit-on-error", "--section", section, "dump"],
        );
    }
    for node in &nodes {
        assert!(is_held_by_another(acquire(node, "r", "theirs").await));
    }
}

#[tokio::test]
async fn revoked_privileges_count_as_an_outage() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url_for("app", "secret"));
    server.sql(&node.setup_sql()).unwrap();
    server
        .sql("CREATE USER app PASSWORD 'secret' IN ROLE pg_read_all_data")
        .unwrap();
    node.inspect(&resource("r")).await.unwrap();
    server.sql("REVOKE pg_read_all_data FROM app").unwrap();
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
}

#[tokio::test]
async fn superuser_can_reject_code_controlled_by_untrusted_role() {
    let server = Postgres::start().unwrap();
    let roles =
        "CREATE USER app PASSWORD 'secret'; CREATE USER admin PASSWORD 'secret' IN ROLE postgres";
    server.sql(roles).unwrap();
    let name = resource("r");
    let open = |url: &str| with_test_timeouts(config(url).reject_untrusted_roles());
    for (change, privilege) in [
        ("ALTER SCHEMA redlocks OWNER TO app", "ownership"),
        (
            "ALTER TABLE redlocks.locks OWNER TO app; REVOKE ALL ON redlocks.locks FROM app",
            "ownership",
        ),
        (
            "ALTER FUNCTION redlocks.locks_v1_read OWNER TO app",
            "ownership",
        ),
        (
            "GRANT CREATE ON SCHEMA redlocks TO PUBLIC",
            "CREATE privilege",
        ),
        (
            "GRANT USAGE ON SCHEMA redlocks TO app; GRANT TRIGGER ON redlocks.locks TO app",
            "TRIGGER privilege",
        ),
    ] {
        open(&server.url()).notify(&name).await.unwrap();
        server.sql(change).unwrap();
        // `SET ROLE` offers no protection, because a routine can undo it or call it itself.
        let as_app = format!("{}?options=-crole%3Dapp", server.url());
        for url in [server.url(), as_app, server.url_for("admin", "secret")] {
            let error = open(&url).inspect(&name).await.expect_err(change);
            assert_eq!(error.kind(), FailureKind::Misconfigured);
            let error = error.to_string();
            assert!(error.contains(r#"the role "app" can change"#), "{error}");
            assert!(
                error.contains(&format!("revoke its {privilege}")),
                "{error}"
            );
        }
        server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    }
    server
        .sql("GRANT CREATE ON DATABASE postgres TO app")
        .unwrap();
    open(&server.url_for("app", "secret"))
        .notify(&name)
        .await
        .unwrap();
}

#[tokio::test]
async fn superuser_keeps_lock_and_warns_once_after_unsafe_sql_grant() {
    for new_node in URL_AND_POOL {
        let mut server = Postgres::start().unwrap();
        let node = new_node(&server.url());
        let warnings = Warnings::default();
        let builder = builder().node(node.clone()).observer(warnings.clone());
        let guard = builder.build().unwrap().lock("r").await.unwrap();
        let grant = "CREATE ROLE api; GRANT USAGE ON SCHEMA redlocks TO api;
            GRANT ALL ON ALL TABLES IN SCHEMA redlocks TO api";
        server.sql(grant).unwrap();
        for _ in 0..2 {
            server.kill();
            server.restart().unwrap();
            let responds = async || node.inspect(&resource("r")).await.is_ok();
            wait_until("the node has reconnected", responds).await;
            guard.extend(HOUR).await.unwrap();
        }
        let warnings = warnings.0.lock().unwrap();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        for part in [r#"the role "api""#, "revoke its TRIGGER privilege"] {
            assert!(warnings[0].contains(part), "{warnings:?}");
        }
    }
}

#[tokio::test]
async fn recreated_database_is_treated_as_new() {
    for new_node in URL_AND_POOL {
        let server = Postgres::start().unwrap();
        let url = server.url();
        let (address, _) = url.rsplit_once('/').unwrap();
        let node = new_node(&format!("{address}/shop"));
        for holder in ["first", "second"] {
            server.sql("CREATE DATABASE shop").unwrap();
            let responds = async || node.inspect(&resource("r")).await.is_ok();
            wait_until("the node has connected", responds).await;
            assert_eq!(acquire(&node, "r", holder).await, Vote::granted());
            server.sql("DROP DATABASE shop WITH (FORCE)").unwrap();
        }
    }
}

#[tokio::test]
async fn dropped_schema_is_detected_across_server_restart() {
    let mut server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.kill();
    server.restart().unwrap();
    server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    let error = node.missing_objects().await.unwrap_err().to_string();
    assert!(error.contains("have been removed"), "{error}");
}

#[tokio::test]
async fn role_needs_no_access_to_system_identifier() {
    let server = Postgres::start().unwrap();
    let setup = "REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC; \
        CREATE ROLE app LOGIN PASSWORD 'secret'; GRANT CREATE ON DATABASE postgres TO app";
    server.sql(setup).unwrap();
    let node = open(&server.url_for("app", "secret"));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
}

const URL_AND_POOL: [fn(&str) -> PostgresNode; 2] = [open, |url| {
    with_test_timeouts(sqlx::PgPool::connect_lazy(url).unwrap())
}];

/// Collects `untrusted_role` warnings.
#[derive(Clone, Debug, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl Observer for Warnings {
    fn warning(&self, warning: &Warning) {
        if warning.kind() == "untrusted_role" {
            self.0.lock().unwrap().push(warning.to_string());
        }
    }
}
