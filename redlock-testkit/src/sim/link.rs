use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures::{FutureExt, channel::oneshot, future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Cursor, Delivery, FailureKind, KeyState, LockNode, LockPage, Moment, NodeError, NodeInfo,
    Notification, Reply, Request, Resource, ResourceSet, Ticket, Token,
};

use super::{
    Network, SimRuntime,
    subscription::{SimSubscription, SimSubscriptions},
};
use crate::{MemoryNode, notifications::SinkHandle};

/// One client's view of a node through the simulated network. Created by
/// [`SimCluster::links`](super::SimCluster::links).
///
/// Clones use the same connections.
#[derive(Clone)]
pub struct SimLink(Arc<LinkState>);

pub(super) struct LinkState {
    pub(super) sim: SimRuntime,
    node: MemoryNode,
    network: Arc<Mutex<Network>>,
    /// When the last message of each kind arrives, for each connection.
    connections: Mutex<Vec<[Moment; 3]>>,
    pub(super) subscriptions: SimSubscriptions,
    cut: AtomicBool,
    /// Added to the latency of each message.
    distance: Mutex<Duration>,
}

/// Messages of one kind keep their order on a connection.
#[derive(Clone, Copy)]
pub(super) enum MessageKind {
    Request = 0,
    Reply = 1,
    Notification = 2,
}

/// The function that calls the node when a request arrives.
type Call<A, T> = fn(MemoryNode, A) -> BoxFuture<'static, Result<T, NodeError>>;

type ReplySender<T> = oneshot::Sender<Result<T, NodeError>>;

impl SimLink {
    pub(super) fn new(sim: &SimRuntime, node: &MemoryNode, network: &Arc<Mutex<Network>>) -> Self {
        Self(Arc::new(LinkState {
            sim: sim.clone(),
            node: node.clone(),
            network: Arc::clone(network),
            connections: Mutex::default(),
            subscriptions: SimSubscriptions::default(),
            cut: AtomicBool::new(false),
            distance: Mutex::default(),
        }))
    }

    /// From now on, each message on this link takes this much longer, in both directions.
    pub fn distance(&self, distance: Duration) {
        *self
            .0
            .distance
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = distance;
    }

    /// Cuts the link, so that messages are lost in both directions. Those that were sent before
    /// still arrive.
    pub fn cut(&self) {
        self.0.cut.store(true, Ordering::Relaxed);
    }

    /// Restores a link that was cut.
    pub fn mend(&self) {
        self.0.cut.store(false, Ordering::Relaxed);
    }

    /// Closes the connection for notifications: all streams of this link end, and the node is
    /// informed.
    pub fn end_streams(&self) {
        self.0.subscriptions.close_all();
    }

    /// Sends a request. It arrives even if this future is dropped.
    async fn send<A, T>(
        &self,
        name: &'static str,
        arguments: A,
        call: Call<A, T>,
    ) -> Result<T, NodeError>
    where
        A: Clone + fmt::Debug + Send + 'static,
        T: fmt::Debug + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        self.0.send(name, arguments, call, reply);
        match answer.await {
            Ok(result) => result,
            // The network dropped the message, so the call hangs until its caller times out.
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }
}

// A new method of the trait must be added here, or it would bypass the network.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl LockNode for SimLink {
    fn label(&self) -> &str {
        self.0.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let call = |node: MemoryNode, request| async move { node.call(&request).await }.boxed();
        self.send("call", request.clone(), call).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        let call = |node: MemoryNode, name| async move { node.inspect(&name).await }.boxed();
        self.send("inspect", resource.clone(), call).await
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        None
    }

    fn info(&self) -> NodeInfo {
        self.0.node.info()
    }

    async fn subscribe(
        &self,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let call = |node: MemoryNode, (name, subscriber): (Resource, SinkHandle)| {
            async move { node.add_subscriber(&name, subscriber).await }.boxed()
        };
        // If this future is dropped, so is the stream, which ends the subscription.
        let stream = SimSubscription::open(&self.0, resource);
        self.send("subscribe", (resource.clone(), stream.handle()), call)
            .await?;
        Ok(Box::pin(stream))
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        let call = |node: MemoryNode, (names, ticket)| {
            async move { node.leave_queue(&names, ticket).await }.boxed()
        };
        self.send("leave_queue", (resources.clone(), ticket), call)
            .await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        let call = |node: MemoryNode, name| async move { node.queue_length(&name).await }.boxed();
        self.send("queue_length", resource.clone(), call).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        let call = |node: MemoryNode, (prefix, from): (String, Option<Cursor>)| {
            async move { node.list(&prefix, from.as_ref()).await }.boxed()
        };
        self.send("list", (prefix.to_owned(), from.cloned()), call)
            .await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        let call = |node: MemoryNode, name| async move { node.reset(&name).await }.boxed();
        self.send("reset", resource.clone(), call).await
    }
}

impl LinkState {
    fn send<A, T>(
        self: &Arc<Self>,
        name: &'static str,
        arguments: A,
        call: Call<A, T>,
        reply: ReplySender<T>,
    ) where
        A: Clone + fmt::Debug + Send + 'static,
        T: fmt::Debug + Send + 'static,
    {
        let (network, random) = (self.network(), self.sim.random());
        self.sim.remark(format_args!(
            "  to {}: {name} {arguments:?}",
            self.node.label()
        ));
        if self.is_cut() {
            return drop(reply);
        }
        if !self.node.is_reachable() && random.chance(0.5) {
            let error = self.node.error(FailureKind::Unreachable);
            return self.fail(reply, error.with_delivery(Delivery::NotSent));
        }
        let connection = self.connection();
        if random.chance(network.lose_request) {
            return self.lose(reply);
        }
        if random.chance(network.duplicate) {
            let another = usize::from(network.connections > 1 && random.chance(0.5));
            let arrival = self.arrival(connection + another, MessageKind::Request);
            let (node, arguments) = (self.node.clone(), arguments.clone());
            // The node carries out the duplicate even if it hangs at first. The reply is not
            // needed.
            self.sim
                .at(arrival, move || drop(call(node, arguments).now_or_never()));
        }
        let reply = if random.chance(network.close_early) {
            self.fail(reply, self.node.error(FailureKind::Closed));
            None
        } else {
            Some(reply)
        };
        let arrival = self.arrival(connection, MessageKind::Request);
        let link = Arc::clone(self);
        self.sim.at(arrival, move || {
            link.sim.remark(format_args!(
                "  {} received {name} {arguments:?}",
                link.node.label()
            ));
            let mut answer = call(link.node.clone(), arguments);
            match (&mut answer).now_or_never() {
                Some(result) => link.answer(connection, result, reply),
                None => {
                    // The node hangs.
                    let waiting = Arc::clone(&link);
                    let task = async move { waiting.answer(connection, answer.await, reply) };
                    // Spawning only fails after the simulation has ended, when the answer no longer
                    // matters.
                    let _ = link.sim.spawn(task);
                }
            }
        });
    }

    /// Sends the node's answer back to the caller.
    fn answer<T: fmt::Debug + Send + 'static>(
        &self,
        connection: usize,
        result: Result<T, NodeError>,
        reply: Option<ReplySender<T>>,
    ) {
        self.sim
            .remark(format_args!("  {} answered {result:?}", self.node.label()));
        let Some(reply) = reply else { return };
        if self.is_cut() {
            drop(reply);
        } else if self.sim.random().chance(self.network().lose_reply) {
            self.lose(reply);
        } else {
            // The request has already been sent, so the caller sees every error except a refusal as
            // a closed connection.
            let result = result.map_err(|error| match error.delivery() {
                Delivery::Refused => error,
                Delivery::NotSent | Delivery::Unknown => self.node.error(FailureKind::Closed),
            });
            let arrival = self.arrival(connection, MessageKind::Reply);
            // The caller may have given up.
            self.sim.at(arrival, move || drop(reply.send(result)));
        }
    }

    /// A message is lost. Either the connection closes, or the caller never gets an answer.
    fn lose<T: Send + 'static>(&self, reply: ReplySender<T>) {
        if self.sim.random().chance(self.network().silence) {
            drop(reply);
        } else {
            self.fail(reply, self.node.error(FailureKind::Closed));
        }
    }

    /// The caller gets an error, possibly before its request arrives.
    fn fail<T: Send + 'static>(&self, reply: ReplySender<T>, error: NodeError) {
        let longest = self.network().longest_latency / 4;
        let after = self.sim.random().between(Duration::ZERO, longest);
        self.sim.at(self.sim.now().after(after), move || {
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

    /// The index of a random connection.
    pub(super) fn connection(&self) -> usize {
        let connections = u64::try_from(self.network().connections).unwrap_or(1);
        usize::try_from(self.sim.random().below(connections)).unwrap_or(0)
    }

    /// The arrival time of a message that is sent now. Messages of one kind arrive in order on each
    /// connection.
    pub(super) fn arrival(&self, connection: usize, kind: MessageKind) -> Moment {
        let (network, random) = (self.network(), self.sim.random());
        let latency = if random.chance(network.spikes) {
            random.between(network.longest_latency, network.longest_spike)
        } else {
            random.between(network.shortest_latency, network.longest_latency)
        };
        let latency = latency + *self.distance.lock().unwrap_or_else(PoisonError::into_inner);
        let mut connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if connections.len() <= connection {
            connections.resize(connection + 1, [Moment::ORIGIN; 3]);
        }
        let last = &mut connections[connection][kind as usize];
        let arrival = self.sim.now().after(latency).max(last.after(NANOSECOND));
        *last = arrival;
        arrival
    }

    pub(super) fn network(&self) -> Network {
        *self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for SimLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimLink").field(&self.0.node).finish()
    }
}

const NANOSECOND: Duration = Duration::from_nanos(1);
