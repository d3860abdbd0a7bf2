//! Delays, drops and duplicates the messages on one link: [`Transport`].

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, future::BoxFuture};
use redlock_core::{Delivery, FailureKind, LockNode, Moment, NodeError, Resource};

use super::{SimRuntime, mutex::lock, network::Network, service::Service};
use crate::{memory::MemoryNode, notifications::SinkHandle};

/// Carries the messages between one client and one node.
pub(super) struct Transport {
    pub(super) sim: SimRuntime,
    pub(super) node: MemoryNode,
    service: Arc<Mutex<Service>>,
    network: Arc<Mutex<Network>>,
    /// When the last message of each kind arrives, for each connection.
    connections: Mutex<Vec<[Moment; 3]>>,
    pub(super) partitioned: AtomicBool,
    /// Added to the latency of each message.
    pub(super) extra_latency: Mutex<Duration>,
}

/// Messages of one kind keep their order on a connection.
#[derive(Clone, Copy)]
pub(super) enum MessageKind {
    Request = 0,
    Reply = 1,
    Notification = 2,
}

/// The function that calls the node when a request arrives.
pub(super) type Call<A, T> = fn(MemoryNode, A) -> BoxFuture<'static, Result<T, NodeError>>;

type ReplySender<T> = oneshot::Sender<Result<T, NodeError>>;

impl Transport {
    pub(super) fn new(
        sim: &SimRuntime,
        node: &MemoryNode,
        service: &Arc<Mutex<Service>>,
        network: &Arc<Mutex<Network>>,
    ) -> Self {
        Self {
            sim: sim.clone(),
            node: node.clone(),
            service: Arc::clone(service),
            network: Arc::clone(network),
            connections: Mutex::default(),
            partitioned: AtomicBool::new(false),
            extra_latency: Mutex::default(),
        }
    }

    /// Sends a request to the node and delivers the response to `reply`, unless the network drops
    /// either message.
    pub(super) fn send<A, T>(
        self: &Arc<Self>,
        name: &'static str,
        arguments: A,
        call: Call<A, T>,
        reply: ReplySender<T>,
    ) where
        A: Clone + fmt::Debug + Send + 'static,
        T: fmt::Debug + Send + 'static,
    {
        let network = self.network();
        let random = self.sim.random();
        self.sim.log_unhashed(format_args!(
            "  to {}: {name} {arguments:?}",
            self.node.label()
        ));
        if self.is_partitioned() {
            return drop(reply);
        }
        if !self.node.is_reachable() && random.chance(0.5) {
            let error = self.node.error(FailureKind::Unreachable);
            return self.fail(reply, error.with_delivery(Delivery::NotSent));
        }
        let connection = self.connection();
        if random.chance(network.drop_request) {
            return self.drop_message(reply);
        }
        if random.chance(network.duplicate) {
            let another = usize::from(network.connections > 1 && random.chance(0.5));
            let arrival = self.arrival(connection + another, MessageKind::Request);
            let node = self.node.clone();
            let arguments = arguments.clone();
            // The node executes the duplicate even if it hangs at first. The reply is not
            // needed.
            self.execute(arrival, move || drop(call(node, arguments).now_or_never()));
        }
        let reply = if random.chance(network.close_early) {
            self.fail(reply, self.node.error(FailureKind::Closed));
            None
        } else {
            Some(reply)
        };
        let arrival = self.arrival(connection, MessageKind::Request);
        let link = Arc::clone(self);
        self.execute(arrival, move || {
            link.sim.log_unhashed(format_args!(
                "  {} received {name} {arguments:?}",
                link.node.label()
            ));
            let mut response = call(link.node.clone(), arguments);
            match (&mut response).now_or_never() {
                Some(result) => link.respond(connection, result, reply),
                None => {
                    // The node is hung.
                    let waiting = Arc::clone(&link);
                    let task = async move { waiting.respond(connection, response.await, reply) };
                    // Spawning only fails after shutdown, when the response no longer matters.
                    let _ = link.sim.spawn(task);
                }
            }
        });
    }

    /// Runs `request` once it has arrived and the node has finished all earlier requests.
    fn execute(self: &Arc<Self>, arrival: Moment, request: impl FnOnce() + Send + 'static) {
        let link = Arc::clone(self);
        self.sim.at(arrival, move || {
            let now = link.sim.now();
            let done = lock(&link.service).accept(now);
            if done == now {
                request();
            } else {
                link.sim.at(done, request);
            }
        });
    }

    /// Sends the node's response back to the caller.
    fn respond<T: fmt::Debug + Send + 'static>(
        &self,
        connection: usize,
        result: Result<T, NodeError>,
        reply: Option<ReplySender<T>>,
    ) {
        self.sim.log_unhashed(format_args!(
            "  {} responded with {result:?}",
            self.node.label()
        ));
        let Some(reply) = reply else { return };
        if self.is_partitioned() {
            drop(reply);
        } else if self.sim.random().chance(self.network().drop_reply) {
            self.drop_message(reply);
        } else {
            // The request has already been sent, so the caller sees every error except a refusal as
            // a closed connection.
            let result = result.map_err(|error| match error.delivery() {
                Delivery::Refused => error,
                _ => self.node.error(FailureKind::Closed),
            });
            let arrival = self.arrival(connection, MessageKind::Reply);
            // The caller may have given up.
            self.sim.at(arrival, move || drop(reply.send(result)));
        }
    }

    /// Drops a message. Either the connection closes or the caller never gets a response.
    fn drop_message<T: Send + 'static>(&self, reply: ReplySender<T>) {
        if self.sim.random().chance(self.network().blackhole) {
            drop(reply);
        } else {
            self.fail(reply, self.node.error(FailureKind::Closed));
        }
    }

    /// Returns an error to the caller, possibly before its request reaches the node.
    fn fail<T: Send + 'static>(&self, reply: ReplySender<T>, error: NodeError) {
        let max_delay = self.network().max_latency / 4;
        let after = self.sim.random().between(Duration::ZERO, max_delay);
        self.sim.at(self.sim.now().saturating_add(after), move || {
            drop(reply.send(Err(error)))
        });
    }

    /// Informs the node that a subscription has ended. This message is never lost, because a closed
    /// connection ends its subscriptions too.
    pub(super) fn unsubscribe(&self, resource: Resource, subscriber: SinkHandle) {
        let arrival = self.arrival(self.connection(), MessageKind::Request);
        let node = self.node.clone();
        self.sim
            .at(arrival, move || node.unsubscribe(&resource, &subscriber));
    }

    /// Returns the index of a random connection.
    pub(super) fn connection(&self) -> usize {
        let connections = self.network().connections as u64;
        self.sim.random().below(connections) as usize
    }

    /// The arrival time of a message that is sent now. Messages of one kind arrive in order on each
    /// connection.
    pub(super) fn arrival(&self, connection: usize, kind: MessageKind) -> Moment {
        let network = self.network();
        let random = self.sim.random();
        let latency = if random.chance(network.spikes) {
            random.between(network.max_latency, network.max_spike)
        } else {
            random.between(network.min_latency, network.max_latency)
        };
        let latency = latency + *lock(&self.extra_latency);
        let mut connections = lock(&self.connections);
        if connections.len() <= connection {
            connections.resize(connection + 1, [Moment::ORIGIN; 3]);
        }
        let last = &mut connections[connection][kind as usize];
        let arrival = self
            .sim
            .now()
            .saturating_add(latency)
            .max(last.saturating_add(NANOSECOND));
        *last = arrival;
        arrival
    }

    pub(super) fn network(&self) -> Network {
        *lock(&self.network)
    }

    pub(super) fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::Relaxed)
    }
}

const NANOSECOND: Duration = Duration::from_nanos(1);
