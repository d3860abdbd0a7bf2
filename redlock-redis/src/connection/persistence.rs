//! Persistence checks shared by strict mode and `redlock doctor`.

/// The reason a server may lose held locks on restart.
///
/// The `Display` output is a sentence fragment whose subject is the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum PersistenceRisk {
    /// The append-only file is disabled.
    #[display("can lose held locks on restart: set appendonly yes and appendfsync always")]
    AofDisabled,
    /// The server acknowledges writes before syncing them to disk.
    #[display("can lose held locks on restart: set appendonly yes and appendfsync always")]
    NotSynced,
    /// The server skips syncing while it rewrites the append-only file.
    #[display("can lose held locks on restart: set no-appendfsync-on-rewrite no")]
    NotSyncedDuringRewrite,
    /// The server doesn't expose its persistence settings.
    #[display("does not report its appendfsync setting: allow +config|get")]
    Unknown,
}

impl PersistenceRisk {
    /// A `CONFIG GET` pattern that matches the relevant settings.
    pub const SETTINGS: &str = "*appendfsync*";

    /// Returns the server's risk, if any. `field` looks up an `INFO` field or one of the
    /// [`SETTINGS`](Self::SETTINGS).
    pub fn from_settings<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        if field("aof_enabled") != Some("1") {
            return Some(Self::AofDisabled);
        }
        match (field("appendfsync"), field("no-appendfsync-on-rewrite")) {
            (Some("always"), Some("yes")) => Some(Self::NotSyncedDuringRewrite),
            (Some("always"), _) => None,
            (Some(_), _) => Some(Self::NotSynced),
            (None, _) => Some(Self::Unknown),
        }
    }
}
