//! Verifies which commands, and how many, the client sends to a real Redis server.

use std::time::Duration;

use redlocks_tests::{FLUSH_TIMEOUT, server::Server};

#[tokio::test]
async fn exhausted_semaphore_refuses_in_few_requests() {
    let server = Server::start().unwrap();
    let [holder, other] = [(); 2].map(|()| redlocks::open(server.url()).unwrap());
    // A long TTL keeps renewals out of the request count.
    let long = |lock: redlocks::Lock| lock.ttl(Duration::from_secs(3_600));
    let mut permits = holder
        .semaphore("s", 64)
        .configure_lock(long)
        .acquire_many(64)
        .await
        .unwrap();
    let _writing = holder
        .rw_lock("r")
        .configure_lock(long)
        .write()
        .await
        .unwrap();
    assert!(holder.flush(FLUSH_TIMEOUT).await);
    other.check().await.unwrap();
    let requests = || server.calls("set").unwrap() + server.calls("evalsha").unwrap();

    let before = requests();
    assert!(
        other
            .semaphore("s", 64)
            .try_acquire()
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(requests() - before, 3);
    assert!(other.rw_lock("r").try_read().await.unwrap().is_none());
    assert_eq!(requests() - before, 3 + 4);

    permits.swap_remove(17).release().await;
    assert!(
        other
            .semaphore("s", 64)
            .try_acquire()
            .await
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn unfenced_locks_work_when_acl_denies_time_and_info() {
    let server = Server::start().unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "default", "-time", "-info"])
        .unwrap();
    let redlock = redlocks::open(server.url() + "?allow_eviction=true").unwrap();
    let guard = redlock.lock_all(["a", "b"]).await.unwrap();
    assert!(guard.release().await.is_released());
    redlock.lock("a").fenced().await.unwrap_err();
}
