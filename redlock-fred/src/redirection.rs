//! Follows the redirections of a cluster.
//!
//! `fred` 10.1 cannot be left to do this. After an `ASK`, it sends the command to the old server
//! again. It also takes the next reply of the new server for the reply to `ASKING`, even if another
//! command is still waiting for it. That command then gets `OK`, which for an acquire would mean a
//! second holder.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use fred::{
    clients::Client,
    interfaces::{ClientLike, ClusterInterface},
    types::config::{Config, Server, ServerConfig},
    util::redis_keyslot,
};
use redlock_core::{FailureKind, locked};
use redlock_redis::{ClientError, Command, Value};
use tokio::sync::oneshot;

use crate::{
    credentials::without_refresh,
    link::{Link, Traffic},
};

/// Idle connections to single servers of a cluster, at most one for each.
///
/// A command takes a connection out while it uses it, because `ASKING` applies to whichever command
/// comes next.
#[derive(Clone, Default)]
pub(crate) struct DirectConnections(Arc<Mutex<HashMap<Server, Link>>>);

impl DirectConnections {
    /// Sends a command that the cluster has redirected. The server that redirected it has not run
    /// it.
    ///
    /// Each step uses a connection to a single server, on which `fred` returns the redirection
    /// itself. This only happens while the command's hash slot is moving, and once afterwards.
    pub(crate) async fn follow_redirections(
        &self,
        cluster: &Client,
        command: &Command<'_>,
    ) -> Result<Value, ClientError> {
        let slot = redis_keyslot(command.routing_key().as_bytes());
        let owner = cluster
            .cached_cluster_state()
            .and_then(|state| state.get_server(slot).cloned());
        let mut server = owner.ok_or_else(still_moving)?;
        let mut is_asking = false;
        for _ in 0..MOST_STEPS {
            let connection = self.take(&server, cluster.client_config()).await?;
            if is_asking {
                connection.send(&Command::new("ASKING")).await?;
            }
            let reply = connection.while_open(connection.send_custom(command)).await;
            let Err(ClientError::Server(error)) = &reply else {
                self.put(server, connection);
                return reply;
            };
            let Some(target) = error.redirection() else {
                return reply;
            };
            self.put(server.clone(), connection);
            is_asking = error.code() == "ASK";
            server.port = target.port;
            if !target.host.is_empty() {
                server.host = target.host.into();
            }
        }
        Err(still_moving())
    }

    async fn take(&self, server: &Server, cluster: Config) -> Result<Link, ClientError> {
        let idle = locked(&self.0).remove(server);
        if let Some(connection) = idle.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let connections = self.clone();
        let server = server.clone();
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
            let result = Link::open(config, Traffic::Commands, CONNECT_TIMEOUT).await;
            let unclaimed = caller.send(result).err();
            if let Some(Ok(connection)) = unclaimed {
                connections.put(server, connection);
            }
        });
        opened
            .await
            .unwrap_or_else(|_| Err(ClientError::closed("the runtime has ended")))
    }

    fn put(&self, server: Server, connection: Link) {
        locked(&self.0).insert(server, connection);
    }
}

fn still_moving() -> ClientError {
    ClientError::not_sent(
        FailureKind::Resharding,
        "the servers disagree about its slot",
    )
}

/// Enough for the former owner, the current owner, and the server to which the hash slot is moving.
const MOST_STEPS: usize = 3;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
