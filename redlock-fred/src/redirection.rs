//! Handling of Redis Cluster redirections.
//!
//! We can't leave this to `fred` 10.1. After an `ASK`, it resends the command to the old server. It
//! also treats the new server's next reply as the reply to `ASKING`, even if that reply belongs to
//! another in-flight command. The other command then receives `OK`, which would violate mutual
//! exclusion if it was an acquire.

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

/// A pool of idle connections to individual cluster members, at most one per server.
///
/// Connections are checked out exclusively, because `ASKING` applies to whichever command comes
/// next.
#[derive(Clone, Default)]
pub(crate) struct DirectConnections(Arc<Mutex<HashMap<Server, Link>>>);

impl DirectConnections {
    /// Resends a command that was redirected, and therefore not executed.
    ///
    /// Each hop uses a non-cluster connection, on which `fred` returns redirections to the caller.
    /// This path is only taken while the command's hash slot is migrating, and once afterward.
    pub(crate) async fn follow_redirections(
        &self,
        cluster: &Client,
        command: &Command<'_>,
    ) -> Result<Value, ClientError> {
        let slot = redis_keyslot(command.routing_key().as_bytes());
        let owner = cluster
            .cached_cluster_state()
            .and_then(|state| state.get_server(slot).cloned());
        let mut server = owner.ok_or_else(resharding_error)?;
        let mut is_asking = false;
        for _ in 0..MAX_HOPS {
            let connection = self.check_out(&server, cluster.client_config()).await?;
            if is_asking {
                connection.send(&Command::new("ASKING")).await?;
            }
            let reply = connection.while_open(connection.send_custom(command)).await;
            let Err(ClientError::Server(error)) = &reply else {
                self.check_in(server, connection);
                return reply;
            };
            let Some(target) = error.redirection() else {
                return reply;
            };
            self.check_in(server.clone(), connection);
            is_asking = error.code() == "ASK";
            server.port = target.port;
            if !target.host.is_empty() {
                server.host = target.host.into();
            }
        }
        Err(resharding_error())
    }

    async fn check_out(&self, server: &Server, cluster: Config) -> Result<Link, ClientError> {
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
        // Connecting to a distant server can outlast the caller's timeout. In that case, keep the
        // connection for the next caller.
        tokio::spawn(async move {
            let result = Link::open(config, Traffic::Commands, CONNECT_TIMEOUT).await;
            let unclaimed = caller.send(result).err();
            if let Some(Ok(connection)) = unclaimed {
                connections.check_in(server, connection);
            }
        });
        opened
            .await
            .unwrap_or_else(|_| Err(ClientError::closed("the runtime shut down")))
    }

    fn check_in(&self, server: Server, connection: Link) {
        locked(&self.0).insert(server, connection);
    }
}

fn resharding_error() -> ClientError {
    ClientError::not_sent(
        FailureKind::Resharding,
        "the servers disagree about which one owns the hash slot",
    )
}

/// Enough hops to visit the slot's previous owner, its current owner and the migration target.
const MAX_HOPS: usize = 3;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
