//! Keeps renewals from piling up after a stall: [`Extensions`].

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex},
};

use redlock_core::{Reply, Request, Token, locked};

use super::Caller;

/// For each token, the extension whose answer further callers can share.
///
/// A renewal that has timed out is repeated while the first one is still in line. Executing each of
/// them would delay the renewals of other locks, until those time out too.
///
/// Sharing is safe under two conditions:
///
/// * The extension has not begun. So its read follows each call, and the lock lasts for the whole TTL
///   from that call.
/// * It is the latest request of its token. Otherwise, a caller could overtake a release, and rely on a
///   lock that is about to be freed.
#[derive(Default)]
pub(super) struct Extensions(Mutex<HashMap<Token, Arc<Extension>>>);

/// An extension, and the callers that wait for its answer.
pub(super) struct Extension {
    request: Request,
    callers: Mutex<Vec<Caller<Reply>>>,
}

impl Extensions {
    /// Adds a caller to an equal extension. If there is none, this returns a new one, which the caller
    /// must put in line.
    pub(super) fn join(&self, request: &Request, caller: Caller<Reply>) -> Option<Arc<Extension>> {
        let mut open = locked(&self.0);
        if let Some(latest) = open.get(&request.token)
            && latest.request == *request
        {
            locked(&latest.callers).push(caller);
            return None;
        }
        let new = Arc::new(Extension {
            request: request.clone(),
            callers: Mutex::new(vec![caller]),
        });
        open.insert(request.token.clone(), Arc::clone(&new));
        Some(new)
    }

    /// Records that another request of this token has lined up.
    pub(super) fn close(&self, token: &Token) {
        locked(&self.0).remove(token);
    }

    /// Returns the callers of an extension that is about to begin. Later ones start another.
    pub(super) fn begin(&self, extension: &Arc<Extension>) -> Vec<Caller<Reply>> {
        let mut open = locked(&self.0);
        let token = &extension.request.token;
        if open
            .get(token)
            .is_some_and(|latest| Arc::ptr_eq(latest, extension))
        {
            open.remove(token);
        }
        mem::take(&mut locked(&extension.callers))
    }
}
