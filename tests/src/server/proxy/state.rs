//! State shared between the test and the proxy's threads.

use std::{
    collections::BTreeMap,
    net::{Shutdown, SocketAddr, TcpStream},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::flow::{Direction, Flow, Traffic};

pub(super) struct ProxyState {
    state: Mutex<Inner>,
    changed: Condvar,
}

struct Inner {
    target: SocketAddr,
    /// The default flow in each direction.
    flows: [Flow; 2],
    armed: Option<ArmedFlow>,
    traffic: Traffic,
    connections: BTreeMap<u64, ConnectionPair>,
    threads: Vec<JoinHandle<()>>,
    closed: bool,
}

/// A flow that takes effect when a request containing `bytes` arrives.
struct ArmedFlow {
    bytes: Vec<u8>,
    direction: Direction,
    flow: Flow,
}

/// The client and server sides of a proxied connection.
struct ConnectionPair {
    client: TcpStream,
    server: TcpStream,
    /// The number of forwarding threads still running.
    threads: u8,
    /// The flow in each direction, if a request on this connection has triggered an override.
    flow_overrides: [Option<Flow>; 2],
    /// Whether bytes have been dropped in each direction.
    has_lost: [bool; 2],
    /// Whether requests on this connection are held back.
    frozen: bool,
}

/// What a forwarding thread should do with the bytes it has read.
pub(super) enum ForwardStep {
    /// Forward `count` bytes, then close the connection if `cut` is set.
    Pass {
        count: usize,
        cut: bool,
    },
    Lost,
    /// The connection was closed.
    Closed,
}

impl ConnectionPair {
    /// Closes both connections, which also wakes threads that read from them.
    fn cut(&self) {
        let _ = self.client.shutdown(Shutdown::Both);
        let _ = self.server.shutdown(Shutdown::Both);
    }
}

impl Inner {
    /// Returns the connection's flow override, or the default flow if it has none.
    fn flow_mut(&mut self, id: u64, direction: Direction) -> &mut Flow {
        let pair = self.connections.get_mut(&id);
        let own = pair.and_then(|pair| pair.flow_overrides[direction as usize].as_mut());
        own.unwrap_or(&mut self.flows[direction as usize])
    }

    fn set(&mut self, direction: Direction, flow: Flow) {
        self.flows[direction as usize] = flow;
        for pair in self.connections.values_mut() {
            pair.flow_overrides[direction as usize] = None;
        }
        if flow == Flow::Drop {
            return;
        }
        self.connections.retain(|_, pair| {
            let should_close = pair.has_lost[direction as usize];
            if should_close {
                pair.cut();
            }
            !should_close
        });
    }
}

impl ProxyState {
    pub(super) fn new(target: SocketAddr) -> Self {
        let state = Inner {
            target,
            flows: [Flow::Pass; 2],
            armed: None,
            traffic: Traffic::default(),
            connections: BTreeMap::new(),
            threads: Vec::new(),
            closed: false,
        };
        Self {
            state: Mutex::new(state),
            changed: Condvar::new(),
        }
    }

    // Called by the test.

    pub(super) fn set(&self, direction: Direction, flow: Flow) {
        self.change(|state| state.set(direction, flow));
    }

    pub(super) fn arm(&self, bytes: Vec<u8>, direction: Direction, flow: Flow) {
        self.change(|state| {
            state.armed = Some(ArmedFlow {
                bytes,
                direction,
                flow,
            })
        });
    }

    pub(super) fn is_armed(&self) -> bool {
        self.state().armed.is_some()
    }

    pub(super) fn heal(&self) {
        self.change(|state| {
            state.armed = None;
            state.set(Direction::Requests, Flow::Pass);
            state.set(Direction::Replies, Flow::Pass);
            state
                .connections
                .values_mut()
                .for_each(|pair| pair.frozen = false);
        });
    }

    pub(super) fn cut(&self) {
        self.change(|state| {
            state.connections.values().for_each(ConnectionPair::cut);
            state.connections.clear();
        });
    }

    pub(super) fn freeze(&self) {
        self.change(|state| {
            state
                .connections
                .values_mut()
                .for_each(|pair| pair.frozen = true)
        });
    }

    pub(super) fn strand(&self) {
        self.freeze();
        self.change(|state| {
            for pair in state.connections.values() {
                let _ = pair.client.shutdown(Shutdown::Both);
            }
        });
    }

    pub(super) fn redirect_to(&self, target: SocketAddr) {
        self.change(|state| state.target = target);
    }

    pub(super) fn target(&self) -> SocketAddr {
        self.state().target
    }

    pub(super) fn deliver(&self) {
        self.change(|state| {
            state
                .connections
                .values_mut()
                .for_each(|pair| pair.frozen = false);
        });
    }

    pub(super) fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    pub(super) fn wait_until(&self, done: &mut dyn FnMut(&Traffic) -> bool) -> Option<Traffic> {
        let state = self.state();
        let (state, result) = self
            .changed
            .wait_timeout_while(state, TIMEOUT, |state| !done(&state.traffic))
            .unwrap_or_else(PoisonError::into_inner);
        (!result.timed_out()).then_some(state.traffic)
    }

    /// Closes all connections and joins their threads.
    pub(super) fn end(&self) {
        self.cut();
        let threads = std::mem::take(&mut self.state().threads);
        for thread in threads {
            let _ = thread.join();
        }
    }

    // Called by the listener thread.

    pub(super) fn close(&self, closed: bool) {
        self.change(|state| state.closed = closed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().closed
    }

    pub(super) fn add_connection(&self, client: TcpStream, server: TcpStream) -> u64 {
        let mut id = 0;
        self.change(|state| {
            id = state.traffic.connections;
            state.traffic.connections += 1;
            let has_lost = [false; 2];
            let pair = ConnectionPair {
                client,
                server,
                threads: 2,
                flow_overrides: [None; 2],
                has_lost,
                frozen: false,
            };
            state.connections.insert(id, pair);
        });
        id
    }

    pub(super) fn keep_threads(&self, threads: Vec<JoinHandle<()>>) {
        self.change(|state| {
            state.threads.retain(|thread| !thread.is_finished());
            state.threads.extend(threads);
        });
    }

    // Called by the forwarding threads.

    pub(super) fn arrived(&self, id: u64, direction: Direction, bytes: &[u8]) {
        self.change(|state| {
            let count = state.traffic.count_mut(direction);
            count.arrived += bytes.len() as u64;
            count.reads += 1;
            let is_trigger = |armed: &mut ArmedFlow| {
                let length = armed.bytes.len().max(1);
                bytes.windows(length).any(|window| window == armed.bytes)
            };
            if direction == Direction::Requests
                && let Some(pair) = state.connections.get_mut(&id)
                && let Some(armed) = state.armed.take_if(is_trigger)
            {
                pair.flow_overrides[armed.direction as usize] = Some(armed.flow);
            }
        });
    }

    pub(super) fn passed(&self, direction: Direction, count: usize) {
        self.change(|state| state.traffic.count_mut(direction).passed += count as u64);
    }

    pub(super) fn cut_one(&self, id: u64) {
        self.change(|state| {
            if let Some(pair) = state.connections.remove(&id) {
                pair.cut();
            }
        });
    }

    pub(super) fn thread_ended(&self, id: u64) {
        self.change(|state| {
            if let Some(pair) = state.connections.get_mut(&id) {
                pair.threads -= 1;
                if pair.threads == 0 {
                    state.connections.remove(&id);
                }
            }
        });
    }

    /// Blocks until it is time to handle the `count` bytes that the thread received at `since`.
    pub(super) fn next_step(
        &self,
        id: u64,
        direction: Direction,
        count: usize,
        since: Instant,
    ) -> ForwardStep {
        let mut state = self.state();
        loop {
            let Some(pair) = state.connections.get_mut(&id) else {
                return ForwardStep::Closed;
            };
            let all = ForwardStep::Pass { count, cut: false };
            let held = pair.frozen && direction == Direction::Requests;
            let flow = if held {
                Flow::Hold
            } else {
                *state.flow_mut(id, direction)
            };
            let (due, step) = match flow {
                Flow::Pass => return all,
                Flow::Hold => {
                    state = self
                        .changed
                        .wait(state)
                        .unwrap_or_else(PoisonError::into_inner);
                    continue;
                }
                Flow::Drop => {
                    if let Some(pair) = state.connections.get_mut(&id) {
                        pair.has_lost[direction as usize] = true;
                    }
                    state.traffic.count_mut(direction).lost += count as u64;
                    self.changed.notify_all();
                    return ForwardStep::Lost;
                }
                Flow::CutAfter(left) if left > count => {
                    *state.flow_mut(id, direction) = Flow::CutAfter(left - count);
                    return all;
                }
                Flow::CutAfter(left) => {
                    *state.flow_mut(id, direction) = Flow::Pass;
                    return ForwardStep::Pass {
                        count: left,
                        cut: true,
                    };
                }
                Flow::Delay(by) => (since + by.min(MAX_DELAY), all),
                Flow::Throttle(rate) => {
                    let one = ForwardStep::Pass {
                        count: 1,
                        cut: false,
                    };
                    (since + Duration::from_secs(1) / rate.get(), one)
                }
            };
            let left = due.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return step;
            }
            state = self
                .changed
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    fn change(&self, change: impl FnOnce(&mut Inner)) {
        change(&mut self.state());
        self.changed.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, Inner> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Caps delays, so that `Duration::MAX` doesn't overflow an `Instant`.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 60 * 60);
