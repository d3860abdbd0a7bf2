use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};

use super::inner::locked;
use crate::{
    Capability, ConfigError, Delivery, FailureKind, IntoName, LockNode, NodeError, Resource,
    ServerId, Ttl,
};

/// Settings that all clients of some servers must share.
///
/// Two clients exclude each other only if each majority of one has a server in common with each majority of the other.
/// If one client uses three servers and another one uses five, both can hold a lock, and neither notices.
///
/// With a shared configuration, the first client stores its settings on each node. A client with
/// different settings gets no votes from these nodes, and [observers](crate::Observer::node_failed)
/// see why.
///
/// The clients compare the **number** of nodes, the [longest TTL](Self::max_ttl), and the
/// [names of the servers](Self::servers). They cannot compare addresses, because each client may use its own.
///
/// ```
/// use std::time::Duration;
///
/// use redlock_core::SharedConfig;
///
/// let config = SharedConfig::named("jobs")
///     .servers("eu-1 eu-2 eu-3")
///     .max_ttl(Duration::from_secs(60));
/// ```
#[derive(Clone, Debug)]
#[must_use = "it has no effect until it is given to a builder"]
pub struct SharedConfig {
    name: Result<Resource, ConfigError>,
    servers: Option<Arc<str>>,
    pub(super) max_ttl: Option<Duration>,
}

impl SharedConfig {
    /// Creates a configuration with this name. Only clients that use the same name compare their
    /// settings.
    pub fn named(name: impl IntoName<Resource>) -> Self {
        Self { name: name.into_name(), servers: None, max_ttl: None }
    }

    /// Text that identifies the set of servers, in any format. It must be the same for all clients.
    /// Change it whenever you change the list of servers.
    pub fn servers(mut self, servers: impl Into<Arc<str>>) -> Self {
        self.servers = Some(servers.into());
        self
    }

    /// The longest time that a client may let nodes keep a lock: its TTL and [grace](super::RedlockBuilder::grace).
    ///
    /// A [quarantine](crate::RestartPolicy) of this length is then long enough for all clients.
    pub const fn max_ttl(mut self, max_ttl: Duration) -> Self {
        self.max_ttl = Some(max_ttl);
        self
    }
}

/// Compares the shared configuration with each server that a node connects to.
#[derive(Debug)]
pub(super) struct SharedConfigCheck {
    name: Resource,
    config: String,
    /// For each node, the server that last passed the check. `None` if none has passed yet, and
    /// `Some(None)` if the server has no ID.
    checked: Vec<Mutex<Option<Option<ServerId>>>>,
}

impl SharedConfigCheck {
    pub(super) fn new(
        config: SharedConfig,
        nodes: &[Arc<dyn LockNode>],
    ) -> Result<Self, ConfigError> {
        let mut text = format!("redlocks={PROTOCOL} nodes={}", nodes.len());
        if let Some(max_ttl) = config.max_ttl {
            text += &format!(" max_ttl={}ms", Ttl::new(max_ttl)?.as_millis());
        }
        if let Some(servers) = &config.servers {
            text += &format!(" servers={servers:?}");
        }
        if let Some(node) = nodes.iter().find(|node| !node.supports(Capability::SharedConfig)) {
            let problem = format!("{} does not support a shared configuration", node.label());
            return Err(ConfigError::new(problem));
        }
        let checked = nodes.iter().map(|_| Mutex::default()).collect();
        Ok(Self { name: config.name?, config: text, checked })
    }

    /// Checks a node, unless it has been checked since it connected to this server.
    pub(super) fn check<'a>(
        &'a self,
        index: usize,
        node: &'a dyn LockNode,
    ) -> Option<BoxFuture<'a, Result<(), NodeError>>> {
        let checked = &self.checked[index];
        let server = node.server_id();
        let check = async move {
            self.compare(node).await?;
            // If the node reconnected during the check, either server may have answered, so do
            // not cache the result.
            if node.server_id() == server {
                *locked(checked) = Some(server);
            }
            Ok(())
        };
        (*locked(checked) != Some(server)).then(|| check.boxed())
    }

    async fn compare(&self, node: &dyn LockNode) -> Result<(), NodeError> {
        // Errors count as `NotSent`, because the lock request is only sent after this check.
        let stored = node.shared_config(&self.name, &self.config).await;
        let stored = stored.map_err(|error| error.with_delivery(Delivery::NotSent))?;
        if stored == self.config {
            return Ok(());
        }
        // Control characters could change what a terminal or a log shows.
        let printable = |character: char| if character.is_control() { ' ' } else { character };
        let stored: String = stored.chars().take(MAX_SHOWN).map(printable).collect();
        let (name, own) = (&self.name, &self.config);
        let mismatch =
            format!("the shared configuration {name:?} is [{stored}], but this client has [{own}]");
        Err(NodeError::new(node.label(), FailureKind::Rejected)
            .with_delivery(Delivery::NotSent)
            .with_source(mismatch))
    }
}

/// The version of the key format and voting protocol. Clients with different versions do not
/// exclude each other.
const PROTOCOL: u32 = 1;

/// How many characters of the stored text an error shows. Any program may have written it.
const MAX_SHOWN: usize = 512;
