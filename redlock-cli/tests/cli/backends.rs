//! The commands on each kind of store, alone and together with Redis.

use redlocks_tests::{
    backend::BackendKind, kubernetes::Kubernetes, on_each_backend, server::Servers,
};

use crate::postgres::{assert_contains, run};

on_each_backend!(sync locks_are_acquired_shown_released_and_reset);
fn locks_are_acquired_shown_released_and_reset(kind: BackendKind) {
    let store = kind.start();
    let url = &store.url();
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

on_each_backend!(sync commands_run_once_per_interval_and_with_growing_fencing_tokens);
fn commands_run_once_per_interval_and_with_growing_fencing_tokens(kind: BackendKind) {
    let store = kind.start();
    let url = &store.url();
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

on_each_backend!(sync the_store_and_redis_form_a_majority);
fn the_store_and_redis_form_a_majority(kind: BackendKind) {
    let store = kind.start();
    let redis = Servers::start(2).unwrap();
    let urls = &format!("{} {}", store.url(), redis.urls().join(" "));
    assert_contains(&run(urls, &["doctor"], 0).stdout, "3 usable");

    redis[0].stop();
    run(urls, &["lock", "a", "10m"], 0);
    run(&store.url(), &["status", "a"], 0);
}

#[test]
#[ignore = "needs an API server"]
fn doctor_reports_a_role_on_kubernetes_that_cannot_sweep() {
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
