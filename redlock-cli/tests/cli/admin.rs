//! Tests `status`, `list` and `reset`, and the notices that `run` prints, against real and fake
//! Redis servers.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::{
    fake_server::FakeServer,
    lock_commands::wait_for_subscriber,
    support::{CommandOutput, RunningCommand, TestCli, redlock},
};

#[test]
fn status_shows_whether_a_lock_is_held() {
    let mut cli = TestCli::start();
    let free = cli.run(&["status", "a"]);
    assert_eq!(free.code, Some(1), "{free:?}");
    assert!(free.stdout.contains("is free"), "{free:?}");
    let token = cli.run(&["lock", "a", "60s", "--owner", "me@here"]).stdout;
    let held = cli.run(&["status", "a"]);
    assert_eq!(held.code, Some(0), "{held:?}");
    assert!(held.stdout.contains("is held by me@here for"), "{held:?}");
    assert!(!held.stdout.contains(token.trim()), "{held:?}");
    cli.store_everywhere("a", token.trim());
    cli.servers[0].kill();
    let held = cli.run(&["status", "a", "--json"]);
    assert_eq!(
        (held.json("outcome"), held.json("owner")),
        ("held".into(), "me@here".into())
    );
    assert!(
        (1..60_000).contains(&held.json("remaining_ms").as_u64().unwrap()),
        "{held:?}"
    );
    assert_eq!(held.json("nodes")[0]["response"], "failed");
    cli.servers[1].kill();
    let unknown = cli.run(&["status", "a"]);
    assert_eq!(
        (unknown.code, &*unknown.stdout),
        (Some(3), ""),
        "{unknown:?}"
    );
}

#[test]
fn status_and_list_count_waiters_and_show_no_holder_for_reserved_lock() {
    let cli = TestCli::start();
    let ticket = |number| format!("00000000000000{number}:0000000000:60000");
    let token = cli.lock("a", "60s");
    for server in cli.servers.iter() {
        let queue = "redlocks:queue:{a}";
        server
            .cmd::<()>(&["ZADD", queue, "0", &ticket(1), "0", &ticket(2)])
            .unwrap();
    }
    assert!(cli.run(&["status", "a"]).stdout.ends_with("; 2 waiting\n"));
    assert!(
        cli.run(&["list"])
            .stdout
            .ends_with("\theld, 2 processes waiting\n")
    );
    cli.run(&["unlock", "a", &token]);
    let reserved = cli.run(&["status", "a", "--json"]);
    assert_eq!(
        (reserved.code, reserved.json("outcome")),
        (Some(1), "reserved".into())
    );
    assert_eq!(reserved.json("waiting"), 2);
    assert_eq!(
        cli.run(&["list"]).stdout,
        "a\t-\t-\t-\t-\tchanging hands, 2 processes waiting\n"
    );
}

#[test]
fn list_shows_lock_with_different_holder_on_each_node() {
    let cli = TestCli::start();
    for (server, token) in cli.servers.iter().zip(["x", "y", "z"]) {
        server
            .cmd::<()>(&["SET", "a\n", token, "PX", "60000"])
            .unwrap();
    }
    assert_eq!(
        cli.run(&["list", "--foreign"]).stdout,
        "a\\n\t-\t-\t-\t-\tno majority\n"
    );
    for server in cli.servers.iter() {
        let ticket = "000000000000001:0000000000:60000";
        server
            .cmd::<()>(&["ZADD", "redlocks:queue:{a\n}", "0", ticket])
            .unwrap();
    }
    let contended = cli.run(&["list", "--foreign"]).stdout;
    assert!(
        contended.ends_with("\tchanging hands, 1 process waiting\n"),
        "{contended}"
    );
}

#[test]
fn status_warns_when_acl_denies_reading_permits() {
    let cli = TestCli::start();
    for server in cli.servers.iter() {
        server
            .cmd::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~s"])
            .unwrap();
    }
    let status = cli.run(&["status", "s"]);
    assert!(
        status.stderr.contains("the result is incomplete"),
        "{status:?}"
    );
}

#[test]
fn list_shows_each_held_lock_once() {
    let mut cli = TestCli::start();
    assert_eq!(cli.run(&["list"]).stdout, "");
    cli.store_everywhere("job:1", &cli.lock("job:1", "60s"));
    cli.run(&["lock", "job:2", "60s", "--owner", "me"]);
    cli.lock("other", "60s");
    cli.servers[2]
        .cmd::<()>(&["SET", "job:3", "a minority", "PX", "60000"])
        .unwrap();
    cli.servers[2]
        .cmd::<()>(&["SET", "job:4", "without a TTL"])
        .unwrap();
    let listed = cli.run(&["list", "job:"]);
    assert_eq!(listed.code, Some(0), "{listed:?}");
    let lines: Vec<Vec<_>> = listed
        .stdout
        .lines()
        .map(|line| line.split('\t').collect())
        .collect();
    assert_eq!(lines.len(), 2, "{listed:?}");
    assert_eq!(
        (lines[0][0], lines[0][4], lines[0][5]),
        ("job:1", "3/3", "held")
    );
    assert_eq!((lines[1][0], lines[1][1]), ("job:2", "me"));
    let all = cli.run(&["list", "--foreign", "--all", "--json"]);
    let names: Vec<_> = all
        .json("locks")
        .as_array()
        .unwrap()
        .iter()
        .map(|lock| lock["resource"].clone())
        .collect();
    assert_eq!(names, ["job:1", "job:2", "job:3", "other"]);
    cli.servers[0].kill();
    let listed = cli.run(&["list", "job:1"]);
    assert_eq!(listed.code, Some(0), "{listed:?}");
    assert!(
        listed.stdout.contains("\t2/3\t") && listed.stderr.contains("refused"),
        "{listed:?}"
    );
    cli.servers[1].kill();
    assert_eq!(cli.run(&["list"]).code, Some(3));
}

#[test]
fn reset_removes_a_lock_and_notifies_a_waiter() {
    let mut cli = TestCli::start();
    assert_eq!(cli.run(&["reset", "a"]).code, Some(1), "expected no lock");
    let locked = cli.run(&["lock", "a", "60s", "--owner", "gone"]);
    cli.store_everywhere("a", locked.stdout.trim());
    let mut waiter = RunningCommand::start(&mut cli.command(&["lock", "a", "60s", "--wait", "1m"]));
    wait_for_subscriber(&cli);
    let reset = cli.run(&["reset", "a"]);
    assert_eq!(reset.code, Some(0), "{reset:?}");
    assert!(
        reset.stdout.contains("on 3 of 3 nodes") && reset.stdout.contains("held by gone"),
        "{reset:?}"
    );
    assert!(waiter.next_line().len() > 40);
    cli.servers[0].kill();
    let reset = cli.run(&["reset", "a", "--json"]);
    assert_eq!(
        (reset.code, reset.json("outcome")),
        (Some(0), "reset".into())
    );
    cli.servers[1].kill();
    assert_eq!(cli.run(&["reset", "a"]).code, Some(3));
}

#[cfg(unix)]
#[test]
fn reset_stops_running_command() {
    let cli = TestCli::start();
    let args = [
        "run",
        "a",
        "--ttl",
        "3s",
        "--wait",
        "30s",
        "--",
        "sh",
        "-c",
        "echo; sleep 100",
    ];
    let mut running = RunningCommand::start(&mut cli.with_default_timeout(&args));
    running.next_line();
    let status = cli.run(&["status", "a", "--json"]);
    let owner = status.json("holder")["name"].as_str().unwrap().to_owned();
    assert!(owner.contains('/'), "expected host/pid, got {owner}");
    assert_eq!(cli.run(&["reset", "a"]).code, Some(0));
    assert_eq!(running.wait().0, Some(76));
}

#[test]
fn commands_apply_key_prefix() {
    let cli = TestCli::start();
    let locked = cli.run(&["lock", "a", "60s", "--key-prefix", "app:"]);
    let token = locked.stdout.trim();
    cli.assert_holder("app:a", Some(token));
    let listed = cli
        .command(&["list"])
        .env("REDLOCK_KEY_PREFIX", "app:")
        .output()
        .unwrap();
    let listed = CommandOutput::new(listed);
    assert!(listed.stdout.starts_with("a\t"), "{listed:?}");
    assert_eq!(cli.run(&["unlock", "a", token]).code, Some(1));
    assert_eq!(
        cli.run(&["--key-prefix", "app:", "unlock", "a", token])
            .code,
        Some(0)
    );
}

#[test]
fn list_gives_up_on_endless_scan() {
    static CURSOR: AtomicU32 = AtomicU32::new(1_000_000);
    let server = FakeServer::start(|command| {
        if !command.starts_with("EVALSHA") || command.contains("REDLOCKS:CHECK") {
            return Some("+OK\r\n".to_owned());
        }
        // These scripts take no keys, so the request ID comes right after the SHA and the key
        // count.
        let id = command.split(' ').nth(3).unwrap();
        let echo = format!("*2\r\n+{id}\r\n");
        if command.contains("REDLOCKS:QUEUE") {
            return Some(format!("{echo}*1\r\n:0\r\n"));
        }
        let cursor = CURSOR.fetch_add(1, Ordering::Relaxed);
        let name = "r".repeat(900_000);
        Some(format!(
            "{echo}*4\r\n$7\r\n{cursor}\r\n$900000\r\n{name}\r\n$1\r\nt\r\n:5\r\n"
        ))
    });
    let listed = redlock(&["list", "--foreign", "--node", &server.url()])
        .output()
        .unwrap();
    let listed = CommandOutput::new(listed);
    assert!(
        listed.code != Some(0) && listed.stderr.contains("too many locks"),
        "{listed:?}"
    );
}

#[test]
#[ignore = "slow"]
fn list_and_reset_skip_foreign_keys_by_default() {
    let cli = TestCli {
        servers: redlocks_tests::server::Servers::start(1).unwrap(),
    };
    let fill =
        "for i = 1, 200000 do redis.call('SET', 'session:' .. i, redis.sha1hex(i), 'EX', 3600) end";
    cli.servers[0].cmd::<()>(&["EVAL", fill, "0"]).unwrap();
    for name in ["a", "b", "c"] {
        cli.lock(name, "1h");
    }
    let listed = cli.run(&["list"]);
    let names: Vec<_> = listed.stdout.lines().map(|line| &line[..2]).collect();
    assert_eq!(names, ["a\t", "b\t", "c\t"]);
    assert!(listed.stderr.contains("use --foreign"), "{listed:?}");

    let refused = cli.run(&["reset", "session:1"]);
    assert!(
        refused.code == Some(1) && refused.stderr.contains("--foreign"),
        "{refused:?}"
    );
    assert_ne!(cli.holders("session:1"), [None]);
    assert_eq!(cli.run(&["reset", "session:1", "--foreign"]).code, Some(0));
    assert_eq!(cli.holders("session:1"), [None]);
}

#[test]
fn status_warns_about_failed_last_run_scan_only_if_lock_is_free() {
    let cli = TestCli::start();
    for server in cli.servers.iter() {
        server
            .cmd::<()>(&["ACL", "SETUSER", "default", "-scan"])
            .unwrap();
    }
    let status = cli.run(&["status", "job"]);
    assert!(status.stderr.contains("could not be listed"), "{status:?}");

    cli.lock("job", "1h");
    let status = cli.run(&["status", "job"]);
    assert_eq!((status.code, &*status.stderr), (Some(0), ""), "{status:?}");
}

#[cfg(unix)]
#[test]
#[ignore = "slow"]
fn run_reports_holder_during_long_wait() {
    let cli = TestCli::start();
    cli.run(&["lock", "a", "1h", "--owner", "web-3"]);
    let waited = cli.run(&["run", "a", "--wait", "40s", "--", "true"]);
    let line = "still waiting for \"a\" after 30s: held by web-3";
    assert_eq!(waited.stderr.matches(line).count(), 1, "{waited:?}");
}

#[cfg(unix)]
#[test]
fn run_warns_when_command_exits_zero_after_sigterm() {
    let cli = TestCli::start();
    let script = "trap 'exit 0' TERM; echo; while :; do sleep 0.1; done";
    let mut running =
        RunningCommand::start(&mut cli.command(&["run", "a", "--", "sh", "-c", script]));
    running.next_line();
    running.signal(rustix::process::Signal::TERM);
    let (code, stderr) = running.wait();
    assert!(
        code == Some(0) && stderr.contains("after signal 15"),
        "{stderr}"
    );
}

#[tokio::test]
async fn foreign_key_does_not_hide_semaphore_with_same_name() {
    let cli = TestCli {
        servers: redlocks_tests::server::Servers::start(1).unwrap(),
    };
    let holder = redlocks::open(cli.servers.urls()).unwrap();
    for command in [["SET", "text", "x"], ["SADD", "set", "x"]] {
        let name = command[1];
        cli.servers[0].cmd::<()>(&command).unwrap();
        let _permit = holder.semaphore(name, 2).acquire().await.unwrap();
        // The first round resets the permit, so the second only finds the foreign key.
        for expected in [0, 3] {
            for action in ["status", "reset"] {
                let output = cli.run(&[action, name]);
                assert_eq!(output.code, Some(expected), "{output:?}");
            }
        }
        assert!(cli.servers[0].cmd::<bool>(&["EXISTS", name]).unwrap());
    }
}

#[test]
fn foreign_key_on_multiple_nodes_is_counted_once() {
    let cli = TestCli::start();
    for index in 0..3 {
        cli.servers[index]
            .cmd::<()>(&["SET", "session", "x", "EX", "3600"])
            .unwrap();
    }
    assert_eq!(cli.run(&["list", "--json"]).json("omitted"), 1);
}

#[test]
fn denied_name_does_not_flood_acl_log() {
    let cli = TestCli {
        servers: redlocks_tests::server::Servers::start(1).unwrap(),
    };
    let server = &cli.servers[0];
    server
        .cmd::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~app*"])
        .unwrap();
    for action in ["status", "reset"] {
        let output = cli.run(&[action, "x"]);
        assert!(
            output.stderr.contains(r#"the state of "x" is unknown"#),
            "{output:?}"
        );
    }
    let denied = server.cmd::<Vec<()>>(&["ACL", "LOG", "128"]).unwrap().len();
    assert!((1..=4).contains(&denied), "{denied}");
}
