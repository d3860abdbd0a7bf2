//! Tests the CLI's PostgreSQL-specific behavior against a real server.

use redlocks_tests::postgres::{PgBouncer, Postgres, PostgresOptions};

use crate::support::{CommandOutput, redlock};

/// Runs a command and asserts that it exits with `code`.
#[track_caller]
pub(crate) fn run(urls: &str, args: &[&str], code: i32) -> CommandOutput {
    let output = CommandOutput::new(redlock(args).env("REDLOCK_NODES", urls).output().unwrap());
    assert_eq!(output.code, Some(code), "{args:?}: {output:?}");
    output
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, needle: &str) {
    assert!(text.contains(needle), "{needle:?} not found in {text:?}");
}

#[test]
fn fresh_server_passes_strict_mode_without_quarantine() {
    let server = Postgres::start().unwrap();
    let url = &server.url();
    let args = [
        "doctor",
        "--strict",
        "--ttl=1h",
        "--accept=single-node",
        "--json",
    ];
    server.sql(&run(&server.url(), &["sql"], 0).stdout).unwrap();
    let findings = run(url, &args, 0).json("findings");
    assert_eq!(findings.as_array().unwrap().len(), 1, "{findings}");
    run(url, &["lock", "a", "10m", "--strict", "--quarantine=1h"], 0);
}

#[test]
fn non_durable_commits_are_a_risk_that_strict_mode_rejects() {
    let options = PostgresOptions::new().set("fsync", "off");
    let server = options.start().unwrap();
    let url = &server.url();
    assert_contains(
        &run(url, &["doctor"], 0).stdout,
        "risk [non-durable-commits]",
    );
    let strict = run(url, &["doctor", "--strict"], 1);
    assert_contains(&strict.stdout, "problem [rejected]");
    let rejected = run(url, &["lock", "a", "10m", "--strict"], 3);
    assert_contains(&rejected.stderr, "fsync");
    run(url, &["lock", "a", "10m"], 0);
}

/// Prisma's URLs end in `?schema=public`, which also selects the schema for the locks.
#[test]
fn doctor_points_out_a_schema_other_than_the_default() {
    let server = Postgres::start().unwrap();
    let doctor = |query| run(&(server.url() + query), &["doctor"], 0).stdout;
    assert_contains(
        &doctor("?schema=public&connection_limit=5"),
        "note [custom-schema]: locks are stored in the schema \"public\"",
    );
    for query in ["", "?schema=redlocks"] {
        assert!(!doctor(query).contains("custom-schema"));
    }
}

#[test]
fn doctor_reports_duplicate_standby_and_unreachable_servers() {
    let mut server = Postgres::start().unwrap();
    let url = &server.url();
    let proxy = server.proxy().unwrap();
    let duplicate = run(&format!("{url} {}", proxy.url()), &["doctor"], 1);
    assert_contains(&duplicate.stdout, "problem [same-server]");

    server.make_standby().unwrap();
    assert_contains(&run(url, &["doctor"], 1).stdout, "is a standby");

    server.kill();
    assert_contains(&run(url, &["doctor"], 1).stdout, "problem [unreachable]");
}

#[test]
fn sql_prints_schema_for_role_without_create_privilege() {
    let server = Postgres::start().unwrap();
    server
        .sql("CREATE ROLE app LOGIN PASSWORD 'secret'")
        .unwrap();
    let url = &server.url_for("app", "secret");
    assert_contains(&run(url, &["doctor"], 1).stdout, "`redlock sql`");
    server.sql(&run(url, &["sql"], 0).stdout).unwrap();
    let grant = "GRANT USAGE ON SCHEMA redlocks TO app; GRANT ALL ON redlocks.locks TO app";
    server.sql(grant).unwrap();
    run(url, &["doctor"], 0);
    run("redis://a", &["sql"], 2);
}

#[test]
fn superuser_is_rejected_while_another_role_has_trigger_privilege() {
    let server = Postgres::start().unwrap();
    let url = &server.url();
    server.sql(&run(url, &["sql"], 0).stdout).unwrap();
    let grant = "CREATE ROLE app; GRANT USAGE ON SCHEMA redlocks TO app;
        GRANT ALL ON redlocks.locks TO app";
    server.sql(grant).unwrap();
    let advice = "revoke its TRIGGER privilege on the table";
    assert_contains(&run(url, &["list"], 3).stderr, advice);
    assert_contains(&run(url, &["lock", "a", "10m"], 3).stderr, advice);
    assert_contains(&run(url, &["doctor"], 1).stdout, advice);

    let revoke = "REVOKE TRIGGER ON redlocks.locks FROM app";
    server.sql(revoke).unwrap();
    run(url, &["lock", "a", "10m"], 0);
}

#[test]
fn doctor_reports_a_pooler() {
    let server = Postgres::start().unwrap();
    server.sql(&run(&server.url(), &["sql"], 0).stdout).unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    let report = run(&pooler.url(), &["doctor", "--node-timeout=3s"], 0).stdout;
    assert_contains(&report, "risk [no-notifications]");
    assert_contains(&report, "shared through a pooler");
}

#[test]
fn non_acquiring_commands_do_not_create_schema() {
    let server = Postgres::start().unwrap();
    run(&server.url(), &["status", "a"], 1);
    run(&server.url(), &["list"], 0);
    run(&server.url(), &["reset", "a"], 1);
    run(&server.url(), &["unlock", "a", "token"], 1);
    run(&server.url(), &["extend", "a", "token", "10m"], 1);
    let report = run(&server.url(), &["doctor"], 0).stdout;
    assert_contains(&report, r#"would create the table "redlocks".locks"#);
    assert_eq!(
        server
            .sql("SELECT to_regnamespace('redlocks') IS NULL")
            .unwrap(),
        "t"
    );
}

#[test]
fn tls_works_with_private_ca_and_client_certificate() {
    let options = PostgresOptions::new().tls().set("ssl_ca_file", "cert.pem");
    let server = options.start().unwrap();
    let url = &format!("{}?sslmode=verify-full", server.url());
    let certificate = server.certificate().unwrap();
    let key = certificate.with_file_name("key.pem");
    let certificate = certificate.to_str().unwrap();
    let key = key.to_str().unwrap();

    assert_contains(&run(url, &["list"], 3).stderr, "certificate");
    run(url, &["list", "--cacert", certificate], 0);
    let without_tls = run(&server.url(), &["list", "--cacert", certificate], 2);
    assert_contains(&without_tls.stderr, "sslmode=verify-full");

    // The role must match the certificate's name, which is "localhost".
    server.sql("CREATE ROLE localhost LOGIN SUPERUSER").unwrap();
    let hba_file = server.sql("SHOW hba_file").unwrap();
    std::fs::write(hba_file, "local all all trust\nhostssl all all all cert\n").unwrap();
    // Changing any setting reloads all configuration files and waits for the reload to finish.
    server.set("work_mem", "5MB").unwrap();
    let url = &format!("{}?sslmode=require", server.url_for("localhost", "unused"));
    run(url, &["list", "--cacert", certificate], 3);
    let args = [
        "list",
        "--cacert",
        certificate,
        "--cert",
        certificate,
        "--key",
        key,
    ];
    run(url, &args, 0);
}

#[test]
fn invalid_url_is_usage_error_and_hides_password() {
    let output = run("redis://a postgres://app:secret@db:port", &["list"], 2);
    assert_contains(&output.stderr, "node 2: the PostgreSQL URL is invalid");
    assert!(!output.stderr.contains("secret"), "{output:?}");
}
