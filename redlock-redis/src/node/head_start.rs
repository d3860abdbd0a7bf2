//! Implements the default restart policy: holders watch for restarts, and grants are held back
//! until they've had time to check their locks.
//!
//! A dedicated connection to a single server closes when that server exits, so its handshake is
//! enough to identify the process behind every reply. A borrowed connection or a cluster client
//! reconnects unnoticed, so it has to be probed:
//!
//! | Connection | While locks are held | When a lock is granted |
//! |---|---|---|
//! | Dedicated | Reconnect once it has closed | Nothing |
//! | Borrowed, or a cluster | Probe each master that has locks | Probe unless it was just done |
//!
//! A node that knows of a pause delays the acquire, so that a process that exits in the meantime
//! leaves no key behind. A probe shares a round trip with the acquire that it vouches for, so it can
//! also reveal a pause too late for that, and the node then delays the reply.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use redlock_core::{
    Delivery, FailureKind, NodeError, Operation, Reply, Request, Resource, Vote, locked,
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep_until, timeout},
};

use super::Node;
use crate::{
    adapter::{Command, Connection, Script, cluster::hash_slot},
    connection::{
        ConnectionState, Provider, identify_process,
        restarts::{Probe, Process},
        session,
    },
};

impl<C: Connection> Node<C> {
    /// Calls `send` to execute `request`, and holds back a grant while its server is paused. Taking
    /// the future itself would reserve space for it twice.
    pub(super) async fn with_head_start<F: Future<Output = Result<Reply, NodeError>>>(
        &self,
        request: &Request,
        send: impl FnOnce() -> F,
    ) -> Result<Reply, NodeError> {
        let key = request.resource();
        let is_acquire = matches!(request.operation, Operation::Acquire { .. });
        let probe_interval = self.probe_interval();
        if is_acquire && let Some(max_age) = probe_interval {
            self.start_probe(key, max_age);
        }
        let reply = send().await?;
        let (Operation::Acquire { ttl, .. } | Operation::Extend { ttl }, Vote::Granted { .. }) =
            (request.operation, reply.vote)
        else {
            return Ok(reply);
        };
        let slot = self.slot(key);
        if probe_interval.is_some() {
            self.restarts.on_grant(slot, key, ttl);
        }
        if !is_acquire {
            return Ok(reply);
        }
        // Check after the reply, because the client library may have held the request back while it
        // reconnected. The rare paths are boxed to keep every request's future small.
        if let Some(probe) = probe_interval.and_then(|age| self.restarts.due_probe(slot, age)) {
            // The key was set, so use `Delivery::Unknown` to make the client release it.
            let probed = Box::pin(self.probe(&probe)).await;
            probed.map_err(|error| error.with_delivery(Delivery::Unknown))?;
        }
        if let Some(until) = self.restarts.paused_until(slot) {
            let held_back = Box::pin(self.hold_back_grant(slot, until)).await;
            held_back.map_err(|error| error.with_delivery(Delivery::Unknown))?;
        }
        Ok(reply)
    }

    /// Waits until the server may be sent `request`.
    pub(super) async fn wait_out_pause(&self, request: &Request) {
        if matches!(request.operation, Operation::Acquire { .. })
            && let Some(until) = self.restarts.paused_until(self.slot(request.resource()))
        {
            Box::pin(sleep_until(until)).await;
        }
    }

    /// Waits until a grant may be reported, and fails if another restart may have deleted its key.
    /// The client doesn't watch a lock that it hasn't received yet, so it would have no head start.
    async fn hold_back_grant(&self, slot: u16, until: Instant) -> Result<(), NodeError> {
        let detected = self.restarts.subscribe();
        sleep_until(until).await;
        if let Some(probe) = self.restarts.due_probe(slot, Duration::ZERO) {
            self.probe(&probe).await?;
        }
        if detected.has_changed().unwrap_or(true) {
            let error = NodeError::new(Arc::clone(&self.config.label), FailureKind::Closed);
            return Err(error.with_source("the server restarted again"));
        }
        Ok(())
    }

    /// Connects and waits out any pause, so that it doesn't count against the node timeout.
    pub(super) async fn connect_and_pause(&self) -> Result<(), NodeError> {
        self.open_session().await?;
        if let Some(until) = self.restarts.all_paused_until() {
            sleep_until(until).await;
        }
        Ok(())
    }

    /// Implements [`LockNode::restarts`](redlock_core::LockNode::restarts).
    pub(super) fn restart_stream(&self) -> BoxStream<'static, Duration> {
        let next = async |(node, mut detected): (Self, _)| {
            // A timer would panic outside a Tokio runtime.
            Handle::try_current().ok()?;
            let at = node.next_restart(&mut detected).await?;
            Some((at.elapsed(), (node, detected)))
        };
        let mut detected = self.restarts.subscribe();
        detected.mark_changed();
        stream::unfold((self.clone(), detected), next).boxed()
    }

    /// Returns how often to redial a server that hasn't responded to a connection attempt yet. TCP
    /// retransmits too slowly for a holder to make use of its head start.
    pub(super) fn redial_interval(&self) -> Option<Duration> {
        let is_urgent = self.probe_interval().is_none() && self.restarts.is_watched();
        is_urgent.then_some(OUTAGE_INTERVAL)
    }

    async fn next_restart(&self, detected: &mut Detected) -> Option<Instant> {
        loop {
            tokio::select! {
                biased;
                changed = detected.changed() => changed.ok()?,
                () = self.watch() => {}
            }
            if let Some(at) = *detected.borrow_and_update() {
                return Some(at);
            }
        }
    }

    /// Keeps in touch with the server, so that a restart is detected promptly. Never returns.
    async fn watch(&self) {
        let mut succeeded_at = Instant::now();
        loop {
            let mut interval = self.probe_interval().unwrap_or(WATCH_INTERVAL);
            if succeeded_at.elapsed() >= LONG_OUTAGE {
                interval = interval.max(OUTAGE_INTERVAL);
            }
            // Connecting and probing continue in the background if they take longer than this.
            let next_at = Instant::now() + interval;
            if let Ok(Ok(())) = timeout(interval, self.keep_in_touch()).await {
                succeeded_at = Instant::now();
            }
            sleep_until(next_at).await;
        }
    }

    async fn keep_in_touch(&self) -> Result<(), NodeError> {
        if !self.restarts.can_identify() {
            return Ok(());
        }
        if let Some(interval) = self.probe_interval() {
            let probes = self.restarts.due_probes(interval / 2);
            let results = join_all(probes.iter().map(|probe| self.probe(probe))).await;
            return results.into_iter().collect();
        }
        self.restarts.on_watch();
        // Don't use an open session, since that would suppress its health check. Don't await while
        // holding it either: the client stops polling after its last lock, which would keep it open.
        if let ConnectionState::Ready(session) = self.session.state() {
            if !session.is_closed() {
                return Ok(());
            }
            session::discard(&self.session, &session);
        }
        self.open_session().await.map(drop)
    }

    /// Starts probing the master of `key` in the background, if that is due.
    fn start_probe(&self, key: &Resource, max_age: Duration) {
        if let Some(probe) = self.restarts.due_probe(self.slot(key), max_age) {
            // The first poll spawns the request.
            let _ = self.probe(&probe).now_or_never();
        }
    }

    /// Asks a master for its identity, or joins the request that is already doing so.
    async fn probe(&self, probe: &Probe) -> Result<(), NodeError> {
        let request = if self.config.is_backup {
            &probe.backup_request
        } else {
            &probe.request
        };
        request.take_if(|()| true);
        let start = |provider| self.clone().run_probe(locked(&probe.key).clone(), provider);
        let max_wait = self.config.connect_timeout;
        let max_wait = max_wait.saturating_add(self.config.response_timeout);
        request.get(&self.config.label, max_wait, start).await
    }

    async fn run_probe(self, key: Resource, provider: Provider<()>) {
        let process = match self.identify(&key).await {
            Ok(process) => process,
            Err(error) => return provider.fail(error),
        };
        // If another known master responds, the key's slot has moved since the last handshake.
        let is_cluster = self.config.connector.is_cluster();
        let process = process.filter(|process| !(is_cluster && self.restarts.has_seen(process)));
        self.restarts.on_probe(self.slot(&key), process);
        provider.ready(());
        // The result must not keep the node and its connection alive.
        drop(self);
        provider.unused().await;
    }

    async fn identify(&self, key: &Resource) -> Result<Option<Process>, NodeError> {
        let command = Command::script(Script::Identify, [key.as_str()]);
        let info = self.begin().await?.eval(&command).await?.into_text();
        Ok(info.and_then(|info| identify_process(&info, &self.config)))
    }

    /// Returns how long a server's identity can be trusted, or `None` if the handshake is enough.
    fn probe_interval(&self) -> Option<Duration> {
        let connector = &self.config.connector;
        if !self.config.has_head_start() {
            None
        } else if connector.is_cluster() {
            Some(CLUSTER_PROBE_INTERVAL)
        } else {
            connector.is_borrowed().then_some(BORROWED_PROBE_INTERVAL)
        }
    }

    fn slot(&self, key: &Resource) -> u16 {
        if self.config.connector.is_cluster() {
            hash_slot(key.as_str())
        } else {
            0
        }
    }
}

type Detected = tokio::sync::watch::Receiver<Option<Instant>>;

/// Completes the sentence after the node's label, in the error for a call that timed out.
pub(super) const PAUSE_REASON: &str = "has just started or been replaced, so it grants no locks for \
    a second: allow more time, or on a throwaway server, skip the wait with restart_policy=trust \
    in the URL";

/// How often a holder checks whether its connection has closed.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// A restart can only go unnoticed if the client library reconnects within this time.
const BORROWED_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// A master takes seconds to rejoin its cluster, so probes only have to fit into the head start.
const CLUSTER_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// After an outage of this length, which is the default TTL, only locks with a long TTL remain.
const LONG_OUTAGE: Duration = Duration::from_secs(10);

/// The longest delay between connection attempts that still leaves a holder time to check its locks.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(500);
