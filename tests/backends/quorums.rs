//! Verifies mixed-backend quorums and duplicate server detection against real servers.

use redlocks::{Error, Fence, redis_rs::RedisNode};
use redlocks_tests::{
    adapter::with_test_timeouts,
    backend::BackendKind,
    on_each_backend,
    server::{Options, Servers},
};
use tokio::join;

use crate::support::{HOUR, builder, open, wait_until};

on_each_backend!(mixed_quorum_survives_loss_of_any_one_server);
async fn mixed_quorum_survives_loss_of_any_one_server(kind: BackendKind) {
    let mut redis = Servers::with(2, &Options::new().persistent()).unwrap();
    let backend = kind.start_for_faults();
    let redis_urls = redis.urls();
    let backend_url = backend.url();
    let client = || {
        let on_redis = |url: &String| with_test_timeouts(RedisNode::open(url).unwrap());
        let builder = builder().nodes(redis_urls.iter().map(on_redis));
        builder.node(open(&backend_url)).build().unwrap()
    };
    let mut last = Fence::default();
    for lost in 0..3 {
        let [here, there] = [client(), client()];
        let guard = here.lock("r").fenced().await.unwrap();
        assert!(guard.fence() > last);
        // The lock is acquired before the slowest server responds.
        let is_everywhere = async || guard.extend(HOUR).await.is_ok() && guard.spare_nodes() == 1;
        wait_until("all servers have the lock", is_everywhere).await;
        match redis.get_mut(lost) {
            Some(server) => server.kill(),
            None => backend.kill(),
        }

        guard.extend(HOUR).await.unwrap();
        assert!(there.lock("r").try_acquire().await.unwrap().is_none());
        last = guard.fence();
        let (next, release) = join!(there.lock("r").fenced().into_future(), guard.release());
        assert!(release.is_released(), "{release}");
        let next = next.unwrap();
        assert!(next.fence() > last);
        last = next.fence();
        assert!(next.release().await.is_released());

        match redis.get_mut(lost) {
            Some(server) => server.restart().unwrap(),
            None => backend.restart(),
        }
        // Clear the stale lock, since the server was down during the release.
        assert!(client().reset("r").await.unwrap().is_complete());
    }
}

on_each_backend!(duplicate_server_is_rejected);
async fn duplicate_server_is_rejected(kind: BackendKind) {
    let server = kind.start();
    let proxy = server.proxy_for(&server.url());
    // In the first round, the backend may not have a table or an identity yet.
    for name in ["first", "second"] {
        let nodes = [open(&server.url()), open(&proxy.url())];
        let redlock = builder().nodes(nodes).build().unwrap();
        let error = redlock.lock(name).await.unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error}");
        assert!(error.to_string().contains("the same server"), "{error}");
    }
}
