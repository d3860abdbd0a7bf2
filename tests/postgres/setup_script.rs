//! Verifies that the `redlock sql` script is safe for an administrator to run, against a real
//! PostgreSQL database whose owner has hijacked the search path.

use std::{io::Write, process::Stdio};

use redlocks::node::Vote;
use redlocks_tests::postgres::{PgBouncer, Postgres};
use sqlx::{PgPool, postgres::PgConnectOptions};

use crate::support::{acquire, open, with_test_timeouts};

/// An attack that any database owner can mount. The operator is picked up even with the default
/// search path, because `pg_catalog` has no exact match for these types.
const HIJACK_SEARCH_PATH: &str = "
    CREATE FUNCTION public.divide(bigint, numeric) RETURNS numeric LANGUAGE sql AS 'SELECT 0.0';
    CREATE OPERATOR public./ (FUNCTION = divide, LEFTARG = bigint, RIGHTARG = numeric);
    CREATE DOMAIN public.timestamptz AS pg_catalog.timestamptz;
    CREATE DOMAIN public.jsonb AS pg_catalog.jsonb;
    CREATE DOMAIN public.text AS pg_catalog.text CHECK (false);
    ALTER DATABASE postgres SET search_path = public, pg_catalog";

/// Lists the types and operators outside `pg_catalog` that a table, view or routine uses.
const LIST_BOUND_OBJECTS: &str = "
    SELECT DISTINCT pg_describe_object(refclassid, refobjid, 0) FROM pg_depend
    WHERE deptype = 'n' AND refobjid IN (
        SELECT oid FROM pg_operator WHERE oprnamespace = 'public'::regnamespace
        UNION SELECT oid FROM pg_type
        WHERE typnamespace IN ('public'::regnamespace, pg_my_temp_schema()));";

#[derive(Clone, Copy, Debug)]
enum Transactions {
    Single,
    PerStatement,
}

#[tokio::test]
async fn setup_script_binds_nothing_from_search_path() {
    let server = Postgres::start().unwrap();
    server.sql(HIJACK_SEARCH_PATH).unwrap();
    let setup = open(&server.url()).setup_sql();
    // Temporary types take precedence unless the search path lists `pg_temp` explicitly.
    let script =
        format!("CREATE DOMAIN pg_temp.bytea AS pg_catalog.bytea; {setup} {LIST_BOUND_OBJECTS}");
    for transactions in [Transactions::Single, Transactions::PerStatement] {
        assert_eq!(psql(&server, transactions, &script), "", "{transactions:?}");
        let vote = acquire(&open(&server.url()), "r", "mine").await;
        assert_eq!(vote, Vote::granted());
        server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    }
}

#[tokio::test]
async fn automatic_setup_binds_nothing_from_search_path() {
    let server = Postgres::start().unwrap();
    server.sql(HIJACK_SEARCH_PATH).unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    for url in [server.url(), pooler.url()] {
        let options: PgConnectOptions = url.parse().unwrap();
        // PgBouncer rejects this startup parameter.
        let pool = PgPool::connect_lazy_with(options.extra_float_digits(None));
        for node in [open(&url), with_test_timeouts(pool)] {
            assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
            assert_eq!(server.sql(LIST_BOUND_OBJECTS).unwrap(), "");
            server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
        }
    }
}

#[tokio::test]
async fn setup_script_restores_search_path() {
    let server = Postgres::start().unwrap();
    let setup = open(&server.url()).setup_sql();
    let show = "SHOW search_path;";
    let script = format!(r#"SET search_path = "My, App", public; {setup} {show}"#);
    for transactions in [Transactions::Single, Transactions::PerStatement] {
        let path = psql(&server, transactions, &script);
        assert_eq!(path, r#""My, App", public"#, "{transactions:?}");
    }

    // A path set with `SET LOCAL` still reverts when the transaction commits.
    let script = format!("BEGIN; SET LOCAL search_path = app; {setup} {show} COMMIT; {show}");
    let paths = psql(&server, Transactions::PerStatement, &script);
    assert_eq!(paths, "app\n\"$user\", public");
}

/// Pipes a script to `psql` and returns the rows it prints.
fn psql(server: &Postgres, transactions: Transactions, script: &str) -> String {
    let mut command = Postgres::psql().unwrap();
    command.args(["--quiet", "--set=ON_ERROR_STOP=1", "--file=-"]);
    if let Transactions::Single = transactions {
        command.arg("--single-transaction");
    }
    command.arg(server.url());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let input = child.stdin.as_mut().unwrap();
    input.write_all(script.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{transactions:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().into()
}
