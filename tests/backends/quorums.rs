//! Several nodes, of which one is the store of the test.

use redlocks::{Error, Fence, redis_rs::RedisNode};
use redlocks_tests::{
    adapter::with_test_timeouts,
    backend::BackendKind,
    on_each_backend,
    server::{Options, Servers},
};
use tokio::join;

use crate::support::{HOUR, builder, open, wait_until};

on_each_backend!(the_store_and_two_redis_servers_survive_the_loss_of_any_one);
async fn the_store_and_two_redis_servers_survive_the_loss_of_any_one(kind: BackendKind) {
    let mut redis = Servers::with(2, &Options::new().persistent()).unwrap();
    let store = kind.start_for_faults();
    let redis_urls = redis.urls();
    let store_url = store.url();
    let client = || {
        let on_redis = |url: &String| with_test_timeouts(RedisNode::open(url).unwrap());
        let builder = builder().nodes(redis_urls.iter().map(on_redis));
        builder.node(open(&store_url)).build().unwrap()
    };
    let mut last = Fence::default();
    for lost in 0..3 {
        let [here, there] = [client(), client()];
        let guard = here.lock("r").fenced().await.unwrap();
        assert!(guard.fence() > last);
        // The lock is granted before the slowest server has answered.
        let is_everywhere = async || guard.extend(HOUR).await.is_ok() && guard.spare_nodes() == 1;
        wait_until("all servers have the lock", is_everywhere).await;
        match redis.get_mut(lost) {
            Some(server) => server.kill(),
            None => store.kill(),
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
            None => store.restart(),
        }
        // The server has missed the release.
        assert!(client().reset("r").await.unwrap().is_complete());
    }
}

on_each_backend!(a_store_that_is_listed_twice_is_rejected);
async fn a_store_that_is_listed_twice_is_rejected(kind: BackendKind) {
    let server = kind.start();
    let proxy = server.proxy_for(&server.url());
    // In the first round, a store may have no table and no identity yet.
    for name in ["first", "second"] {
        let nodes = [open(&server.url()), open(&proxy.url())];
        let redlock = builder().nodes(nodes).build().unwrap();
        let error = redlock.lock(name).await.unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error}");
        assert!(error.to_string().contains("the same server"), "{error}");
    }
}
