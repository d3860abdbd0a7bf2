//! A TCP relay that counts connections and round trips.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

/// Forwards connections to a server until the process exits.
pub(crate) struct Relay {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

/// The traffic through a [`Relay`], summed over its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) connections: usize,
    /// How often a client started sending on a connection that had no request outstanding.
    pub(crate) round_trips: usize,
}

#[derive(Default)]
struct State {
    counts: Counts,
    trigger: Option<Trigger>,
}

struct Trigger {
    text: &'static str,
    action: Box<dyn FnOnce() + Send>,
}

impl Relay {
    /// Starts a relay for the server at `url`, which listens on the loopback port `port`.
    pub(crate) fn start(url: &str, port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let own_port = listener.local_addr()?.port();
        let relay = Self {
            url: url.replace(&format!(":{port}"), &format!(":{own_port}")),
            state: Arc::default(),
        };
        let state = Arc::clone(&relay.state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // On failure, the client sees its connection close and reports that.
                let _ = connect(client, port, Arc::clone(&state));
            }
        });
        Ok(relay)
    }

    /// Runs `action` once, before forwarding the next request that contains `text`.
    pub(crate) fn before(&self, text: &'static str, action: impl FnOnce() + Send + 'static) {
        let action = Box::new(action);
        locked(&self.state).trigger = Some(Trigger { text, action });
    }

    /// Waits for background requests to stop, then returns the counts and resets them.
    pub(crate) async fn take_counts(&self) -> Counts {
        loop {
            let before = locked(&self.state).counts;
            tokio::time::sleep(QUIET_PERIOD).await;
            let counts = &mut locked(&self.state).counts;
            if *counts == before {
                return std::mem::take(counts);
            }
        }
    }
}

fn connect(client: TcpStream, port: u16, state: Arc<Mutex<State>>) -> io::Result<()> {
    locked(&state).counts.connections += 1;
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    let is_waiting = Arc::new(AtomicBool::new(false));
    let on_reply = {
        let is_waiting = Arc::clone(&is_waiting);
        move |_: &[u8]| is_waiting.store(false, Ordering::SeqCst)
    };
    let on_request = move |bytes: &[u8]| {
        let mut state = locked(&state);
        state.counts.round_trips += usize::from(!is_waiting.swap(true, Ordering::SeqCst));
        let matches = |trigger: &mut Trigger| String::from_utf8_lossy(bytes).contains(trigger.text);
        if let Some(trigger) = state.trigger.take_if(matches) {
            (trigger.action)();
        }
    };
    forward(server.try_clone()?, client.try_clone()?, on_reply)?;
    forward(client, server, on_request)
}

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    inspect: impl Fn(&[u8]) + Send + 'static,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            inspect(&buffer[..length]);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

const QUIET_PERIOD: Duration = Duration::from_millis(300);
