//! The [`Connection`] implementation for `fred`.

use fred::interfaces::ClientLike;
use futures::{FutureExt, future};
use redlock_redis::{ClientError, Command, Connection, Value};

use crate::{link::Link, redirection::DirectConnections};

/// The `fred` connection used by a [`FredNode`](crate::FredNode).
#[derive(Clone, derive_more::Debug)]
#[debug("FredConnection")] // omits the settings, which may contain a password
pub struct FredConnection {
    pub(crate) link: Link,
    /// Only used in a cluster.
    direct: DirectConnections,
}

impl FredConnection {
    pub(crate) fn new(link: Link) -> Self {
        Self {
            link,
            direct: DirectConnections::default(),
        }
    }
}

impl Connection for FredConnection {
    const AT_MOST_ONCE: bool = true;

    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let link = &self.link;
        let reply = link.send(command).await;
        let is_moved = matches!(&reply, Err(ClientError::Server(error)) if error.code() == "MOVED");
        if !is_moved || !link.client().is_clustered() {
            return reply;
        }
        // `fred` delays its writes while a redirection is queued, and flushes them only with the
        // next command.
        let flush = link.while_open(link.ping(command.routing_key())).boxed();
        let reply = match command.server() {
            Some(_) => future::ready(reply).boxed(),
            None => self
                .direct
                .follow_redirections(link.client(), command)
                .boxed(),
        };
        let (_flushed, reply) = future::join(flush, reply).await;
        reply
    }

    fn is_closed(&self) -> bool {
        self.link.is_closed()
    }
}
