//! What a sentinel reports about the service, and whether that rules out a master.
//!
//! During a planned failover, the old master keeps granting locks that its successor never
//! receives, and most sentinels still name it. Only the sentinel that runs the failover knows
//! better, so a single report can veto a master:
//!
//! | Phase | Evidence | The veto expires |
//! |---|---|---|
//! | The failover is running | The `failover_in_progress` flag | After [`FAILOVER_PATIENCE`] without progress |
//! | It has finished, but the others haven't heard | A different master with a higher `config-epoch` | [`ANNOUNCEMENT_TIMEOUT`] after the switch |
//!
//! Both vetoes expire, so that one stuck or partitioned sentinel can't cause an outage.

use std::time::Duration;

use tokio::time::Instant;

use crate::adapter::{Address, ClientError, Value};

/// One sentinel's view of the service.
#[derive(Clone)]
pub(super) struct Report {
    /// The master, or `None` if the sentinel does not monitor the service.
    pub(super) master: Option<Address>,
    /// The version of the sentinel's configuration, which every failover increases.
    epoch: u64,
    /// How long ago the sentinel switched to its master, or saw that server change its role.
    master_age: Duration,
    failover: Option<PlannedFailover>,
    /// When this client first saw `failover` in its current state. Sentinel reports neither a
    /// failover's age nor its identity, so only uninterrupted observation can reveal a stall.
    unchanged_since: Instant,
    received_at: Instant,
}

/// A failover that replaces a master even though it still works.
#[derive(Clone, PartialEq)]
struct PlannedFailover {
    outgoing: Address,
    state: Option<String>,
}

/// Returns `true` if any of the sentinels' latest `reports` vetoes `master`.
pub(super) fn is_vetoed(master: &Address, reports: &[Report]) -> bool {
    let supporters = reports
        .iter()
        .filter(|report| report.master.as_ref() == Some(master));
    // A sentinel with a higher epoch than this names a different master.
    let epoch = supporters.map(|report| report.epoch).max().unwrap_or(0);
    reports
        .iter()
        .any(|report| report.is_replacing(master) || report.has_just_superseded(epoch))
}

impl Report {
    /// Reads the replies to `SENTINEL MASTER` and `SENTINEL GET-MASTER-ADDR-BY-NAME`.
    pub(super) fn parse(state: Option<Value>, address: Value) -> Result<Self, ClientError> {
        let fields = Fields(state.and_then(Value::into_array).unwrap_or_default());
        let master_age = fields.number("role-reported-time");
        let now = Instant::now();
        Ok(Self {
            master: parse_address(address)?,
            epoch: fields.number("config-epoch").unwrap_or(0),
            master_age: master_age.map_or(Duration::MAX, Duration::from_millis),
            failover: fields.planned_failover(),
            unchanged_since: now,
            received_at: now,
        })
    }

    /// Continues the observation of a failover that was in the same state in the `previous` report.
    pub(super) fn follow(&mut self, previous: &Self) {
        let gap = self.received_at.duration_since(previous.received_at);
        if self.failover == previous.failover && gap <= MAX_OBSERVATION_GAP {
            self.unchanged_since = previous.unchanged_since;
        }
    }

    /// Returns `true` if the sentinel is running a planned failover, even one that has stalled.
    pub(super) const fn has_failover(&self) -> bool {
        self.failover.is_some()
    }

    fn is_replacing(&self, master: &Address) -> bool {
        let outgoing = self.failover.as_ref().map(|failover| &failover.outgoing);
        outgoing == Some(master) && self.unchanged_since.elapsed() < FAILOVER_PATIENCE
    }

    fn has_just_superseded(&self, epoch: u64) -> bool {
        let master_age = self.master_age.saturating_add(self.received_at.elapsed());
        self.epoch > epoch && master_age < ANNOUNCEMENT_TIMEOUT
    }
}

/// The reply to `SENTINEL MASTER`, in which names and values alternate.
struct Fields(Vec<Value>);

impl Fields {
    fn text(&self, name: &str) -> Option<String> {
        self.0.chunks(2).find_map(|pair| match pair {
            [Value::Bytes(key), value] if key == name.as_bytes() => value.clone().into_text(),
            _ => None,
        })
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    fn planned_failover(&self) -> Option<PlannedFailover> {
        let flags = self.text("flags")?;
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        // A partitioned minority can keep trying to replace a master that it considers down, and
        // must not make that master unusable.
        if !has_flag("failover_in_progress") || has_flag("o_down") {
            return None;
        }
        // These fields have the former master's address until the failover has finished.
        let outgoing = Address {
            host: self.text("ip")?,
            port: self.text("port")?.parse().ok()?,
        };
        let state = self.text("failover-state");
        Some(PlannedFailover { outgoing, state })
    }
}

fn parse_address(reply: Value) -> Result<Option<Address>, ClientError> {
    let Value::Array(address) = reply else {
        return Ok(None);
    };
    let mut parts = address.into_iter().map(Value::into_text);
    let (Some(Some(host)), Some(Some(port))) = (parts.next(), parts.next()) else {
        return Err(ClientError::unexpected_reply());
    };
    let port = port.parse().map_err(|_| ClientError::unexpected_reply())?;
    Ok(Some(Address { host, port }))
}

/// How long to avoid a master whose planned failover stays in one state.
///
/// A healthy failover waits up to 1.1 s to see the promotion, whereas Sentinel waits three minutes
/// for an unresponsive replica. A new client has to sit out this time and then connect, all within
/// the default connect timeout of three seconds. If the failover does complete later, holders still
/// have their head start.
const FAILOVER_PATIENCE: Duration = Duration::from_secs(2);

/// After a longer gap between two reports, they may describe different failovers.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(1);

/// How long the other sentinels may take to learn of a new master. It is announced within 100 ms,
/// and again every two seconds.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(3);
