//! Tests the CLI's support for Redis Cluster, Sentinel, TLS and quarantine against real servers.

use redlocks_tests::server::{Cluster, Options, Sentinel, Server};

use crate::support::{CommandOutput, redlock};

fn run(url: &str, args: &[&str]) -> CommandOutput {
    CommandOutput::new(redlock(args).env("REDLOCK_NODES", url).output().unwrap())
}

/// Asserts that `lock`, `list` and `doctor` succeed, and returns `doctor`'s output.
fn assert_commands_work(url: &str, options: &[&str]) -> String {
    let run = |args: &[&str]| {
        let output = run(url, &[args, options].concat());
        assert_eq!(output.code, Some(0), "{args:?}: {output:?}");
        output.stdout
    };
    // In a three-master cluster, each of these names hashes to a different master.
    for name in ["a", "b", "c"] {
        run(&["lock", name, "10m"]);
    }
    assert_eq!(run(&["list"]).lines().count(), 3);
    run(&["doctor"])
}

#[test]
fn cluster_url_works_and_member_url_is_rejected() {
    let cluster = Cluster::start().unwrap();
    for (name, value) in [("maxmemory", "1gb"), ("maxmemory-policy", "volatile-lru")] {
        cluster[2]
            .cmd::<()>(&["CONFIG", "SET", name, value])
            .unwrap();
    }
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    let refused = run(&url, &["lock", "a", "10m"]);
    assert!(refused.stderr.contains("noeviction"), "{refused:?}");
    let findings = assert_commands_work(&format!("{url}?allow_eviction=true"), &[]);
    assert!(
        cluster
            .iter()
            .all(|master| !master.keys().unwrap().is_empty())
    );
    assert!(
        findings.contains(&format!(
            "risk [eviction]: 127.0.0.1:{}: ",
            cluster[2].port()
        )),
        "{findings}"
    );

    for (args, code) in [(&["list"][..], 3), (&["status", "a"], 3), (&["doctor"], 1)] {
        let output = run(&cluster[0].url(), args);
        assert_eq!(output.code, Some(code), "{output:?}");
        assert!(
            format!("{}{}", output.stdout, output.stderr).contains(&url),
            "{output:?}"
        );
    }
}

#[test]
fn one_cluster_listed_as_three_urls_is_rejected() {
    let cluster = Cluster::start().unwrap();
    let urls = cluster.urls().join(",").replace("redis:", "redis-cluster:");
    let doctor = run(&urls, &["doctor"]);
    assert_eq!(doctor.code, Some(1), "{doctor:?}");
    assert_eq!(doctor.stdout.matches("would vote twice").count(), 2);
    let lock = run(&urls, &["lock", "a", "10m"]);
    assert!(lock.stderr.contains("are the same server"), "{lock:?}");
}

#[test]
fn commands_work_with_sentinel_url() {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let port = deployment.sentinels()[0].port();
    assert_commands_work(
        &format!("redis-sentinel://127.0.0.1:{port}?sentinelServiceName=main"),
        &[],
    );
}

#[test]
fn commands_work_during_stalled_sentinel_failover() {
    let mut deployment = Sentinel::start(1, 1).unwrap();
    let port = deployment.sentinels()[0].port();
    let url = format!("redis-sentinel://127.0.0.1:{port}?sentinelServiceName=main");
    let token = run(&url, &["lock", "held", "10m"]).stdout;
    deployment.start_endless_failover().unwrap();
    for args in [
        &["run", "job", "--", "true"][..],
        &["status", "held"],
        &["unlock", "held", token.trim_end()],
    ] {
        let output = run(&url, args);
        assert_eq!(output.code, Some(0), "{args:?}: {output:?}");
    }
}

#[test]
fn tls_works_with_private_ca_and_client_certificate() {
    let server = Options::new()
        .tls()
        .args(["--tls-auth-clients", "yes"])
        .start()
        .unwrap();
    let certificate = server.certificate().unwrap();
    let key = server.dir().join("key.pem");
    let certificate = certificate.to_str().unwrap();
    let key = key.to_str().unwrap();
    assert_commands_work(
        &server.url(),
        &["--cacert", certificate, "--cert", certificate, "--key", key],
    );
    for (options, code, reason) in [
        (&["--cacert", certificate][..], 3, ""),
        (&["--cert", certificate, "--key", key], 3, "certificate"),
        (&["--cert", certificate], 2, "both --cert and --key"),
        (&["--cacert", "/dev/null"], 2, "is not a PEM file"),
        (&["--cacert", "missing.pem"], 2, "could not read"),
    ] {
        let output = run(&server.url(), &[&["status", "a"], options].concat());
        assert!(
            output.code == Some(code) && output.stderr.contains(reason),
            "{options:?}: {output:?}"
        );
    }
}

#[test]
fn strict_mode_accepts_quarantine_instead_of_persistence() {
    let server = Server::start().unwrap();
    let rejected = run(&server.url(), &["lock", "a", "10m", "--strict"]);
    assert!(
        rejected.stderr.contains("can lose held locks"),
        "{rejected:?}"
    );
    let quarantined = run(
        &server.url(),
        &["lock", "a", "10m", "--strict", "--quarantine", "10m"],
    );
    assert!(
        quarantined.stderr.contains("is in quarantine"),
        "{quarantined:?}"
    );
    assert_eq!([rejected.code, quarantined.code], [Some(3); 2]);
}

#[test]
fn commands_work_with_single_server_cluster() {
    let cluster = Cluster::with(1, &Options::new()).unwrap();
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    assert_commands_work(&url, &[]);
}
