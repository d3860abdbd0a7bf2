//! Verifies that warnings and errors name a missing ACL permission, and what it costs.

use std::sync::Arc;

use futures::TryStreamExt;
use redlocks::{Redlock, node::LockNode};
use redlocks_tests::{
    Adapter, each_adapter,
    server::{Cluster, Options, Server},
    timeouts::{builder, wait_until},
};

use super::support::Warnings;
use crate::support::advance_one_minute;

/// Starts a server that causes no warnings of its own. Returns it with the URL of a user who has
/// all permissions except `denied`.
fn server_denying(denied: &str) -> (Server, String) {
    let rules = ["~*", "&*", "+@all", denied];
    let options = Options::new().persistent().user("u", "secret", rules);
    let server = options.start().unwrap();
    let url = server.url_for("u").unwrap();
    (server, url)
}

fn observed(node: impl LockNode) -> (Redlock, Arc<Warnings>) {
    let warnings = Arc::<Warnings>::default();
    let builder = builder().node(node).observer(Arc::clone(&warnings));
    (builder.build().unwrap(), warnings)
}

/// Locks and releases until there is a warning, and returns the only one.
async fn only_warning(redlock: &Redlock, warnings: &Warnings) -> String {
    let cycle = async || {
        if let Ok(guard) = redlock.lock("r").await {
            guard.release().await;
        }
    };
    wait_until("there is a warning", async || {
        cycle().await;
        !warnings.all().is_empty()
    })
    .await;
    cycle().await;
    let [warning] = warnings.all().try_into().unwrap();
    warning
}

each_adapter!(opting_out_without_info_names_the_cost_and_warns_once);
async fn opting_out_without_info_names_the_cost_and_warns_once(adapter: Adapter) {
    let (_server, url) = server_denying("-info");
    let cost = "an undetected restart can give a lock two holders";
    let (refusing, warnings) = observed(adapter.open(&url));
    let error = refusing.check().await.unwrap_err().to_string();
    assert!(error.contains(cost), "{error}");
    assert!(warnings.all().concat().contains("+info"), "{warnings:?}");

    let (redlock, warnings) = observed(adapter.open(&format!("{url}?allow_eviction=true")));
    let warning = only_warning(&redlock, &warnings).await;
    assert!(warning.contains(cost), "{warning}");
    assert!(warning.contains("+info"), "{warning}");
}

each_adapter!(losing_info_warns_once);
async fn losing_info_warns_once(adapter: Adapter) {
    for query in ["", "?allow_eviction=true", "?restart_policy=trust"] {
        let (server, url) = server_denying("-keys");
        let (redlock, warnings) = observed(adapter.open(&(url + query)));
        redlock.lock("r").await.unwrap().release().await;
        assert!(warnings.all().is_empty(), "{warnings:?}");

        server.cmd::<()>(&["ACL", "SETUSER", "u", "-info"]).unwrap();
        // Without heartbeats, only the periodic check notices.
        if query.contains("trust") {
            advance_one_minute().await;
        }
        let warning = only_warning(&redlock, &warnings).await;
        assert!(warning.contains("+info"), "{warning}");
        assert!(redlock.lock("r").await.is_ok());
    }
}

each_adapter!(
    #[ignore = "cluster"]
    losing_info_in_a_cluster_warns_once
);
async fn losing_info_in_a_cluster_warns_once(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let (redlock, warnings) = observed(adapter.cluster(cluster.urls()));
    redlock.lock("r").await.unwrap().release().await;
    for server in cluster.iter() {
        let revoke = ["ACL", "SETUSER", "default", "-info"];
        server.cmd::<()>(&revoke).unwrap();
    }
    advance_one_minute().await;
    let warning = only_warning(&redlock, &warnings).await;
    assert!(warning.contains("+info"), "{warning}");
}

each_adapter!(gaining_info_is_not_reported_as_a_restart);
async fn gaining_info_is_not_reported_as_a_restart(adapter: Adapter) {
    let (server, url) = server_denying("-info");
    let node = adapter.open(&format!("{url}?allow_eviction=true"));
    let (redlock, warnings) = observed(node.clone());
    let warning = only_warning(&redlock, &warnings).await;

    server.cmd::<()>(&["ACL", "SETUSER", "u", "+info"]).unwrap();
    advance_one_minute().await;
    wait_until("the server is identified", async || {
        redlock.lock("r").await.unwrap().release().await;
        node.info().server_id().is_some()
    })
    .await;
    assert_eq!(only_warning(&redlock, &warnings).await, warning);
    assert_eq!(node.info().risks().count(), 0);
}

each_adapter!(denied_subscription_names_the_permission);
async fn denied_subscription_names_the_permission(adapter: Adapter) {
    for (denied, permission) in [
        ("resetchannels", "&redlocks:*"),
        ("-subscribe", "+subscribe"),
    ] {
        let (_server, url) = server_denying(denied);
        let (holder, _) = observed(adapter.open(&url));
        let (waiter, warnings) = observed(adapter.open(&url));
        let _guard = holder.lock("r").await.unwrap();
        let warned = wait_until("there is a warning", async || !warnings.all().is_empty());
        tokio::select! {
            result = waiter.lock("r").into_future() => panic!("{result:?}"),
            () = warned => {}
        }
        let [warning] = warnings.all().try_into().unwrap();
        assert!(warning.contains(permission), "{warning}");
    }
}

each_adapter!(denied_listing_names_the_permission);
async fn denied_listing_names_the_permission(adapter: Adapter) {
    for command in ["scan", "getrange"] {
        let (_server, url) = server_denying(&format!("-{command}"));
        let (redlock, _) = observed(adapter.open(&url));
        let _guard = redlock.lock("r").await.unwrap();
        let listed = redlock.list("").unwrap().try_collect::<Vec<_>>().await;
        let error = listed.unwrap_err().to_string();
        assert!(error.contains(&format!("+{command}")), "{error}");
    }
}
