//! Tells a direct connection from one whose server process is shared through a pooler.

use std::hash::{BuildHasher, RandomState};

/// A check that one connection has a server process to itself.
///
/// We give the connection a unique name and check that the server process was *started* with it. A
/// pooler starts its own server processes and forwards the client's name using `SET`, which `RESET`
/// undoes. This needs no privileges, and also removes the name from a pooler's process.
///
/// A pooler that starts a process with its first client's parameters, as pgagroal does, passes.
pub(crate) struct PoolerCheck {
    name: String,
}

impl PoolerCheck {
    /// Returns a single row with the name that the server process was started with.
    pub(crate) const SQL: &str = "RESET application_name; SHOW application_name";

    pub(crate) fn new(prefix: &str) -> Self {
        let name = format!("{prefix} {:016x}", RandomState::new().hash_one(()));
        Self { name }
    }

    /// Returns the name to send as the `application_name` startup parameter.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Interprets the result of [`SQL`](Self::SQL).
    pub(crate) fn is_direct(&self, startup_name: Option<&str>) -> bool {
        startup_name == Some(&self.name)
    }
}
