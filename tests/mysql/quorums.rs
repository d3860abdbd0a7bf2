//! Several nodes, of which some are tables of MySQL.

use redlocks::{Error, Fence, redis_rs::RedisNode};
use redlocks_tests::{
    adapter::patient,
    mysql::MySql,
    server::{Options, Servers},
};
use tokio::join;

use crate::support::{HOUR, builder, open, wait_until};

#[tokio::test]
async fn two_redis_servers_and_mysql_survive_the_loss_of_any_one() {
    let mut redis = Servers::with(2, &Options::new().persistent()).unwrap();
    let mut mysql = MySql::start().unwrap();
    let redis_urls = redis.urls();
    let mysql_url = mysql.url();
    let client = || {
        let on_redis = |url: &String| patient(RedisNode::open(url).unwrap());
        let builder = builder().nodes(redis_urls.iter().map(on_redis));
        builder.node(open(&mysql_url)).build().unwrap()
    };
    let mut last = Fence::default();
    for lost in 0..3 {
        let [here, there] = [client(), client()];
        let mut guard = here.lock("r").fenced().await.unwrap();
        assert!(guard.fence() > last);
        // The lock is granted before the slowest server has answered.
        let is_everywhere = async || guard.extend(HOUR).await.is_ok() && guard.spare_nodes() == 1;
        wait_until("all servers have the lock", is_everywhere).await;
        match redis.get_mut(lost) {
            Some(server) => server.kill(),
            None => mysql.kill(),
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
            None => mysql.restart().unwrap(),
        }
        // The server has missed the release.
        assert!(client().reset("r").await.unwrap().is_complete());
    }
}

#[tokio::test]
async fn a_table_that_is_listed_twice_is_rejected() {
    let server = MySql::start().unwrap();
    let proxy = server.proxy().unwrap();
    // In the first round, the table and its identity do not exist yet.
    for name in ["first", "second"] {
        let nodes = [open(&server.url()), open(&proxy.url())];
        let redlock = builder().nodes(nodes).build().unwrap();
        let error = redlock.lock(name).await.unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error}");
        assert!(error.to_string().contains("the same server"), "{error}");
    }
}
