//! A [`Connector`] whose connections delay commands, and deliver them to each server in order.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use redlock_core::{FailureKind, async_trait};
use redlock_redis::{ClientError, Command, Connection, Connector, Opened, Value};
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};

use super::{
    history::Condition,
    server::Call,
    world::{SharedWorld, Topology, range_of},
};

/// The route from a process to a server, or to a whole cluster.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) world: SharedWorld,
    pub(super) host: usize,
    pub(super) process: usize,
    pub(super) server: usize,
    /// The delay in each direction.
    pub(super) latency: Duration,
}

#[derive(Clone)]
pub(super) struct FakeConnection {
    link: Link,
    /// How many times the server had been replaced when the connection was opened.
    generation: usize,
    /// One queue for each server that the connection reaches.
    queues: Arc<[mpsc::UnboundedSender<Sent>]>,
}

struct Sent {
    call: Call,
    arrives_at: Duration,
    reply: oneshot::Sender<Result<Value, ClientError>>,
}

#[async_trait]
impl Connector<FakeConnection> for Link {
    fn label(&self) -> String {
        format!("server {}", self.server)
    }

    async fn connect(&self, _: Duration) -> Result<Opened<FakeConnection>, ClientError> {
        sleep(self.latency * 2).await;
        self.wait_for_link(self.entry_point()).await;
        let servers = {
            let mut world = self.world.lock();
            let now = world.now();
            let is_down = world.history.has(Condition::Down(self.server), now);
            if is_down && !world.topology.keeps_connections() {
                world.ledger.on_refused_connection(self.process, now);
                let reason = "connection refused";
                return Err(ClientError::not_sent(FailureKind::Unreachable, reason));
            }
            match world.topology {
                Topology::Cluster => 0..world.servers.len(),
                _ => self.server..self.server + 1,
            }
        };
        let generation = self.generation();
        let start_queue = |server| {
            let (sender, queue) = mpsc::unbounded_channel();
            tokio::spawn(self.clone().deliver(server, generation, queue));
            sender
        };
        let connection = FakeConnection {
            link: self.clone(),
            generation,
            queues: servers.map(start_queue).collect(),
        };
        let closed = self.clone().until_closed(generation).boxed();
        Ok(Opened::with_close_signal(closed, connection))
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    fn is_cluster(&self) -> bool {
        self.world.topology == Topology::Cluster
    }

    fn is_plaintext(&self) -> bool {
        !self.is_cluster()
    }
}

impl Link {
    /// Executes commands in order, even those whose caller has given up.
    async fn deliver(
        self,
        server: usize,
        generation: usize,
        mut queue: mpsc::UnboundedReceiver<Sent>,
    ) {
        while let Some(sent) = queue.recv().await {
            self.world.sleep_until(sent.arrives_at).await;
            let Some(target) = self.follow_redirections(server, &sent).await else {
                continue;
            };
            if self.generation() != generation {
                return;
            }
            let reply = self.world.lock().execute(self.process, target, &sent.call);
            let _ = sent.reply.send(reply);
        }
    }

    /// Waits until the server that has to execute the command responds, and returns it. Like a
    /// client library, this follows no redirection once the caller has given up.
    async fn follow_redirections(&self, mut server: usize, sent: &Sent) -> Option<usize> {
        let keys = &sent.call.keys;
        loop {
            self.world.wait_out(&self.obstacles(server)).await;
            if !self.is_cluster() || keys.is_empty() {
                return Some(server);
            }
            let target = self.world.lock().redirect(server, keys);
            if target == server {
                return Some(server);
            }
            server = Some(target).filter(|_| !sent.reply.is_closed())?;
        }
    }

    async fn until_closed(self, generation: usize) {
        while self.generation() == generation {
            self.world.server_ended.notified().await;
        }
        self.wait_for_link(self.server).await;
    }

    /// Counts the replacements that close connections.
    fn generation(&self) -> usize {
        if self.world.topology.keeps_connections() {
            return 0;
        }
        let replacements = &self.world.lock().history.replacements;
        let is_ours = |server: &usize| *server == self.server;
        let servers = replacements.iter().map(|replacement| replacement.server);
        servers.filter(is_ours).count()
    }

    /// Returns the server for a command without a key. A cluster client finds one that responds.
    fn entry_point(&self) -> usize {
        if !self.is_cluster() {
            return self.server;
        }
        let world = self.world.lock();
        let now = world.now();
        let responds = |server: &usize| {
            let outage = world.history.outage(self.host, *server, &(now..now));
            outage.is_none()
        };
        (0..world.servers.len()).find(responds).unwrap_or(0)
    }

    const fn obstacles(&self, server: usize) -> [Condition; 3] {
        let host = self.host;
        [
            Condition::Frozen(host),
            Condition::Cut { host, server },
            Condition::Stalled(server),
        ]
    }

    /// Waits until packets get through, which they do even if the server is stalled.
    async fn wait_for_link(&self, server: usize) {
        self.world.wait_out(&self.obstacles(server)[..2]).await;
    }
}

impl FakeConnection {
    /// Returns the server that the client library would send `command` to.
    fn route(&self, command: &Command<'_>) -> Result<usize, ClientError> {
        let Link { world, .. } = &self.link;
        match (command.server(), command.routing_key()) {
            (Some((_, port)), _) => {
                let server = world.lock().servers.iter().position(|it| it.port == port);
                server.ok_or_else(|| ClientError::closed("the master has been replaced"))
            }
            (None, key) if self.link.is_cluster() && !key.is_empty() => {
                Ok(world.lock().owners[range_of(key)])
            }
            (None, _) => Ok(self.link.entry_point()),
        }
    }
}

impl Connection for FakeConnection {
    const AT_MOST_ONCE: bool = true;

    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let Link { world, latency, .. } = &self.link;
        let server = self.route(command)?;
        let args = command.arguments().map(|arg| str::from_utf8(arg).unwrap());
        let call = Call::decode(command.name(), &args.collect::<Vec<_>>());
        world
            .lock()
            .on_command(self.link.process, server, command.name(), &call.keys);
        let (reply, replied) = oneshot::channel();
        let sent = Sent {
            call,
            arrives_at: world.now() + *latency,
            reply,
        };
        // If the connection has closed, this drops the reply's sender.
        let _ = self.queues[server - self.link.server].send(sent);
        let reply = replied.await;
        sleep(*latency).await;
        self.link.wait_for_link(server).await;
        reply.unwrap_or_else(|_| Err(ClientError::closed("connection reset")))
    }

    fn is_closed(&self) -> bool {
        let Link { world, server, .. } = &self.link;
        let obstacles = &self.link.obstacles(*server)[..2];
        self.link.generation() != self.generation
            && world
                .lock()
                .history
                .end_of(obstacles, world.now())
                .is_none()
    }
}
