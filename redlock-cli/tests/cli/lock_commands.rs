//! Tests `lock`, `unlock` and `extend` against real Redis servers.

use std::{fs, io::Write, process::Stdio, time::Duration};

use redlocks_tests::{
    server::{FakeReply, FakeServer, Options, Server, Servers},
    timeouts::block_until,
};

use crate::support::{CommandOutput, RunningCommand, TestCli, redlock};

#[test]
fn commands_work_with_the_default_timeout() {
    let cli = TestCli::start();
    let run = |args: &[&str]| {
        let output = CommandOutput::new(cli.with_default_timeout(args).output().unwrap());
        assert_eq!(output.code, Some(0), "{args:?} {output:?}");
        output.stdout
    };
    let token = run(&["lock", "a", "10m"]);
    run(&["extend", "a", token.trim(), "20m"]);
    run(&["list"]);
    run(&["unlock", "a", token.trim()]);
    run(&[
        "doctor",
        "--accept",
        "no-persistence",
        "--accept",
        "restarted",
    ]);
}

#[test]
fn lock_prints_token_that_unlock_accepts() {
    let cli = TestCli::start();
    let token = cli.lock("a", "10s");
    assert!(
        token[..40].bytes().all(|byte| byte.is_ascii_hexdigit()),
        "{token}"
    );
    cli.assert_holder("a", Some(&token));
    let wrong_token = cli.run(&["unlock", "a", "wrong"]);
    assert_eq!(wrong_token.code, Some(1), "{wrong_token:?}");
    cli.assert_holder("a", Some(&token));
    let done = cli.run(&["unlock", "a", &token]);
    assert_eq!((done.code, &*done.stdout, &*done.stderr), (Some(0), "", ""));
    cli.assert_holder("a", None);
    let repeat = cli.run(&["unlock", "a", &token]);
    assert_eq!(
        repeat.code,
        Some(1),
        "unlocking twice should fail: {repeat:?}"
    );
    assert!(repeat.stderr.contains("was not held"), "{repeat:?}");
    assert!(!repeat.stderr.contains(&token), "{repeat:?}");
}

#[test]
fn contended_lock_is_acquired_only_by_waiting() {
    let cli = TestCli::start();
    let token = cli.lock("a", "60s");
    let refused = cli.run(&["lock", "a", "10s"]);
    assert_eq!(
        (refused.code, &*refused.stdout),
        (Some(1), ""),
        "{refused:?}"
    );
    assert!(!refused.stderr.contains(&token), "{refused:?}");
    let waited = cli.run(&["lock", "a", "10s", "--wait", "1s"]);
    assert_eq!((waited.code, &*waited.stdout), (Some(1), ""), "{waited:?}");
    let mut waiter = RunningCommand::start(&mut cli.command(&["lock", "a", "10s", "--wait", "1m"]));
    assert_eq!(cli.run(&["unlock", "a", &token]).code, Some(0));
    assert!(waiter.next_line().len() > 40);
    assert_eq!(waiter.wait().0, Some(0));
}

#[test]
fn extend_never_shortens_a_lock() {
    let cli = TestCli::start();
    let token = cli.lock("a", "10s");
    assert_eq!(cli.run(&["extend", "a", &token, "10m"]).code, Some(0));
    let max = Duration::from_secs(600);
    let ttls = cli.remaining_ttls("a");
    let extended = |ttls: &[Duration]| ttls.iter().filter(|ttl| **ttl > max / 2).count();
    assert!(
        extended(&ttls) >= 2 && ttls.iter().all(|ttl| *ttl <= max),
        "{ttls:?}"
    );
    assert_eq!(cli.run(&["extend", "a", &token, "10s"]).code, Some(0));
    let after = cli.remaining_ttls("a");
    assert!(extended(&after) >= extended(&ttls), "{ttls:?} {after:?}");
    let wrong = cli.run(&["extend", "a", "wrong", "10m"]);
    assert_eq!(wrong.code, Some(1), "{wrong:?}");
    let free = cli.run(&["extend", "b", &token, "10m"]);
    assert_eq!(free.code, Some(1), "{free:?}");
    assert_eq!(
        cli.holders("b"),
        vec![None; 3],
        "extending a free lock should not acquire it"
    );
}

#[test]
fn token_is_read_from_env_or_stdin() {
    let cli = TestCli::start();
    let token = cli.lock("a", "60s");
    let extended = cli
        .command(&["extend", "a", "env:HIDDEN", "1m"])
        .env("HIDDEN", &token)
        .output();
    assert_eq!(CommandOutput::new(extended.unwrap()).code, Some(0));
    let mut unlock = cli
        .command(&["unlock", "a", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(unlock.stdin.take().unwrap(), "{token}").unwrap();
    assert_eq!(unlock.wait().unwrap().code(), Some(0));
    cli.assert_holder("a", None);
}

#[test]
fn token_from_stdin_preserves_whitespace() {
    let cli = TestCli::start();
    let token = " a\n\tb \r\n";
    for terminator in ["", "\n"] {
        let token = if terminator.is_empty() {
            token.trim_end_matches('\n')
        } else {
            token
        };
        for server in cli.servers.iter() {
            server
                .cmd::<()>(&["SET", "a", token, "PX", "60000"])
                .unwrap();
        }
        let (input, mut writer) = std::io::pipe().unwrap();
        write!(writer, "{token}{terminator}").unwrap();
        drop(writer);
        let output = cli
            .command(&["unlock", "a", "-"])
            .stdin(input)
            .output()
            .unwrap();
        assert_eq!(
            output.status.code(),
            Some(0),
            "{token:?} {terminator:?} {output:?}"
        );
    }
}

#[test]
fn json_escapes_control_characters_in_names() {
    let cli = TestCli::start();
    let name = "a\u{1b}[2J\u{7f}\u{9b}2Jb";
    for args in [
        &["unlock", name, "token", "--json"][..],
        &["status", name, "--json"],
    ] {
        let output = cli.run(args);
        assert!(
            !output.stdout.trim_end().contains(char::is_control),
            "{output:?}"
        );
        assert_eq!(output.json("resource"), name);
    }
}

#[test]
fn json_output_is_one_object() {
    let cli = TestCli::start();
    let acquired = cli.run(&["lock", "a", "10s", "--fencing", "--json"]);
    assert_eq!(acquired.json("outcome"), "acquired");
    assert_eq!(acquired.json("resource"), "a");
    assert_eq!(acquired.json("ttl_ms"), 10_000);
    assert!(acquired.json("validity_ms").as_u64().unwrap() < 10_000);
    assert!(acquired.json("fencing_token").as_u64().unwrap() > 0);
    let token = acquired.json("token").as_str().unwrap().to_owned();
    let refused = cli.run(&["--json", "lock", "a", "10s"]);
    assert_eq!((refused.code, &*refused.stderr), (Some(1), ""));
    assert_eq!(refused.json("outcome"), "not_acquired");
    assert_eq!(refused.json("exit_code"), 1);
    assert!(
        refused
            .json("message")
            .as_str()
            .unwrap()
            .starts_with("\"a\" is held")
    );
    assert_eq!(
        cli.run(&["extend", "a", &token, "20s", "--json"])
            .json("outcome"),
        "extended"
    );
    assert_eq!(
        cli.run(&["unlock", "a", &token, "--json"]).json("outcome"),
        "released"
    );
    let free = cli.run(&["unlock", "a", &token, "--json"]);
    assert_eq!(
        (free.code, free.json("outcome")),
        (Some(1), "not_held".into())
    );
}

#[test]
fn no_quorum_exits_with_code_3() {
    let mut cli = TestCli::start();
    cli.servers[0].kill();
    let token = cli.lock("a", "60s");
    cli.servers[1].kill();
    for args in [
        &["lock", "a", "10s"][..],
        &["lock", "a", "10s", "--wait", "300ms"],
        &["extend", "a", &token, "10s"],
        &["unlock", "a", &token],
    ] {
        let output = cli.run(args);
        assert_eq!(
            (output.code, &*output.stdout),
            (Some(3), ""),
            "{args:?} {output:?}"
        );
        assert!(output.stderr.contains("Connection refused"), "{output:?}");
    }
}

#[test]
fn node_timeout_limits_wait_for_unresponsive_node() {
    let cli = TestCli::start();
    let unresponsive = FakeServer::start(&cli.servers[0]).unwrap();
    unresponsive.set_reply("SET", FakeReply::NoReply);
    // The fake server would answer a heartbeat out of order, in place of the `SET`.
    let url = unresponsive.url() + "?restart_policy=trust";
    let mut command = redlock(&["lock", "a", "10s", "--node-timeout", "123ms"]);
    let output = CommandOutput::new(command.env("REDLOCK_NODES", url).output().unwrap());
    assert_eq!(output.code, Some(3), "{output:?}");
    assert!(
        output.stderr.contains("timed out after 123 ms"),
        "{output:?}"
    );
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let cli = TestCli::start();
    for (args, expected) in [
        (
            &["lock", "a", "10"][..],
            "10s for seconds, 10ms for milliseconds",
        ),
        (&["lock", "a", "soon"], "such as 500ms"),
        (&["lock", "a", "0s"], "TTL must be at least 1ms"),
        (&["lock", "", "10s"], "name must not be empty"),
        (&["lock", "a"], "<TTL>"),
        (
            &["lock", "a", "100ms", "--node-timeout", "100ms"],
            "node timeout",
        ),
        (&["unlock", "a", ""], "the token is empty"),
        (
            &["unlock", "a", "env:REDLOCK_NO_SUCH_THING"],
            "REDLOCK_NO_SUCH_THING",
        ),
        (&["unlock", "a", "-"], "the token is empty"),
        (&["extend", "a", "t", "1"], "1s for seconds"),
        (&["frobnicate"], "frobnicate"),
        (
            &["lock", "a", "10s", "--node", "redis://:hush/hush@h"],
            "not a valid URL",
        ),
        (
            &[
                "lock",
                "a",
                "10s",
                "--node",
                "redis://h",
                "--node",
                "redis://h",
            ],
            "duplicate node",
        ),
    ] {
        let output = cli.run(args);
        assert_eq!(
            (output.code, &*output.stdout),
            (Some(2), ""),
            "{args:?} {output:?}"
        );
        assert!(output.stderr.contains(expected), "{args:?} {output:?}");
        assert!(
            !output.stderr.contains("hush"),
            "the password was leaked: {output:?}"
        );
    }
    let none = CommandOutput::new(redlock(&["lock", "a", "10s"]).output().unwrap());
    assert_eq!(none.code, Some(2), "{none:?}");
    assert!(none.stderr.contains("REDLOCK_NODES"), "{none:?}");
}

#[cfg(unix)]
#[test]
fn non_utf8_node_urls_are_rejected() {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
    let nodes = OsStr::from_bytes(b"redis://:p\xff@h");
    let output = redlock(&["lock", "a", "10s"])
        .env("REDLOCK_NODES", nodes)
        .output()
        .unwrap();
    let output = CommandOutput::new(output);
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(
        output.stderr.contains("REDLOCK_NODES is not valid UTF-8"),
        "{output:?}"
    );
}

#[test]
fn mistyped_scheme_gives_same_error_as_library() {
    let url = "postgress://app:secret@db/shop";
    let expected = redlocks::open(url).unwrap_err().to_string();
    assert!(expected.contains("postgres://"), "{expected}");
    let output = redlock(&["status", "a", "--node", url]).output().unwrap();
    let output = CommandOutput::new(output);
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(output.stderr.contains(&expected), "{output:?}");
}

#[test]
fn passwords_are_never_printed() {
    let cli = TestCli::start();
    let url = format!("redis://:secret@127.0.0.1:{}", cli.servers[0].port());
    for args in [
        &["lock", "a", "10s"][..],
        &["lock", "a", "10s", "--json"],
        &["lock", "--help"],
    ] {
        let output = CommandOutput::new(redlock(args).env("REDLOCK_NODES", &url).output().unwrap());
        let printed = format!("{output:?}");
        assert!(!printed.contains("secret"), "{printed}");
    }
}

#[test]
fn tls_requires_trusted_certificate() {
    let cli = TestCli {
        servers: Servers::with(3, &Options::new().tls().persistent()).unwrap(),
    };
    let untrusted = cli.run(&["lock", "a", "60s"]);
    assert_eq!(untrusted.code, Some(3), "{untrusted:?}");
    let certificate = |server: &Server| fs::read_to_string(server.certificate().unwrap()).unwrap();
    let trusted = cli.servers[0].dir().join("trusted.pem");
    fs::write(
        &trusted,
        cli.servers.iter().map(certificate).collect::<String>(),
    )
    .unwrap();
    for args in [
        &["lock", "a", "60s"][..],
        &["doctor", "--ttl", "1m", "--accept", "restarted"],
    ] {
        let args: Vec<_> = args
            .iter()
            .chain(&["--node-timeout", "10s"])
            .copied()
            .collect();
        let output = cli
            .command(&args)
            .env("SSL_CERT_FILE", &trusted)
            .output()
            .unwrap();
        let output = CommandOutput::new(output);
        assert_eq!(output.code, Some(0), "{output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn lock_is_released_if_token_cannot_be_printed() {
    let cli = TestCli::start();
    let full = fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let output = CommandOutput::new(
        cli.command(&["lock", "a", "60s"])
            .stdout(full)
            .output()
            .unwrap(),
    );
    assert_eq!(output.code, Some(70), "{output:?}");
    assert!(
        output.stderr.contains("the lock was released"),
        "{output:?}"
    );
    cli.assert_holder("a", None);
}

#[cfg(unix)]
#[test]
fn interrupted_waiter_acquires_nothing() {
    let cli = TestCli::start();
    let token = cli.lock("a", "60s");
    let waiter =
        &mut RunningCommand::start(&mut cli.command(&["lock", "a", "60s", "--wait", "1m"]));
    wait_for_subscriber(&cli);
    waiter.signal(rustix::process::Signal::INT);
    assert_eq!(waiter.wait().0, Some(130));
    cli.assert_holder("a", Some(&token));
}

#[cfg(unix)]
#[test]
fn interrupted_acquire_releases_partial_lock() {
    let cli = TestCli::start();
    // Two of the three servers never reply, so the attempt sets one key but can't reach a quorum.
    let unresponsive = [1, 2].map(|index| FakeServer::start(&cli.servers[index]).unwrap());
    unresponsive
        .iter()
        .for_each(|fake| fake.set_reply("SET", FakeReply::NoReply));
    // The fake servers would answer a heartbeat out of order, in place of the `SET`.
    let urls = [
        cli.servers[0].url(),
        unresponsive[0].url() + "?restart_policy=trust",
        unresponsive[1].url() + "?restart_policy=trust",
    ];
    let mut command = redlock(&["lock", "a", "10m", "--wait", "2m", "--node-timeout", "2m"]);
    let mut waiter = RunningCommand::start(command.env("REDLOCK_NODES", urls.join(" ")));
    let has_key = || {
        cli.servers[0]
            .cmd::<Option<String>>(&["GET", "a"])
            .unwrap()
            .is_some()
    };
    block_until("the first node has the key", has_key);
    waiter.signal(rustix::process::Signal::INT);
    let (code, stderr) = waiter.wait();
    assert_eq!(code, Some(130), "{stderr}");
    block_until("the key is released", || !has_key());
}

/// Waits until a waiter has subscribed on every server.
pub(crate) fn wait_for_subscriber(cli: &TestCli) {
    block_until("each server has a subscriber", || {
        let has_subscriber = |server: &Server| {
            let channels: Vec<String> = server.cmd(&["PUBSUB", "CHANNELS"]).unwrap();
            !channels.is_empty()
        };
        cli.servers.iter().all(has_subscriber)
    });
}
