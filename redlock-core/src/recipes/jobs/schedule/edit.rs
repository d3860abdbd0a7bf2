//! Lets an operator change a schedule's record, without knowing its expression.

use std::time::Duration;

use super::{
    DEFAULT_RETENTION,
    record::ScheduleRecord,
    store::{Snapshot, Store},
};
use crate::{client::Redlock, held::Guard, outcome::Error};

/// A schedule's record, while this process holds the job's lock.
#[derive(Debug)]
pub struct RecordEdit<'a> {
    /// The record that [`commit`](Self::commit) stores.
    pub record: ScheduleRecord,
    redlock: &'a Redlock,
    guard: &'a Guard,
    store: Store,
    snapshot: Snapshot,
}

impl Redlock {
    /// Reads the record of the schedule whose lock `guard` holds, or returns `None` if there isn't
    /// one. Public only for the CLI.
    #[doc(hidden)]
    pub async fn edit_schedule<'a>(
        &'a self,
        guard: &'a Guard,
    ) -> Result<Option<RecordEdit<'a>>, Error> {
        let store = Store::new(&self.client.nodes, self.key_prefix(), guard.resource())?;
        let snapshot = store.read().await?;
        Ok(snapshot.record.map(|record| RecordEdit {
            record,
            redlock: self,
            guard,
            store,
            snapshot,
        }))
    }
}

impl RecordEdit<'_> {
    /// Stores the record for as long as the previous one would have lasted.
    ///
    /// # Errors
    ///
    /// Fails if the lock was lost, or without a quorum.
    pub async fn commit(self) -> Result<(), Error> {
        let now = self.redlock.client.nodes.runtime.wall_clock();
        let record = self.record.replacing(self.snapshot.record, now);
        let ttl = self.snapshot.remaining.unwrap_or(DEFAULT_RETENTION);
        let write = self
            .store
            .write(self.guard, self.snapshot, record, ttl, Duration::ZERO);
        write.await.map(drop)
    }
}
