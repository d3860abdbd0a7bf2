//! Verifies Lease handling, RBAC errors and outages against a real API server, using TLS and
//! service account credentials.

use std::fs;

use futures::TryStreamExt;
use redlocks::{
    Error, Redlock, Renewal,
    kubernetes::KubernetesStore,
    records::{RecordKey, RecordNode, RecordStore},
};
use redlocks_tests::{
    backend::record_key,
    kubernetes::{Admin, Kubernetes, book_manifests},
    secrets::Transcript,
    server::{Direction, Flow, Options},
    timeouts::{HOUR, LONG, MS, builder, wait_until},
};
use serde_json::{Value, json};
use tokio::{task::spawn_blocking, time::sleep};

fn store(server: &Kubernetes, namespace: &str) -> KubernetesStore {
    KubernetesStore::new(&server.address(), namespace, server.account()).unwrap()
}

fn client(server: &Kubernetes, namespace: &str) -> Redlock {
    let node = RecordNode::new(store(server, namespace));
    builder().node(node).build().unwrap()
}

fn lease(server: &Kubernetes, lock: &str) -> Value {
    let path = format!("{}/{}", Admin::leases(server.namespace()), record_key(lock));
    server.admin().send("GET", &path, "").unwrap()
}

/// Asserts that locking `names` fails with an error that contains `phrase` and leaks neither the
/// lock token nor the service account token.
async fn assert_fails(server: &Kubernetes, namespace: &str, names: &[&str], phrase: &str) {
    let redlock = client(server, namespace);
    let error = redlock
        .lock_all(names.iter().copied())
        .try_acquire()
        .await
        .unwrap_err();
    let transcript = Transcript::default();
    transcript.debug(&redlock);
    transcript.error(&error);
    transcript.debug(&error.report());
    transcript.assert_no_secrets(&[phrase]);
    let token = fs::read_to_string(server.account().join("token")).unwrap_or_default();
    assert!(token.is_empty() || !format!("{error:?} {:?}", error.report()).contains(&token));
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn lease_shows_holder_and_book_deployment_is_valid() {
    let server = Kubernetes::shared().unwrap();
    let redlock = client(&server, server.namespace());
    let guard = redlock.lock("scheduler").owner("pod-1").await.unwrap();
    let held = lease(&server, "scheduler");
    assert_eq!(held["spec"]["holderIdentity"], "pod-1");
    assert_eq!(held["spec"]["leaseDurationSeconds"], HOUR.as_secs() + 2);
    redlock
        .lock("fenced")
        .fenced()
        .await
        .unwrap()
        .release()
        .await;
    assert_eq!(lease(&server, "fenced")["spec"], json!({}));
    assert!(guard.release().await.is_released());

    // The server accepts the book's Deployment, with or without the lines that run the CLI.
    let [_, _, _, deployment, command, ..] = book_manifests()[..] else {
        panic!("a manifest is missing from the book");
    };
    let path = format!(
        "/apis/apps/v1/namespaces/{}/deployments",
        server.namespace()
    );
    for manifest in [deployment.to_owned(), [deployment, command].concat()] {
        let path = format!("{path}?dryRun=All&fieldValidation=Strict");
        server.admin().send("POST", &path, &manifest).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn service_account_files_are_validated_and_reloaded() {
    let server = Kubernetes::shared().unwrap();
    let [token, ca_file] = ["token", "ca.crt"].map(|name| server.account().join(name));
    let guard = client(&server, server.namespace()).lock("r").await.unwrap();

    fs::write(&token, "wrong-secret").unwrap();
    assert_fails(&server, server.namespace(), &["a"], "authentication failed").await;
    guard.extend(2 * HOUR).await.unwrap_err();
    fs::write(&token, "two\nsecret lines").unwrap();
    let phrase = format!("cannot load service account file {token:?}");
    assert_fails(&server, server.namespace(), &["a"], &phrase).await;
    fs::write(
        &token,
        server.admin().new_token(server.namespace()).unwrap() + "\n",
    )
    .unwrap();
    let is_extended = async || guard.extend(2 * HOUR).await.is_ok();
    wait_until("the new token is used", is_extended).await;

    let other = Options::new().tls().start().unwrap();
    fs::copy(other.certificate().unwrap(), &ca_file).unwrap();
    assert_fails(
        &server,
        server.namespace(),
        &["a"],
        "cannot be used: invalid peer certificate",
    )
    .await;
    fs::write(&ca_file, "").unwrap();
    assert_fails(&server, server.namespace(), &["a"], "is not a PEM file").await;
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn missing_rbac_verb_is_named_and_leader_needs_only_three() {
    let server = Kubernetes::shared().unwrap();
    let account = format!("system:serviceaccount:{}:scheduler", server.namespace());
    let missing =
        |verb| format!("{account} is not allowed to `{verb}` Leases in this namespace: bind it");
    for (verbs, verb) in [(&["list"], "get"), (&["get"], "create")] {
        server.allow_only(verbs).unwrap();
        assert_fails(&server, server.namespace(), &["a"], &missing(verb)).await;
    }
    server.allow_only(&["get", "create"]).unwrap();
    let guard = client(&server, server.namespace()).lock("r").await.unwrap();
    let error = guard.extend(2 * HOUR).await.unwrap_err();
    assert!(error.to_string().contains(&missing("update")), "{error}");

    let node = RecordNode::new(store(&server, server.namespace()));
    let mut verbs = vec!["get", "create", "update"];
    for verb in ["list", "delete"] {
        server.allow_only(&verbs).unwrap();
        let leadership = client(&server, server.namespace()).leader("l").spawn();
        leadership.elected().await.unwrap();
        leadership.resign().await;
        let error = node.check_sweep().await.unwrap_err();
        assert!(error.to_string().contains(&missing(verb)), "{error}");
        verbs.push(verb);
    }
    server.allow_only(&verbs).unwrap();
    node.check_sweep().await.unwrap();
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn role_without_list_fails_only_calls_that_need_it() {
    let server = Kubernetes::shared().unwrap();
    server.allow_only(&["get", "create", "update"]).unwrap();
    let redlock = client(&server, server.namespace());
    for round in 0..5 {
        for call in 0..8 {
            let names = [format!("a{call}"), format!("b{call}")];
            let error = redlock.lock_all(names).try_acquire().await.unwrap_err();
            let message = error.to_string();
            assert!(message.contains("is not allowed to `list`"), "{message}");
        }
        let unrelated = redlock.lock(format!("unrelated{round}"));
        let guard = unrelated.try_acquire().await.unwrap().unwrap();
        assert!(guard.release().await.is_released());
    }
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn election_waits_for_rbac_permissions() {
    let server = Kubernetes::shared().unwrap();
    server.allow_only(&["watch"]).unwrap();
    let redlock = client(&server, server.namespace());
    let election = redlock.leader("l");
    let grant = async {
        redlock.lock("a").timeout(2_000 * MS).await.unwrap_err();
        server.allow_only(&["get", "create", "update"]).unwrap();
        wait_until("there is a leader", async || election.is_leader()).await;
    };
    let campaign = election.run_with_shutdown(grant, async |term| term.shutdown_requested().await);
    campaign.await.unwrap();
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn full_terminating_and_missing_namespaces_are_reported() {
    let server = Kubernetes::shared().unwrap();
    let admin = server.admin();
    let send =
        |method, path: &str, body: Value| admin.send(method, path, &body.to_string()).unwrap();

    // No controller is running, so the test has to fill in the quota's status.
    admin.add_namespace("full", server.namespace()).unwrap();
    let quotas = "/api/v1/namespaces/full/resourcequotas";
    let none = json!({ "count/leases.coordination.k8s.io": "0" });
    let quota = json!({ "metadata": { "name": "q" }, "spec": { "hard": none } });
    let mut quota = send("POST", quotas, quota);
    quota["status"] = json!({ "hard": none, "used": none });
    send("PUT", &format!("{quotas}/q/status"), quota);
    admin.add_namespace("ending", server.namespace()).unwrap();
    send("DELETE", "/api/v1/namespaces/ending", json!({}));
    // Without a cluster-wide binding, a missing namespace looks like a missing Role.
    let binding = json!({
        "metadata": { "name": "everywhere" },
        "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "ServiceAccount", "name": "scheduler", "namespace": server.namespace() }],
    });
    send(
        "POST",
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        binding,
    );

    for (namespace, phrase) in [
        ("full", "Lease quota is exhausted"),
        ("ending", "the namespace is being deleted"),
        ("missing", "the namespace does not exist"),
    ] {
        // Each change takes effect shortly after the server stores it.
        let is_reported = async || {
            let lock = client(&server, namespace).lock("a").try_acquire().await;
            lock.is_err_and(|error| error.to_string().contains(phrase))
        };
        wait_until(phrase, is_reported).await;
        assert_fails(&server, namespace, &["b"], phrase).await;
    }
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn foreign_lease_is_reported_and_never_modified() {
    let server = Kubernetes::shared().unwrap();
    let key = record_key("r");
    let annotations = json!({ "redlocks/keep-until": "0" });
    let metadata = json!({ "name": key, "annotations": annotations });
    let foreign = server
        .admin()
        .create_lease(server.namespace(), &metadata)
        .unwrap();
    let phrase = format!("the Lease {key} belongs to another application");
    assert_fails(&server, server.namespace(), &["r"], &phrase).await;
    assert_fails(&server, server.namespace(), &["a", "r"], &phrase).await;
    let reset = client(&server, server.namespace())
        .reset("r")
        .await
        .unwrap();
    assert!(!reset.is_complete());
    let mut connection = store(&server, server.namespace()).connect().await.unwrap();
    connection.sweep(100).await.unwrap();
    assert_eq!(lease(&server, "r"), foreign);
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn sweep_deletes_old_leases_beyond_first_page() {
    let server = Kubernetes::shared().unwrap();
    let add = |name: String, keep_until: i64| {
        let metadata = json!({
            "name": name,
            "labels": { "redlocks/key": name },
            "annotations": { "redlocks/keep-until": keep_until.to_string() },
        });
        server
            .admin()
            .create_lease(server.namespace(), &metadata)
            .unwrap();
    };
    // The first page has nothing to delete.
    (0..520).for_each(|number| add(format!("kept-{number}"), i64::MAX));
    (0..70).for_each(|number| add(format!("old-{number}"), 0));
    let redlock = client(&server, server.namespace());
    let _guard = redlock.lock("r").await.unwrap();
    // Two more Leases remain: the lock and the store's identity.
    let count = || server.admin().list(server.namespace()).unwrap().len();
    wait_until("the old Leases are deleted", async || count() <= 522).await;
    let listed: Vec<_> = redlock.list("").unwrap().try_collect().await.unwrap();
    assert_eq!((listed.len(), count()), (1, 522));
}

/// An update that arrives after its Lease was deleted fails. If `resourceVersion` were its only
/// precondition, it would recreate the Lease.
#[tokio::test]
#[ignore = "needs an API server"]
async fn delayed_update_does_not_recreate_deleted_lease() {
    let server = Kubernetes::shared().unwrap();
    let proxy = server.proxy().unwrap();
    let node = RecordNode::new(KubernetesStore::open(proxy.url()).unwrap());
    let redlock = builder().node(node).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    proxy.on_request_containing("PUT /", Direction::Requests, Flow::Hold);
    let delete = async {
        wait_until("the proxy is holding the update", async || {
            !proxy.is_armed()
        })
        .await;
        let path = format!("{}/{}", Admin::leases(server.namespace()), record_key("r"));
        server.admin().send("DELETE", &path, "").unwrap();
        proxy.set(Direction::Requests, Flow::Pass);
    };
    let (extended, ()) = tokio::join!(guard.extend(2 * HOUR), delete);
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    assert!(!redlock.is_locked("r").await.unwrap());
}

/// Errors during server startup are transient. A starting server responds before it has loaded
/// Roles and service accounts. If the node treated those rejections as permanent, every waiter
/// would give up.
#[tokio::test]
#[ignore = "needs an API server"]
async fn server_startup_causes_no_permanent_errors() {
    let mut server = Kubernetes::start().unwrap();
    let store = store(&server, server.namespace());
    let keys = [RecordKey::parse("r").unwrap()];
    let restart = spawn_blocking(move || {
        server.kill();
        server.restart().unwrap();
        server
    });
    while !restart.is_finished() {
        if let Err(error) = store.connect().await.unwrap().read(&keys).await {
            assert!(!error.kind().is_permanent(), "{error}");
        }
        sleep(5 * MS).await;
    }
    restart.await.unwrap();
}

#[tokio::test]
#[ignore = "needs an API server"]
async fn lock_survives_etcd_stall() {
    let mut server = Kubernetes::start().unwrap();
    let node = RecordNode::new(store(&server, server.namespace()));
    let builder = Redlock::builder().node(node);
    let lock = builder.build().unwrap().lock("r").timeout(LONG);
    let guard = lock.renewal(Renewal::every(1_000 * MS)).await.unwrap();
    server.suspend_etcd();
    sleep(7_000 * MS).await;
    let after_stall = guard.lease().valid_until();
    server.resume();
    let is_renewed = async || guard.lease().valid_until() > after_stall;
    wait_until("the lock is renewed", is_renewed).await;
    guard.check().unwrap();
}
