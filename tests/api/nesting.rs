//! Verifies, against in-memory nodes, that methods that run the caller's code can be nested without
//! overflowing the stack.

use std::hint::black_box;

use futures::FutureExt;
use redlock_testkit::MemoryCache;
use redlocks::{Error, Redlock, testkit};
use tokio::{sync::Notify, task::yield_now};

use crate::support::SECOND;

const BODY_SIZE: usize = 64 * 1024;

async fn large_body() -> Result<(), Error> {
    let buffer = [0_u8; BODY_SIZE];
    yield_now().await;
    black_box(&buffer);
    Ok(())
}

/// Runs on a Tokio worker thread with the default stack size. An overflow aborts the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nested_runs_do_not_overflow_the_stack() {
    async fn under_lock(redlock: Redlock) -> Result<(), Error> {
        let lock = redlock.lock("lock").ttl(60 * SECOND);
        lock.run(async |_| large_body().await).await
    }
    async fn in_job(redlock: Redlock) -> Result<Option<()>, Error> {
        let job = redlock.once("job", 1, 60 * SECOND);
        job.run(async |_| under_lock(redlock).await).await
    }
    let task = tokio::spawn(async {
        let redlock = testkit::redlock(1);
        let done = Notify::new();
        let body = async |_| {
            assert_eq!(in_job(redlock.clone()).await.unwrap(), Some(()));
            done.notify_one();
        };
        let election = redlock.leader("leader");
        election.run_with_shutdown(done.notified(), body).await
    });
    task.await.unwrap().unwrap();
}

/// Each closure owns a large value and also creates a large future.
#[tokio::test(start_paused = true)]
async fn future_size_does_not_depend_on_the_body() {
    let redlock = testkit::redlock(1);
    let captured = [0_u8; BODY_SIZE];
    let work = async move || {
        large_body().await.unwrap();
        black_box(&captured);
    };
    let compute = async move || Ok::<_, Error>(work().map(|()| String::new()).await);
    let lock = redlock.lock("r");
    let guard = lock.acquire().await.unwrap();
    let job = redlock.once("r", 1, SECOND);
    let election = redlock.leader("r");
    let cache = MemoryCache::on_tokio();
    let cached = redlock.get_or_compute(&cache, "r", SECOND);

    let sizes = [
        size_of_val(&guard.while_held(large_body())),
        size_of_val(&lock.run(async move |_| work().await)),
        size_of_val(&lock.try_run(async move |_| work().await)),
        size_of_val(&job.run(async move |_| work().await)),
        size_of_val(&job.run_with_shutdown(large_body(), async |_| ())),
        size_of_val(&election.run(async move |_| work().await)),
        size_of_val(&election.run_with_shutdown(large_body(), async |_| ())),
        size_of_val(&cached.run(compute)),
    ];
    assert!(sizes.iter().all(|&size| size < BODY_SIZE / 4), "{sizes:?}");
}
