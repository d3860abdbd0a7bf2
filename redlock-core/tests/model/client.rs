//! The model's client, which drives the protocol rules the same way `Redlock` does.

use std::{mem, time::Duration};

use redlock_core::rules::{
    Attempt, AttemptProgress, CleanupPlan, ExtensionStep, HeldLock, KeyRestore, LateResponse,
    LockEnd, Loss, NodeSet, Quorum, ReleaseRetry,
};
use redlock_core::{NodeResponse, Vote};

use crate::{
    state::{
        Call, Cleanup, Ended, Operation, Phase, RunningExtension, Stage, State, Token, UNIT,
        Violation, at, token,
    },
    world::{Data, World},
};

const GRANTED: NodeResponse = NodeResponse::Vote(Vote::granted());

impl World {
    pub(crate) fn start(&self, state: &mut State, i: usize) {
        let quorum = Quorum::new(self.nodes).expect("at least one node");
        let attempt = Attempt::start(quorum, self.ttl(), self.timing(), at(state.now));
        state.clients[i].attempts += 1;
        state.clients[i].phase = Phase::Acquiring(attempt);
        state.send(i, Operation::Acquire, quorum.all());
    }

    pub(crate) fn time_out(&self, state: &mut State, i: usize) {
        if let Phase::Acquiring(attempt) = &mut state.clients[i].phase {
            let progress = attempt.on_timeout(at(state.now));
            self.progress(state, i, progress);
        }
    }

    pub(crate) fn cancel(&self, state: &mut State, i: usize) {
        if let Phase::Acquiring(attempt) = &state.clients[i].phase {
            let CleanupPlan {
                release_now,
                release_after_response,
            } = attempt.abort();
            state.clean_up(i, Ended::Attempt(release_after_response), release_now);
        }
    }

    pub(crate) fn release(&self, state: &mut State, i: usize) {
        let now = at(state.now);
        if let Phase::Holding { lock, .. } = &mut state.clients[i].phase {
            let has_expired = now >= lock.valid_until();
            let nodes = match lock.expire(now, Duration::ZERO) {
                Some(loss) => Some(loss.release),
                None => lock.finish(),
            };
            if has_expired && lock.end() == Some(LockEnd::Released) {
                state.violation = Some(Violation::LossNotReported);
            }
            state.end_lock(i, nodes.unwrap_or(NodeSet::EMPTY));
        }
    }

    pub(crate) fn extend(&self, state: &mut State, i: usize) {
        let now = state.now;
        let paused = state.paused();
        let is_majority_empty = state.is_majority_empty();
        let Phase::Holding {
            lock,
            extension,
            earlier,
            extensions,
        } = &mut state.clients[i].phase
        else {
            return;
        };
        let was_valid = lock.is_valid(at(now));
        match lock.extend(self.extension_ttl(), at(now)) {
            Ok(_) if !was_valid => state.violation = Some(Violation::ExtendedAfterEnd),
            Ok(mut started) => {
                started.discount(lock.discounted(at(now), paused));
                let follows_loss =
                    is_majority_empty || extension.as_ref().is_some_and(|it| it.follows_loss);
                let asked = started.asked();
                *extensions += 1;
                let previous = extension.take().map(|running| running.extension);
                *earlier = previous.filter(|previous| !previous.has_succeeded());
                let keeps_earlier = earlier.is_some();
                *extension = Some(RunningExtension {
                    extension: started,
                    started: now,
                    granted: NodeSet::EMPTY,
                    is_decided: false,
                    follows_loss,
                });
                state.abandon_extension(i, Operation::EarlierExtend);
                if keeps_earlier {
                    state.mark_as_earlier(i);
                }
                state.abandon_extension(i, Operation::Extend);
                state.send(i, Operation::Extend, asked);
            }
            Err(loss) => state.end_lock(i, loss.release),
        }
    }

    pub(crate) fn extension_time_out(&self, state: &mut State, i: usize) {
        self.extension_step(state, i, |lock, running, now| {
            lock.on_extension_timeout(&mut running.extension, at(now))
        });
    }

    /// Handles a node's response or a failed request.
    pub(crate) fn on_response(&self, state: &mut State, call: Call, response: NodeResponse) {
        if call.operation == Operation::Release {
            let mut retry = ReleaseRetry::new(at(0), at(u8::MAX));
            if retry.on_response(response, at(state.now)).is_some() {
                state.calls.push(call);
            }
            return;
        }
        let i = usize::from(call.token.client);
        let node = usize::from(call.node);
        let now = at(state.now);
        let paused = state.paused();
        let client = &mut state.clients[i];
        if call.token == token(i, client.attempts) {
            match &mut client.phase {
                Phase::Acquiring(attempt) => {
                    let progress = attempt.on_response(node, response, now);
                    return self.progress(state, i, progress);
                }
                Phase::Holding { lock, .. } if call.operation.sets_key() => {
                    if lock.on_late_response(node, response) == LateResponse::Release {
                        state.send_releases(call.token, [node].into_iter().collect());
                    }
                    return;
                }
                Phase::Holding {
                    lock,
                    earlier: Some(earlier),
                    ..
                } if call.operation == Operation::EarlierExtend => {
                    if let Some(loss) =
                        lock.on_late_extension_response(earlier, node, response, now)
                    {
                        self.lose(state, i, loss);
                    } else if let Some(restore) = lock.restore_key(earlier, now) {
                        self.send_restore(state, i, restore);
                    }
                    return;
                }
                Phase::Holding {
                    lock,
                    extension: Some(running),
                    ..
                } if running.is_decided => {
                    let loss = lock.on_late_extension_response(
                        &mut running.extension,
                        node,
                        response,
                        now,
                    );
                    if let Some(loss) = loss {
                        self.lose(state, i, loss);
                    } else {
                        self.restore_key(state, i);
                    }
                    return;
                }
                Phase::Holding { .. } => {
                    return self.extension_step(state, i, |lock, running, now| {
                        if response == GRANTED {
                            running.granted.insert(node);
                        }
                        running.extension.discount(lock.discounted(at(now), paused));
                        lock.on_extension_response(&mut running.extension, node, response, at(now))
                    });
                }
                Phase::Idle | Phase::Crashed => {}
            }
        }
        let cleanup = client
            .cleanups
            .iter_mut()
            .find(|cleanup| cleanup.token == call.token);
        if let Some(cleanup) = cleanup
            && cleanup.must_release(call, response)
        {
            state.send_releases(call.token, [node].into_iter().collect());
        }
    }

    fn progress(&self, state: &mut State, i: usize, progress: AttemptProgress) {
        match progress {
            // Locks in this model aren't fenced.
            AttemptProgress::Undecided | AttemptProgress::RaiseFence(..) => {}
            AttemptProgress::Granted(lock) => {
                if !lock.is_valid(at(state.now)) {
                    state.violation = Some(Violation::GrantedTooLate);
                }
                state.clients[i].phase = Phase::Holding {
                    lock,
                    extension: None,
                    earlier: None,
                    extensions: 0,
                };
            }
            AttemptProgress::Failed(_) => self.cancel(state, i),
        }
    }

    /// Advances the running extension with `step` and records any violation in the result.
    fn extension_step(
        &self,
        state: &mut State,
        i: usize,
        step: impl FnOnce(&mut HeldLock, &mut RunningExtension, u8) -> ExtensionStep,
    ) {
        let now = state.now;
        let Phase::Holding {
            lock, extension, ..
        } = &mut state.clients[i].phase
        else {
            return;
        };
        let Some(running) = extension else { return };
        let majority = self.nodes / 2 + 1;
        let old_expiry = lock.valid_until();
        let was_valid = lock.is_valid(at(now));
        let step = step(lock, running, now);
        let refused = running.extension.responses().refused().len();
        if old_expiry > lock.valid_until() {
            state.violation = Some(Violation::Shortened);
        } else if lock.is_valid(at(now)) && !was_valid {
            state.violation = Some(Violation::Revived);
        } else if lock.is_valid(at(now)) && self.nodes - refused < majority {
            state.violation = Some(Violation::LostMajorityIgnored);
        }
        match step {
            ExtensionStep::Undecided if self.restores_early => self.restore_key(state, i),
            ExtensionStep::Undecided | ExtensionStep::Ignored => {}
            ExtensionStep::Extended(_) if running.granted.len() < majority => {
                state.violation = Some(Violation::MissingKeyCounted);
            }
            ExtensionStep::Extended(_) if running.follows_loss => {
                state.violation = Some(Violation::LossHidden);
            }
            ExtensionStep::Extended(_) | ExtensionStep::Unchanged(_) if self.restores_keys => {
                running.is_decided = true;
                self.restore_key(state, i);
            }
            ExtensionStep::Extended(_) | ExtensionStep::Unchanged(_) => *extension = None,
            ExtensionStep::Lost(loss) => self.lose(state, i, loss),
        }
    }

    /// Ends a lock that an extension found to be lost.
    fn lose(&self, state: &mut State, i: usize, loss: Loss) {
        let is_early = matches!(
            &state.clients[i].phase,
            Phase::Holding { lock, .. } if at(state.now) < lock.valid_until()
        );
        let data_was_lost = self.data == Data::Lost && state.faults.restarts < self.faults.restarts;
        if is_early && !data_was_lost {
            state.violation = Some(Violation::FalseLoss);
        }
        state.end_lock(i, loss.release);
    }

    /// Restores the key on the nodes where the current extension found it missing.
    fn restore_key(&self, state: &mut State, i: usize) {
        let now = at(state.now);
        if let Phase::Holding {
            lock,
            extension: Some(running),
            ..
        } = &mut state.clients[i].phase
            && let Some(restore) = lock.restore_key(&mut running.extension, now)
        {
            self.send_restore(state, i, restore);
        }
    }

    fn send_restore(&self, state: &mut State, i: usize, restore: KeyRestore) {
        let units = restore.ttl.get().as_nanos() / UNIT.as_nanos();
        // Subtract one unit, because the node's clock may run fast.
        let units = u8::try_from(units).unwrap_or(u8::MAX).saturating_sub(1);
        let operation = match restore.ticket {
            Some(_) if self.reserves_keys => Operation::RestoreWithTicket(units),
            _ => Operation::RestoreKey(units),
        };
        state.send(i, operation, restore.nodes);
    }
}

impl State {
    fn end_lock(&mut self, client: usize, release: NodeSet) {
        let phase = mem::replace(&mut self.clients[client].phase, Phase::Idle);
        if let Phase::Holding { lock, .. } = phase {
            self.clean_up(client, Ended::Lock(lock), release);
        }
    }

    /// Returns a client to idle. Sends a release to the nodes in `release_now` immediately, and to
    /// any pending nodes once they respond.
    fn clean_up(&mut self, i: usize, after: Ended, release_now: NodeSet) {
        let client = &mut self.clients[i];
        let token = token(i, client.attempts);
        client.phase = Phase::Idle;
        client.cleanups.push(Cleanup { token, after });
        self.send_releases(token, release_now);
    }

    /// Tags the current extension's requests so they aren't mistaken for the next extension's.
    fn mark_as_earlier(&mut self, client: usize) {
        let token = token(client, self.clients[client].attempts);
        for call in &mut self.calls {
            let is_awaited = call.stage != Stage::Unawaited;
            if (call.token, call.operation) == (token, Operation::Extend) && is_awaited {
                call.operation = Operation::EarlierExtend;
            }
        }
    }

    /// Stops waiting for an extension's responses. Its requests may still be delivered.
    fn abandon_extension(&mut self, client: usize, extension: Operation) {
        let token = token(client, self.clients[client].attempts);
        self.calls.retain_mut(|call| {
            if (call.token, call.operation) != (token, extension) {
                return true;
            }
            let stage = mem::replace(&mut call.stage, Stage::Unawaited);
            !matches!(stage, Stage::Responded(_))
        });
    }

    fn send(&mut self, client: usize, operation: Operation, nodes: NodeSet) {
        let token = token(client, self.clients[client].attempts);
        let call = |node| Call {
            node: node as u8,
            token,
            operation,
            stage: Stage::Awaited,
        };
        self.calls.extend(nodes.iter().map(call));
    }

    fn send_releases(&mut self, token: Token, nodes: NodeSet) {
        let operation = Operation::Release;
        let stage = Stage::Unawaited;
        let call = |node| Call {
            node: node as u8,
            token,
            operation,
            stage,
        };
        self.calls.extend(nodes.iter().map(call));
    }
}

impl Cleanup {
    /// Returns whether cleanup needs this call's response to decide if the node needs a release.
    pub(crate) fn awaits(&self, call: &Call) -> bool {
        self.token == call.token
            && match &self.after {
                Ended::Attempt(pending) => pending.contains(usize::from(call.node)),
                Ended::Lock(_) => true,
            }
    }

    /// Handles a late response and returns whether the node needs a release.
    fn must_release(&mut self, call: Call, response: NodeResponse) -> bool {
        let node = usize::from(call.node);
        match &mut self.after {
            _ if !call.operation.sets_key() => false,
            Ended::Attempt(pending) => {
                let was_pending = pending.contains(node);
                pending.remove(node);
                was_pending && response.may_have_key()
            }
            Ended::Lock(lock) => lock.on_late_response(node, response) == LateResponse::Release,
        }
    }
}
