//! The wait queue for [`Node`], with injectable defects.

use std::time::Duration;

use redlock_core::{LockNode, NodeError, Operation, Reply, Request, Ticket, Ttl, Vote};

use crate::conformance::{defect::Defect::*, node::Node};

impl Node {
    pub(crate) async fn call_with_ticket(&self, request: &Request) -> Result<Reply, NodeError> {
        let locks = &self.store.locks;
        let resource = request.resource();
        self.reach(resource).await?;
        let reserved = locks.reservation(resource);
        let queue = locks.queue(resource);
        let mut changed = request.clone();
        match (self.defect, &mut changed.operation, reserved) {
            (Some(ClaimsKeepTheCounter), Operation::Acquire { fence, .. }, Some(_)) => {
                *fence = None
            }
            (Some(ClaimsKeepTheExpiry), Operation::Acquire { ttl, .. }, Some(ticket)) => {
                *ttl = Ttl::new(ticket.reservation()).expect("a reservation is a valid TTL");
            }
            (Some(ClaimsRoundTheTtlDown), Operation::Acquire { ttl, .. }, Some(_)) => {
                *ttl = Ttl::new(Duration::from_secs(ttl.get().as_secs())).unwrap_or(*ttl);
            }
            (Some(OnlyTheOwnerClaims), _, Some(ticket)) if request.ticket < Some(ticket) => {
                changed.ticket = None;
            }
            (Some(ReleasesIgnoreTheTicket), Operation::Release { .. }, _) => changed.ticket = None,
            (Some(QueuesAreShort), _, None) if queue.len() >= 1000 => changed.ticket = None,
            (Some(MultiLockTicketsAreIgnored), _, _) if request.resources.len() > 1 => {
                changed.ticket = None;
            }
            _ => {}
        }
        let reply = locks.call(&changed).await?;
        if self.has(ExpiryKeepsTheQueue) && reserved.is_none() && reply.vote == Vote::granted() {
            for ticket in queue {
                let token = redlock_core::Token::from_random([1; 20]);
                locks
                    .call(
                        &Request::new(&request.resources, token, request.operation)
                            .with_ticket(ticket),
                    )
                    .await?;
            }
        }
        Ok(reply)
    }

    /// Builds the reply to a request that has no ticket, including the highest known ticket number.
    pub(crate) fn with_last_ticket(&self, request: &Request, vote: Vote) -> Reply {
        let locks = &self.store.locks;
        let resource = request.resource();
        let reserved = locks
            .reservation(resource)
            .filter(|_| !self.has(RefusalsOmitTheReservation));
        let last = locks.queue(resource).pop().max(reserved);
        let mut reply = Reply::from(vote);
        reply.last_ticket = last.map(Ticket::number);
        reply
    }
}
