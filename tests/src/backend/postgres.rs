//! Implements [`BackendServer`] for PostgreSQL.

use super::{BackendServer, PASSWORD};
use crate::{
    postgres::{APPLICATION, Postgres},
    server::ServerError,
};

impl BackendServer for Postgres {
    fn start_for_application() -> Result<Self, ServerError> {
        let server = Self::start()?;
        server.sql(&format!(
            "CREATE ROLE {APPLICATION} LOGIN PASSWORD '{PASSWORD}';
            GRANT CREATE ON DATABASE postgres TO {APPLICATION}"
        ))?;
        Ok(server)
    }

    fn application_url(&self) -> String {
        self.url_for(APPLICATION, PASSWORD)
    }

    fn port(&self) -> u16 {
        Self::port(self)
    }

    fn connections(&self) -> Result<usize, ServerError> {
        Self::connections(self)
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

    fn deadlocks(&self) -> usize {
        self.log().matches("deadlock").count()
    }

    fn add_store(&self, name: &str) -> Result<String, ServerError> {
        Ok(format!("{}?schema={name}", self.application_url()))
    }
}
