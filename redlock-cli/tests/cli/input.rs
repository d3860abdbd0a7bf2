//! Tests input as env files, editors and the clipboard deliver it, against real servers.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use redlocks::{
    node::{LockNode, Resource, Token},
    redis_rs::{RedisConfig, RedisNode, redis::TlsCertificates},
};
use redlocks_tests::{
    adapter::{install_crypto_provider, with_test_timeouts},
    backend::BackendKind,
    mysql::MySqlOptions,
    on_each_backend,
    postgres::PostgresOptions,
    server::{Options, Server},
    timeouts::{HOUR, LONG},
};

use crate::{
    postgres::{assert_contains, run},
    support::{CommandOutput, redlock},
};

/// Names that look like `app:`, each with the cause that its error must give.
const LOOKALIKES: [(&str, &str); 13] = [
    ("app:\r", "a carriage return"),
    ("\u{feff}app:", "a byte order mark"),
    (" app:", "starts with a space"),
    ("app: ", "ends with a space"),
    ("\"app:\"", "a quotation mark"),
    ("'app:'", "a quotation mark"),
    ("\"shop\":deploy", "a quotation mark"),
    ("\"shop:\"deploy", "a quotation mark"),
    ("'shop'-deploy", "a quotation mark"),
    ("shop:\u{feff}deploy", "a byte order mark"),
    ("app:\t", "a tab"),
    ("app:\u{200b}", "U+200B"),
    ("app:\u{a0}", "U+00A0"),
];

/// Names that contain special spaces, joiners or quotation marks as part of their spelling.
const ORDINARY_NAMES: [&str; 17] = [
    "nightly report",
    "the users'",
    "say \"hi\"",
    "ключ 🔑",
    "team #1",
    "山田\u{3000}太郎.xlsx",
    "Screenshot at 9.41.00\u{202f}AM.png",
    "PDF\u{200c}ها",
    "അവന്\u{200d}",
    "'s-Hertogenbosch",
    "'s-Hertogenbosch/Bob's",
    "\"Heroes\" (1977).mkv",
    "\"Heroes\".mkv",
    "rock-'n'-roll",
    "etag:\"abc\"",
    "issue #12",
    "user:{\"id\":\"a\"}",
];

#[test]
fn ordinary_name_or_key_prefix_is_stored_unchanged() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for name in ORDINARY_NAMES {
        #[cfg(unix)]
        run(url, &["run", name, "--", "true"], 0);
        run(url, &["lock", name, "10m"], 0);
        run(url, &["lock", "a", "10m", "--key-prefix", name], 0);
        run_with(
            url,
            &[("REDLOCK_KEY_PREFIX", name)],
            &["lock", "b", "10m"],
            0,
        );
        let keys = ["", "a", "b"].map(|suffix| format!("{name}{suffix}"));
        let stored = server.cmd::<usize>(&["EXISTS", &keys[0], &keys[1], &keys[2]]);
        assert_eq!(stored.unwrap(), 3, "{name:?}");
    }
}

#[test]
fn lookalike_key_prefix_is_rejected() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for (prefix, cause) in LOOKALIKES {
        let variables = [("REDLOCK_KEY_PREFIX", prefix)];
        let error = run_with(url, &variables, &["lock", "a", "10m"], 2).stderr;
        assert_contains(&error, "REDLOCK_KEY_PREFIX");
        assert_contains(&error, cause);
        let error = run(url, &["lock", "a", "10m", "--key-prefix", prefix], 2).stderr;
        assert_contains(&error, cause);
        run_with(url, &variables, &["list", "--key-prefix="], 0);
    }
    assert!(server.keys().unwrap().is_empty());
}

#[test]
fn lookalike_variable_name_is_rejected() {
    let server = Server::start().unwrap();
    for (name, cause) in [
        ("\u{feff}REDLOCK_KEY_PREFIX", "a byte order mark"),
        ("REDLOCK_KEY_PREFIX ", "ends with a space"),
        ("REDLOCK_KEY_PREFIX\u{200d}", "200d"),
    ] {
        let error = run_with(&server.url(), &[(name, "app:")], &["lock", "a", "10m"], 2).stderr;
        assert_contains(&error, "REDLOCK_KEY_PREFIX");
        assert_contains(&error, cause);
    }
}

#[test]
fn trailing_comment_in_a_variable_is_rejected() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for (variable, value) in [("REDLOCK_KEY_PREFIX", "app:"), ("REDLOCK_NODES", url)] {
        let value = &format!("{value} # production");
        let error = run_with(url, &[(variable, value)], &["lock", "a", "10m"], 2).stderr;
        assert_contains(&error, &format!("{variable} contains a comment"));
    }
    for prefix in ["app: #prod", "app:  #prod", "app/ #prod", "\"app:\" #prod"] {
        let variables = [("REDLOCK_KEY_PREFIX", prefix)];
        let error = run_with(url, &variables, &["lock", "a", "10m"], 2).stderr;
        assert_contains(&error, "REDLOCK_KEY_PREFIX contains a comment");
    }
    let nodes = &format!("{url} #production");
    let error = run(nodes, &["lock", "a", "10m"], 2).stderr;
    assert_contains(&error, "contains a comment");
}

#[test]
fn lookalike_lock_name_is_rejected() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for (name, cause) in LOOKALIKES {
        assert_contains(&run(url, &["lock", name, "10m"], 2).stderr, cause);
        #[cfg(unix)]
        assert_contains(&run(url, &["run", name, "--", "true"], 2).stderr, cause);
    }
    // Only settings can pick up a comment.
    run(url, &["lock", "issue # 5", "10m"], 0);
}

on_each_backend!(existing_locks_with_rejected_names_can_be_managed);
async fn existing_locks_with_rejected_names_can_be_managed(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let client = redlocks::builder(url).unwrap().ttl(HOUR).node_timeout(LONG);
    let client = client.build().unwrap();
    for (name, listed) in [("app:\rjob", "app:\\rjob\t"), (" job ", " job \t")] {
        let lease = client.lock(name).await.unwrap().into_lease();
        let token = str::from_utf8(lease.token().as_bytes()).unwrap();
        assert_contains(&run(url, &["list"], 0).stdout, listed);
        run(url, &["status", name], 0);
        run(url, &["extend", name, token, "2h"], 0);
        run(url, &["reset", name], 0);
        run(url, &["unlock", name, token], 1);
    }
    assert_eq!(run(url, &["list"], 0).stdout, "");
}

#[tokio::test]
#[cfg(unix)]
async fn listed_name_can_be_pasted_into_bash() {
    let server = Server::start().unwrap();
    let url = &server.url();
    let client = redlocks::builder(url).unwrap().ttl(HOUR).node_timeout(LONG);
    let client = client.build().unwrap();
    let unusual = [
        "\u{feff}face",
        "\u{1b}1\u{e0001}a",
        "\\u{feff}\\",
        "\u{301}e\u{301}",
    ];
    let lookalikes = LOOKALIKES.map(|(name, _)| name);
    for name in [&unusual[..], &lookalikes, &ORDINARY_NAMES].concat() {
        let guard = client.lock(name).await.unwrap();
        let row = run(url, &["list"], 0).stdout;
        let (listed, _) = row.split_once('\t').unwrap();
        let mut bash = std::process::Command::new("bash");
        bash.args(["-c", &format!("printf %s $'{listed}'")]);
        // Containers and cron jobs often have no UTF-8 locale.
        let output = CommandOutput::new(bash.env("LC_ALL", "C").output().unwrap());
        assert_eq!(output.stdout, name, "{listed}");
        assert!(guard.release().await.is_released());
    }
}

#[test]
fn capital_m_is_rejected_as_ambiguous() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for duration in ["5M", "1h 5M", "5 M", "5M30s"] {
        assert_contains(&run(url, &["lock", "a", duration], 2).stderr, "ambiguous");
    }
    let error = run_with(url, &[("REDLOCK_QUARANTINE", "5M")], &["list"], 2).stderr;
    assert_contains(&error, "REDLOCK_QUARANTINE");
    assert_contains(&error, "ambiguous");
    let locked = run(url, &["lock", "a", "5m\r", "--json"], 0);
    assert_eq!(locked.json("ttl_ms"), 300_000);
}

#[test]
fn padded_token_extends_and_releases_the_lock() {
    let server = Server::start().unwrap();
    let url = &server.url();
    for template in ["T\r\n", " T ", "\"T\"\r\n", "'T'", "\u{feff}T\n\n"] {
        let token = run(url, &["lock", "a", "10m"], 0).stdout;
        let token = &template.replace('T', token.trim_end());
        run(url, &["extend", "a", token, "20m"], 0);
        run_with(url, &[("T", token)], &["extend", "a", "env:T", "30m"], 0);

        let (stdin, mut writer) = io::pipe().unwrap();
        writer.write_all(token.as_bytes()).unwrap();
        drop(writer);
        let mut unlock = redlock(&["unlock", "a", "-", "--node", url]);
        let output = unlock.stdin(stdin).output().unwrap();
        assert!(output.status.success(), "{template:?}: {output:?}");
    }
}

#[tokio::test]
async fn padded_token_of_another_client_is_explained() {
    let server = Server::start().unwrap();
    let url = &server.url();
    let client = redlocks::builder(url).unwrap().ttl(HOUR).node_timeout(LONG);
    let lock = client.build().unwrap().lock("a");
    let guard = lock.try_acquire_with_token(Token::from_bytes("secret").unwrap());
    let _guard = guard.await.unwrap().unwrap();
    for args in [
        &["unlock", "a", "secret\r"][..],
        &["extend", "a", "secret\r", "1m"],
    ] {
        let error = run(url, args, 1).stderr;
        assert_contains(&error, "the token contains a carriage return");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn oversized_token_is_rejected() {
    let server = Server::start().unwrap();
    let path = server.dir().join("token");
    fs::write(&path, "x".repeat(1 << 20)).unwrap();
    let mut unlock = redlock(&["unlock", "a", "-", "--node", &server.url()]);
    let output = unlock.stdin(fs::File::open(path).unwrap()).output();
    let output = CommandOutput::new(output.unwrap());
    assert_eq!(output.code, Some(2), "{output:?}");
    assert_contains(&output.stderr, "too long");
}

on_each_backend!(sync padded_url_selects_the_same_locks);
fn padded_url_selects_the_same_locks(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    run(url, &["lock", "a", "10m"], 0);
    let (scheme, rest) = url.split_once("://").unwrap();
    for url in [
        format!(" {url} \r"),
        format!("\u{feff}\"{url}\"\r"),
        format!("{}://{rest}", scheme.to_uppercase()),
    ] {
        run(&url, &["status", "a"], 0);
        run("", &["status", "a", "--node", &url], 0);
    }
}

#[test]
fn padded_and_empty_variables_give_the_clean_result() {
    // Strict mode rejects this server, because it has no persistence.
    let server = Server::start().unwrap();
    let url = &server.url();
    for (index, (variable, value, code)) in [
        ("REDLOCK_STRICT", "false\r", 0),
        ("REDLOCK_STRICT", "\"0\"", 0),
        ("REDLOCK_STRICT", "\r", 0),
        ("REDLOCK_STRICT", "true\r", 3),
        ("REDLOCK_STRICT", "flase", 2),
        ("REDLOCK_CACERT", "", 0),
        ("REDLOCK_CERT", "\r", 0),
        ("REDLOCK_KEY", "\"\"", 0),
        ("REDLOCK_QUARANTINE", "", 0),
        ("REDLOCK_OWNER", "", 0),
        ("REDLOCK_KEY_PREFIX", "", 0),
    ]
    .into_iter()
    .enumerate()
    {
        let args = ["lock", &index.to_string(), "10m"];
        run_with(url, &[(variable, value)], &args, code);
    }
    run_with(url, &[("REDLOCK_OWNER", "ci\r")], &["lock", "a", "10m"], 0);
    assert_eq!(run(url, &["status", "a", "--json"], 0).json("owner"), "ci");
}

#[test]
fn postgres_variables_are_trimmed_unless_they_must_be_exact() {
    let server = PostgresOptions::new().start().unwrap();
    let port = format!("{}\r", server.port());
    let clean = [
        ("PGHOST", "127.0.0.1\r"),
        ("PGPORT", &port),
        ("PGSSLMODE", "\"disable\"\r"),
        ("PGSERVICE", "\r"),
        ("PGUSER", "postgres"),
    ];
    run_with("postgres://", &clean, &["list"], 0);
    for variable in ["PGDATABASE", "PGUSER", "PGPASSWORD"] {
        let variables = [&clean[..], &[(variable, "secret\r")]].concat();
        let error = run_with("postgres://", &variables, &["list"], 2).stderr;
        assert_contains(&error, &format!("{variable} contains a carriage return"));
        assert!(!error.contains("secret"), "{error}");
    }
    // These reach the server, which has no such database or role.
    for variable in ["PGDATABASE", "PGUSER"] {
        let variables = [&clean[..], &[(variable, "'s-Hertogenbosch")]].concat();
        run_with("postgres://", &variables, &["list"], 3);
    }
}

#[tokio::test]
async fn pem_file_may_have_a_bom_on_redis() {
    let server = Options::new().tls().start().unwrap();
    assert_bom_is_ignored(&server.url(), server.certificate().unwrap());

    // The CLI cleans up the file itself, so also pass it to the library directly.
    install_crypto_provider();
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(fs::read(with_bom(server.certificate().unwrap())).unwrap()),
    };
    let config = RedisConfig::new(server.url()).unwrap();
    let node = with_test_timeouts(RedisNode::new(config.certificates(certificates)).unwrap());
    node.inspect(&Resource::new("a").unwrap()).await.unwrap();
}

#[test]
fn pem_file_may_have_a_bom_on_postgres() {
    let server = PostgresOptions::new().tls().start().unwrap();
    let url = format!("{}?sslmode=verify-full", server.url());
    assert_bom_is_ignored(&url, server.certificate().unwrap());
}

#[test]
fn pem_file_may_have_a_bom_on_mysql() {
    let options = MySqlOptions::new().tls().set("ssl_ca", "../cert.pem");
    let server = options.start().unwrap();
    let url = format!("{}?ssl-mode=verify_identity", server.url());
    assert_bom_is_ignored(&url, server.certificate().unwrap());
}

/// Uses the server's self-signed certificate as both the CA and the client certificate.
fn assert_bom_is_ignored(url: &str, certificate: &Path) {
    let key = with_bom(&certificate.with_file_name("key.pem"));
    let certificate = with_bom(certificate);
    let variables = [
        ("REDLOCK_CACERT", certificate.to_str().unwrap()),
        ("REDLOCK_CERT", certificate.to_str().unwrap()),
        ("REDLOCK_KEY", key.to_str().unwrap()),
    ];
    run_with(url, &variables, &["list"], 0);
}

/// Saves a copy of the file as Windows editors do.
fn with_bom(path: &Path) -> PathBuf {
    let text = fs::read_to_string(path).unwrap().replace('\n', "\r\n");
    let copy = path.with_extension("bom");
    fs::write(&copy, format!("\u{feff}{text}")).unwrap();
    copy
}

/// Runs a command with extra environment variables and asserts that it exits with `code`.
#[track_caller]
fn run_with(url: &str, variables: &[(&str, &str)], args: &[&str], code: i32) -> CommandOutput {
    let mut command = redlock(args);
    command.env("REDLOCK_NODES", url);
    let output = CommandOutput::new(command.envs(variables.iter().copied()).output().unwrap());
    assert_eq!(output.code, Some(code), "{variables:?}: {output:?}");
    output
}
