//! Verifies a lock from within an application's transaction.

use redlock_core::{Error, Lease};

/// An extension trait for [`Redlock`](redlock_core::Redlock) that protects an SQLx transaction with
/// a lock stored in the same database.
pub trait FenceTransaction<Transaction> {
    /// Verifies that a [`LockHandle`](redlock_core::LockHandle), [`Term`](redlock_core::Term) or
    /// [`Lease`] still holds all of its resources. Once this succeeds, no other client can acquire
    /// the lock until the transaction commits or rolls back, even if the TTL elapses.
    ///
    /// Call this before anything else in the transaction. The `Redlock` must have exactly one node,
    /// which must be a [`PostgresNode`](crate::PostgresNode) connected to the transaction's
    /// database.
    ///
    /// # Errors
    ///
    /// Roll back the transaction if this method returns any error:
    ///
    /// * [`Error::Lost`] if the lock is no longer held.
    /// * [`Error::Transaction`], wrapping the `sqlx::Error`, if the statement fails. At isolation
    ///   levels stricter than `READ COMMITTED`, a takeover during the transaction is reported as a
    ///   serialization failure.
    /// * [`Error::Config`] if the `Redlock` has anything other than a single `PostgresNode`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the lock hasn't been verified.
    ///
    /// SQLx's own `begin` isn't cancel safe in 0.8.4 through 0.9.0: it can leave a transaction open
    /// on a pooled connection, which then loses later writes. Wherever your code can be cancelled,
    /// such as under `run`, clone the pool and begin the transaction with
    /// `tokio::spawn(async move { pool.begin().await }).await??`.
    fn fence(
        &self,
        transaction: &mut Transaction,
        lease: &(impl AsRef<Lease> + Sync),
    ) -> impl Future<Output = Result<(), Error>> + Send;
}
