//! Reserves TCP ports so that concurrent tests don't collide.

use std::{
    io,
    net::{SocketAddr, TcpStream, UdpSocket},
    process,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use super::ServerError;

/// A TCP port that is reserved against other tests until dropped, even while its server is down.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) number: u16,
    /// The UDP port with the same number acts as a lock: only one process can bind it, and it's
    /// released if that process dies.
    _reservation: UdpSocket,
}

/// Reserves a free port. Unrelated programs can still take it, so the caller must verify which
/// process is listening.
///
/// The port is below the ephemeral range. Otherwise, a client that reconnects while the server is
/// down could be assigned the same port and connect to itself.
pub(crate) fn free() -> Option<Port> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Hash the PID so that concurrent processes start at different ports.
    let start = process::id().wrapping_mul(2_654_435_761);
    (0..SPAN).find_map(|_| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let offset = start.wrapping_add(step) % SPAN;
        reserve(u16::try_from(FIRST + offset).ok()?)
    })
}

fn reserve(number: u16) -> Option<Port> {
    let address = SocketAddr::from(([127, 0, 0, 1], number));
    let port = Port {
        number,
        _reservation: UdpSocket::bind(address).ok()?,
    };
    // Probe by connecting. Binding could leave the port occupied, because a child that another
    // thread is spawning holds a copy of every socket.
    let error = TcpStream::connect_timeout(&address, Duration::from_secs(1)).err()?;
    (error.kind() == io::ErrorKind::ConnectionRefused).then_some(port)
}

/// Creates the error for when no port is free.
pub(crate) fn none_free() -> ServerError {
    ServerError::NotStarted(Arc::new(io::Error::other("no port is free")))
}

const FIRST: u32 = 20_000;
const SPAN: u32 = 12_000;

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::server::Server;

    #[test]
    fn port_stays_reserved_after_server_is_killed() {
        let mut server = Server::start().unwrap();
        server.kill();
        assert!(reserve(server.port()).is_none());
    }

    #[test]
    fn port_in_use_cannot_be_reserved() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(reserve(listener.local_addr().unwrap().port()).is_none());
    }
}
