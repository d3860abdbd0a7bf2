//! Tests the CLI's MySQL-specific behavior against a real server.

use std::fs;

use redlocks_tests::mysql::{MySql, MySqlOptions};

use crate::postgres::{assert_contains, run};

#[test]
fn read_only_commands_write_nothing_and_sql_prints_schema() {
    let server = MySql::start().unwrap();
    let url = &format!("{}?table=jobs", server.url());
    let read = || {
        run(url, &["status", "a"], 1);
        run(url, &["list"], 0);
        assert_contains(&run(url, &["doctor"], 0).stdout, "note [no-table]");
    };
    read();
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "");

    let offline = "redis://a mariadb://app@127.0.0.1:1/shop?table=jobs";
    server.sql(&run(offline, &["sql"], 0).stdout).unwrap();
    read();
    assert_eq!(server.sql("SELECT COUNT(*) FROM jobs").unwrap(), "0");
}

#[test]
fn doctor_reports_durability_risks_and_strict_mode_rejects_them() {
    let options = MySqlOptions::new().set("innodb_flush_log_at_trx_commit", "1");
    let server = options.start().unwrap();
    let url = &server.url();
    run(url, &["lock", "a", "10m", "--strict"], 0);
    run(url, &["doctor", "--strict", "--accept=single-node"], 0);

    let weaken = "ALTER TABLE redlocks ENGINE = MyISAM;
        SET GLOBAL innodb_flush_log_at_trx_commit = 2";
    server.sql(weaken).unwrap();
    let report = run(url, &["doctor"], 0).stdout;
    assert_contains(
        &report,
        "risk [storage-engine]: the server can lose held locks",
    );
    assert_contains(&report, "risk [non-durable-commits]");
    let strict = run(url, &["doctor", "--strict"], 1);
    assert_contains(&strict.stdout, "problem [rejected]");
    let rejected = run(url, &["lock", "b", "10m", "--strict"], 3);
    assert_contains(&rejected.stderr, "convert the table to InnoDB");
    run(url, &["lock", "b", "10m"], 0);
}

#[test]
fn doctor_reports_duplicate_read_only_and_unreachable_servers() {
    let mut server = MySql::start().unwrap();
    let url = &server.url();
    run(url, &["lock", "a", "10m"], 0);
    let proxy = server.proxy().unwrap();
    let duplicate = run(&format!("{url} {}", proxy.url()), &["doctor"], 1);
    assert_contains(&duplicate.stdout, "problem [same-server]");

    server.sql("SET GLOBAL read_only = 1").unwrap();
    assert_contains(&run(url, &["doctor"], 1).stdout, "is read-only");

    server.kill();
    assert_contains(&run(url, &["doctor"], 1).stdout, "problem [unreachable]");
}

#[test]
fn tls_works_with_private_ca_and_client_certificate() {
    // This path is relative to the data directory.
    let options = MySqlOptions::new().tls().set("ssl_ca", "../cert.pem");
    let server = options.start().unwrap();
    let original = server.certificate().unwrap();
    // The CLI embeds this path in a URL, so it has to escape the special characters.
    let certificate = original.with_file_name("a b&c+%41#.pem");
    fs::copy(original, &certificate).unwrap();
    let key = original.with_file_name("key.pem");
    let ca_args = ["list", "--cacert", certificate.to_str().unwrap()];
    let client_args = ["--cert", ca_args[2], "--key", key.to_str().unwrap()];

    let url = &format!("{}?ssl-mode=verify_identity", server.url());
    assert_contains(&run(url, &["list"], 3).stderr, "certificate");
    run(url, &ca_args, 0);
    for unverified in ["", "?ssl-mode=required"] {
        let output = run(&(server.url() + unverified), &ca_args, 2);
        assert_contains(&output.stderr, "ssl-mode=verify_identity");
    }

    let user = "CREATE USER app IDENTIFIED BY 'secret' REQUIRE X509; GRANT ALL ON shop.* TO app";
    server.sql(user).unwrap();
    let url = &(server.url_for("app", "secret") + "?ssl-mode=verify_identity");
    run(url, &ca_args, 3);
    run(url, &[&ca_args[..], &client_args].concat(), 0);
}

#[test]
fn password_is_never_printed() {
    let server = MySql::start().unwrap();
    let user = "CREATE USER app IDENTIFIED BY 'hunter2'; GRANT ALL ON shop.* TO app";
    server.sql(user).unwrap();
    let valid = &server.url_for("app", "hunter2");
    let wrong = &server.url_for("app", "hunter22");
    // `codes` lists the expected exit codes for `lock`, `status`, `doctor` and `sql`.
    for (url, codes, reason) in [
        (valid.as_str(), [0, 0, 0, 0], ""),
        (wrong, [3, 3, 1, 0], "Access denied"),
        (
            "mysql://app:hunter2@127.0.0.1:1/shop",
            [3, 3, 1, 0],
            "refused",
        ),
        (
            "redis://a mysql://app:hunter2@db:port/shop",
            [2; 4],
            "node 2: the MySQL URL is invalid",
        ),
        ("mysql://app:1/hunter2@db/shop", [2; 4], "is invalid"),
        (
            "mysql://db/shop?password=hunter2",
            [2; 4],
            "unknown parameter",
        ),
    ] {
        let commands = [
            &["lock", "a", "10m"][..],
            &["status", "a"],
            &["doctor"],
            &["sql"],
        ];
        let mut output = String::new();
        for (command, code) in commands.into_iter().zip(codes) {
            output += &format!("{:?}", run(url, &[command, &["--json"]].concat(), code));
        }
        assert_contains(&output, reason);
        assert!(!output.contains("hunter2"), "{output}");
    }
}
