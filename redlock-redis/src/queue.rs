//! The queues of waiting processes. `scripts/queue.lua` and `scripts/claim.lua` have their rules.

use redlock_core::{NodeError, Resource, ResourceSet, Ticket};

use crate::{
    call::Call,
    client::Connection,
    cluster::companion,
    command::{Command, Value},
    script::Script,
    subscriptions,
};

/// What a release does with the queues before it passes the lock on.
#[derive(Clone, Copy)]
pub(crate) enum QueueChange {
    Keep,
    Join(Ticket),
    Leave(Ticket),
    Clear,
}

impl<C: Connection> Call<'_, C> {
    /// Implements [`LockNode::leave_queue`](redlock_core::LockNode::leave_queue), as the release of
    /// the ticket's reservation.
    pub(crate) async fn leave_queue(
        &self,
        resources: &ResourceSet,
        ticket: Ticket,
    ) -> Result<(), NodeError> {
        let keys = resources.iter().map(Resource::as_str);
        let release = Command::script(Script::RELEASE, keys).arg(ticket.to_value());
        let command = passing_on(release, resources, QueueChange::Leave(ticket));
        self.vote(self.eval(command).await?)?;
        Ok(())
    }

    /// Implements [`LockNode::queue_length`](redlock_core::LockNode::queue_length).
    pub(crate) async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        // The key only leads the script to the right server of a cluster.
        let command = Command::script(Script::QUEUE_LENGTHS, [resource.as_str()]);
        let lengths = self.queue_lengths(command.arg(key(resource))).await?;
        lengths
            .first()
            .copied()
            .ok_or_else(|| self.unexpected_answer())
    }

    /// Runs [`Script::QUEUE_LENGTHS`].
    pub(crate) async fn queue_lengths(&self, script: Command<'_>) -> Result<Vec<usize>, NodeError> {
        let Value::Array(values) = self.eval(script).await? else {
            return Err(self.unexpected_answer());
        };
        let length = |value| match value {
            Value::Int(length) => usize::try_from(length).map_err(|_| self.unexpected_answer()),
            _ => Err(self.unexpected_answer()),
        };
        values.into_iter().map(length).collect()
    }
}

/// Adds the arguments with which [`Script::RELEASE`] passes the lock on and notifies waiters.
pub(crate) fn passing_on<'a>(
    release: Command<'a>,
    resources: &ResourceSet,
    change: QueueChange,
) -> Command<'a> {
    let (change, ticket) = match change {
        QueueChange::Keep => ("keep", String::new()),
        QueueChange::Join(ticket) => ("join", ticket.to_string()),
        QueueChange::Leave(ticket) => ("leave", ticket.to_string()),
        QueueChange::Clear => ("clear", String::new()),
    };
    let mut command = release.arg(change).arg(ticket);
    for resource in resources {
        command = command
            .arg(subscriptions::channel(resource.as_str()))
            .arg(key(resource));
    }
    command
}

/// The key of the queue of a resource.
pub(crate) fn key(resource: &Resource) -> String {
    companion("redlocks:queue", resource.as_str())
}
