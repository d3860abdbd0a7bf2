//! Refuses new locks unless the server is known not to evict them.

use std::time::Duration;

use redlock_core::{FailureKind, NodeError, NodeInfo, locked};

use super::{
    Node,
    advice::{Advice, advice},
};
use crate::{
    adapter::{Connection, not_sent},
    connection::{EvictionRisk, session::Session},
};

impl<C: Connection> Node<C> {
    /// Fails if the server may evict locks, unless that is allowed.
    pub(super) async fn check_eviction(&self, session: &Session<C>) -> Result<(), NodeError> {
        let refusal = || self.refusal(locked(&self.server).eviction?);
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

    /// Adds the refusal and the warning for `risk` to `info`.
    pub(super) fn describe_eviction(&self, info: NodeInfo, risk: EvictionRisk) -> NodeInfo {
        let (info, warning) = match (self.refusal(risk), risk) {
            (Some(reason), EvictionRisk::Evicts) => (info.with_refusal(reason), REFUSED),
            (Some(reason), _) => (info.with_refusal(reason), UNKNOWN),
            (None, EvictionRisk::Evicts) => (info, ALLOWED),
            // The user has checked the policy, and nothing contradicts them.
            (None, _) => return info,
        };
        info.with_risk("eviction", warning)
    }

    fn refusal(&self, risk: EvictionRisk) -> Option<&'static str> {
        let advice = match risk {
            EvictionRisk::Evicts => EVICTS,
            EvictionRisk::Denied => DENIED,
            EvictionRisk::Unreported => UNREPORTED,
        };
        (!self.config.allows_eviction).then(|| advice.text(&self.config))
    }
}

const EVICTS: Advice = advice!(
    "the server may evict held locks when its memory is full: set its maxmemory-policy to \
     noeviction, unless it is also a cache, which needs to keep evicting, so its locks belong on \
     another server; or accept the risk with ",
    "allow_eviction=true",
    "allow_eviction()"
);

const DENIED: Advice = advice!(
    "cannot read the server's maxmemory-policy to rule out that it evicts held locks, because INFO \
     was rejected: grant the user +info, or check that the policy is noeviction and opt out with ",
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

/// How long a refusal stands before the next request makes the node read the policy again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
