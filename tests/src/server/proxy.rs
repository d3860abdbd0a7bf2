//! Simulates failures of a network: [`Proxy`].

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

/// A proxy in front of a server, which can delay, hold back and lose data. Clients connect to
/// [`url`](Self::url).
///
/// Once a connection has [lost](Flow::Drop) bytes, it forwards no later ones. Otherwise, a client
/// could match replies to the wrong requests.
///
/// ```no_run
/// use redlocks_tests::server::{Direction, Flow, Proxy, Server};
///
/// let server = Server::start()?;
/// let proxy = Proxy::start(&server)?;
/// // The next `SET` of a client at `proxy.url()` is executed, but its reply is lost.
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
    /// The server can be killed and restarted. Meanwhile, new connections are closed.
    pub fn start(server: &Server) -> Result<Self, ServerError> {
        Self::in_front_of(server.port(), |port| server.url_at(port))
    }

    /// Starts a proxy for the server on the port `target`. `url_at` builds its URL from its port.
    pub(crate) fn in_front_of(
        target: u16,
        url_at: impl Fn(u16) -> String,
    ) -> Result<Self, ServerError> {
        let failed = |error| ServerError::NotStarted(Arc::new(error));
        for _ in 0..PORTS_TO_TRY {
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

    /// The URL of the server through this proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// The port on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Sets what happens to bytes in this direction, on all connections.
    ///
    /// Connections that have lost bytes end, unless the new flow is [`Flow::Drop`] too.
    pub fn set(&self, direction: Direction, flow: Flow) {
        self.state.set(direction, flow);
    }

    /// Starts a flow as soon as a request with these bytes arrives, before the server receives it.
    /// It affects only the connection of that request, until the next [`set`](Self::set).
    ///
    /// This happens once. The bytes are only found if the client sends them in one write.
    pub fn on_request_containing(&self, bytes: impl AsRef<[u8]>, direction: Direction, flow: Flow) {
        self.state.arm(bytes.as_ref().to_vec(), direction, flow);
    }

    /// Whether [`on_request_containing`](Self::on_request_containing) still waits for its request.
    #[must_use]
    pub fn is_armed(&self) -> bool {
        self.state.is_armed()
    }

    /// Closes all connections. Data that was not forwarded is lost.
    pub fn cut(&self) {
        self.state.cut();
    }

    /// Holds back the requests on existing connections until [`deliver`](Self::deliver). New
    /// connections work.
    ///
    /// This simulates a firewall that has forgotten a connection.
    pub fn freeze(&self) {
        self.state.freeze();
    }

    /// Forwards new connections to another server, as after a failover.
    pub fn redirect_to(&self, server: &Server) {
        self.lead_to_port(server.port());
    }

    pub(crate) fn lead_to_port(&self, port: u16) {
        self.state
            .redirect_to(SocketAddr::from(([127, 0, 0, 1], port)));
    }

    /// Closes all connections to clients, but not those to the server. Requests that were not
    /// forwarded are held back until [`deliver`](Self::deliver).
    ///
    /// This simulates a request that arrives after the client has reconnected and sent others.
    pub fn strand(&self) {
        self.state.strand();
    }

    /// Forwards the requests that [`freeze`](Self::freeze) or [`strand`](Self::strand) has held
    /// back.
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
        // This connection wakes the thread, which closes the port.
        let _ = TcpStream::connect_timeout(&self.address(), WAKE_TIMEOUT);
        let _ = thread.join();
    }

    /// Accepts connections again.
    ///
    /// # Errors
    ///
    /// [`ServerError::NotStarted`] if another process has taken the port meanwhile.
    pub fn accept(&self) -> Result<(), ServerError> {
        self.listen()
            .map_err(|error| ServerError::NotStarted(Arc::new(error)))
    }

    /// Ends all faults: accepts connections, forwards everything, and closes connections that have
    /// lost bytes.
    pub fn heal(&self) -> Result<(), ServerError> {
        self.state.heal();
        self.accept()
    }

    /// The traffic so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.state.traffic()
    }

    /// Blocks until `done` returns true for the traffic.
    ///
    /// If the calling thread also runs the client, call [`traffic`](Self::traffic) repeatedly
    /// instead.
    ///
    /// # Errors
    ///
    /// [`ServerError::Late`] after a minute.
    pub fn wait_until(
        &self,
        mut done: impl FnMut(&Traffic) -> bool,
    ) -> Result<Traffic, ServerError> {
        self.state
            .wait_until(&mut done)
            .ok_or(ServerError::Late("traffic through a proxy"))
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

const PORTS_TO_TRY: u32 = 5;
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
