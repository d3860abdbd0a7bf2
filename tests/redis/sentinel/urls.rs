//! Verifies Sentinel URLs, and the error for the wrong kind of URL, against a real deployment.

use redlocks_tests::{
    Adapter, each_adapter,
    server::{Options, Sentinel},
};

use crate::managed::support::{assert_lock_cycle_works, redlock, sentinel_url};

each_adapter!(
    sentinel_url_reaches_master,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn sentinel_url_reaches_master(adapter: Adapter) {
    let servers = Options::new().password("master");
    let sentinels = Options::new().password("sentinel");
    let mut deployment = Sentinel::with(0, 1, &servers, &sentinels).unwrap();
    let url = sentinel_url(&mut deployment, ":master@") + "&sentinelPassword=sentinel";
    assert_lock_cycle_works(&redlock(adapter.open(&url))).await;
    assert!(deployment.master().unwrap().calls("set").unwrap() > 0);

    let sentinel = &deployment.sentinels()[0];
    let error = adapter.open(&sentinel.url()).check().await.unwrap_err();
    let suggested_url = format!(
        "redis-sentinel://127.0.0.1:{}?sentinelServiceName=",
        sentinel.port()
    );
    assert!(error.to_string().contains(&suggested_url), "{error}");
}
