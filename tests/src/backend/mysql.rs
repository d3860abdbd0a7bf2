//! Implements [`BackendServer`] for MariaDB and MySQL.

use super::{BackendServer, PASSWORD};
use crate::{
    mysql::{MySql, key_literal},
    server::ServerError,
};

impl BackendServer for MySql {
    fn start_for_application() -> Result<Self, ServerError> {
        let server = Self::start()?;
        server.sql(&format!(
            "CREATE USER app IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app"
        ))?;
        Ok(server)
    }

    fn application_url(&self) -> String {
        self.url_for("app", PASSWORD)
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

    fn deadlocks(&self) -> usize {
        self.log().matches("deadlock").count()
    }

    fn add_store(&self, name: &str) -> Result<String, ServerError> {
        Ok(format!("{}?table={name}", self.application_url()))
    }

    fn put_unrelated_data(&self, store: &str, lock: &str) -> Result<(), ServerError> {
        let columns = "id VARBINARY(64) PRIMARY KEY, data LONGBLOB, keep_until BIGINT";
        let row = format!("{}, 'foreign', {}", key_literal(lock), i64::MAX);
        self.sql(&format!(
            "CREATE TABLE IF NOT EXISTS {store} ({columns}); INSERT INTO {store} VALUES ({row})"
        ))?;
        Ok(())
    }

    fn read_unrelated_data(&self, store: &str, lock: &str) -> Result<String, ServerError> {
        self.sql(&format!(
            "SELECT * FROM {store} WHERE id = {}",
            key_literal(lock)
        ))
    }
}
