use std::{
    io,
    net::TcpListener,
    process,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use super::ServerError;

/// Finds a port that is free now. Another process can still take it, so the caller must check which process answers.
///
/// The port is below the ephemeral range. Otherwise, a client that reconnects while the server is
/// down could be assigned the same port and connect to itself.
pub(super) fn free() -> Option<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // A multiplicative hash, so that parallel processes begin at different ports.
    let start = process::id().wrapping_mul(2_654_435_761);
    (0..SPAN).find_map(|_| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let offset = start.wrapping_add(step) % SPAN;
        let port = u16::try_from(FIRST + offset).ok()?;
        TcpListener::bind(("127.0.0.1", port)).ok().map(|_| port)
    })
}

/// The error if there is no free port.
pub(super) fn none_free() -> ServerError {
    ServerError::NotStarted(Arc::new(io::Error::other("no port is free")))
}

const FIRST: u32 = 20_000;
const SPAN: u32 = 12_000;
