//! Follows the redirections of a cluster.
//!
//! `fred` 10.1 cannot be left to do this. After an `ASK`, it sends the command to the old server
//! again. It also takes the next reply of the new server for the reply to `ASKING`, even if another
//! command is still waiting for it. That command then gets `OK`, which for an acquire would mean a
//! second holder.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fred::{
    error::{Error, ErrorKind},
    interfaces::{ClientLike, ClusterInterface},
    types::config::{Config, Server, ServerConfig},
    util::redis_keyslot,
};
use redlock_core::FailureKind;
use redlock_redis::{ClientError, Command, Connection, ServerError, Value};
use tokio::sync::oneshot;

use crate::{FredConnection, credentials::without_refresh};

/// Converts the error that `fred` returns instead of following a redirection. It does not name the
/// new server.
pub(crate) fn redirected(error: &Error) -> Option<ClientError> {
    let is_redirected =
        *error.kind() == ErrorKind::Routing && error.details() == "Too many redirections.";
    is_redirected.then(|| ClientError::Server(ServerError::new("MOVED to another server")))
}

impl FredConnection {
    /// Sends a command that the cluster has redirected. The server that redirected it has not run
    /// it.
    ///
    /// Each step uses a connection to a single server, on which `fred` returns the redirection
    /// itself. This only happens while the command's slot is moving, and once afterwards.
    pub(crate) async fn follow_redirections(
        &self,
        command: &Command<'_>,
    ) -> Result<Value, ClientError> {
        let slot = redis_keyslot(command.routing_key().as_bytes());
        let owner = self
            .client()
            .cached_cluster_state()
            .and_then(|state| state.get_server(slot).cloned());
        let mut server = owner.ok_or_else(still_moving)?;
        let mut is_asking = false;
        for _ in 0..MOST_STEPS {
            let connection = self
                .direct
                .take(&server, self.client().client_config())
                .await?;
            if is_asking {
                connection
                    .while_open(connection.send_custom(&Command::new("ASKING")))
                    .await?;
            }
            let reply = connection.while_open(connection.send_custom(command)).await;
            let Err(ClientError::Server(error)) = &reply else {
                self.direct.put(server, connection);
                return reply;
            };
            let Some(target) = error.redirection() else {
                return reply;
            };
            self.direct.put(server.clone(), connection);
            is_asking = error.code() == "ASK";
            server.port = target.port;
            if !target.host.is_empty() {
                server.host = target.host.into();
            }
        }
        Err(still_moving())
    }
}

/// Idle connections to single servers of a cluster, at most one for each.
///
/// A command takes a connection out while it uses it, because `ASKING` applies to whichever command
/// comes next.
#[derive(Clone, Default)]
pub(crate) struct DirectConnections(Arc<Mutex<HashMap<Server, FredConnection>>>);

impl DirectConnections {
    async fn take(&self, server: &Server, cluster: Config) -> Result<FredConnection, ClientError> {
        let idle = self.lock().remove(server);
        if let Some(connection) = idle.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let (connections, server) = (self.clone(), server.clone());
        let config = Config {
            server: ServerConfig::Centralized {
                server: server.clone(),
            },
            ..without_refresh(cluster)
        };
        let (caller, opened) = oneshot::channel();
        // Connecting to a distant server can take longer than the caller waits. The next one then
        // gets the connection.
        tokio::spawn(async move {
            if let Err(Ok(connection)) =
                caller.send(FredConnection::open(config, CONNECT_TIMEOUT).await)
            {
                connections.put(server, connection);
            }
        });
        opened
            .await
            .unwrap_or_else(|_| Err(ClientError::closed("the runtime has ended")))
    }

    fn put(&self, server: Server, connection: FredConnection) {
        self.lock().insert(server, connection);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Server, FredConnection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn still_moving() -> ClientError {
    ClientError::not_sent(
        FailureKind::Resharding,
        "the servers disagree about its slot",
    )
}

/// Enough for the former owner, the current owner, and the server to which the slot is moving.
const MOST_STEPS: usize = 3;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
