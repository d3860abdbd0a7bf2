//! Verifies that waiting processes are served fairly, against real Redis servers.

use redlocks::{
    Redlock,
    node::Ticket,
    redis_rs::{RedisNode, redis},
};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    contention::acquires_under_contention,
    server::{Direction, Flow, Proxy, Server, Servers},
    timeouts::LONG_ROUND_TRIP,
    timeouts::wait_until,
};

use super::{
    libraries::Libraries,
    support::{LONG, MS, NODE_TIMEOUT, count_keys},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_acquire_in_fifo_order() {
    let servers = Servers::start(3).unwrap();
    let holder = Libraries::RedisRs.redlock(&servers);
    let guard = holder.lock("r").fenced().await.unwrap();
    // Each server stores two keys: the lock and its fencing counter.
    wait_until("all servers have the lock", async || {
        count_keys(&servers) == 6
    })
    .await;
    let delayed = |server| {
        let proxy = Proxy::start(server).unwrap();
        proxy.set(Direction::Replies, Flow::Delay(LONG_ROUND_TRIP));
        proxy
    };
    let proxies: Vec<_> = servers.iter().map(delayed).collect();
    let mut waiters = Vec::new();
    for number in 1..=5 {
        let process = Libraries::RedisRs.open(proxies.iter().map(Proxy::url));
        waiters.push(tokio::spawn(async move {
            let guard = process.lock("r").fenced().await.unwrap();
            let fence = guard.fence();
            guard.release().await;
            assert!(process.flush(FLUSH_TIMEOUT).await);
            fence
        }));
        let has_joined = |server: &Server| {
            server
                .cmd::<usize>(&["ZCARD", "redlocks:queue:{r}"])
                .unwrap()
                == number
        };
        wait_until("the process is in the queue", async || {
            servers.iter().all(has_joined)
        })
        .await;
    }
    assert_eq!(holder.inspect("r").await.unwrap().waiting(), 5);
    let tickets: Vec<String> = servers[0]
        .cmd(&["ZRANGE", "redlocks:queue:{r}", "0", "-1"])
        .unwrap();
    for ticket in tickets {
        assert_eq!(ticket.parse::<Ticket>().unwrap().reservation(), 1_000 * MS);
    }

    let mut fences = vec![guard.fence()];
    guard.release().await;
    for waiter in waiters {
        fences.push(waiter.await.unwrap());
    }
    assert!(
        fences.is_sorted_by(|earlier, later| earlier < later),
        "{fences:?}"
    );
    wait_until("only the counters are left", async || {
        count_keys(&servers) == 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polling_waiter_is_not_starved_by_queued_waiters() {
    let servers = Servers::start(1).unwrap();
    let client = redis::Client::open(servers[0].url()).unwrap();
    let manager = redis::aio::ConnectionManager::new(client).await.unwrap();
    let polling = Redlock::builder().node(RedisNode::borrow_unchecked(manager).unwrap());
    let polling = polling
        .node_timeout(NODE_TIMEOUT)
        .ttl(LONG)
        .build()
        .unwrap();
    let others = [(); 2].map(|()| Libraries::RedisRs.redlock(&servers));
    assert!(
        acquires_under_contention(&polling, &others, LONG)
            .await
            .unwrap()
    );
}
