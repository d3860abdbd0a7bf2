//! The invariants, and the record of processes and locks that they need.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use redlock_core::{
    Guard, LossReason, LossSignal, Operation, Release, Request, Resource, ResourceSet, Token, Vote,
};
use tokio::time::sleep;

use super::{
    history::{Condition, Span},
    limits::Limit,
    world::{SharedWorld, World},
};
use crate::harness::{Kind, SECOND};

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) processes: Vec<ProcessRecord>,
    holds: Vec<Hold>,
    /// The first grant that each token has received.
    grants: BTreeMap<Vec<u8>, Grant>,
    /// How many extensions of each token have been executed.
    extensions: BTreeMap<Vec<u8>, usize>,
    /// The number of commands sent, by process, server and second.
    commands: BTreeMap<(usize, usize, u64), u32>,
}

pub(super) struct ProcessRecord {
    pub(super) host: usize,
    pub(super) tasks: u32,
    pub(super) started_at: Duration,
    /// When each server first answered its `INFO`.
    pub(super) contacts: BTreeMap<usize, Duration>,
    pub(super) refused_connections: Vec<Duration>,
    /// The resource of its last acquire, if that was refused.
    refused: Option<Resource>,
}

#[derive(Clone, Copy)]
pub(super) struct Grant {
    pub(super) at: Duration,
    /// Whether the process's previous acquire was for the same resource, and was refused.
    pub(super) follows_refusal: bool,
}

/// A lock that was handed to a process.
pub(super) struct Hold {
    pub(super) process: usize,
    pub(super) token: Token,
    pub(super) resources: ResourceSet,
    pub(super) grant: Grant,
    pub(super) acquired_at: Duration,
    ttl: Duration,
    signal: LossSignal,
    /// The servers that lacked a key when the lock was acquired.
    lacking: BTreeSet<usize>,
    /// When a rival acquired the lock while this guard was valid.
    superseded_at: Option<Duration>,
    /// The holds that have overlapped with this one because it lost a key.
    rivals: Vec<usize>,
}

impl Ledger {
    pub(super) fn on_contact(&mut self, process: usize, server: usize, now: Duration) {
        let contacts = &mut self.processes[process].contacts;
        contacts.entry(server).or_insert(now);
    }

    pub(super) fn on_refused_connection(&mut self, process: usize, now: Duration) {
        self.processes[process].refused_connections.push(now);
    }
}

impl World {
    pub(super) fn add_process(&mut self, host: usize, tasks: u32) -> usize {
        let process = self.ledger.processes.len();
        self.log(format_args!(
            "process {process} starts on host {host} with {tasks} tasks"
        ));
        self.ledger.processes.push(ProcessRecord {
            host,
            tasks,
            started_at: self.now(),
            contacts: BTreeMap::new(),
            refused_connections: Vec::new(),
            refused: None,
        });
        process
    }

    /// Adds a command to the trace, and checks that the process doesn't flood the server.
    pub(super) fn on_command(
        &mut self,
        process: usize,
        server: usize,
        name: &str,
        keys: &[String],
    ) {
        self.log(format_args!(
            "  process {process} sends {name} {keys:?} to server {server}"
        ));
        let key = (process, server, self.now().as_secs());
        let count = self.ledger.commands.entry(key).or_default();
        *count += 1;
        if *count == MAX_COMMANDS_PER_SECOND + 1 {
            let message = format!("process {process} floods server {server}");
            self.fail(Kind::TooManyRequests, message);
        }
    }

    pub(super) fn on_vote(&mut self, process: usize, server: usize, request: &Request, vote: Vote) {
        let Request {
            resources,
            token,
            operation,
            ..
        } = request;
        let is_granted = matches!(vote, Vote::Granted { .. });
        self.log(format_args!(
            "  server {server}, process {process}: {operation:?} {resources:?} {token:?}: {is_granted}"
        ));
        let at = self.now();
        let ledger = &mut self.ledger;
        let token = token.as_bytes().to_vec();
        match operation {
            Operation::Acquire { .. } => {
                let refused = &mut ledger.processes[process].refused;
                let follows_refusal = refused.as_ref() == Some(request.resource());
                *refused = (!is_granted).then(|| request.resource().clone());
                if is_granted {
                    ledger.grants.entry(token).or_insert(Grant {
                        at,
                        follows_refusal,
                    });
                }
            }
            Operation::Extend { .. } => *ledger.extensions.entry(token).or_default() += 1,
            _ => {}
        }
    }

    /// Checks that no other guard is valid, except within a documented limit. Returns the hold's
    /// index.
    pub(super) fn on_acquired(&mut self, process: usize, guard: &Guard, ttl: Duration) -> usize {
        let now = self.now();
        let token = guard.token();
        let resources = guard.resources();
        self.recorder().saw("acquired");
        self.log(format_args!(
            "process {process} holds {resources:?} {token:?}"
        ));
        let lacks_key = |server: &usize| {
            let holder = |key: &Resource| self.servers[*server].holder(key.as_str(), now);
            resources.iter().any(|key| holder(key) != Some(token))
        };
        let voters = self.voters(resources.first().as_str());
        let mut new = Hold {
            process,
            token: token.clone(),
            resources: resources.clone(),
            grant: self.ledger.grants[token.as_bytes()],
            acquired_at: now,
            ttl,
            signal: guard.loss_signal(),
            lacking: voters.filter(lacks_key).collect(),
            superseded_at: None,
            rivals: Vec::new(),
        };
        for index in 0..self.ledger.holds.len() {
            let old = &self.ledger.holds[index];
            let conflicts = resources.iter().any(|key| old.resources.contains(key));
            // A guard is judged by its first rival, who may also have kept it from restoring a key.
            let is_intact = old.signal.is_valid() && old.superseded_at.is_none();
            if !(conflicts && is_intact && guard.is_valid()) {
                continue;
            }
            // Either of the two may be the one whose key was lost.
            let is_superseded = old.grant.at < new.grant.at;
            if let Some(limit) = Limit::find(self, old, &new) {
                self.recorder().saw(limit.wording());
                let rival = self.ledger.holds.len();
                self.ledger.holds[index].rivals.push(rival);
            } else if let Some(limit) = Limit::find(self, &new, old) {
                self.recorder().saw(limit.wording());
                new.rivals.push(index);
            } else {
                let other = old.process;
                let message = format!("processes {other} and {process} hold {resources:?}");
                self.fail(Kind::TooManyHolders, message);
            }
            if is_superseded {
                self.ledger.holds[index].superseded_at.get_or_insert(now);
            }
        }
        self.ledger.holds.push(new);
        self.ledger.holds.len() - 1
    }

    /// Checks that the lock had lost its quorum, or couldn't be renewed for a long time.
    pub(super) fn on_lost(&mut self, hold: usize, reason: LossReason) {
        let hold = &self.ledger.holds[hold];
        self.recorder().saw("lost");
        self.log(format_args!("{:?} is lost: {reason:?}", hold.token));
        self.check_overlaps(hold);
        let span = hold.grant.at..self.now();
        let replacements = self.history.replacements.iter();
        let emptied = replacements.filter(|it| it.lost_tokens.contains(&hold.token));
        let emptied: BTreeSet<_> = emptied.map(|it| it.server).collect();
        let lacking: BTreeSet<_> = emptied.union(&hold.lacking).copied().collect();
        let outages = self.outages(hold, &span);
        let unusable = lacking.iter().chain(outages.keys());
        let is_too_many = |servers: usize| servers > self.topology.nodes() / 2;
        let has_lost_keys = !emptied.is_empty() && is_too_many(lacking.len());
        let has_starved = is_too_many(unusable.collect::<BTreeSet<_>>().len())
            && outages.values().sum::<Duration>() > hold.ttl / 3;
        if !has_lost_keys && !has_starved && !self.may_be_split(hold, &span) {
            let message = format!("process {} lost a healthy lock: {reason:?}", hold.process);
            self.fail(Kind::FalseLoss, message);
        }
    }

    /// Checks a lock that its holder still considers valid.
    pub(super) fn on_finished(&mut self, hold: usize, guard: &Guard) {
        let hold = &self.ledger.holds[hold];
        self.check_overlaps(hold);
        let now = self.now();
        let renewed_at = (now + guard.remaining()).saturating_sub(hold.ttl);
        if hold.superseded_at.is_some_and(|at| renewed_at > at) {
            self.report_hidden_loss(hold, "renewed");
        }
        let span = hold.grant.at..now;
        if !self.outages(hold, &span).is_empty() || self.may_be_split(hold, &span) {
            return;
        }
        // A fault may cause two checks, besides the regular renewals.
        let faults = self.history.during(&(Duration::ZERO..now)).count();
        let renewals = (now - hold.grant.at).div_duration_f64(hold.ttl / 4) as usize;
        let extensions = self.ledger.extensions.get(hold.token.as_bytes());
        let rounds = extensions.unwrap_or(&0) / self.topology.nodes();
        if rounds > renewals + 2 * faults {
            let message = format!("process {} extended a lock {rounds} times", hold.process);
            self.fail(Kind::TooManyRequests, message);
        }
    }

    pub(super) fn on_released(&mut self, hold: usize, release: &Release) {
        let hold = &self.ledger.holds[hold];
        if hold.superseded_at.is_some() && release.is_released() {
            self.report_hidden_loss(hold, "released");
        }
    }

    /// Checks that there is a reason to pause: a server was replaced, or the process can't rule
    /// that out because it didn't get through to one.
    pub(super) fn on_pause(&mut self, process: usize) {
        self.recorder().saw("paused");
        let record = &self.ledger.processes[process];
        let is_blind = |server: usize| {
            let has_id = self.servers[server].id != 0;
            let contact = record.contacts.get(&server).filter(|_| has_id);
            // A handshake may take another round trip after its first.
            let span = record.started_at..contact.map_or(self.now(), |at| *at + SECOND / 5);
            self.history.outage(record.host, server, &span).is_some()
                || self.history.had(Condition::DeniesInfo(server), &span)
        };
        if self.history.replacements.is_empty() && !(0..self.servers.len()).any(is_blind) {
            self.fail(Kind::FalseAlarm, format!("process {process} paused"));
        }
    }

    pub(super) fn on_restart_warning(&mut self, host: usize) {
        self.recorder().saw("restart warning");
        // Without an ID, a client can't tell a failed connection from a restart.
        let span = Duration::ZERO..self.now();
        let is_blind = |server: usize| {
            let was_denied = self.history.had(Condition::DeniesInfo(server), &span);
            let is_anonymous = self.servers[server].id == 0 || was_denied;
            is_anonymous && self.history.outage(host, server, &span).is_some()
        };
        if self.history.replacements.is_empty() && !(0..self.servers.len()).any(is_blind) {
            self.fail(Kind::FalseAlarm, format!("host {host} reported a restart"));
        }
    }

    /// Checks that a hold's overlaps are still within a limit, now that their length is known.
    fn check_overlaps(&self, hold: &Hold) {
        for rival in hold.rivals.iter().map(|index| &self.ledger.holds[*index]) {
            if Limit::find(self, hold, rival).is_none() {
                let overlap = self.now() - hold.acquired_at.max(rival.acquired_at);
                let message = format!("process {} missed a rival for {overlap:?}", hold.process);
                self.fail(Kind::TooManyHolders, message);
            }
        }
    }

    /// Fails unless a server couldn't tell the holder that it lacked the key, in which case the
    /// holder may have restored it on another.
    fn report_hidden_loss(&self, hold: &Hold, action: &str) {
        let host = self.ledger.processes[hold.process].host;
        let span = hold.grant.at..self.now();
        let is_silent = |(condition, _): &(Condition, Span)| match *condition {
            Condition::Cut { host: other, .. } => other == host,
            Condition::Stalled(_) => true,
            _ => false,
        };
        let superseded_at = hold.superseded_at.unwrap();
        let was_unavailable = |server| {
            let span = superseded_at..span.end;
            self.history.had(Condition::Down(server), &span)
                || self.history.had(Condition::Starting(server), &span)
        };
        let may_have_restored = self.topology.nodes() > 1
            && (self.history.during(&span).any(is_silent)
                || (0..self.servers.len()).any(was_unavailable));
        if !may_have_restored {
            let process = hold.process;
            let message = format!("process {process} {action} a lock that a rival has had");
            self.fail(Kind::UnreportedLoss, message);
        }
    }

    /// Returns for how long each server was of no use to the holder.
    fn outages(&self, hold: &Hold, span: &Span) -> BTreeMap<usize, Duration> {
        let host = self.ledger.processes[hold.process].host;
        let outage = |server| Some((server, self.history.outage(host, server, span)?));
        let key = hold.resources.first().as_str();
        let voters = match self.was_migrating(key, span) {
            true => 0..self.servers.len(),
            false => self.voters(key),
        };
        voters.filter_map(outage).collect()
    }

    /// During a migration, a cluster rejects requests for a set unless one server has all its keys.
    fn may_be_split(&self, hold: &Hold, span: &Span) -> bool {
        hold.resources.len() > 1 && self.was_migrating(hold.resources.first().as_str(), span)
    }
}

/// Checks that no key remains, well before any would have expired.
pub(super) async fn check_leftovers(world: &SharedWorld) {
    sleep(3 * SECOND).await;
    let world = world.lock();
    if world.history.replacements.is_empty() {
        world.recorder().saw("no server replaced");
    }
    for (index, server) in world.servers.iter().enumerate() {
        for key in server.keys.keys() {
            if let Some(token) = server.holder(key, world.now()) {
                let message = format!("server {index} still has {key} of {token:?}");
                world.fail(Kind::Leftover, message);
            }
        }
    }
}

/// Allows for ten handshakes of 14 commands each, besides the requests of two tasks.
const MAX_COMMANDS_PER_SECOND: u32 = 300;
