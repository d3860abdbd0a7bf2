//! A server that gives wrong answers: [`FakeServer`].

use std::{
    collections::HashMap,
    fmt,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use super::{Server, ServerError};

/// A proxy for a real server that intercepts chosen commands and answers them itself. Clients
/// connect to [`url`](Self::url).
///
/// ```no_run
/// use redlocks_tests::server::{Answer, FakeServer, Server};
///
/// let server = Server::start()?;
/// let fake = FakeServer::start(&server)?;
/// fake.set_reply("SET", Answer::NoReply);
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
pub struct FakeServer {
    url: String,
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// What a [`FakeServer`] answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FakeReply {
    /// These bytes.
    Bytes(&'static [u8]),
    /// A script's reply, consisting of the command's request ID and this RESP-encoded result.
    ScriptResult(&'static [u8]),
    /// An error that repeats the arguments of the command in quotes, as Redis does for an unknown
    /// command.
    QuotedArguments,
    /// An error that repeats the command's arguments without quotes.
    PlainArguments,
    /// No answer at all.
    NoReply,
}

impl FakeReply {
    /// Sends the answer to a command with these words.
    fn send(self, words: &[String], mut client: &TcpStream) -> io::Result<()> {
        match self {
            Self::Bytes(bytes) => client.write_all(bytes)?,
            Self::ScriptResult(result) => {
                let keys: usize = words[2].parse().map_err(io::Error::other)?;
                let id = &words[3 + keys];
                write!(client, "*2\r\n${}\r\n{id}\r\n", id.len())?;
                client.write_all(result)?;
            }
            Self::QuotedArguments => {
                let arguments = words[1..].join("' '").replace(['\r', '\n'], " ");
                let command = &words[0];
                let repeated = format!("with args beginning with: '{arguments}' ");
                write!(client, "-ERR unknown command '{command}', {repeated}\r\n")?;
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

struct Shared {
    target: SocketAddr,
    answers: Mutex<HashMap<String, FakeReply>>,
    is_closed: AtomicBool,
}

impl FakeServer {
    /// Starts a server that forwards everything.
    pub fn start(server: &Server) -> Result<Self, ServerError> {
        let failed = |error| ServerError::NotStarted(Arc::new(error));
        let listener = TcpListener::bind(("127.0.0.1", 0)).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let target = SocketAddr::from(([127, 0, 0, 1], server.port()));
        let answers = Mutex::default();
        let is_closed = AtomicBool::new(false);
        let shared = Arc::new(Shared {
            target,
            answers,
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

    /// The URL of this server.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Sets the answer to this command. An empty name sets the default for all other commands.
    pub fn set_reply(&self, command: &str, answer: FakeReply) {
        self.shared.answers().insert(command.to_owned(), answer);
    }

    /// From now on, the real server answers again.
    pub fn forward_all(&self) {
        self.shared.answers().clear();
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

impl fmt::Debug for FakeServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeServer({})", self.address)
    }
}

impl Shared {
    fn answers(&self) -> MutexGuard<'_, HashMap<String, FakeReply>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer_to(&self, command: &str) -> Option<FakeReply> {
        let answers = self.answers();
        answers.get(command).or_else(|| answers.get("")).copied()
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

    /// Forwards one command after the other, and returns its answer.
    fn forward(&self, mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut requests = BufReader::new(client);
        let mut replies = BufReader::new(server);
        loop {
            let request = read_message(&mut requests)?;
            let text = String::from_utf8_lossy(&request);
            let words: Vec<_> = match text.starts_with('*') {
                // Each word follows a line with its length.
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
            if let Some(answer) = self.answer_to(&command) {
                answer.send(&words, client)?;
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

/// After a subscription, the server sends messages at any time. From then on, everything is
/// forwarded.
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

/// Reads a RESP message, and returns all its bytes, including the line ends.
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
