//! Refuses new locks if the server may lose them unnoticed: by evicting them, or in the restart of
//! a shard behind a proxy.

use std::time::Duration;

use redlock_core::{FailureKind, NodeError, locked};

use super::{
    Node,
    advice::{Advice, advice},
};
use crate::{
    adapter::{Connection, not_sent},
    connection::{EvictionRisk, ServerInfo, Shards, session::Session},
};

impl<C: Connection> Node<C> {
    /// Fails if the server may lose locks unnoticed, unless that is allowed.
    pub(super) async fn check_refusal(&self, session: &Session<C>) -> Result<(), NodeError> {
        let refusal = || self.refusal(&locked(&self.server));
        if refusal().is_none() {
            return Ok(());
        }
        // The operator may have followed the advice by now.
        if session.handshake_age() >= RECHECK_INTERVAL {
            Box::pin(session.repeat_handshake(&self.config)).await;
        }
        match refusal() {
            Some(reason) => Err(not_sent(
                &self.config.label,
                FailureKind::Misconfigured,
                reason,
            )),
            None => Ok(()),
        }
    }

    /// Returns the reason not to acquire locks on `server`, if there is one.
    pub(super) fn refusal(&self, server: &ServerInfo) -> Option<&'static str> {
        if server.shards == Some(Shards::Several) && self.config.has_head_start() {
            return Some(SHARDED.text(&self.config));
        }
        let advice = match server.eviction? {
            EvictionRisk::Evicts => EVICTS,
            EvictionRisk::Denied => DENIED,
            EvictionRisk::Unreported => UNREPORTED,
        };
        (!self.config.allows_eviction).then(|| advice.text(&self.config))
    }

    pub(super) fn eviction_warning(&self, server: &ServerInfo) -> Option<&'static str> {
        match (server.eviction, self.config.allows_eviction) {
            (Some(EvictionRisk::Evicts), false) => Some(REFUSED),
            (Some(EvictionRisk::Evicts), true) => Some(ALLOWED),
            (Some(EvictionRisk::Denied), false) => Some(NO_INFO),
            (Some(EvictionRisk::Unreported), false) => Some(UNKNOWN),
            (None, false) => server.is_info_revoked.then_some(INFO_REVOKED),
            // The user has checked the policy, and nothing contradicts them.
            (_, true) => None,
        }
    }

    /// Allowing eviction also lifts the need for `INFO`, which the head start depends on.
    pub(super) fn restart_warning(&self, server: &ServerInfo) -> Option<&'static str> {
        let lacks_info = server.is_info_revoked || server.eviction == Some(EvictionRisk::Denied);
        (lacks_info && self.config.allows_eviction && self.config.has_head_start())
            .then_some(UNWATCHED)
    }
}

const SHARDED: Advice = advice!(
    "the server is a proxy for several shards, whose restarts can't be watched, so a restart could \
     give a lock two holders: make sure that the proxy honors hash tags (enable_hashtagging in \
     Envoy), and then either use a restart quarantine, or accept the risk with ",
    "restart_policy=trust",
    "restart_policy(RestartPolicy::Trust)"
);

const EVICTS: Advice = advice!(
    "the server may evict held locks when its memory is full: set its maxmemory-policy to \
     noeviction, unless it is also a cache, which needs to keep evicting, so its locks belong on \
     another server; or accept the risk with ",
    "allow_eviction=true",
    "allow_eviction()"
);

const DENIED: Advice = advice!(
    "cannot read the server's maxmemory-policy to rule out that it evicts held locks, because INFO \
     was rejected: grant the user +info; or check that the policy is noeviction, and accept that \
     an undetected restart can give a lock two holders, with ",
    "allow_eviction=true",
    "allow_eviction()"
);

const UNREPORTED: Advice = advice!(
    "cannot rule out that the server evicts held locks, because its INFO has no maxmemory-policy: \
     check that the policy is noeviction, and opt out with ",
    "allow_eviction=true",
    "allow_eviction()"
);

const REFUSED: &str = "may evict held locks when its memory is full, so no locks are acquired on it: \
    set its maxmemory-policy to noeviction, or if it is also a cache, keep locks on another server";

const ALLOWED: &str = "may evict held locks when its memory is full, so a lock may have two holders: \
    set its maxmemory-policy to noeviction, or if it is also a cache, keep locks on another server";

const UNKNOWN: &str =
    "does not reveal whether it evicts held locks, so no locks are acquired on it";

const NO_INFO: &str = "rejects INFO, which would reveal whether it evicts held locks, so no locks \
    are acquired on it: grant the user +info";

const INFO_REVOKED: &str = "no longer allows INFO, so a restart may go undetected, and new locks will \
    be refused after the next reconnect: grant the user +info";

const UNWATCHED: &str =
    "rejects INFO, so an undetected restart can give a lock two holders: grant the user +info";

/// How long a refusal stands before the next request makes the node check the server again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
