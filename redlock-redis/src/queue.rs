//! The queues of waiting processes. `scripts/queue.lua` has their rules.

use redlock_core::{NodeError, Resource, ResourceSet, Ticket};

use crate::{
    Command, Connection, Value, cluster::companion, node::Call, script::Script, subscriptions,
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
        let command = Command::script(Script::RELEASE, keys).arg(ticket.to_value());
        self.vote(
            self.run(passing_on(command, resources, QueueChange::Leave(ticket)))
                .await,
        )?;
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
        let length = |value| match value {
            Value::Int(length) => usize::try_from(length).ok(),
            _ => None,
        };
        let values = self.eval(script).await?.into_array();
        let lengths = values.and_then(|values| values.into_iter().map(length).collect());
        lengths.ok_or_else(|| self.unexpected_answer())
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
    let names = |resource: &Resource| [subscriptions::channel(resource.as_str()), key(resource)];
    release
        .arg(change)
        .arg(ticket)
        .args(resources.iter().flat_map(names))
}

/// The key of the queue of a resource.
pub(crate) fn key(resource: &Resource) -> String {
    companion("redlocks:queue", resource.as_str())
}
