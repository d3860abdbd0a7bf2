//! A clock for asserting the order of timed events on a real server, at any machine speed.

use std::thread;

use redlocks::{Redlock, node::LockNode, runtime::TokioRuntime};
use redlocks_tests::{
    server::Server,
    timeouts::{self, MS},
};
use tokio::time;

/// Runs `future` while Tokio's clock advances by 2 ms for each round trip to `server`, and never
/// faster than real time.
///
/// If the machine stalls this thread or the server, the clock stalls too, so a second always leaves
/// room for hundreds of round trips. Requires a single-threaded runtime.
pub(crate) async fn with_paced_clock<T>(server: &Server, future: impl Future<Output = T>) -> T {
    let client = redis::Client::open(server.url()).unwrap();
    let mut connection = client.get_connection().unwrap();
    // This never lets the runtime go idle, which would make Tokio skip to the next timer.
    let tick = async {
        loop {
            thread::sleep(2 * MS);
            redis::cmd("PING").exec(&mut connection).unwrap();
            time::advance(2 * MS).await;
        }
    };
    time::pause();
    let output = tokio::select! {
        biased;
        output = future => output,
        never = tick => never,
    };
    time::resume();
    output
}

/// Waits until an idle node's last heartbeat to `server` has been answered, and that answer no
/// longer covers new grants. A change of server before then may skip the pause.
pub(crate) async fn outlast_heartbeat(server: &Server) {
    with_paced_clock(server, time::sleep(500 * MS)).await;
}

/// Builds a client without the renewal thread, which [`with_paced_clock`] can't slow down.
pub(crate) fn single_threaded_client(node: impl LockNode) -> Redlock {
    let builder = timeouts::builder().runtime(TokioRuntime::new());
    builder.node(node).build().unwrap()
}
