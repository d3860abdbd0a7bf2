//! Injects network faults. See [`Proxy`].

mod flow;
mod forward;
mod state;

use std::{
    fmt, io,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

pub use self::flow::{Count, Direction, Flow, Traffic};
use self::state::ProxyState;
use super::{
    Server, ServerError,
    port::{self, Port},
};

/// A TCP proxy that can delay, hold or drop traffic. Clients connect to [`url`](Self::url).
///
/// Once a connection has [dropped](Flow::Drop) bytes, it forwards nothing further. Otherwise, a
/// client could match replies to the wrong requests.
///
/// ```no_run
/// use redlocks_tests::server::{Direction, Flow, Proxy, Server};
///
/// let server = Server::start()?;
/// let proxy = Proxy::start(&server)?;
/// // The next `SET` sent to `proxy.url()` is executed, but its reply is lost.
/// proxy.on_request_containing("SET", Direction::Replies, Flow::CutAfter(1));
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
///
/// Dropping the proxy closes all its connections.
pub struct Proxy {
    url: String,
    port: Port,
    state: Arc<ProxyState>,
    listener: Mutex<Option<JoinHandle<()>>>,
}

impl Proxy {
    /// Starts a proxy that forwards everything.
    ///
    /// The server may be killed and restarted. While it's down, the proxy closes new connections.
    pub fn start(server: &Server) -> Result<Self, ServerError> {
        Self::in_front_of(server.port(), |port| server.url_at(port))
    }

    /// Starts a proxy for the server on port `target`. `url_at` maps the proxy's port to its URL.
    pub(crate) fn in_front_of(
        target: u16,
        url_at: impl Fn(u16) -> String,
    ) -> Result<Self, ServerError> {
        let failed = |error| ServerError::NotStarted(Arc::new(error));
        for _ in 0..MAX_PORT_ATTEMPTS {
            let Some(port) = port::free() else { break };
            let listener = Mutex::new(None);
            let target = SocketAddr::from(([127, 0, 0, 1], target));
            let state = Arc::new(ProxyState::new(target));
            let proxy = Self {
                url: url_at(port.number),
                port,
                state,
                listener,
            };
            match proxy.listen() {
                Ok(()) => return Ok(proxy),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Err(failed(io::Error::other("no port is free")))
    }

    /// Returns a URL that reaches the server through this proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Returns the loopback port that the proxy listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Sets the flow in one direction for all connections.
    ///
    /// Connections that have dropped bytes are closed, unless the new flow is also [`Flow::Drop`].
    pub fn set(&self, direction: Direction, flow: Flow) {
        self.state.set(direction, flow);
    }

    /// Applies `flow` when a request containing `bytes` arrives, before the server receives it. The
    /// flow only affects that request's connection and lasts until the next [`set`](Self::set).
    ///
    /// The trigger fires once, and only matches if the client sends `bytes` in a single write.
    pub fn on_request_containing(&self, bytes: impl AsRef<[u8]>, direction: Direction, flow: Flow) {
        self.state.arm(bytes.as_ref().to_vec(), direction, flow);
    }

    /// Returns `true` if an [`on_request_containing`](Self::on_request_containing) trigger has yet
    /// to fire.
    #[must_use]
    pub fn is_armed(&self) -> bool {
        self.state.is_armed()
    }

    /// Closes all connections, discarding any data that hasn't been forwarded.
    pub fn cut(&self) {
        self.state.cut();
    }

    /// Holds requests on existing connections until [`deliver`](Self::deliver) is called. New
    /// connections are unaffected.
    ///
    /// This simulates a firewall that has dropped a connection's state.
    pub fn freeze(&self) {
        self.state.freeze();
    }

    /// Forwards new connections to another server, as after a failover.
    pub fn redirect_to(&self, server: &Server) {
        self.redirect_to_port(server.port());
    }

    pub(crate) fn redirect_to_port(&self, port: u16) {
        self.state
            .redirect_to(SocketAddr::from(([127, 0, 0, 1], port)));
    }

    /// Closes the client side of every connection but leaves the server side open. Pending requests
    /// are held until [`deliver`](Self::deliver) is called.
    ///
    /// This simulates a request that arrives after the client has reconnected and sent others.
    pub fn strand(&self) {
        self.state.strand();
    }

    /// Forwards the requests held by [`freeze`](Self::freeze) or [`strand`](Self::strand).
    pub fn deliver(&self) {
        self.state.deliver();
    }

    /// Refuses new connections. Existing ones stay open, except those that were just being
    /// accepted.
    pub fn refuse(&self) {
        let mut listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(thread) = listener.take() else {
            return;
        };
        self.state.close(true);
        // Wake the listener thread so that it closes the port.
        let _ = TcpStream::connect_timeout(&self.address(), WAKE_TIMEOUT);
        let _ = thread.join();
    }

    /// Accepts connections again.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotStarted`] if another process has taken the port in the meantime.
    pub fn accept(&self) -> Result<(), ServerError> {
        self.listen()
            .map_err(|error| ServerError::NotStarted(Arc::new(error)))
    }

    /// Clears all faults, so that the proxy accepts connections and forwards everything again.
    /// Connections that have dropped bytes are closed.
    pub fn heal(&self) -> Result<(), ServerError> {
        self.state.heal();
        self.accept()
    }

    /// Returns a snapshot of the traffic counters.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.state.traffic()
    }

    /// Blocks until the traffic counters satisfy `done`.
    ///
    /// If the client runs on the calling thread, poll [`traffic`](Self::traffic) instead.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::TimedOut`] after a minute.
    pub fn wait_until(
        &self,
        mut done: impl FnMut(&Traffic) -> bool,
    ) -> Result<Traffic, ServerError> {
        self.state
            .wait_until(&mut done)
            .ok_or(ServerError::TimedOut("traffic through a proxy"))
    }

    fn listen(&self) -> io::Result<()> {
        let mut running = self.listener.lock().unwrap_or_else(PoisonError::into_inner);
        if running.is_none() {
            let listener = TcpListener::bind(self.address())?;
            self.state.close(false);
            let state = Arc::clone(&self.state);
            *running = Some(thread::spawn(move || forward::accept(&listener, &state)));
        }
        Ok(())
    }

    fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port.number))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.refuse();
        self.state.end();
    }
}

/// Omits the URL, which can contain a password.
impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("port", &self.port.number)
            .field("traffic", &self.traffic())
            .finish_non_exhaustive()
    }
}

const MAX_PORT_ATTEMPTS: u32 = 5;
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
