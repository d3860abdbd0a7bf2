//! Support for rotating credentials.

use std::sync::Arc;

use futures::{StreamExt, stream::BoxStream};
use redis::{BasicAuth, Client, RedisResult, StreamingCredentialsProvider};
use redlock_core::FailureKind;
use redlock_redis::ClientError;

use crate::connection::client_error;

/// A credentials provider shared by all of a node's connections.
#[derive(Clone)]
pub(crate) struct Provider(pub(crate) Arc<dyn StreamingCredentialsProvider>);

impl Provider {
    /// Returns a copy of `client` with the current credentials, for connection types that don't
    /// accept a provider.
    pub(crate) async fn client_with_credentials(
        &self,
        client: &Client,
    ) -> Result<Client, ClientError> {
        let Some(credentials) = self.subscribe().next().await else {
            return Err(ClientError::not_sent(
                FailureKind::Misconfigured,
                "the provider returned no credentials",
            ));
        };
        let credentials = credentials.map_err(client_error)?;
        let server = client.get_connection_info().clone();
        let settings = server
            .redis_settings()
            .clone()
            .set_username(credentials.username())
            .set_password(credentials.password());
        Client::open(server.set_redis_settings(settings)).map_err(client_error)
    }
}

impl StreamingCredentialsProvider for Provider {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        self.0.subscribe()
    }
}
