//! Coalesces renewals so that they don't pile up after a stall.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex},
};

use redlock_core::{Reply, Request, Token, locked};

use super::Caller;

/// Tracks, for each token, the pending extension that additional callers can join.
///
/// A renewal that times out is retried while the original is still queued. Executing every retry
/// would delay other locks' renewals until they timed out too.
///
/// Joining an extension is safe as long as both of these hold:
///
/// * It hasn't started yet. Its read then happens after every caller's request, so the lock lasts a
///   full TTL from each of them.
/// * It is the token's most recent request. Otherwise, a caller could overtake a release and rely
///   on a lock that is about to be freed.
#[derive(Default)]
pub(super) struct PendingExtensions(Mutex<HashMap<Token, Arc<Extension>>>);

/// A pending extension and the callers waiting for its response.
pub(super) struct Extension {
    request: Request,
    callers: Mutex<Vec<Caller<Reply>>>,
}

impl PendingExtensions {
    /// Adds a caller to an identical pending extension. If there is none, returns a new extension
    /// that the caller must enqueue.
    pub(super) fn join(&self, request: &Request, caller: Caller<Reply>) -> Option<Arc<Extension>> {
        let mut pending = locked(&self.0);
        if let Some(latest) = pending.get(&request.token)
            && latest.request == *request
        {
            locked(&latest.callers).push(caller);
            return None;
        }
        let new = Arc::new(Extension {
            request: request.clone(),
            callers: Mutex::new(vec![caller]),
        });
        pending.insert(request.token.clone(), Arc::clone(&new));
        Some(new)
    }

    /// Stops callers from joining this token's extension, because another request is queued behind
    /// it.
    pub(super) fn close(&self, token: &Token) {
        locked(&self.0).remove(token);
    }

    /// Takes the callers of an extension that is about to start. Later callers get a new extension.
    pub(super) fn begin(&self, extension: &Arc<Extension>) -> Vec<Caller<Reply>> {
        let mut pending = locked(&self.0);
        let token = &extension.request.token;
        if pending
            .get(token)
            .is_some_and(|latest| Arc::ptr_eq(latest, extension))
        {
            pending.remove(token);
        }
        mem::take(&mut locked(&extension.callers))
    }
}
