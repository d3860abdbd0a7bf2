//! Applies the options of the command to a MySQL node.

use std::error::Error;

use redlocks::{
    mysql::MySqlStore,
    node::{FailureKind, NodeError, NodeInfo, async_trait},
    records::{RecordConnection, RecordNode, RecordStore},
};
use url::Url;

use crate::args::Common;

/// Returns the store for a URL, with the files of `--cacert`, `--cert` and `--key`.
pub(crate) fn store(common: &Common, url: &str) -> Result<MySqlStore, Box<dyn Error>> {
    let Ok(mut url) = Url::parse(url) else {
        // The store explains the form of a URL.
        return Ok(MySqlStore::open(url)?);
    };
    if common.cacert.is_some() && !verifies_server(&url) {
        return Err("--cacert needs `ssl-mode=verify_identity` in the MySQL URL".into());
    }
    for (parameter, file) in [
        ("ssl-ca", &common.cacert),
        ("ssl-cert", &common.cert),
        ("ssl-key", &common.key),
    ] {
        if let Some(file) = file {
            let path = file
                .to_str()
                .ok_or_else(|| format!("the path {file:?} is not UTF-8"))?;
            url.query_pairs_mut().append_pair(parameter, path);
        }
    }
    Ok(MySqlStore::open(url)?)
}

/// Returns a node with `--strict` applied. It has no quarantine, because its locks are on disk.
pub(crate) fn node(common: &Common, store: MySqlStore) -> RecordNode {
    if common.strict {
        RecordNode::new(StrictStore(store))
    } else {
        RecordNode::new(store)
    }
}

/// Whether the driver checks the server's certificate. In other modes, it ignores the authority.
fn verifies_server(url: &Url) -> bool {
    let modes = url
        .query_pairs()
        .filter(|(name, _)| name == "ssl-mode" || name == "sslmode");
    modes
        .last()
        .is_some_and(|(_, mode)| mode.to_ascii_lowercase().starts_with("verify_"))
}

/// A store that rejects a server with risks.
struct StrictStore(MySqlStore);

#[async_trait]
impl RecordStore for StrictStore {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        // The store finds the risks while it connects.
        let connection = self.0.connect().await?;
        let info = self.info();
        let Some((_, risk)) = info.risks().next() else {
            return Ok(connection);
        };
        connection.close().await;
        let cause = format!("--strict rejects it, because it {risk}");
        Err(NodeError::new(self.label(), FailureKind::Misconfigured).with_source(cause))
    }

    fn info(&self) -> NodeInfo {
        self.0.info()
    }
}
