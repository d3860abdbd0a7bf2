//! Injects bad Redis replies. See [`FakeServer`].

use std::{
    collections::HashMap,
    fmt,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use super::{Server, ServerError};

/// A proxy in front of a real server that intercepts selected commands and replies to them itself.
/// Clients connect to [`url`](Self::url).
///
/// ```no_run
/// use redlocks_tests::server::{FakeReply, FakeServer, Server};
///
/// let server = Server::start()?;
/// let fake = FakeServer::start(&server)?;
/// fake.set_reply("SET", FakeReply::NoReply);
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
pub struct FakeServer {
    url: String,
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// A [`FakeServer`]'s reply to an intercepted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FakeReply {
    /// Raw bytes, sent verbatim.
    Bytes(&'static [u8]),
    /// A script's reply, consisting of the command's request ID and this RESP-encoded result.
    ScriptResult(&'static [u8]),
    /// An error that echoes the command's arguments in quotes, as Redis does for an unknown
    /// command.
    QuotedArguments,
    /// An error that echoes the command's arguments without quotes.
    PlainArguments,
    /// No reply at all.
    NoReply,
}

impl FakeReply {
    /// Sends this reply. `words` holds the command's name and arguments.
    fn send(self, words: &[String], mut client: &TcpStream) -> io::Result<()> {
        match self {
            Self::Bytes(bytes) => client.write_all(bytes)?,
            Self::ScriptResult(result) => {
                let id = request_id(words).ok_or_else(|| io::Error::other("not a script call"))?;
                write!(client, "*2\r\n${}\r\n{id}\r\n", id.len())?;
                client.write_all(result)?;
            }
            Self::QuotedArguments => {
                let arguments = words[1..].join("' '").replace(['\r', '\n'], " ");
                let command = &words[0];
                let echoed = format!("with args beginning with: '{arguments}' ");
                write!(client, "-ERR unknown command '{command}', {echoed}\r\n")?;
            }
            Self::PlainArguments => {
                let words = words.join(" ").replace(['\r', '\n'], " ");
                write!(client, "-ERR cannot run {words}\r\n")?;
            }
            Self::NoReply => {}
        }
        Ok(())
    }
}

/// Returns a script call's request ID, which comes right after its keys.
fn request_id(words: &[String]) -> Option<&String> {
    let keys: usize = words.get(2)?.parse().ok()?;
    words.get(3 + keys)
}

struct Shared {
    target: SocketAddr,
    fake_replies: Mutex<HashMap<String, FakeReply>>,
    last_request_id: AtomicU64,
    is_closed: AtomicBool,
}

impl FakeServer {
    /// Starts a server that forwards everything.
    pub fn start(server: &Server) -> Result<Self, ServerError> {
        let failed = |error| ServerError::NotStarted(Arc::new(error));
        let listener = TcpListener::bind(("127.0.0.1", 0)).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let target = SocketAddr::from(([127, 0, 0, 1], server.port()));
        let fake_replies = Mutex::default();
        let is_closed = AtomicBool::new(false);
        let shared = Arc::new(Shared {
            target,
            fake_replies,
            last_request_id: AtomicU64::new(0),
            is_closed,
        });
        let fake = Self {
            url: server.url_at(address.port()),
            address,
            shared,
        };
        let shared = Arc::clone(&fake.shared);
        thread::spawn(move || {
            for client in listener.incoming() {
                if shared.is_closed.load(Ordering::Relaxed) {
                    return;
                }
                let shared = Arc::clone(&shared);
                // An error means that the client or the server has closed the connection.
                thread::spawn(move || shared.serve(&client?));
            }
        });
        Ok(fake)
    }

    /// Returns the URL that clients connect to.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Sets the reply to `command`. An empty name sets the default for all other commands.
    pub fn set_reply(&self, command: &str, reply: FakeReply) {
        self.shared.fake_replies().insert(command.to_owned(), reply);
    }

    /// Returns the request ID of the most recent `EVALSHA`, or 0 if there hasn't been one.
    #[must_use]
    pub fn last_request_id(&self) -> u64 {
        self.shared.last_request_id.load(Ordering::Relaxed)
    }

    /// Clears the fake replies, so that every command reaches the real server again.
    pub fn forward_all(&self) {
        self.shared.fake_replies().clear();
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
        // Wake the listener thread.
        let _ = TcpStream::connect(self.address);
    }
}

impl fmt::Debug for FakeServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeServer({})", self.address)
    }
}

impl Shared {
    fn fake_replies(&self) -> MutexGuard<'_, HashMap<String, FakeReply>> {
        self.fake_replies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn reply_for(&self, command: &str) -> Option<FakeReply> {
        let fake_replies = self.fake_replies();
        fake_replies
            .get(command)
            .or_else(|| fake_replies.get(""))
            .copied()
    }

    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let server = TcpStream::connect(self.target)?;
        let result = self.forward(client, &server);
        // Closing the sockets is not enough: a child that another thread has just forked holds
        // copies of them until it calls `exec`.
        let _ = server.shutdown(Shutdown::Both);
        let _ = client.shutdown(Shutdown::Both);
        result
    }

    /// Handles commands one at a time, sending either the fake reply or the real server's.
    fn forward(&self, mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut requests = BufReader::new(client);
        let mut replies = BufReader::new(server);
        loop {
            let request = read_message(&mut requests)?;
            let text = String::from_utf8_lossy(&request);
            let words: Vec<_> = match text.starts_with('*') {
                // Each argument is preceded by a line giving its length.
                true => text
                    .split("\r\n")
                    .skip(2)
                    .step_by(2)
                    .map(str::to_owned)
                    .collect(),
                false => text.split_whitespace().map(str::to_owned).collect(),
            };
            let command = words
                .first()
                .map(|word| word.to_uppercase())
                .unwrap_or_default();
            if command == "EVALSHA"
                && let Some(id) = request_id(&words).and_then(|id| id.parse().ok())
            {
                self.last_request_id.store(id, Ordering::Relaxed);
            }
            if let Some(reply) = self.reply_for(&command) {
                reply.send(&words, client)?;
            } else {
                server.write_all(&request)?;
                if command == "SUBSCRIBE" {
                    server.write_all(requests.buffer())?;
                    return forward_messages(client, server);
                }
                client.write_all(&read_message(&mut replies)?)?;
            }
        }
    }
}

/// Forwards all traffic in both directions, since the server can push messages to a subscriber at
/// any time.
fn forward_messages(mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut &*server, &mut &*client);
            let _ = client.shutdown(Shutdown::Both);
        });
        let copied = io::copy(&mut client, &mut server).map(drop);
        let _ = server.shutdown(Shutdown::Both);
        copied
    })
}

/// Reads one RESP message and returns its raw bytes, including line terminators.
fn read_message(stream: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    if stream.read_until(b'\n', &mut message)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let count = String::from_utf8_lossy(&message[1..])
        .trim_end()
        .parse()
        .unwrap_or(-1_i64);
    match (message[0], u64::try_from(count)) {
        (kind @ (b'*' | b'~' | b'>' | b'%'), Ok(count)) => {
            for _ in 0..if kind == b'%' { 2 * count } else { count } {
                message.extend(read_message(stream)?);
            }
        }
        (b'$' | b'=' | b'!', Ok(length)) => {
            stream.take(length + 2).read_to_end(&mut message)?;
        }
        _ => {}
    }
    Ok(message)
}
