//! Checks a lock inside a transaction of the program.

use redlock_core::{Error, Lease};

/// Protects a sqlx transaction with a lock that is in the same database. Implemented for
/// [`Redlock`](redlock_core::Redlock).
pub trait FenceTransaction<Transaction> {
    /// Checks that the lock of a [`Lease`] or a [`Term`](redlock_core::Term) is still held, on all
    /// of its resources. No other client can then acquire it until the transaction ends, even
    /// after the TTL.
    ///
    /// Call this first in the transaction. The `Redlock` must have one node, a
    /// [`PostgresNode`](crate::PostgresNode) for the database of the transaction.
    ///
    /// # Errors
    ///
    /// After any error, roll the transaction back.
    ///
    /// * [`Error::Lost`] if the lock is no longer held.
    /// * [`Error::Transaction`] with the `sqlx::Error`, if the statement fails. Above the level
    ///   `READ COMMITTED`, a takeover during the transaction is a serialization failure.
    /// * [`Error::Config`] if the `Redlock` has other nodes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock has not been checked.
    fn fence(
        &self,
        transaction: &mut Transaction,
        lease: &(impl AsRef<Lease> + Sync),
    ) -> impl Future<Output = Result<(), Error>> + Send;
}
