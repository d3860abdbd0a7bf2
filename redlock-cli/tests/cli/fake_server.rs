//! A server with answers that a test chooses.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

/// Returns the answer to a command, or `None` for no answer. The command is in capitals, with
/// spaces between its arguments.
type AnswerFn = fn(command: &str) -> Option<String>;

/// A server that runs until the test program ends.
pub(crate) struct FakeServer {
    port: u16,
    received: Arc<Mutex<Vec<String>>>,
}

impl FakeServer {
    pub(crate) fn start(answer: AnswerFn) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::<Mutex<Vec<String>>>::default();
        let shared = Arc::clone(&received);
        thread::spawn(move || {
            for connection in listener.incoming() {
                let received = Arc::clone(&shared);
                thread::spawn(move || serve(connection.unwrap(), answer, &received));
            }
        });
        Self { port, received }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// The commands received so far that contain this text.
    pub(crate) fn received(&self, part: &str) -> Vec<String> {
        let received = self.received.lock().unwrap();
        received
            .iter()
            .filter(|command| command.contains(part))
            .cloned()
            .collect()
    }
}

/// Answers the commands of one connection until it is closed.
fn serve(mut connection: TcpStream, answer: AnswerFn, received: &Mutex<Vec<String>>) {
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = connection.read(&mut buffer) {
        text += &String::from_utf8_lossy(&buffer[..length]);
        while let Some((command, rest)) = parse_command(&text) {
            text = rest;
            received.lock().unwrap().push(command.clone());
            if let Some(answer) = answer(&command)
                && connection.write_all(answer.as_bytes()).is_err()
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
