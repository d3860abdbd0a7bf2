//! Verifies that the PostgreSQL node interprets URLs, environment variables and files the same way
//! as `psql`, against a real server.
//!
//! These tests go through the CLI because each case needs a process with its own environment.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use redlocks_tests::postgres::{Postgres, PostgresOptions};

use self::Outcome::{Encrypted, Fails, Plain};
use crate::support::{CommandOutput, NODE_TIMEOUT_ARG};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Encrypted,
    Plain,
    Fails,
}

/// Each input is a URL, optionally preceded by shell-style variable assignments. See [`expand`] for
/// the placeholders.
#[rustfmt::skip]
const INPUTS: &[(&str, Outcome)] = &[
    // TLS modes. The `secure` role must use TLS, and the `plain` role must not.
    ("postgres://postgres@SERVER", Encrypted),
    ("postgres://secure@SERVER?sslmode=prefer", Encrypted),
    ("postgres://plain@SERVER?sslmode=prefer", Plain),
    ("postgres://postgres@SERVER?sslmode=allow", Plain),
    ("postgres://secure@SERVER?sslmode=allow", Encrypted),
    ("postgres://secure@SERVER?sslmode=disable", Fails),
    ("postgres://postgres@SERVER?sslmode=require", Encrypted),
    ("PGSSLMODE=require postgres://postgres@SERVER", Encrypted),
    ("PGSSLMODE=require postgres://plain@SERVER", Fails),
    ("PGSSLMODE=require postgres://postgres@SERVER?sslmode=disable", Plain),
    ("postgres://postgres@/postgres?host=DIR&port=PORT&sslmode=require", Plain),
    ("postgres://postgres@/postgres?hostaddr=127.0.0.1&port=PORT", Encrypted),
    // Root certificates. The server's certificate is only valid for `db.invalid`.
    ("postgres://postgres@SERVER?sslmode=require&sslrootcert=DIR/server.crt", Encrypted),
    ("postgres://postgres@SERVER?sslmode=require&sslrootcert=DIR/client.crt", Fails),
    ("postgres://postgres@SERVER?sslmode=prefer&sslrootcert=DIR/client.crt", Plain),
    ("PGSSLROOTCERT=DIR/client.crt postgres://postgres@SERVER?sslmode=require", Fails),
    ("HOME=DIR/distrusting postgres://postgres@SERVER?sslmode=require", Fails),
    ("postgres://postgres@SERVER?sslmode=verify-ca", Fails),
    ("postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=DIR/server.crt", Encrypted),
    ("postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=DIR/bom.crt", Encrypted),
    ("postgres://postgres@SERVER?sslmode=verify-full&sslrootcert=DIR/server.crt", Fails),
    ("postgres://postgres@SERVER?sslmode=verify-full&host=db.invalid&hostaddr=127.0.0.1", Fails),
    ("HOME=DIR/home postgres://postgres@SERVER?sslmode=verify-full&host=db.invalid&hostaddr=127.0.0.1", Encrypted),
    // Client certificates.
    ("postgres://client@SERVER", Fails),
    ("postgres://client@SERVER?sslcert=DIR/client.crt&sslkey=DIR/client.key", Encrypted),
    ("HOME=DIR/home postgres://client@SERVER", Encrypted),
    // Passwords and other variables.
    ("postgres://app@SERVER", Fails),
    ("PGPASSWORD=se:cret postgres://app@SERVER?channel_binding=require", Encrypted),
    ("PGPASSWORD=se:cret postgres://app:wrong@SERVER", Fails),
    ("HOME=DIR/home postgres://app@SERVER", Encrypted),
    ("PGPASSFILE=DIR/home/.pgpass postgres://app@SERVER", Encrypted),
    ("PGPASSFILE=DIR/public.pgpass postgres://app@SERVER", Fails),
    ("PGPASSFILE=DIR/cr.pgpass postgres://app@SERVER", Encrypted),
    ("PGPASSFILE=DIR/star.pgpass postgres://app@SERVER", Encrypted),
    ("PGPORT=PORT\r postgres://postgres@127.0.0.1/postgres", Encrypted),
    ("PGHOST=127.0.0.1 PGPORT=PORT PGUSER=postgres postgres:///postgres", Encrypted),
    ("PGDATABASE=missing postgres://postgres@127.0.0.1:PORT", Fails),
    // Security requirements that can't be met.
    ("PGCHANNELBINDING=require postgres://postgres@SERVER", Fails),
    ("PGGSSENCMODE=require postgres://postgres@SERVER", Fails),
    ("PGSERVICE=missing postgres://postgres@SERVER", Fails),
];

#[test]
#[ignore = "slow"]
fn tls_and_auth_behavior_matches_psql() {
    let server = start_server();
    for (index, (input, expected)) in INPUTS.iter().enumerate() {
        let outcomes = [
            connect_with_psql(&server, input),
            connect_with_node(&server, input, index),
        ];
        for (outcome, output) in outcomes {
            assert_eq!(outcome, *expected, "{input}: {output:?}");
        }
    }
}

#[test]
fn system_tls_roots_require_matching_hostname() {
    let server = start_server();
    let url = "SSL_CERT_FILE=DIR/data/cert.pem postgres://postgres@SERVER?sslrootcert=system";
    // Switch the server back to its original certificate.
    server.set("ssl_key_file", "key.pem").unwrap();
    server.set("ssl_cert_file", "cert.pem").unwrap();
    let wrong_host = format!("{url}&host=db.invalid&hostaddr=127.0.0.1");
    for (index, (input, expected)) in [(url, Encrypted), (&wrong_host, Fails)].iter().enumerate() {
        let (outcome, output) = connect_with_node(&server, input, index);
        assert_eq!(outcome, *expected, "{input}: {output:?}");
    }
}

#[test]
fn password_error_explains_the_password_file() {
    let server = start_server();
    let path = server.dir().join("home/.pgpass");
    for (contents, mode, cause) in [
        ("*:*:*:app:se\\:cret \n", 0o600, "has whitespace around it"),
        ("*:*:*:app:secret\n", 0o600, "the password is from"),
        (
            "*:*:*:app:se\\:cret\n",
            0o644,
            "set its permissions to 0600",
        ),
        ("*\0:\0*\0", 0o600, "is not UTF-8"),
        ("", 0o600, "has no entry"),
    ] {
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        let (outcome, output) =
            connect_with_node(&server, "HOME=DIR/home postgres://app@SERVER", 0);
        assert_eq!(outcome, Fails);
        let has_path = output.stderr.contains(path.to_str().unwrap());
        assert!(has_path && output.stderr.contains(cause), "{output:?}");
    }
}

fn connect_with_psql(server: &Postgres, input: &str) -> (Outcome, CommandOutput) {
    let mut psql = Postgres::psql().unwrap();
    let url = expand(server, input, &mut psql);
    let sql = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    outcome(psql.args(["--command", sql, &url]))
}

/// Runs the CLI and inspects the node's connection while it holds a lock.
fn connect_with_node(server: &Postgres, input: &str, index: usize) -> (Outcome, CommandOutput) {
    let mut redlock = Command::new(env!("CARGO_BIN_EXE_redlock"));
    let url = expand(server, input, redlock.env_clear());
    let name = format!("node{index}");
    let sql = format!(
        "SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
         WHERE application_name = '{name}'"
    );
    let psql = Postgres::psql().unwrap();
    redlock
        .env("PGAPPNAME", &name)
        .env("PGCONNECT_TIMEOUT", "60");
    redlock.args(["run", &name, NODE_TIMEOUT_ARG, "--node", &url, "--"]);
    redlock.args(["/usr/bin/env", "-i"]).arg(psql.get_program());
    redlock.args(psql.get_args());
    let (outcome, output) = outcome(redlock.args(["--command", &sql, &server.url()]));
    assert!(!output.stderr.contains("cret"), "{output:?}");
    (outcome, output)
}

fn outcome(command: &mut Command) -> (Outcome, CommandOutput) {
    let output = CommandOutput::new(command.output().unwrap());
    let outcome = match output.stdout.trim() {
        "t" => Encrypted,
        "f" => Plain,
        _ => {
            assert_ne!(output.code, Some(0), "{output:?}");
            assert!(!output.stderr.contains("panicked"), "{output:?}");
            Fails
        }
    };
    (outcome, output)
}

/// Expands the placeholders in `input`, sets its variables on `command`, and returns its URL.
fn expand(server: &Postgres, input: &str, command: &mut Command) -> String {
    let input = format!("HOME=DIR {input}")
        .replace("SERVER", "127.0.0.1:PORT/postgres")
        .replace(":PORT", &format!(":{}", server.port()))
        .replace("=PORT", &format!("={}", server.port()))
        .replace("DIR", server.dir().to_str().unwrap());
    let (variables, url) = input.rsplit_once(' ').unwrap();
    command.envs(variables.split(' ').filter_map(|pair| pair.split_once('=')));
    url.to_owned()
}

/// Starts a server and creates the roles and files that the inputs refer to.
fn start_server() -> Postgres {
    let server = PostgresOptions::new().tls().start().unwrap();
    let dir = server.dir();
    let script = r"
        for pair in server:db.invalid client:client; do
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 \
                -subj /CN=${pair#*:} -addext subjectAltName=DNS:${pair#*:} \
                -keyout ${pair%:*}.key -out ${pair%:*}.crt
        done
        chown --reference=data server.key server.crt
        for name in client server; do printf '\357\273\277'; cat $name.crt; done >bom.crt
        mkdir -p home/.postgresql distrusting/.postgresql
        cp client.crt distrusting/.postgresql/root.crt
        cp server.crt home/.postgresql/root.crt
        cp client.crt home/.postgresql/postgresql.crt
        cp -p client.key home/.postgresql/postgresql.key";
    let mut shell = Command::new("sh");
    let output = shell.args(["-ec", script]).current_dir(dir).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    let lines = "other:*:*:app:wrong\n127.0.0.1:*:postgres:app:se\\:cret\n";
    for (name, mode, lines) in [
        ("home/.pgpass", 0o600, lines),
        ("public.pgpass", 0o644, lines),
        ("cr.pgpass", 0o600, "*:*:*:app:se\\:cret\r"),
        ("star.pgpass", 0o600, &format!("\\*:*:*:app:wrong\n{lines}")),
    ] {
        fs::write(dir.join(name), lines).unwrap();
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).unwrap();
    }

    let roles = ["secure", "plain", "client", "app"]
        .map(|role| format!("CREATE ROLE {role} LOGIN SUPERUSER PASSWORD 'se:cret';"));
    server.sql(&roles.concat()).unwrap();
    let hba_rules = "local all all trust\nhost all postgres all trust\nhostssl all secure all trust\n\
                  hostnossl all plain all trust\nhostssl all client all cert\n\
                  host all app all scram-sha-256\n";
    fs::write(server.sql("SHOW hba_file").unwrap(), hba_rules).unwrap();
    server.set("ssl_ca_file", "../client.crt").unwrap();
    server.set("ssl_key_file", "../server.key").unwrap();
    server.set("ssl_cert_file", "../server.crt").unwrap();
    server
}
