//! Whether a server keeps its locks in a restart, for the strict setting and for `redlock doctor`.

/// Why a server may forget held locks. `Display` continues a sentence about the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum PersistenceRisk {
    /// It has no append-only file.
    #[display("can forget held locks in a restart: set appendonly yes and appendfsync always")]
    NotWritten,
    /// It answers before its file is on the disk.
    #[display("can forget held locks in a restart: set appendonly yes and appendfsync always")]
    NotSynced,
    /// It does so while it rewrites that file.
    #[display("can forget held locks in a restart: set no-appendfsync-on-rewrite no")]
    NotSyncedDuringRewrite,
    /// It hides its settings.
    #[display("does not show its appendfsync: allow +config|get")]
    Unknown,
}

impl PersistenceRisk {
    /// The pattern for `CONFIG GET` that matches the settings which matter.
    pub const SETTINGS: &str = "*appendfsync*";

    /// Finds the risk, if any. `field` returns a field of `INFO`, or one of those settings.
    pub fn of<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        if field("aof_enabled") != Some("1") {
            return Some(Self::NotWritten);
        }
        match (field("appendfsync"), field("no-appendfsync-on-rewrite")) {
            (Some("always"), Some("yes")) => Some(Self::NotSyncedDuringRewrite),
            (Some("always"), _) => None,
            (Some(_), _) => Some(Self::NotSynced),
            (None, _) => Some(Self::Unknown),
        }
    }
}
