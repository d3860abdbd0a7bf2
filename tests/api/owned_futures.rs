//! Verifies, against in-memory nodes, that lock and recipe futures own their data, so they can be
//! written inline in `spawn`, `select!`, `try_join!` and `map`.

use std::future::pending;

use futures::future::try_join_all;
use redlocks::{node::Token, testkit};
use tokio::{select, spawn, time::sleep, try_join};

use crate::support::SECOND;

/// Defines a test for each call, asserting that it succeeds with a value matching the pattern.
/// Every invocation gets a fresh client.
macro_rules! one_liners {
    ($redlock:ident: $($test:ident: $call:expr => $value:pat,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $test() {
            let $redlock = testkit::redlock(1);
            assert!(matches!(spawn($call).await, Ok(Ok($value))));

            let $redlock = testkit::redlock(1);
            let selected = select! {
                result = $call => Some(result),
                () = pending() => None,
            };
            assert!(matches!(selected, Some(Ok($value))));

            let $redlock = testkit::redlock(1);
            assert!(matches!(try_join!($call), Ok(($value,))));

            let calls = [testkit::redlock(1)].map(|$redlock| $call);
            assert!(matches!(try_join_all(calls).await.as_deref(), Ok([$value])));
        }
    )*};
}

one_liners! { redlock:
    lock_acquire: redlock.lock("a").acquire() => _,
    lock_try_acquire: redlock.lock("a").fenced().try_acquire() => Some(_),
    lock_try_acquire_with_token: redlock.lock("a").try_acquire_with_token(token()) => Some(_),
    lock_run: redlock.lock("a").run(async |_| work().await) => 7,
    lock_try_run: redlock.lock("a").try_run(async |_| work().await) => Some(7),
    reentrant_acquire: redlock.lock("a").reentrant().acquire() => _,
    reentrant_try_acquire: redlock.lock("a").reentrant().try_acquire() => Some(_),
    permit_acquire: redlock.semaphore("a", 2).acquire() => _,
    permit_acquire_many: redlock.semaphore("a", 2).acquire_many(2) => _,
    permit_try_acquire: redlock.semaphore("a", 2).try_acquire() => Some(_),
    read: redlock.rw_lock("a").read() => _,
    try_read: redlock.rw_lock("a").try_read() => Some(_),
    write: redlock.rw_lock("a").write() => _,
    try_write: redlock.rw_lock("a").try_write() => Some(_),
    job_run: redlock.once_per_tick("a", 60 * SECOND).run(async |_| work().await) => Some(7),
    job_run_with_shutdown: redlock
        .once("a", 1, 60 * SECOND)
        .run_with_shutdown(sleep(SECOND), async |_| work().await) => Some(7),
    job_acquire: redlock.once("a", 1, 60 * SECOND).acquire() => Some(_),
    job_is_done: redlock.once("a", 1, 60 * SECOND).is_done() => false,
    current_leader: redlock.leader("a").current_leader() => None,
    leader_run_with_shutdown: redlock
        .leader("a")
        .run_with_shutdown(sleep(SECOND), async |term| term.shutdown_requested().await) => (),
}

#[tokio::test(start_paused = true)]
async fn leader_run() {
    let redlock = testkit::redlock(1);
    spawn(redlock.leader("a").run(async |_| {
        loop {
            sleep(SECOND).await;
        }
    }));
    let are_leaders = async {
        sleep(SECOND).await;
        ["a", "b"].map(|name| redlock.leader(name).is_leader())
    };
    select! {
        result = redlock.leader("b").run(async |_| pending().await) => panic!("{result:?}"),
        are_leaders = are_leaders => assert_eq!(are_leaders, [true, true]),
    }
}

async fn work() -> anyhow::Result<u32> {
    sleep(SECOND).await;
    Ok(7)
}

fn token() -> Token {
    Token::from_bytes("mine").unwrap()
}
