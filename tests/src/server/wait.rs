//! Waits for a group of Redis servers to converge.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{Server, ServerError};

/// Polls `probe` until it returns a value. `what` describes the expected state in the timeout
/// error.
pub(super) fn until<'a, T>(
    servers: impl IntoIterator<Item = &'a Server>,
    what: &str,
    mut probe: impl FnMut() -> Option<T>,
) -> Result<T, ServerError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            return Err(ServerError::NotConverged {
                ports: servers.into_iter().map(Server::port).collect(),
                timeout: TIMEOUT,
                what: what.to_owned(),
            });
        }
        thread::sleep(Duration::from_millis(50));
    }
}

/// Generous, because Sentinel elections can fail repeatedly on a busy machine, and each retry takes
/// seconds. Before Redis 7, a sentinel that was paused for two seconds also stays inactive for half
/// a minute.
const TIMEOUT: Duration = Duration::from_secs(120);
