//! The thread of a process cannot be started.
//!
//! This test is a program of its own, because the thread never ends once it has started.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod thread_support;

use redlocks::Renewal;
use redlocks_tests::server::Server;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::thread_support::{count, our_threads, wait_until, warnings_of};

#[test]
fn a_thread_that_cannot_start_is_one_warning_and_a_later_lock_starts_it() {
    let warnings = warnings_of(async {
        let server = Server::start().unwrap();
        let redlock = redlocks::open(server.url()).unwrap();
        // Connects, but needs no thread.
        let _first = redlock.lock("a").renewal(Renewal::off()).await.unwrap();
        let limit = getrlimit(Resource::Nofile);
        let current = Some(0);
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
        let without_thread = [redlock.lock("b").await, redlock.lock("c").await];
        setrlimit(Resource::Nofile, limit).unwrap();
        let _guards = without_thread.map(Result::unwrap);
        wait_until("failed threads end", || our_threads() == 0).await;
        let _last = redlock.lock("d").await.unwrap();
        assert_eq!(our_threads(), 1);
    });
    assert_eq!(
        count(&warnings, "cannot start the background thread"),
        1,
        "{warnings:?}"
    );
}
