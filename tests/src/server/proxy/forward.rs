//! The proxy's threads: one that accepts connections, and two per connection that forward data.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use super::{
    flow::Direction,
    state::{ForwardStep, ProxyState},
};

/// Accepts connections until the proxy is told to refuse them.
pub(super) fn accept(listener: &TcpListener, state: &Arc<ProxyState>) {
    for client in listener.incoming() {
        if state.is_closed() {
            // Closing the socket is not enough: a child that another thread has just forked holds a
            // copy of it until it calls `exec`.
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Both);
            return;
        }
        match client {
            Ok(client) => {
                // If the server is unreachable, this closes the connection.
                let _ = connect(client, state);
            }
            // The process may have run out of file descriptors, for example.
            Err(_) => thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn connect(client: TcpStream, state: &Arc<ProxyState>) -> std::io::Result<()> {
    let server = TcpStream::connect_timeout(&state.target(), CONNECT_TIMEOUT)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ends = [
        (client.try_clone()?, server.try_clone()?),
        (server.try_clone()?, client.try_clone()?),
    ];
    let id = state.add_connection(client, server);
    let threads = [Direction::Requests, Direction::Replies]
        .into_iter()
        .zip(ends)
        .map(|(direction, (from, to))| {
            let state = Arc::clone(state);
            thread::spawn(move || {
                forward(&state, id, direction, from, to);
                state.thread_ended(id);
            })
        });
    let threads: Vec<_> = threads.collect();
    state.keep_threads(threads);
    Ok(())
}

/// Forwards bytes in one direction until the connection closes.
fn forward(
    state: &ProxyState,
    id: u64,
    direction: Direction,
    mut from: TcpStream,
    mut to: TcpStream,
) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let mut bytes = &buffer[..count];
        let mut since = Instant::now();
        state.arrived(id, direction, bytes);
        while !bytes.is_empty() {
            match state.next_step(id, direction, bytes.len(), since) {
                ForwardStep::Pass { count, cut } => {
                    if to.write_all(&bytes[..count]).is_err() {
                        return;
                    }
                    state.passed(direction, count);
                    if cut {
                        state.cut_one(id);
                        return;
                    }
                    bytes = &bytes[count..];
                    since = Instant::now();
                }
                ForwardStep::Lost => bytes = &[],
                ForwardStep::Closed => return,
            }
        }
    }
    // Propagate the EOF to the other side.
    let _ = to.shutdown(Shutdown::Write);
}

/// Long enough to reach a local server on a loaded machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
