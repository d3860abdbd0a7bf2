//! Verifies how semaphore and reader-writer lock keys are distributed across a real Redis Cluster.

use redlocks_tests::server::Cluster;

use crate::locks::support::client;

#[tokio::test]
#[ignore = "cluster"]
async fn permits_and_writers_spread_across_cluster_masters() {
    let cluster = Cluster::start().unwrap();
    let redlock = client(&format!("redis-cluster://127.0.0.1:{}", cluster[0].port()));
    let mut guards = Vec::new();
    for suffix in ["plain", "{", "}"] {
        for number in 0..60 {
            let name = format!("{number}{suffix}");
            guards.push(redlock.semaphore(&name, 1).acquire().await.unwrap());
            guards.push(redlock.rw_lock(&name).write().await.unwrap());
        }
        for master in cluster.iter() {
            for part in ["permit:0", "reader:0"] {
                let pattern = format!("[0-9]*{suffix}#redlocks:*{part}");
                let keys: Vec<String> = master.cmd(&["KEYS", &pattern]).unwrap();
                assert!(keys.len() >= 10, "{pattern}: {keys:?}");
            }
        }
    }

    // An empty hash tag in the name disables ours. Only a writer needs its keys in one slot.
    let _permits = redlock.semaphore("{}", 2).acquire_many(2).await.unwrap();
    let error = redlock.rw_lock("{}").try_write().await.unwrap_err();
    assert!(error.to_string().contains("different slots"), "{error}");
}
