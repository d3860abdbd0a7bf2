//! Keeps renewals from piling up after a stall: [`Extensions`].

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Mutex,
};

use redlock_core::{Reply, Request, locked};

use super::Caller;

/// The extensions that have not begun, each with the callers that wait for its answer.
///
/// A renewal that has timed out is repeated while the first one is still in line. Executing each of
/// them would delay the renewals of other locks, until those time out too.
///
/// Callers can join an extension only until it begins. So its read follows the call of each of them,
/// and the lock lasts for the whole TTL from each call.
#[derive(Default)]
pub(super) struct Extensions(Mutex<HashMap<Request, Vec<Caller<Reply>>>>);

/// The place of a caller among those of an extension.
#[derive(PartialEq, Eq)]
pub(super) enum Place {
    /// This caller must put the extension in line.
    First,
    Later,
}

impl Extensions {
    pub(super) fn join(&self, request: &Request, caller: Caller<Reply>) -> Place {
        match locked(&self.0).entry(request.clone()) {
            Entry::Occupied(mut callers) => {
                callers.get_mut().push(caller);
                Place::Later
            }
            Entry::Vacant(entry) => {
                entry.insert(vec![caller]);
                Place::First
            }
        }
    }

    /// Returns the callers of an extension that is about to begin. Later ones start another.
    pub(super) fn begin(&self, request: &Request) -> Vec<Caller<Reply>> {
        locked(&self.0).remove(request).unwrap_or_default()
    }
}
