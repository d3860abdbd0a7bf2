//! Implements [`BackendServer`] for Kubernetes.

use serde_json::json;

use super::{BackendServer, record_key};
use crate::{
    kubernetes::{Admin, Kubernetes},
    server::ServerError,
};

impl BackendServer for Kubernetes {
    fn start_for_application() -> Result<Self, ServerError> {
        Self::start()
    }

    fn start_healthy() -> Result<Self, ServerError> {
        Self::shared()
    }

    fn application_url(&self) -> String {
        self.url_for(self.namespace())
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

    fn add_store(&self, name: &str) -> Result<String, ServerError> {
        self.admin().add_namespace(name, self.namespace())?;
        Ok(self.url_for(name))
    }

    /// Writes a record in an unknown format. `tests/kubernetes` covers Leases that lack our label.
    fn put_unrelated_data(&self, store: &str, lock: &str) -> Result<(), ServerError> {
        let key = record_key(lock);
        let metadata = json!({
            "name": key,
            "labels": { "redlocks/key": key },
            "annotations": { "redlocks/record": "foreign" },
        });
        self.admin().create_lease(store, &metadata).map(drop)
    }

    fn read_unrelated_data(&self, store: &str, lock: &str) -> Result<String, ServerError> {
        let path = format!("{}/{}", Admin::leases(store), record_key(lock));
        Ok(self.admin().send("GET", &path, "")?.to_string())
    }
}
