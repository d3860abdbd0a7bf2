//! Verifies that locks on a real Redis server still work when the background thread fails to start.
//!
//! This test has its own binary because the thread never exits once it has started.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod thread_support;

use redlocks::Renewal;
use redlocks_tests::server::Server;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::thread_support::{background_threads, capture_warnings, count_warnings, wait_until};

#[test]
fn failed_thread_start_warns_once_and_retries() {
    capture_warnings(async {
        let server = Server::start().unwrap();
        // By default, the thread would also watch an unrenewed lock for restarts.
        let redlock = redlocks::open(server.url() + "?restart_policy=trust").unwrap();
        // Open the connection without starting the background thread.
        let _first = redlock.lock("a").renewal(Renewal::off()).await.unwrap();
        // The background thread's runtime needs file descriptors, so a limit of zero prevents it
        // from starting.
        let limit = getrlimit(Resource::Nofile);
        let current = Some(0);
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
        let without_thread = [redlock.lock("b").await, redlock.lock("c").await];
        setrlimit(Resource::Nofile, limit).unwrap();
        let _guards = without_thread.map(Result::unwrap);
        wait_until("the failed threads exit", || background_threads() == 0).await;
        let _last = redlock.lock("d").await.unwrap();
        assert_eq!(background_threads(), 1);
    });
    assert_eq!(count_warnings("cannot start the background thread"), 1);
}
