//! The queues of waiting processes. `scripts/modules/queues.lua` has their rules.

use redlock_core::{NodeError, Resource, ResourceSet, Ticket};

use crate::{
    call::Call,
    client::Connection,
    cluster::companion,
    command::{Command, Value},
    script::Script,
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
        let release = Command::script(Script::Release, keys).arg(ticket.to_value());
        let command = self.passing_on(release, resources, QueueChange::Leave(ticket));
        self.vote(self.eval(command).await?)?;
        Ok(())
    }

    /// Implements [`LockNode::queue_length`](redlock_core::LockNode::queue_length).
    pub(crate) async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        // The key only leads the script to the right server of a cluster.
        let command = Command::script(Script::QueueLengths, [resource.as_str()]);
        let lengths = self.queue_lengths(command.arg(key(resource))).await?;
        lengths
            .first()
            .copied()
            .ok_or_else(|| self.unexpected_answer())
    }

    /// Runs [`Script::QueueLengths`].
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

    /// Adds the arguments with which [`Script::Release`] passes the lock on and notifies waiters.
    pub(crate) fn passing_on<'a>(
        &self,
        release: Command<'a>,
        resources: &ResourceSet,
        change: QueueChange,
    ) -> Command<'a> {
        let publish = if self.is_cluster() {
            "if-watched"
        } else {
            "always"
        };
        let suffixes = resources
            .iter()
            .map(|resource| companion("", resource.as_str()));
        let release = release.arg(publish).args(suffixes);
        match change {
            QueueChange::Keep => release,
            QueueChange::Join(ticket) => release.arg("join").arg(ticket.to_string()),
            QueueChange::Leave(ticket) => release.arg("leave").arg(ticket.to_string()),
            QueueChange::Clear => release.arg("clear"),
        }
    }
}

/// The key of the queue of a resource. `release.lua` makes this name in the same way.
pub(crate) fn key(resource: &Resource) -> String {
    companion("redlocks:queue", resource.as_str())
}
