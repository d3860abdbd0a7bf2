//! Tests the CLI against a real server for each backend, both alone and in a quorum with Redis.

use redlocks::Guard;
use redlocks_tests::{
    backend::BackendKind,
    kubernetes::Kubernetes,
    on_each_backend,
    server::{Direction, Flow, Servers},
    timeouts::{HOUR, LONG, MS, wait_until},
};
use serde_json::json;
use tokio::time::timeout;

use crate::postgres::{assert_contains, run};

on_each_backend!(sync commands_cover_lock_lifecycle);
fn commands_cover_lock_lifecycle(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let token = run(url, &["lock", "a", "10m", "--owner", "ci"], 0).stdout;
    let token = token.trim_end();
    run(url, &["lock", "a", "10m"], 1);
    run(url, &["extend", "a", token, "20m"], 0);
    assert_contains(&run(url, &["status", "a"], 0).stdout, "held by ci");
    assert_contains(&run(url, &["list"], 0).stdout, "a\tci\t");
    run(url, &["unlock", "a", token], 0);
    run(url, &["unlock", "a", token], 1);

    run(url, &["lock", "a", "10m", "--fencing"], 0);
    run(url, &["reset", "a"], 0);
    run(url, &["status", "a"], 1);
}

on_each_backend!(sync run_supports_once_per_and_increasing_fencing_tokens);
fn run_supports_once_per_and_increasing_fencing_tokens(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let scheduled = ["run", "report", "--once-per", "1d", "--", "echo", "done"];
    assert_eq!(run(url, &scheduled, 0).stdout, "done\n");
    assert_eq!(run(url, &scheduled, 0).stdout, "");

    let fenced = [
        "run",
        "a",
        "--fencing",
        "--",
        "printenv",
        "REDLOCK_FENCING_TOKEN",
    ];
    let fence = || -> u64 { run(url, &fenced, 0).stdout.trim_end().parse().unwrap() };
    assert!(fence() < fence());
}

on_each_backend!(sync backend_forms_quorum_with_redis);
fn backend_forms_quorum_with_redis(kind: BackendKind) {
    let backend = kind.start();
    let redis = Servers::start(2).unwrap();
    let urls = &format!("{} {}", backend.url(), redis.urls().join(" "));
    assert_contains(&run(urls, &["doctor"], 0).stdout, "3 usable");

    redis[0].suspend();
    run(urls, &["lock", "a", "10m"], 0);
    run(&backend.url(), &["status", "a"], 0);
}

/// Acquires all permits of a 256-permit semaphore named `api`.
async fn fill_largest_semaphore(url: &str) -> Vec<Guard> {
    let redlock = redlocks::open(url).unwrap();
    let semaphore = redlock.semaphore("api", 256);
    let semaphore = semaphore.configure_lock(|lock| lock.ttl(HOUR).timeout(LONG));
    let permits = semaphore.acquire_many(256).await.unwrap();
    // The gate is released in the background, which can't happen while the test waits for the CLI.
    assert!(redlock.flush(LONG).await);
    permits
}

on_each_backend!(status_and_reset_cover_all_256_permits);
async fn status_and_reset_cover_all_256_permits(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let _permits = fill_largest_semaphore(url).await;

    assert_contains(&run(url, &["status", "api"], 0).stdout, "256 permits");
    run(url, &["reset", "api"], 0);
    assert_eq!(run(url, &["list", "api"], 0).stdout, "");
}

// Redis and PostgreSQL clients send concurrent requests together, so the proxy can't count them.
on_each_backend!(status_and_reset_skip_free_permits, except: redis, postgres);
async fn status_and_reset_skip_free_permits(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let run_counted = |args: &[&str], code| {
        let proxy = backend.proxy_for(url);
        let output = run(&proxy.url(), args, code);
        // Reading each of the 256 permits would take several times as many.
        let requests = proxy.traffic().requests.reads;
        assert!(requests < 128, "{args:?} sent {requests} requests");
        output.stdout
    };
    let [holder, waiter] = [(); 2].map(|()| {
        let semaphore = redlocks::open(url).unwrap().semaphore("api", 1);
        semaphore.configure_lock(|lock| lock.ttl(HOUR).timeout(HOUR))
    });
    let _permit = holder.acquire().await.unwrap();
    assert_contains(&run_counted(&["status", "free"], 1), "is free");
    run_counted(&["reset", "free"], 1);

    let waiter = tokio::spawn(async move { waiter.acquire().await });
    let is_shown =
        async || run_counted(&["status", "api"], 0).contains("1 permit held, 1 process waiting");
    wait_until("the waiter is shown", is_shown).await;
    run_counted(&["reset", "api"], 0);
    let _next = timeout(LONG, waiter).await.unwrap().unwrap().unwrap();
}

/// On MySQL's four connections, resetting 256 permits takes at least 128 round trips, which add up
/// to more than the 9-second node timeout.
#[tokio::test]
#[ignore = "slow"]
async fn reset_clears_largest_semaphore_over_slow_link() {
    let backend = BackendKind::MySql.start();
    let url = &backend.url();
    let _permits = fill_largest_semaphore(url).await;
    let proxy = backend.proxy_for(url);
    proxy.set(Direction::Replies, Flow::Delay(75 * MS));

    run(&proxy.url(), &["reset", "api"], 0);
    assert_eq!(run(url, &["list", "api"], 0).stdout, "");
}

#[test]
#[ignore = "needs an API server"]
fn doctor_reports_kubernetes_role_that_cannot_sweep() {
    let server = Kubernetes::shared().unwrap();
    let url = &server.url_for(server.namespace());
    let strict = ["doctor", "--strict", "--accept=single-node"];
    run(url, &strict, 0);
    assert!(server.admin().list(server.namespace()).unwrap().is_empty());
    server.allow_only(&["get", "create", "update"]).unwrap();
    let report = run(url, &strict, 1).stdout;
    assert_contains(&report, "risk [no-sweep]");
    assert_contains(&report, "never deleted: system:serviceaccount:");
    run(url, &["lock", "a", "10m", "--strict"], 0);
}

#[test]
#[ignore = "needs an API server"]
fn doctor_reports_kubernetes_role_that_cannot_create_leases() {
    let server = Kubernetes::shared().unwrap();
    server.allow_only(&["get", "list", "delete"]).unwrap();
    let report = run(&server.url_for(server.namespace()), &["doctor"], 1).stdout;
    assert_contains(&report, "is not allowed to `create` Leases");
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn doctor_reports_missing_kubernetes_namespace() {
    let server = Kubernetes::shared().unwrap();
    // Without a cluster-wide binding, a missing namespace looks like a missing Role.
    let namespace = server.namespace();
    let binding = json!({
        "metadata": { "name": namespace },
        "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "ServiceAccount", "name": "scheduler", "namespace": namespace }],
    });
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let admin = server.admin();
    admin.send("POST", path, &binding.to_string()).unwrap();
    let url = &server.url_for("missing");
    let doctor = || run(url, &["doctor"], 1).stdout;
    let is_bound = async || !doctor().contains("is not allowed");
    wait_until("the binding takes effect", is_bound).await;
    let report = doctor();
    assert_contains(&report, "the namespace does not exist");
    assert_contains(&report, "0 usable");
}
