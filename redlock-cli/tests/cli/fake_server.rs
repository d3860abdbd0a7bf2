//! A fake Redis server with scripted replies.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

/// Returns the reply to a command, or `None` to send nothing. The command is passed in uppercase,
/// with its arguments separated by spaces.
type Handler = fn(command: &str) -> Option<String>;

/// A server that runs until the test process exits.
pub(crate) struct FakeServer {
    port: u16,
    received: Arc<Mutex<Vec<String>>>,
}

impl FakeServer {
    pub(crate) fn start(handler: Handler) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::<Mutex<Vec<String>>>::default();
        let shared = Arc::clone(&received);
        thread::spawn(move || {
            for connection in listener.incoming() {
                let received = Arc::clone(&shared);
                thread::spawn(move || serve(connection.unwrap(), handler, &received));
            }
        });
        Self { port, received }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Returns the commands received so far that contain `needle`.
    pub(crate) fn received(&self, needle: &str) -> Vec<String> {
        let received = self.received.lock().unwrap();
        received
            .iter()
            .filter(|command| command.contains(needle))
            .cloned()
            .collect()
    }
}

/// Serves a connection until it closes.
fn serve(mut connection: TcpStream, handler: Handler, received: &Mutex<Vec<String>>) {
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = connection.read(&mut buffer) {
        text += &String::from_utf8_lossy(&buffer[..length]);
        while let Some((command, rest)) = parse_command(&text) {
            text = rest;
            received.lock().unwrap().push(command.clone());
            if let Some(reply) = handler(&command)
                && connection.write_all(reply.as_bytes()).is_err()
            {
                return;
            }
        }
    }
}

/// Returns the first command and the rest of the text, or `None` if the command is incomplete.
fn parse_command(text: &str) -> Option<(String, String)> {
    let (count, mut rest) = text.strip_prefix('*')?.split_once("\r\n")?;
    let mut words = Vec::new();
    for _ in 0..count.parse::<usize>().unwrap() {
        let (length, after) = rest.strip_prefix('$')?.split_once("\r\n")?;
        let length: usize = length.parse().unwrap();
        words.push(after.get(..length)?.to_uppercase());
        rest = after.get(length + 2..)?;
    }
    Some((words.join(" "), rest.to_owned()))
}
