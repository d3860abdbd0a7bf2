//! The node must not surprise an administrator: replication, restores and superusers.

use redlock_testkit::NodeExt;
use redlocks::node::{FailureKind, LockNode, Vote};
use redlocks_tests::postgres::Postgres;

use crate::support::{acquire, hour, is_held_by_another, open, resource, token};

#[tokio::test]
async fn no_table_is_created_that_a_publication_would_include() {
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
async fn clients_write_nothing_during_a_restore_and_recover_after_it() {
    let server = Postgres::start().unwrap();
    let nodes = [(); 3].map(|()| open(&server.url()));
    for node in &nodes {
        assert_eq!(acquire(node, "r", "mine").await, Vote::granted());
    }
    let run = |program, args: &[&str]| {
        let mut command = server.program(program).unwrap();
        let output = command
            .current_dir(server.folder())
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run("pg_dump", &["--format=custom", "--file=dump"]);
    server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    // Before each section, one more client sends its first request since the removal.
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
async fn privileges_that_disappear_count_as_an_outage() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url_of("app", "secret"));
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
async fn a_superuser_runs_no_code_that_an_ordinary_role_controls() {
    let server = Postgres::start().unwrap();
    let roles =
        "CREATE USER app PASSWORD 'secret'; CREATE USER admin PASSWORD 'secret' IN ROLE postgres";
    server.sql(roles).unwrap();
    let name = resource("r");
    for change in [
        "ALTER SCHEMA redlocks OWNER TO app",
        "ALTER TABLE redlocks.locks OWNER TO app; REVOKE ALL ON redlocks.locks FROM app",
        "ALTER FUNCTION redlocks.locks_v1_read OWNER TO app",
        "GRANT CREATE ON SCHEMA redlocks TO PUBLIC",
        "GRANT USAGE ON SCHEMA redlocks TO app; GRANT TRIGGER ON redlocks.locks TO app",
    ] {
        open(&server.url()).notify(&name).await.unwrap();
        server.sql(change).unwrap();
        // A routine can undo `SET ROLE`, and can use it.
        let as_app = format!("{}?options=-crole%3Dapp", server.url());
        for url in [server.url(), as_app, server.url_of("admin", "secret")] {
            let error = open(&url).inspect(&name).await.expect_err(change);
            assert_eq!(error.kind(), FailureKind::Misconfigured);
            assert!(
                error.to_string().contains(r#"the role "app" can change"#),
                "{error}"
            );
        }
        server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    }
    server
        .sql("GRANT CREATE ON DATABASE postgres TO app")
        .unwrap();
    open(&server.url_of("app", "secret"))
        .notify(&name)
        .await
        .unwrap();
}
