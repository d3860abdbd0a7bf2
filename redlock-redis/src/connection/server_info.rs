//! What a server's `INFO` says about its identity and its ability to keep locks.

use std::time::Duration;

use redlock_core::ServerId;
use tokio::time::Instant;

use super::config::Config;
use crate::adapter::{Address, cluster::Slots};

/// Information gathered during the handshake.
#[derive(Debug, Default)]
pub(crate) struct ServerInfo {
    pub(crate) id: Option<ServerId>,
    pub(crate) eviction: Option<EvictionRisk>,
    /// Whether the ACL has denied `INFO` since this handshake.
    pub(crate) is_info_revoked: bool,
    /// Only set if the server may be a [proxy](super::proxy).
    pub(crate) shards: Option<Shards>,
    /// The server, or each master of a cluster.
    pub(super) masters: Vec<MasterInfo>,
    /// Whether the connection has completed a handshake before.
    pub(super) is_repeat: bool,
    /// The time of the handshake and the server's uptime at that time. Only set for a server that
    /// loses its locks in a restart.
    pub(super) volatile_uptime: Option<(Instant, Duration)>,
}

/// The reason that a server isn't known to keep its locks when its memory is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvictionRisk {
    /// It has a memory limit and a policy other than `noeviction`.
    Evicts,
    /// It rejects `INFO`.
    Denied,
    /// Its `INFO` has no policy.
    Unreported,
}

/// How many masters are behind a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shards {
    /// There was no need to count them, or scripts can't identify them.
    Unknown,
    One,
    Several,
}

/// A standalone server, or a master of a cluster.
#[derive(Clone, Debug)]
pub(super) struct MasterInfo {
    /// Only set in a cluster.
    pub(super) address: Option<Address>,
    pub(super) slots: Slots,
    pub(super) identity: Identity,
}

/// Which process a master is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Identity {
    Known {
        id: ServerId,
        /// A lower bound on how long it has been accepting lock requests.
        min_age: Duration,
    },
    /// It rejects `INFO`, or reports no `run_id`.
    Anonymous {
        /// As above, or the maximum if it reports no uptime either.
        min_age: Duration,
    },
    /// It belongs to a cluster, and can't serve its slots at the moment.
    Unavailable,
    /// It belongs to a cluster, and hasn't responded in time.
    Unresponsive,
}

impl MasterInfo {
    pub(super) fn standalone(identity: Identity) -> Self {
        Self {
            address: None,
            slots: Slots::all(),
            identity,
        }
    }
}

impl Identity {
    pub(super) const fn id(self) -> Option<ServerId> {
        match self {
            Self::Known { id, .. } => Some(id),
            Self::Anonymous { .. } | Self::Unavailable | Self::Unresponsive => None,
        }
    }
}

impl ServerInfo {
    pub(super) fn identities(&self) -> impl Iterator<Item = Identity> {
        self.masters.iter().map(|master| master.identity)
    }

    /// Merges in the result of an earlier handshake. Servers report uptime in whole seconds, so the
    /// earlier measurement may be more precise, and a master that is unavailable may still evict.
    pub(crate) fn merge(mut self, earlier: &Self) -> Self {
        let is_unchecked = |it| matches!(it, Identity::Unavailable | Identity::Unresponsive);
        if self.identities().any(is_unchecked) {
            self.eviction = self.eviction.or(earlier.eviction);
        }
        match (self.volatile_uptime(), earlier.volatile_uptime()) {
            (Some(uptime), Some(known)) if self.id == earlier.id && known > uptime => Self {
                volatile_uptime: earlier.volatile_uptime,
                ..self
            },
            _ => self,
        }
    }

    /// Returns the server's uptime, if it loses its locks on restart.
    pub(crate) fn volatile_uptime(&self) -> Option<Duration> {
        let (measured_at, uptime) = self.volatile_uptime?;
        Some(uptime.saturating_add(measured_at.elapsed()))
    }
}

/// Returns `standalone`, `cluster` or `sentinel`. Valkey has its own name for this field.
pub(super) fn mode(info: &str) -> Option<&str> {
    field(info, "redis_mode").or_else(|| field(info, "server_mode"))
}

pub(super) fn is_replica(info: &str) -> bool {
    field(info, "role") == Some("slave")
}

/// Returns `None` if the server is known not to evict keys.
///
/// Some managed services report a policy but hide the limit, so a missing limit counts as set.
pub(super) fn eviction_risk(info: &str) -> Option<EvictionRisk> {
    match field(info, "maxmemory_policy") {
        None if info.trim().is_empty() => Some(EvictionRisk::Denied),
        None => Some(EvictionRisk::Unreported),
        Some("noeviction") => None,
        Some(_) => (field(info, "maxmemory") != Some("0")).then_some(EvictionRisk::Evicts),
    }
}

/// Checks that the server is known not to evict keys. The error is a sentence fragment whose
/// subject is the server.
pub(super) fn check_eviction(info: &str) -> Result<(), String> {
    let unknown = "does not report its maxmemory-policy";
    let policy = match eviction_risk(info) {
        None => return Ok(()),
        Some(EvictionRisk::Denied) => return Err(format!("{unknown}: allow +info")),
        Some(EvictionRisk::Unreported) => return Err(format!("{unknown}: use a server that does")),
        Some(EvictionRisk::Evicts) => field(info, "maxmemory_policy").unwrap_or_default(),
    };
    let policy: String = policy
        .chars()
        .filter(char::is_ascii_graphic)
        .take(32)
        .collect();
    Err(format!(
        "may evict held locks, because its maxmemory-policy is {policy}: set noeviction \
         (a cache needs to keep evicting, so its locks belong on another server)"
    ))
}

/// Derives an ID from the server's `run_id`: 40 random hexadecimal digits that change on each
/// restart.
pub(crate) fn server_id(info: &str) -> Option<ServerId> {
    let digits = field(info, "run_id")?.get(..32)?;
    // Check the digits first, because `from_str_radix` would accept a leading `+`.
    if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let id = u128::from_str_radix(digits, 16).ok()?;
    // Some Redis-compatible servers report zeros as a placeholder.
    (id != 0).then(|| ServerId::new(id))
}

/// Identifies the server's process from its `INFO`.
pub(super) fn identify<C: 'static>(info: &str, config: &Config<C>) -> Identity {
    let mut min_age = min_uptime(info).unwrap_or(Duration::MAX);
    if config.connector.is_cluster() || mode(info) == Some("cluster") {
        min_age = min_age.saturating_sub(CLUSTER_STARTUP_DELAY);
    }
    match server_id(info) {
        Some(id) => Identity::Known { id, min_age },
        None => Identity::Anonymous { min_age },
    }
}

/// Returns a lower bound on the server's uptime.
///
/// The server subtracts two times that are rounded down to whole seconds, so it may have started at
/// the very end of the earlier second. Since version 6.2, it also reports the later time precisely.
fn min_uptime(info: &str) -> Option<Duration> {
    let number = |name| field(info, name)?.parse::<u64>().ok();
    let seconds = Duration::from_secs(number("uptime_in_seconds")?);
    let fraction = Duration::from_micros(number("server_time_usec").unwrap_or(0) % 1_000_000);
    let uptime = seconds.saturating_add(fraction);
    Some(uptime.saturating_sub(Duration::from_secs(1)))
}

/// Returns the server's uptime if its append-only file is disabled or cannot be written.
///
/// Depending on `appendfsync`, other servers can lose recent writes too, but `INFO` does not report
/// that setting.
pub(super) fn volatile_uptime(info: &str) -> Option<Duration> {
    // While Redis loads the append-only file, it reports that there is none.
    if field(info, "loading") == Some("1") {
        return None;
    }
    let is_persisted =
        field(info, "aof_enabled")? != "0" && field(info, "aof_last_write_status") != Some("err");
    if is_persisted {
        return None;
    }
    let seconds: u64 = field(info, "uptime_in_seconds")?.parse().ok()?;
    // The server reports whole seconds, so the uptime may be up to a second too long.
    Some(Duration::from_secs(seconds.saturating_sub(1)))
}

/// Returns the value from a `name:value` line.
pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.trim_end().strip_prefix(name)?.strip_prefix(':'))
}

/// How long a master rejects requests after starting, in case its cluster has replaced it.
const CLUSTER_STARTUP_DELAY: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_risk_is_reported_unless_noeviction_or_unlimited_memory() {
        for (info, risk) in [
            ("\n\n\n", Some(EvictionRisk::Denied)),
            ("maxmemory:0\r\n", Some(EvictionRisk::Unreported)),
            ("maxmemory:0\r\nmaxmemory_policy:allkeys-lru\r\n", None),
            ("maxmemory:100\r\nmaxmemory_policy:noeviction\r\n", None),
            (
                "maxmemory:100\r\nmaxmemory_policy:volatile-ttl\r\n",
                Some(EvictionRisk::Evicts),
            ),
            (
                "maxmemory_policy:volatile-lru\r\n",
                Some(EvictionRisk::Evicts),
            ),
        ] {
            assert_eq!(eviction_risk(info), risk, "{info}");
        }
    }

    #[test]
    fn eviction_risk_is_only_cleared_once_every_master_has_responded() {
        let server = |identity, eviction| ServerInfo {
            eviction,
            masters: vec![MasterInfo::standalone(identity)],
            ..ServerInfo::default()
        };
        let anonymous = Identity::Anonymous {
            min_age: Duration::MAX,
        };
        let evicting = server(anonymous, Some(EvictionRisk::Evicts));
        let unavailable = server(Identity::Unavailable, None).merge(&evicting);
        assert_eq!(unavailable.eviction, Some(EvictionRisk::Evicts));
        let corrected = server(anonymous, None).merge(&unavailable);
        assert_eq!(corrected.eviction, None);
    }

    #[test]
    fn server_without_append_only_file_is_volatile() {
        let server = "uptime_in_seconds:11\r\n";
        let volatile_uptime =
            |server: &str, persistence: &str| volatile_uptime(&format!("{server}{persistence}"));
        let ten_seconds = Some(Duration::from_secs(10));
        assert_eq!(volatile_uptime(server, "aof_enabled:0\r\n"), ten_seconds);
        assert_eq!(
            volatile_uptime(server, "aof_enabled:1\r\naof_last_write_status:err\r\n"),
            ten_seconds
        );
        assert_eq!(
            volatile_uptime(server, "aof_enabled:1\r\naof_last_write_status:ok\r\n"),
            None
        );
        assert_eq!(
            volatile_uptime(server, "loading:1\r\naof_enabled:0\r\n"),
            None
        );
        assert_eq!(volatile_uptime(server, ""), None);
    }

    #[test]
    fn uptime_is_never_overestimated() {
        let millis = |info| min_uptime(info).map(|uptime| uptime.as_millis());
        assert_eq!(
            millis("uptime_in_seconds:0\r\nserver_time_usec:5900000"),
            Some(0)
        );
        assert_eq!(
            millis("uptime_in_seconds:1\r\nserver_time_usec:5900000"),
            Some(900)
        );
        assert_eq!(millis("uptime_in_seconds:2"), Some(1000));
        assert_eq!(millis(""), None);
    }

    #[test]
    fn server_id_is_derived_from_run_id() {
        let id = "0123456789abcdef0123456789abcdef01234567";
        let expected = ServerId::new(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);
        assert_eq!(
            server_id(&format!("x:1\r\nrun_id:{id}\r\n")),
            Some(expected)
        );
        assert_eq!(
            server_id("run_id:+123456789abcdef0123456789abcdef01234567"),
            None
        );
        assert_eq!(server_id("run_id:12"), None);
        assert_eq!(server_id(&format!("run_id:{:040}", 0)), None);
    }
}
