//! The script of `redlock sql`, in a database whose owner attacks the administrator.

use std::{io::Write, process::Stdio};

use redlocks::node::Vote;
use redlocks_tests::postgres::{PgBouncer, Postgres};
use sqlx::{PgPool, postgres::PgConnectOptions};

use crate::support::{acquire, open, with_test_timeouts};

/// The owner of a database can do all this. The operator is found even with the default path,
/// because `pg_catalog` has none for exactly these types.
const PLANT: &str = "
    CREATE FUNCTION public.divide(bigint, numeric) RETURNS numeric LANGUAGE sql AS 'SELECT 0.0';
    CREATE OPERATOR public./ (FUNCTION = divide, LEFTARG = bigint, RIGHTARG = numeric);
    CREATE DOMAIN public.timestamptz AS pg_catalog.timestamptz;
    CREATE DOMAIN public.jsonb AS pg_catalog.jsonb;
    CREATE DOMAIN public.text AS pg_catalog.text CHECK (false);
    ALTER DATABASE postgres SET search_path = public, pg_catalog";

/// Lists the types and operators outside `pg_catalog` that a table, view or routine uses.
const BOUND: &str = "
    SELECT DISTINCT pg_describe_object(refclassid, refobjid, 0) FROM pg_depend
    WHERE deptype = 'n' AND refobjid IN (
        SELECT oid FROM pg_operator WHERE oprnamespace = 'public'::regnamespace
        UNION SELECT oid FROM pg_type
        WHERE typnamespace IN ('public'::regnamespace, pg_my_temp_schema()));";

#[derive(Clone, Copy, Debug)]
enum Transactions {
    One,
    ForEachStatement,
}

#[tokio::test]
async fn the_script_binds_nothing_from_the_search_path() {
    let server = Postgres::start().unwrap();
    server.sql(PLANT).unwrap();
    let setup = open(&server.url()).setup_sql();
    // Temporary types come first, unless the path names `pg_temp`.
    let script = format!("CREATE DOMAIN pg_temp.bytea AS pg_catalog.bytea; {setup} {BOUND}");
    for transactions in [Transactions::One, Transactions::ForEachStatement] {
        assert_eq!(psql(&server, transactions, &script), "", "{transactions:?}");
        let vote = acquire(&open(&server.url()), "r", "mine").await;
        assert_eq!(vote, Vote::granted());
        server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
    }
}

#[tokio::test]
async fn a_node_binds_nothing_from_the_search_path() {
    let server = Postgres::start().unwrap();
    server.sql(PLANT).unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    for url in [server.url(), pooler.url()] {
        let options: PgConnectOptions = url.parse().unwrap();
        // PgBouncer rejects that start-up parameter.
        let pool = PgPool::connect_lazy_with(options.extra_float_digits(None));
        for node in [open(&url), with_test_timeouts(pool)] {
            assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
            assert_eq!(server.sql(BOUND).unwrap(), "");
            server.sql("DROP SCHEMA redlocks CASCADE").unwrap();
        }
    }
}

#[tokio::test]
async fn the_script_leaves_the_search_path_as_it_was() {
    let server = Postgres::start().unwrap();
    let setup = open(&server.url()).setup_sql();
    let show = "SHOW search_path;";
    let script = format!(r#"SET search_path = "My, App", public; {setup} {show}"#);
    for transactions in [Transactions::One, Transactions::ForEachStatement] {
        let path = psql(&server, transactions, &script);
        assert_eq!(path, r#""My, App", public"#, "{transactions:?}");
    }

    // A path for one transaction still ends with it.
    let script = format!("BEGIN; SET LOCAL search_path = app; {setup} {show} COMMIT; {show}");
    let paths = psql(&server, Transactions::ForEachStatement, &script);
    assert_eq!(paths, "app\n\"$user\", public");
}

/// Passes a script to `psql` through a pipe, and returns the rows that it prints.
fn psql(server: &Postgres, transactions: Transactions, script: &str) -> String {
    let mut command = Postgres::psql().unwrap();
    command.args(["--quiet", "--set=ON_ERROR_STOP=1", "--file=-"]);
    if let Transactions::One = transactions {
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
