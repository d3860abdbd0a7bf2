//! Runs multiple independent Redis servers for quorum tests.

use std::ops::{Deref, DerefMut};

use super::{Options, Server, ServerError};

/// A group of independent Redis servers, one per node. Dereferences to a slice.
#[derive(Debug)]
pub struct Servers(Vec<Server>);

impl Servers {
    /// Starts `count` servers with no password or persistence.
    pub fn start(count: usize) -> Result<Self, ServerError> {
        Self::with(count, &Options::new())
    }

    /// Starts `count` servers with the same options.
    pub fn with(count: usize, options: &Options) -> Result<Self, ServerError> {
        (0..count)
            .map(|_| options.clone().start())
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns the URLs of all servers.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.iter().map(Server::url).collect()
    }
}

impl From<Vec<Server>> for Servers {
    fn from(servers: Vec<Server>) -> Self {
        Self(servers)
    }
}

impl Deref for Servers {
    type Target = [Server];

    fn deref(&self) -> &[Server] {
        &self.0
    }
}

impl DerefMut for Servers {
    fn deref_mut(&mut self) -> &mut [Server] {
        &mut self.0
    }
}
