//! A minimal pub/sub server, for reply timings that are hard to reproduce with real Redis.

use std::{
    collections::HashSet,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

/// Starts a server that rejects subscriptions to channels whose name contains `forbidden`. After
/// each rejection, it waits for `delay` before replying to the next `PING`.
pub(crate) fn start(forbidden: &'static str, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || serve(stream.unwrap(), forbidden, delay));
        }
    });
    address
}

/// Serves commands until the client disconnects.
fn serve(mut stream: TcpStream, forbidden: &str, delay: Duration) {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let mut channels = HashSet::new();
    let mut rejected = false;
    while let Some(args) = read_command(&mut reader) {
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let reply = match args[..] {
            ["PING"] => {
                if rejected {
                    thread::sleep(delay);
                    rejected = false;
                }
                match channels.is_empty() {
                    true => "+PONG\r\n".to_owned(),
                    false => format!("*2\r\n{}{}", bulk("pong"), bulk("")),
                }
            }
            ["SUBSCRIBE", ref names @ ..] if names.iter().any(|name| name.contains(forbidden)) => {
                rejected = true;
                "-NOPERM forbidden channel\r\n".to_owned()
            }
            [verb @ ("SUBSCRIBE" | "UNSUBSCRIBE"), ref names @ ..] => {
                let verb = verb.to_lowercase();
                let replies = names.iter().map(|name| {
                    match &*verb {
                        "subscribe" => drop(channels.insert((*name).to_owned())),
                        _ => drop(channels.remove(*name)),
                    }
                    format!("*3\r\n{}{}:{}\r\n", bulk(&verb), bulk(name), channels.len())
                });
                replies.collect()
            }
            _ => "-ERR unknown command\r\n".to_owned(),
        };
        if stream.write_all(reply.as_bytes()).is_err() {
            return;
        }
    }
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Reads the next command's name and arguments.
fn read_command(reader: &mut impl BufRead) -> Option<Vec<String>> {
    let count = read_length(reader, '*')?;
    (0..count)
        .map(|_| {
            let length = read_length(reader, '$')?;
            let mut text = vec![0; length + 2];
            reader.read_exact(&mut text).ok()?;
            text.truncate(length);
            String::from_utf8(text).ok()
        })
        .collect()
}

fn read_length(reader: &mut impl BufRead, prefix: char) -> Option<usize> {
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    line.trim_end().strip_prefix(prefix)?.parse().ok()
}
