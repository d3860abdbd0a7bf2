//! Groups raw keys from the nodes into the objects that users know by name: locks, semaphores,
//! reader-writer locks and scheduled jobs.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use redlock_core::{ScheduleRecord, format_tick};
use redlocks::{
    admin::{Holder, HumanDuration, KeyState, ListedLock, Part, Status},
    node::Resource,
    settings::Quorum,
};
use serde_json::{Value, json};

use crate::{duration::as_millis, schedule};

/// The keys found so far, indexed by resource and then by node.
#[derive(Default)]
pub(crate) struct StoredKeys(BTreeMap<Resource, BTreeMap<String, NodeKey>>);

/// A key on one node.
struct NodeKey {
    /// `None` for a reservation.
    holder: Option<Holder>,
    owner: Option<String>,
    remaining: Option<Duration>,
    /// The number of waiting processes, including the one the lock is reserved for, if any.
    waiting: usize,
}

/// The state of one lock, semaphore, reader-writer lock or scheduled job: one row of `list`.
pub(crate) struct LockSummary {
    pub(crate) name: Resource,
    pub(crate) kind: LockKind,
    /// The lock's holder, permit holders or readers, oldest first. A writer appears only once.
    holds: Vec<HolderKeys>,
    has_writer: bool,
    /// Whether the lock is blocked by keys that lack a majority, as opposed to being mid-handoff.
    is_stuck: bool,
    waiting: usize,
    last_run: Option<CompletedRun>,
    pub(crate) record: Option<ScheduleRecord>,
}

/// A scheduled job's successful run.
struct CompletedRun {
    mark: Resource,
    /// Which host set the mark, and when.
    holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKind {
    Lock,
    Semaphore,
    RwLock,
    Computation,
}

/// The keys of one holder.
struct HolderKeys {
    holder: Holder,
    owner: Option<String>,
    /// How much longer the keys will exist on a majority of the nodes.
    remaining: Option<Duration>,
    nodes: Vec<String>,
}

/// Controls which keys are listed.
#[derive(Clone, Copy)]
pub(crate) struct ListOptions {
    /// Include keys stored on only a minority of the nodes.
    pub(crate) minority_keys: bool,
    /// List a recipe's keys individually instead of grouping them.
    pub(crate) internal: bool,
}

impl StoredKeys {
    /// Adds a listed key, replacing any duplicate from the same node.
    pub(crate) fn add_listed(&mut self, lock: &ListedLock) {
        let key = NodeKey {
            holder: lock.holder().cloned(),
            owner: lock.owner().map(str::to_owned),
            remaining: lock.remaining(),
            waiting: lock.waiting() + usize::from(lock.holder().is_none()),
        };
        self.add(lock.resource(), lock.label(), key);
    }

    pub(crate) fn add_inspected(&mut self, status: &Status) {
        for node in status.nodes() {
            let (token, remaining) = match node.response() {
                Ok(KeyState::Held {
                    token, remaining, ..
                }) => (Some(token), *remaining),
                Ok(KeyState::Reserved(_)) => (None, None),
                _ => continue,
            };
            let key = NodeKey {
                holder: token.map(|token| Holder::from_token(token, SystemTime::now())),
                owner: token.and_then(|token| token.owner()).map(str::to_owned),
                remaining,
                waiting: status.waiting(),
            };
            self.add(status.resource(), node.label(), key);
        }
    }

    fn add(&mut self, resource: &Resource, node: &str, key: NodeKey) {
        let nodes = self.0.entry(resource.clone()).or_default();
        nodes.insert(node.to_owned(), key);
    }

    /// Returns the rows, sorted by name.
    pub(crate) fn rows(&self, quorum: Quorum, options: ListOptions) -> Vec<LockSummary> {
        let needed = if options.minority_keys {
            1
        } else {
            quorum.majority()
        };
        let mut rows = BTreeMap::new();
        for (resource, nodes) in &self.0 {
            // Each node picks its own key for a record, so a single node is enough.
            if let Some((name, record)) =
                newest_record(resource, nodes).filter(|_| !options.internal)
            {
                let row = rows.entry((name.clone(), LockKind::Lock));
                let row = row.or_insert_with(|| LockSummary::new(name, LockKind::Lock));
                row.record = row.record.max(Some(record));
                continue;
            }
            // The nodes are read at slightly different times, so a contended lock may show a
            // different holder on each.
            if nodes.len() < needed {
                continue;
            }
            let mut holds = group_by_holder(nodes, quorum);
            let is_old = |hold: &HolderKeys| hold.holder.held_for() > Some(MAX_HANDOFF_DURATION);
            let is_split = holds
                .iter()
                .all(|hold| hold.nodes.len() < quorum.majority());
            let has_old_key = holds.iter().any(is_old);
            holds.retain(|hold| hold.nodes.len() >= needed);
            let waiting = nodes.values().map(|key| key.waiting).max().unwrap_or(0);
            let (name, kind, role) = if options.internal {
                (resource.clone(), LockKind::Lock, KeyRole::Held)
            } else {
                classify_key(resource)
            };
            let row = rows.entry((name.clone(), kind));
            let row = row.or_insert_with(|| LockSummary::new(name, kind));
            match role {
                KeyRole::Held => {
                    row.is_stuck = is_split && (waiting == 0 || has_old_key);
                    row.add_holds(holds, waiting);
                }
                // Whoever holds the gate is still waiting for a permit.
                KeyRole::Gate => row.waiting = waiting + holds.len(),
                KeyRole::Mark => row.add_run(resource, holds),
            }
        }
        rows.into_values().collect()
    }
}

/// If the key stores a schedule's record, returns the schedule's name and the newest copy.
fn newest_record(
    resource: &Resource,
    nodes: &BTreeMap<String, NodeKey>,
) -> Option<(Resource, ScheduleRecord)> {
    let (name, Part::Record(_)) = resource.as_part()? else {
        return None;
    };
    let labels = nodes.values().filter_map(|key| key.owner.as_deref());
    Some((name, labels.filter_map(ScheduleRecord::from_label).max()?))
}

/// The role that a key plays in its row.
enum KeyRole {
    Held,
    Gate,
    /// Records a completed run of a scheduled job.
    Mark,
}

fn classify_key(resource: &Resource) -> (Resource, LockKind, KeyRole) {
    match (resource.as_part(), resource.mark_job()) {
        (Some((name, Part::Permit(_))), _) => (name, LockKind::Semaphore, KeyRole::Held),
        (Some((name, Part::Gate)), _) => (name, LockKind::Semaphore, KeyRole::Gate),
        (Some((name, Part::Reader(_))), _) => (name, LockKind::RwLock, KeyRole::Held),
        (Some((name, Part::RwGate)), _) => (name, LockKind::RwLock, KeyRole::Gate),
        (Some((name, Part::Compute)), _) => (name, LockKind::Computation, KeyRole::Held),
        (_, Some(job)) => (job, LockKind::Lock, KeyRole::Mark),
        _ => (resource.clone(), LockKind::Lock, KeyRole::Held),
    }
}

/// Groups the keys of one resource by their holders.
fn group_by_holder(nodes: &BTreeMap<String, NodeKey>, quorum: Quorum) -> Vec<HolderKeys> {
    let mut by_holder = BTreeMap::<_, Vec<_>>::new();
    for (node, key) in nodes {
        if let Some(holder) = &key.holder {
            by_holder
                .entry(holder.fingerprint())
                .or_default()
                .push((node, key, holder));
        }
    }
    let hold = |mut keys: Vec<(&String, &NodeKey, &Holder)>| {
        let nodes = keys.iter().map(|(node, ..)| (*node).clone()).collect();
        keys.sort_by_key(|(_, key, _)| Reverse(key.remaining));
        let (_, key, holder) = keys[0];
        HolderKeys {
            holder: holder.clone(),
            owner: key.owner.clone(),
            remaining: keys
                .get(quorum.majority() - 1)
                .and_then(|(_, key, _)| key.remaining),
            nodes,
        }
    };
    by_holder.into_values().map(hold).collect()
}

impl LockSummary {
    pub(crate) const HEADERS: [&str; 6] =
        ["NAME", "HOLDER", "HELD FOR", "EXPIRES IN", "NODES", "STATE"];

    pub(crate) const fn new(name: Resource, kind: LockKind) -> Self {
        Self {
            name,
            kind,
            holds: Vec::new(),
            has_writer: false,
            is_stuck: false,
            waiting: 0,
            last_run: None,
            record: None,
        }
    }

    fn add_holds(&mut self, holds: Vec<HolderKeys>, waiting: usize) {
        self.waiting += waiting;
        for hold in holds {
            let is_same =
                |other: &HolderKeys| other.holder.fingerprint() == hold.holder.fingerprint();
            // Only a writer holds multiple permits with the same token.
            if self.holds.iter().any(is_same) {
                self.has_writer = true;
            } else {
                self.holds.push(hold);
            }
        }
        self.holds.sort_by_key(|hold| hold.holder.acquired_at());
    }

    fn add_run(&mut self, mark: &Resource, holds: Vec<HolderKeys>) {
        let runs = holds.into_iter().map(|hold| CompletedRun {
            mark: mark.clone(),
            holder: hold.holder,
        });
        self.last_run = self
            .last_run
            .take()
            .into_iter()
            .chain(runs)
            .max_by_key(|run| run.holder.acquired_at());
    }

    pub(crate) const fn is_held(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Returns the cells for [`HEADERS`](Self::HEADERS), describing the oldest holder.
    pub(crate) fn cells(&self, quorum: Quorum) -> [String; 6] {
        let oldest = self.holds.first();
        let rounded = |duration: Option<Duration>| {
            duration.map(|duration| HumanDuration(duration).to_string())
        };
        [
            Some(escape_name(self.name.as_str())),
            oldest
                .and_then(|hold| hold.holder.name())
                .map(str::to_owned),
            rounded(oldest.and_then(|hold| hold.holder.held_for())),
            rounded(oldest.and_then(|hold| hold.remaining)),
            oldest.map(|hold| format!("{}/{}", hold.nodes.len(), quorum.node_count())),
            Some(self.state()),
        ]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }

    /// Describes the lock's kind and state, followed by one line per holder.
    pub(crate) fn description(&self) -> String {
        let kind = match self.kind {
            LockKind::Lock => "a lock",
            LockKind::Semaphore => "a semaphore",
            LockKind::RwLock => "a reader-writer lock",
            LockKind::Computation => "a cached value",
        };
        let first = format!("{:?} is {kind}: {}", self.name, self.state());
        let holders = self.holds.iter().map(|hold| format!("\n  {}", hold.holder));
        first + &holders.collect::<String>()
    }

    fn state(&self) -> String {
        let last_run = self.last_run(self.holds.first().map(|hold| &hold.holder));
        let held = match self.kind {
            LockKind::Semaphore => Some(format!(
                "{} held",
                pluralize(self.holds.len(), "permit", "permits")
            )),
            LockKind::RwLock if self.has_writer => Some("1 writer".to_owned()),
            LockKind::RwLock => Some(pluralize(self.holds.len(), "reader", "readers")),
            LockKind::Lock | LockKind::Computation if self.is_stuck => {
                Some("no majority".to_owned())
            }
            LockKind::Lock if self.is_held() => Some("held".to_owned()),
            LockKind::Lock if last_run.is_some() && self.waiting == 0 => None,
            LockKind::Computation if self.is_held() => Some("being computed".to_owned()),
            LockKind::Lock | LockKind::Computation => Some("changing hands".to_owned()),
        };
        let waiting = (self.waiting > 0).then(|| {
            format!(
                "{} waiting",
                pluralize(self.waiting, "process", "processes")
            )
        });
        let parts: Vec<_> = [held, waiting, last_run].into_iter().flatten().collect();
        parts.join(", ")
    }

    /// Describes the last successful run, if this is a scheduled job with a recorded run, or a
    /// schedule's record. `holder` has the job's lock.
    pub(crate) fn last_run(&self, holder: Option<&Holder>) -> Option<String> {
        if let Some(record) = self.current_record() {
            return Some(schedule::describe(&record, holder));
        }
        let run = self.last_run.as_ref()?;
        let ago = run
            .holder
            .held_for()
            .map(|elapsed| format!(" {} ago", HumanDuration(elapsed)));
        let host = run.host().map(|host| format!(" on {host}"));
        Some(format!(
            "last run succeeded{}{}{}",
            for_tick(&run.mark),
            ago.unwrap_or_default(),
            host.unwrap_or_default()
        ))
    }

    /// Returns the schedule's record, unless the job has run in some other way since.
    fn current_record(&self) -> Option<ScheduleRecord> {
        match &self.last_run {
            Some(run) => self.record?.with_mark(&run.mark, &run.holder),
            None => self.record,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let oldest = self.holds.first();
        let kind = match self.kind {
            LockKind::Lock => "lock",
            LockKind::Semaphore => "semaphore",
            LockKind::RwLock => "rw_lock",
            LockKind::Computation => "computation",
        };
        let holders = self.holds.iter().map(|hold| holder_to_json(&hold.holder));
        json!({
            "resource": self.name.as_str(),
            "kind": kind,
            "state": self.state(),
            "holders": holders.collect::<Value>(),
            "owner": oldest.and_then(|hold| hold.owner.as_deref()),
            "remaining_ms": oldest.and_then(|hold| hold.remaining).map(as_millis),
            "nodes": oldest.map(|hold| &hold.nodes[..]).unwrap_or_default(),
            "waiting": self.waiting,
            "last_run": self.last_run_to_json(),
            "schedule": self.record.as_ref().map(schedule::to_json),
        })
    }

    pub(crate) fn last_run_to_json(&self) -> Value {
        if let Some(success) = self.current_record().and_then(|record| record.success) {
            return json!({
                "host": null,
                "ran_at_ms": schedule::unix_millis(success.finished_at()),
                "tick": format_tick(success.tick()),
            });
        }
        let run = self.last_run.as_ref();
        run.map(|run| {
            json!({
                "host": run.host(),
                "ran_at_ms": acquired_at_ms(&run.holder),
                "tick": run.mark.mark_tick(),
            })
        })
        .into()
    }
}

impl CompletedRun {
    /// Returns the host that set the mark, without the start time that a periodic job prepends.
    fn host(&self) -> Option<&str> {
        let label = self.holder.name()?;
        match split_mark_label(label) {
            Some((_, host)) if self.mark.mark_tick().is_none() => Some(host),
            _ => Some(label),
        }
    }
}

/// Returns ` for tick "…"`, or an empty string if the mark has no tick.
pub(crate) fn for_tick(mark: &Resource) -> String {
    let tick = mark.mark_tick().map(|tick| format!(" for tick {tick:?}"));
    tick.unwrap_or_default()
}

/// Returns `true` if the key might belong to another library or not be a lock at all. A value that
/// consists only of random digits could just as well be a session ID.
pub(crate) fn is_foreign(resource: &Resource, holder: &Holder) -> bool {
    holder.name().is_none() && resource.as_part().is_none() && !resource.is_mark()
}

/// Whether any node has a [foreign](is_foreign) key.
pub(crate) fn has_foreign_key(status: &Status) -> bool {
    status.nodes().iter().any(|node| match node.response() {
        Ok(KeyState::Held { token, .. }) => is_foreign(
            status.resource(),
            &Holder::from_token(token, SystemTime::now()),
        ),
        _ => false,
    })
}

pub(crate) fn holder_to_json(holder: &Holder) -> Value {
    json!({
        "name": holder.name(),
        "acquired_at_ms": acquired_at_ms(holder),
        "held_for_ms": holder.held_for().map(as_millis),
    })
}

/// Unix time in milliseconds.
fn acquired_at_ms(holder: &Holder) -> Option<u64> {
    holder.acquired_at().map(schedule::unix_millis)
}

/// Splits the label of a `--once-per` mark into its start time and host.
pub(crate) fn split_mark_label(label: &str) -> Option<(u128, &str)> {
    let (started, host) = label.split_once(',')?;
    Some((started.parse().ok()?, host))
}

/// Escapes line breaks, terminal sequences and invisible characters, so that the result can be
/// pasted between `$'` and `'` in Bash.
///
/// Bash doesn't decode Rust's `\u{feff}`, and only decodes `\ufeff` in a UTF-8 locale, so such
/// characters are written as bytes.
fn escape_name(name: &str) -> String {
    // Unlike `char::escape_debug`, this leaves the combining marks within a word alone.
    let escaped = name.escape_debug().to_string();
    let mut rest = escaped.as_str();
    let mut text = String::new();
    for c in name.chars() {
        let code_point = c.escape_unicode().to_string();
        if let Some(after) = rest.strip_prefix(&code_point) {
            text.extend(c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
            rest = after;
        } else {
            let length = if rest.starts_with('\\') {
                2
            } else {
                c.len_utf8()
            };
            let (unchanged, after) = rest.split_at(length);
            text.push_str(unchanged);
            rest = after;
        }
    }
    text
}

pub(crate) fn pluralize(count: usize, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

const MAX_HANDOFF_DURATION: Duration = Duration::from_secs(2);
