use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use smallvec::SmallVec;

use super::{
    background::Background,
    node_stats::{FenceCache, RttEstimate},
};
use crate::{
    acquire::WaitQueues,
    events::{NodeFailed, Observer, Observers, Warning},
    held::{RenewalQueue, Settings, ValidSettings},
    node::{Capability, LockNode, NodeError, ServerId},
    recipes::ValueWatchers,
    rules::{NodeSet, Quorum, mutant::Mutant},
    runtime::{Random, RandomError, Runtime, locked},
    types::{ConfigError, Moment, NodeResponse, Owner, ResourceSet, Token, Ttl, Vote},
};

/// The state shared by all locks, guards and background jobs of one `Redlock`.
pub(crate) struct RedlockInner {
    pub(crate) nodes: Vec<Arc<dyn LockNode>>,
    pub(crate) labels: Arc<[Arc<str>]>,
    pub(crate) quorum: Quorum,
    pub(crate) settings: Settings,
    /// The checked form of `settings.lock`, which most locks use unchanged.
    pub(crate) defaults: ValidSettings,
    /// The default owner label for tokens.
    pub(crate) owner: Option<Owner>,
    /// Whether the nodes add a prefix to all names.
    pub(crate) has_key_prefix: bool,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) background: Background,
    pub(crate) renewals: Arc<RenewalQueue>,
    pub(crate) queues: Mutex<WaitQueues>,
    pub(crate) rtt: RttEstimate,
    pub(crate) fences: FenceCache,
    pub(crate) value_watchers: ValueWatchers,
    pub(crate) observers: Observers,
    /// The nodes for which `Warning::VolatileServer` has already been reported.
    pub(crate) warned_volatile: Mutex<NodeSet>,
    /// The nodes for which `Warning::EvictingServer` has already been reported.
    pub(crate) warned_evicting: Mutex<NodeSet>,
    /// The nodes for which `Warning::NoNotifications` has already been reported.
    pub(crate) warned_silent: Mutex<NodeSet>,
    /// Only set by `Mutant::TokenReused`.
    pub(crate) reused_token: OnceLock<Token>,
}

impl RedlockInner {
    pub(crate) fn now(&self) -> Moment {
        self.runtime.now()
    }

    /// A new token for an attempt.
    pub(crate) fn random_token(&self, owner: Option<&Owner>) -> Result<Token, RandomError> {
        let mut bits = [0; Token::RANDOM_BYTES];
        self.random.fill(&mut bits)?;
        let mut token = Token::from_random(bits);
        if Mutant::TokenReused.is_on() {
            token = self.reused_token.get_or_init(|| token).clone();
        }
        Ok(owner.map(|owner| token.owned_by(owner)).unwrap_or(token))
    }

    /// Random bits for jitter. If the source fails, this returns 0, and pauses are no longer
    /// random.
    pub(crate) fn random_u32(&self) -> u32 {
        let mut bits = [0; 4];
        self.random
            .fill(&mut bits)
            .map_or(0, |()| u32::from_ne_bytes(bits))
    }

    /// Checks that all nodes support what the lock needs.
    pub(crate) fn check_support(
        &self,
        resources: &ResourceSet,
        fencing: bool,
    ) -> Result<(), ConfigError> {
        let without = |capability| {
            self.nodes
                .iter()
                .find(|node| !node.info().supports(capability))
        };
        let is_multi = resources.only().is_none();
        let problem = if is_multi && let Some(node) = without(Capability::MultiLock) {
            format!(
                "{} cannot lock several resources together: the node does not support it, or it has \
                 a restart quarantine",
                node.label()
            )
        } else if is_multi && fencing {
            format!(
                "a lock on {} resources cannot have a fencing token: lock them one by one, or \
                 without fencing",
                resources.len()
            )
        } else if fencing && let Some(node) = without(Capability::Fencing) {
            format!("{} does not support fencing tokens", node.label())
        } else {
            return Ok(());
        };
        Err(ConfigError::new(problem))
    }

    /// How long nodes may take to answer a request for a lock with this TTL.
    ///
    /// Safety does not depend on this timeout: validity is computed from the time that actually
    /// passed.
    pub(crate) fn node_timeout(&self, ttl: Ttl) -> Duration {
        self.settings
            .node_timeout
            .unwrap_or_else(|| self.rtt.node_timeout().min(ttl.get() / 4))
    }

    /// The longest time that nodes may take to answer, whatever the TTL.
    pub(crate) fn longest_node_timeout(&self) -> Duration {
        self.node_timeout(Ttl::MAX)
    }

    /// Shortens the deadline of a clean-up if too many background jobs are running.
    ///
    /// A clean-up normally waits for an unresponsive node until the key expires, for up to two
    /// TTLs. At 10,000 attempts per second and a 10 s TTL, 200,000 clean-ups would pile up. Giving
    /// up early is safe: a leftover key blocks one node until it expires, but never lets two
    /// clients hold the lock.
    pub(crate) fn limit_clean_up(&self, deadline: Moment) -> Moment {
        if self.background.unfinished() <= MAX_CLEAN_UPS {
            return deadline;
        }
        deadline.min(
            self.now()
                .after(self.longest_node_timeout().max(Duration::from_secs(1))),
        )
    }

    /// When to give up a release that starts now. There is time for one try even if the key should
    /// have expired.
    pub(crate) fn release_deadline(&self, expired_at: Moment) -> Moment {
        self.limit_clean_up(expired_at.max(self.now().after(self.longest_node_timeout())))
    }

    /// Notifies observers of a node that has failed.
    pub(crate) fn report_failure(&self, resources: Option<&ResourceSet>, error: &NodeError) {
        self.observers
            .notify(Observer::node_failed, &NodeFailed { resources, error });
    }

    /// Warns observers, once, if this node has granted a lock but may have forgotten another one in
    /// a restart.
    pub(crate) fn warn_if_volatile(&self, index: usize, response: NodeResponse, ttl: Ttl) {
        if !self.observers.want_warnings()
            || !matches!(response, NodeResponse::Vote(Vote::Granted { .. }))
        {
            return;
        }
        let uptime = self.nodes[index]
            .info()
            .volatile_uptime()
            .filter(|uptime| *uptime < ttl.get());
        let Some(uptime) = uptime else { return };
        if locked(&self.warned_volatile).insert(index) {
            let (label, ttl) = (Arc::clone(&self.labels[index]), ttl.get());
            let warning = Warning::VolatileServer { label, uptime, ttl };
            self.observers.notify(Observer::warning, &warning);
        }
    }

    /// Warns observers, once, if this node may evict locks.
    pub(crate) fn warn_if_evicting(&self, index: usize) {
        if self.observers.want_warnings()
            && self.nodes[index].info().may_evict()
            && locked(&self.warned_evicting).insert(index)
        {
            let warning = Warning::EvictingServer {
                label: Arc::clone(&self.labels[index]),
            };
            self.observers.notify(Observer::warning, &warning);
        }
    }

    /// Returns an error if two nodes are the same server, which would have two votes. Nodes
    /// identify their server when they connect.
    pub(crate) fn check_servers(&self) -> Result<(), ConfigError> {
        if self.nodes.len() == 1 {
            return Ok(());
        }
        let mut known: SmallVec<[(usize, ServerId); 5]> = SmallVec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(id) = node.info().server_id() else {
                continue;
            };
            if let Some((first, _)) = known.iter().find(|(_, other)| *other == id) {
                let [first, second] = [*first, index].map(|index| &self.labels[index]);
                return Err(ConfigError::new(format!(
                    "nodes {first} and {second} are the same server, each node must be independent"
                )));
            }
            known.push((index, id));
        }
        Ok(())
    }
}

/// The number of background jobs above which clean-ups give up early. Each uses about 2 kB.
const MAX_CLEAN_UPS: usize = 10_000;
