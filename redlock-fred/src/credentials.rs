//! Support for rotating credentials.

use std::sync::Arc;

use fred::{
    error::Error,
    types::config::{Config, CredentialProvider, Server},
};
use redlock_core::async_trait;

/// Disables periodic credential refresh, so that the provider is only queried when connecting.
///
/// Used for short-lived connections and for subscribers, which can't reauthenticate.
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
