//! Tests the findings and exit codes of `doctor` against real and fake Redis servers.

use std::thread;

use redlocks_tests::server::{Options, Servers};

use crate::{
    fake_server::FakeServer,
    support::{CommandOutput, TestCli, redlock},
};

/// Starts three correctly configured servers.
fn start_healthy() -> TestCli {
    TestCli {
        servers: Servers::with(3, &Options::new().persistent()).unwrap(),
    }
}

/// Returns each finding's name and node index.
fn parse_findings(cli: &TestCli, output: &CommandOutput) -> Vec<(String, Option<usize>)> {
    let index = |node: &str| {
        let port = |url: &String| url.contains(node.trim_end_matches("/0"));
        cli.servers.urls().iter().position(port).unwrap()
    };
    let findings = output.json("findings");
    let findings = findings.as_array().unwrap().iter();
    findings
        .map(|finding| {
            let name = finding["name"].as_str().unwrap().to_owned();
            (name, finding["node"].as_str().map(index))
        })
        .collect()
}

fn run_doctor(cli: &TestCli, args: &[&str]) -> (Option<i32>, Vec<(String, Option<usize>)>) {
    // Ignore the `restarted` finding, which depends on how fast the machine is.
    let all = ["doctor", "--json", "--accept", "restarted", "--ttl", "1m"];
    let args: Vec<_> = all.iter().chain(args).copied().collect();
    let output = cli.run(&args);
    let code = output.code;
    let mut found = parse_findings(cli, &output);
    found.retain(|(name, _)| name != "restarted");
    (code, found)
}

#[test]
fn persistent_servers_are_healthy() {
    let cli = start_healthy();
    assert_eq!(run_doctor(&cli, &[]), (Some(0), vec![]));
    let output = cli.run(&["doctor", "--ttl", "1m"]);
    assert_eq!((output.code, &*output.stderr), (Some(0), ""), "{output:?}");
    assert!(
        output
            .stdout
            .contains("3 nodes, 3 usable, 2 needed for a quorum"),
        "{output:?}"
    );
    assert!(
        !output.stdout.contains('\u{1b}'),
        "piped output should not be colored: {output:?}"
    );
    for server in cli.servers.iter() {
        let keys: Vec<String> = server.cmd(&["KEYS", "redlock-doctor*"]).unwrap();
        assert_eq!(keys, [""; 0], "the probe lock should be released");
    }
}

#[test]
fn missing_persistence_is_a_risk() {
    let cli = TestCli::start();
    let risk = |index| ("no-persistence".to_owned(), Some(index));
    assert_eq!(
        run_doctor(&cli, &[]),
        (Some(0), vec![risk(0), risk(1), risk(2)])
    );
    let (code, strict) = run_doctor(&cli, &["--strict", "--accept", "no-persistence"]);
    assert_eq!(code, Some(1), "strict mode should reject the servers");
    assert!(
        strict.contains(&("rejected".to_owned(), Some(0))),
        "{strict:?}"
    );
    let with_quarantine = run_doctor(&cli, &["--strict", "--quarantine", "1m"]);
    assert_eq!(with_quarantine, (Some(0), vec![risk(0), risk(1), risk(2)]));
    let text = cli.run(&["doctor"]).stdout;
    let forced = cli
        .command(&["doctor"])
        .env("CLICOLOR_FORCE", "1")
        .output()
        .unwrap();
    assert!(
        CommandOutput::new(forced).stdout.contains('\u{1b}'),
        "CLICOLOR_FORCE should enable colors"
    );
    assert!(
        text.contains("risk [no-persistence]: the server can lose held locks on restart"),
        "{text}"
    );
    let output = cli.run(&[
        "doctor",
        "--strict",
        "--json",
        "--ttl",
        "100h",
        "--accept",
        "no-persistence",
    ]);
    assert_eq!(output.code, Some(1));
    assert!(
        parse_findings(&cli, &output).contains(&("restarted".to_owned(), Some(0))),
        "{output:?}"
    );
    let unknown = cli.run(&["doctor", "--accept", "is-replica"]);
    assert_eq!(
        unknown.code,
        Some(2),
        "only risks can be accepted: {unknown:?}"
    );
}

#[test]
fn unsafe_server_settings_are_reported() {
    let mut cli = start_healthy();
    let set = |index: usize, name: &str, value: &str| {
        cli.servers[index]
            .cmd::<()>(&["CONFIG", "SET", name, value])
            .unwrap();
    };
    set(0, "appendfsync", "everysec");
    set(1, "maxmemory", "1gb");
    set(1, "maxmemory-policy", "volatile-lru");
    let expected = vec![
        ("appendfsync".to_owned(), Some(0)),
        ("eviction".to_owned(), Some(1)),
        ("rejected".to_owned(), Some(1)),
    ];
    assert_eq!(run_doctor(&cli, &[]), (Some(1), expected.clone()));
    set(0, "appendfsync", "always");
    set(0, "no-appendfsync-on-rewrite", "yes");
    assert_eq!(run_doctor(&cli, &[]), (Some(1), expected));
    set(0, "no-appendfsync-on-rewrite", "no");
    set(1, "maxmemory", "0");
    cli.servers[2].make_read_only().unwrap();
    assert_eq!(
        run_doctor(&cli, &[]),
        (Some(1), vec![("is-replica".to_owned(), Some(2))])
    );
    cli.servers[1].kill();
    let (code, found) = run_doctor(&cli, &[]);
    assert_eq!(
        code,
        Some(1),
        "expected failure with only one of three nodes usable: {found:?}"
    );
    assert_eq!(found[0], ("unreachable".to_owned(), Some(1)));
}

#[test]
fn evicting_servers_grant_no_locks_unless_allowed() {
    let cli = start_healthy();
    let token = cli.lock("held", "60s");
    for server in cli.servers.iter() {
        server
            .cmd::<()>(&["CONFIG", "SET", "maxmemory", "1gb"])
            .unwrap();
        server
            .cmd::<()>(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"])
            .unwrap();
    }
    let refused = cli.run(&["lock", "a", "60s"]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stderr.contains("noeviction"), "{refused:?}");
    assert_eq!(run_doctor(&cli, &[]).0, Some(1));
    assert_eq!(cli.run(&["status", "held"]).code, Some(0));
    assert_eq!(cli.run(&["unlock", "held", &token]).code, Some(0));

    let urls = cli.servers.urls().into_iter();
    let urls = Vec::from_iter(urls.map(|url| url + "?allow_eviction=true")).join(" ");
    let allowing = |args: &[&str]| {
        let output = cli.command(args).env("REDLOCK_NODES", &urls).output();
        CommandOutput::new(output.unwrap())
    };
    let rejected = allowing(&["lock", "a", "60s", "--strict"]);
    assert_eq!(rejected.code, Some(3), "{rejected:?}");
    assert!(rejected.stderr.contains("set noeviction"), "{rejected:?}");
    assert_eq!(allowing(&["lock", "a", "60s"]).code, Some(0));
    let doctor = allowing(&["doctor"]);
    assert_eq!(doctor.code, Some(0), "{doctor:?}");
    assert_eq!(doctor.stdout.matches("risk [eviction]").count(), 3);
    assert_noeviction_advice_mentions_caches(&doctor);
    assert_eq!(allowing(&["doctor", "--strict"]).code, Some(1));
}

#[test]
fn denied_info_is_a_problem_unless_eviction_is_allowed() {
    let rules = ["~*", "&*", "+@all", "-@dangerous"];
    let server = Options::new().user("u", "secret", rules).start().unwrap();
    let url = server.url_for("u").unwrap();

    let allowed = doctor_at(&format!("{url}?allow_eviction=true"));
    assert_eq!(allowed.code, Some(0), "{allowed:?}");
    for name in ["risk [eviction]", "risk [undetected-restarts]"] {
        assert!(finding(&allowed, name).contains("+info"), "{allowed:?}");
    }

    let refused = doctor_at(&url);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    let problem = finding(&refused, "problem [rejected]");
    assert!(problem.contains("allow_eviction=true"), "{problem}");
}

#[test]
fn info_permission_is_not_requested_if_it_would_not_help() {
    let incomplete = FakeServer::start(|command| {
        let is_info = command.starts_with("INFO");
        Some(
            if is_info {
                "$13\r\nrole:master\r\n\r\n"
            } else {
                "-ERR no\r\n"
            }
            .to_owned(),
        )
    });
    let unsupported = FakeServer::start(|_| Some("-ERR unknown command\r\n".to_owned()));
    for (fake, cause) in [(incomplete, "no run_id"), (unsupported, "unavailable")] {
        let output = doctor_at(&fake.url());
        let eviction = finding(&output, "risk [eviction]");
        assert!(eviction.contains("policy is unknown"), "{eviction}");
        let restarts = finding(&output, "risk [undetected-restarts]");
        assert!(restarts.contains(cause), "{restarts}");
        assert!(!output.stdout.contains("+info"), "{output:?}");
        let mut doctor = redlock(&["doctor", "--quarantine", "1m", "--node", &fake.url()]);
        let quarantined = CommandOutput::new(doctor.output().unwrap());
        // A quarantine needs the `run_id` too, so it doesn't make this risk acceptable.
        finding(&quarantined, "risk [undetected-restarts]: ");
        assert_noeviction_advice_mentions_caches(&output);
    }
}

fn doctor_at(url: &str) -> CommandOutput {
    CommandOutput::new(redlock(&["doctor", "--node", url]).output().unwrap())
}

/// Returns the line of the report that contains `heading`.
#[track_caller]
fn finding<'a>(output: &'a CommandOutput, heading: &str) -> &'a str {
    let line = output.stdout.lines().find(|line| line.contains(heading));
    line.unwrap_or_else(|| panic!("no {heading}: {output:?}"))
}

#[track_caller]
fn assert_noeviction_advice_mentions_caches(output: &CommandOutput) {
    assert!(output.stdout.contains("noeviction"), "{output:?}");
    for line in output.stdout.lines() {
        let mentions_caches = line.contains("cache") && line.contains("another server");
        assert!(mentions_caches || !line.contains("noeviction"), "{line}");
    }
}

#[test]
fn strict_mode_requires_accepting_risks() {
    let cli = TestCli {
        servers: Servers::with(1, &Options::new().persistent()).unwrap(),
    };
    let risks = vec![("single-node".to_owned(), None)];
    assert_eq!(run_doctor(&cli, &["--strict"]), (Some(1), risks.clone()));
    assert_eq!(
        run_doctor(&cli, &["--strict", "--accept", "single-node"]),
        (Some(0), risks)
    );
}

#[test]
fn strict_mode_and_quarantine_reject_server_whose_acl_denies_info() {
    let options = Options::new()
        .persistent()
        .user("u", "secret", ["~*", "&*", "+@all", "-info"]);
    let server = options.start().unwrap();
    for setting in [&["--strict"][..], &["--quarantine", "1m"]] {
        let mut doctor = redlock(&[&["doctor", "--accept", "single-node"], setting].concat());
        let output = CommandOutput::new(
            doctor
                .env("REDLOCK_NODES", server.url_for("u").unwrap())
                .output()
                .unwrap(),
        );
        assert!(
            output.code == Some(1) && output.stdout.contains("problem [rejected]"),
            "{output:?}"
        );
    }
}

#[test]
fn single_server_with_default_settings_passes_with_risks() {
    let cli = TestCli {
        servers: Servers::start(1).unwrap(),
    };
    let output = cli.run(&["doctor"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.stdout.contains("risk [no-persistence]")
            && output.stdout.contains("risk [single-node]")
    );
    assert_eq!(cli.run(&["doctor", "--strict"]).code, Some(1));
}

#[test]
fn huge_numbers_from_server_do_not_overflow() {
    let fake = FakeServer::start(|command| match command {
        "TIME" => Some(format!("*2\r\n$20\r\n{0}\r\n$20\r\n{0}\r\n", u64::MAX)),
        info if info.starts_with("INFO") => {
            let names = [
                "uptime_in_seconds",
                "maxmemory",
                "used_memory",
                "connected_slaves",
            ];
            let info = names
                .map(|name| format!("{name}:{}\r\n", u64::MAX))
                .concat();
            Some(format!("${}\r\n{info}\r\n", info.len()))
        }
        _ => Some("-ERR no\r\n".to_owned()),
    });
    let output = redlock(&["doctor", "--json"])
        .env("REDLOCK_NODES", fake.url())
        .output()
        .unwrap();
    let output = CommandOutput::new(output);
    assert_eq!(
        (output.code, output.json("outcome")),
        (Some(1), "no_quorum".into()),
        "{output:?}"
    );
    assert!(
        output.json("nodes")[0]["clock_ahead_ms"].as_i64().unwrap() > 0,
        "{output:?}"
    );
    let findings = output.json("findings");
    let is_clock_skew = |finding: &serde_json::Value| finding["name"] == "clock-skew";
    assert!(
        findings.as_array().unwrap().iter().any(is_clock_skew),
        "{output:?}"
    );
}

#[test]
fn unresponsive_server_is_reported_unreachable() {
    let cli = TestCli::start();
    cli.servers[1].suspend();
    let args = ["--node-timeout", "1500ms", "--accept", "no-persistence"];
    let (code, found) = run_doctor(&cli, &args);
    cli.servers[1].resume();
    let expected = [
        ("no-persistence", 0),
        ("unreachable", 1),
        ("no-persistence", 2),
    ];
    let expected = expected.map(|(name, index)| (name.to_owned(), Some(index)));
    assert_eq!((code, found), (Some(1), expected.to_vec()));
}

#[test]
fn same_server_under_two_addresses_is_reported() {
    let cli = start_healthy();
    let port = cli.servers[0].port();
    let urls = [
        cli.servers[0].url(),
        format!("redis://localhost:{port}"),
        cli.servers[1].url(),
        cli.servers[2].url(),
    ];
    let output = redlock(&["doctor", "--json"])
        .env("REDLOCK_NODES", urls.join(","))
        .output()
        .unwrap();
    let output = CommandOutput::new(output);
    assert_eq!(output.code, Some(1), "{output:?}");
    let findings = output.json("findings");
    assert_eq!(findings[0]["name"], "same-server", "{findings}");
    assert_eq!(findings[0]["node"], format!("localhost:{port}"));
    assert_eq!(findings[1]["name"], "even-node-count");
}

#[test]
fn missing_acl_permissions_are_reported() {
    let options = Options::new().persistent().user(
        "job",
        "secret",
        [
            "~job:*", "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha",
        ],
    );
    let cli = TestCli {
        servers: Servers::with(3, &options).unwrap(),
    };
    let urls: Vec<_> = cli
        .servers
        .iter()
        .map(|server| server.url_for("job").unwrap() + "?allow_eviction=true")
        .collect();
    let run = |args: &[&str]| {
        CommandOutput::new(
            redlock(args)
                .env("REDLOCK_NODES", urls.join(" "))
                .output()
                .unwrap(),
        )
    };
    let refused = run(&["doctor", "--json"]);
    assert_eq!(
        refused.code,
        Some(1),
        "the ACL should deny the default prefix: {refused:?}"
    );
    assert!(
        parse_findings(&cli, &refused).contains(&("lock-failed".to_owned(), Some(0))),
        "{refused:?}"
    );
    let allowed = run(&["doctor", "--json", "--prefix", "job:"]);
    assert_eq!(allowed.code, Some(0), "{allowed:?}");
    let names = parse_findings(&cli, &allowed);
    for name in ["info-denied", "no-notifications", "no-queue", "no-fencing"] {
        assert!(
            names.contains(&(name.to_owned(), Some(0))),
            "{name}: {names:?}"
        );
    }
    for permission in ["&redlocks:*", "+subscribe", "+scan"] {
        assert!(allowed.stdout.contains(permission), "{allowed:?}");
    }
    let listed = run(&["list", "job:"]);
    assert!(listed.stderr.contains("+scan"), "{listed:?}");
    assert!(!format!("{refused:?}{allowed:?}").contains("secret"));
    let wrong = urls[0].replace("secret", "mistaken");
    let wrong = redlock(&["doctor"])
        .env("REDLOCK_NODES", wrong)
        .output()
        .unwrap();
    let wrong = CommandOutput::new(wrong);
    assert_eq!(wrong.code, Some(1), "{wrong:?}");
    assert!(!format!("{wrong:?}").contains("mistaken"), "{wrong:?}");
}

#[test]
fn missing_permission_to_read_listed_locks_is_reported() {
    let rules = ["~*", "&*", "+@all", "-getrange"];
    let server = Options::new().user("u", "secret", rules).start().unwrap();
    let output = doctor_at(&server.url_for("u").unwrap());
    let note = finding(&output, "note [no-listing]");
    assert!(note.contains("+getrange"), "{note}");
}

#[test]
fn server_errors_are_escaped_and_truncated() {
    let fake = FakeServer::start(|_| {
        Some(format!(
            "-ERR \u{1b}[2J\u{9b}2J\u{7}{}\r\n",
            "x".repeat(8000)
        ))
    });
    let run = |args: &[&str]| {
        // Parsing many long errors can take seconds on a loaded machine.
        let output = redlock(args)
            .arg("--node-timeout=1m")
            .env("REDLOCK_NODES", fake.url())
            .output()
            .unwrap();
        CommandOutput::new(output)
    };
    let assert_sanitized = |args: &[&str]| {
        let output = run(args);
        let code = if args[0] == "doctor" { 1 } else { 3 };
        assert_eq!(output.code, Some(code), "{args:?}");
        for text in [&output.stdout, &output.stderr] {
            assert!(
                !text.contains(|c: char| c.is_control() && c != '\n'),
                "{args:?} {text:?}"
            );
            assert!(text.len() < 4000, "{args:?}: {} bytes", text.len());
        }
        assert!(
            format!("{}{}", output.stdout, output.stderr).contains("\\u{1b}[2J"),
            "{args:?} {output:?}"
        );
        let json = run(&[args, &["--json"]].concat());
        assert_eq!(json.json("exit_code"), code, "{args:?}");
    };
    thread::scope(|scope| {
        for args in [
            &["lock", "a", "10m"][..],
            &["unlock", "a", "t"],
            &["extend", "a", "t", "10m"],
            &["status", "a"],
            &["list"],
            &["reset", "a"],
            &["doctor", "--ttl", "10m"],
        ] {
            scope.spawn(move || assert_sanitized(args));
        }
    });
}

#[test]
fn unrequested_config_values_are_ignored() {
    let fake = FakeServer::start(|command| {
        let settings = "*2\r\n$13\r\nredis_version\r\n$4\r\n\u{1b}[2J\r\n";
        Some(
            if command.starts_with("CONFIG") {
                settings
            } else {
                "-ERR no\r\n"
            }
            .to_owned(),
        )
    });
    let output = redlock(&["doctor"])
        .env("REDLOCK_NODES", fake.url())
        .output()
        .unwrap();
    let output = CommandOutput::new(output);
    assert!(
        fake.received("CONFIG").len() == 1 && !output.stdout.contains("[2J"),
        "{output:?}"
    );
}

#[test]
fn remaining_probes_are_skipped_after_timeout() {
    let unresponsive = FakeServer::start(|command| {
        (!command.starts_with("INFO")).then(|| "-ERR no\r\n".to_owned())
    });
    // This server replies to the initial single-section `INFO`, but not to the full `INFO`.
    let failing =
        FakeServer::start(|command| (command != "INFO").then(|| "-ERR no\r\n".to_owned()));
    // The second server gets a longer timeout because its first reply must arrive in time.
    for (fake, timeout, expected) in [(unresponsive, "100ms", 0), (failing, "2s", 1)] {
        let output = redlock(&["doctor", "--json", "--node-timeout", timeout])
            .env("REDLOCK_NODES", fake.url())
            .output()
            .unwrap();
        let output = CommandOutput::new(output);
        assert_eq!(
            (output.code, output.json("outcome")),
            (Some(1), "no_quorum".into()),
            "{output:?}"
        );
        assert_eq!(
            output.json("findings")[0]["name"],
            "unreachable",
            "{output:?}"
        );
        let full_info_requests = fake
            .received("INFO")
            .iter()
            .filter(|command| *command == "INFO")
            .count();
        assert_eq!(
            (full_info_requests, fake.received("PING").len()),
            (expected, 0),
            "{:?}",
            fake.received("")
        );
    }
}

#[test]
fn probe_lock_is_released_even_if_reply_is_lost() {
    let fake = FakeServer::start(|command| match command {
        lock if lock.contains("REDLOCK-DOCTOR:") => None,
        script if script.starts_with("EVAL") => Some("$-1\r\n".to_owned()),
        info if info.starts_with("INFO") => {
            let info = "redis_version:7.0.0\r\nrole:master\r\nmaxmemory:0\r\n";
            Some(format!("${}\r\n{info}\r\n", info.len()))
        }
        _ => Some("-ERR no\r\n".to_owned()),
    });
    let output = redlock(&["doctor", "--json", "--node-timeout", "1s"])
        .env("REDLOCK_NODES", fake.url())
        .output()
        .unwrap();
    let output = CommandOutput::new(output);
    let findings = output.json("findings");
    assert_ne!(findings[0]["name"], "unreachable", "{output:?}");
    let is_failed = |finding: &serde_json::Value| finding["name"] == "lock-failed";
    assert!(
        findings.as_array().unwrap().iter().any(is_failed),
        "{output:?}"
    );
    let mut requests = fake.received("REDLOCK-DOCTOR:");
    // After a timeout, the node probes the connection with the same key.
    requests.retain(|request| !request.starts_with("PTTL "));
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(
        requests[0].starts_with("SET ") && requests[0].contains(" PX "),
        "{requests:?}"
    );
    let release: Vec<_> = requests[1].split(' ').collect();
    assert_eq!(
        (release[0], release.len()),
        ("EVALSHA", 6),
        "expected script, key, request ID and token: {release:?}"
    );
}

#[test]
fn invalid_lock_settings_are_usage_errors() {
    let cli = TestCli::start();
    for (args, expected) in [
        (&["--ttl", "0s"][..], "TTL must be at least 1ms"),
        (&["--ttl", "1000years"], "TTL must be at most"),
        (&["--node-timeout", "0s"], "timeout"),
        (&["--node-timeout", "1000years"], "timeout"),
        (&["--ttl", "1s", "--node-timeout", "1s"], "timeout"),
    ] {
        let output = cli.run(&[&["doctor"], args].concat());
        assert_eq!(
            (output.code, &*output.stdout),
            (Some(2), ""),
            "{args:?} {output:?}"
        );
        assert!(output.stderr.contains(expected), "{args:?} {output:?}");
    }
}
