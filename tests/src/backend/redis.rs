//! Implements [`BackendServer`] for Redis.

use super::{BackendServer, PASSWORD};
use crate::server::{Options, Server, ServerError};

impl BackendServer for Server {
    fn start_for_application() -> Result<Self, ServerError> {
        Options::new().persistent().password(PASSWORD).start()
    }

    fn application_url(&self) -> String {
        self.url()
    }

    fn port(&self) -> u16 {
        Self::port(self)
    }

    fn connections(&self) -> Result<usize, ServerError> {
        Ok(Self::connections(self)?.len())
    }

    fn suspend(&mut self) {
        Self::suspend(self);
    }

    fn resume(&mut self) {
        Self::resume(self);
    }

    fn kill(&mut self) {
        Self::kill(self);
    }

    fn restart(&mut self) -> Result<(), ServerError> {
        Self::restart(self)
    }
}
