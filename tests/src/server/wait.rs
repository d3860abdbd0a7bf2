use std::{
    thread,
    time::{Duration, Instant},
};

use super::{Server, ServerError};

/// Calls `probe` until it returns a value. `what` is the state that the servers should reach.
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
            return Err(ServerError::NotAgreed {
                ports: servers.into_iter().map(Server::port).collect(),
                patience: TIMEOUT,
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
