//! Credentials that change.

use std::sync::Arc;

use fred::{
    error::Error,
    types::config::{Config, CredentialProvider, Server},
};
use redlock_core::async_trait;

/// Returns a configuration whose connections ask the provider of credentials only when they
/// connect.
///
/// This is for connections that last only a moment, and for subscribers, which cannot log in again.
pub(crate) fn without_refresh(mut config: Config) -> Config {
    if let Some(provider) = config.credential_provider.take() {
        config.credential_provider = Some(Arc::new(WithoutRefresh(provider)));
    }
    config
}

#[derive(Debug)]
struct WithoutRefresh(Arc<dyn CredentialProvider>);

#[async_trait]
impl CredentialProvider for WithoutRefresh {
    async fn fetch(
        &self,
        server: Option<&Server>,
    ) -> Result<(Option<String>, Option<String>), Error> {
        self.0.fetch(server).await
    }
}
