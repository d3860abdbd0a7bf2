use std::ops::{Deref, DerefMut};

use super::{Options, Server, ServerError};

/// Several independent servers, for the nodes of a redlock. Dereferences to a slice.
#[derive(Debug)]
pub struct Servers(Vec<Server>);

impl Servers {
    /// Starts this many servers without password and persistence.
    pub fn start(count: usize) -> Result<Self, ServerError> {
        Self::with(count, &Options::new())
    }

    /// Starts this many servers with the same options.
    pub fn with(count: usize, options: &Options) -> Result<Self, ServerError> {
        (0..count)
            .map(|_| options.clone().start())
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// The URLs of all servers.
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
