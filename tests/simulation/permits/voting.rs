//! Provides nodes that vote for the wrong permit, to prove that the capacity check can fail.

use std::{collections::BTreeMap, sync::Mutex};

use redlock_core::{
    Capability, LockNode, NodeError, NodeInfo, Operation, Part, Reply, Request, Resource, Token,
    Vote,
};
use redlock_testkit::SimLink;

use crate::harness::Interceptor;

/// How nodes vote for permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Votes {
    /// Nodes vote for the permit that was requested.
    ForOnePermit,
    /// Like `ForOnePermit`, but the nodes don't support notifications.
    WithoutNotifications,
    /// Nodes vote for any free permit, so clients add up votes for different permits. Some
    /// libraries have this bug.
    ForAnyPermit,
}

/// Makes a node vote as [`Votes`] describes.
pub(super) struct PermitVoting {
    votes: Votes,
    permits: usize,
    /// The permit actually granted to each token, in place of the one it requested.
    substitutes: Mutex<BTreeMap<Token, Resource>>,
}

impl PermitVoting {
    pub(super) fn new(votes: Votes, permits: usize) -> Self {
        Self {
            votes,
            permits,
            substitutes: Mutex::default(),
        }
    }
}

impl Interceptor for PermitVoting {
    fn info(&self, link: &SimLink) -> NodeInfo {
        match self.votes {
            Votes::WithoutNotifications => link.info().without(Capability::Notifications),
            Votes::ForOnePermit | Votes::ForAnyPermit => link.info(),
        }
    }

    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let request_for = |permit: Resource| {
            let mut request = request.clone();
            request.resources = permit.into();
            request
        };
        if self.votes != Votes::ForAnyPermit || !request.resource().as_str().contains("permit:") {
            return link.call(request).await;
        }
        if let Operation::Acquire { .. } = request.operation {
            let mut reply = link.call(request).await?;
            for permit in 0..self.permits {
                if matches!(reply.vote, Vote::Granted { .. }) {
                    break;
                }
                let permit = Part::Permit(permit)
                    .resource("", &Resource::new("s").expect("valid resource name"));
                reply = link.call(&request_for(permit.clone())).await?;
                self.substitutes
                    .lock()
                    .expect("mutex poisoned")
                    .insert(request.token.clone(), permit);
            }
            return Ok(reply);
        }
        let substitutes = self
            .substitutes
            .lock()
            .expect("mutex poisoned")
            .get(&request.token)
            .cloned();
        match substitutes {
            Some(permit) => link.call(&request_for(permit)).await,
            None => link.call(request).await,
        }
    }
}
