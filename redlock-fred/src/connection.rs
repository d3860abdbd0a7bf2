//! Open connections: [`CommandConnection`] and [`FredConnection`].

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use fred::{
    clients,
    error::{Error, ErrorKind},
    interfaces::{ClientLike, ClusterInterface},
    types::{
        self, ClusterHash, CustomCommand, Resp3Frame,
        config::{Config, ConnectionConfig, Options, PerformanceConfig, Server, TcpConfig},
    },
    util::redis_keyslot,
};
use futures::{
    FutureExt,
    future::{self, BoxFuture, Either, Shared},
};
use redlock_core::FailureKind;
use redlock_redis::{
    Arg, ClientError, Command, Connection, Limit, ServerError, Value,
    queue::{Answer, CommandQueue},
    within,
};
use scopeguard::ScopeGuard;
use socket2::TcpKeepalive;
use tokio::task::AbortHandle;

/// A connection for commands.
#[derive(Clone)]
pub(crate) enum CommandConnection {
    /// `fred` has logged in through a relay, and the node has taken over the socket.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "there is no relay"))]
    Queue(CommandQueue),
    /// The sockets belong to `fred`, which writes each command separately.
    Fred(FredConnection),
}

/// A connection to one server, or to all masters of a cluster. `fred` drives it in a task.
#[derive(Clone)]
pub(crate) struct FredConnection {
    pub(crate) client: clients::Client,
    options: Options,
    limit: Arc<Limit>,
    /// Completes when the task has ended.
    pub(crate) ended: Shared<BoxFuture<'static, ()>>,
}

/// Ends the tasks of a connection when dropped.
pub(crate) type TaskGuard = ScopeGuard<Vec<AbortHandle>, fn(Vec<AbortHandle>)>;

impl Connection for CommandConnection {
    fn send(&self, command: Command<'_>) -> impl Future<Output = Answer> + Send + use<> {
        match self {
            Self::Queue(queue) => queue.send(&command).left_future(),
            Self::Fred(connection) => connection.send(&command).right_future(),
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self, Self::Queue(queue) if queue.is_closed())
    }
}

impl FredConnection {
    /// Connects and logs in. `limit` belongs to the relay, if there is one.
    ///
    /// Automatic reconnection is off, so `fred` cannot send a command again on a new connection.
    pub(crate) async fn open(
        config: Config,
        timeout: Duration,
        performance: PerformanceConfig,
        limit: Arc<Limit>,
    ) -> Result<(Self, TaskGuard), ClientError> {
        // Without `fail_fast`, `fred` would try again instead of returning an error.
        let config = Config { fail_fast: true, ..config };
        let settings = connection_config(timeout, config.server.hosts().len());
        let step = settings.connection_timeout;
        let client = clients::Client::new(config, Some(performance), Some(settings), None);
        let mut connected = pin!(client.wait_for_connect());
        // This future reports only what happens after its first poll, so poll it before connecting.
        let _ = futures::poll!(&mut connected);
        let task = client.connect();
        let guard = abort_on_drop(vec![task.abort_handle()]);
        connected.await.map_err(|error| match error.kind() {
            ErrorKind::Timeout => ClientError::TimedOut(step),
            // While it connects, `fred` wraps the errors of the server.
            _ if has_code(error.details()) => {
                ClientError::Server(ServerError::new(error.details()))
            }
            _ => limit.failure().unwrap_or_else(|| client_error(&error)),
        })?;
        let options = Options {
            max_attempts: Some(if client.is_clustered() { 1 + REDIRECTIONS } else { 1 }),
            max_redirections: Some(REDIRECTIONS),
            fail_fast: true,
            ..Options::default()
        };
        let ended = task.map(drop).boxed().shared();
        Ok((Self { client: client.clone(), options, limit, ended }, guard))
    }

    /// Sends a command, at most once.
    pub(crate) fn send(&self, command: &Command<'_>) -> BoxFuture<'static, Answer> {
        let server = command.server().map(|(host, port)| Server::new(host, port));
        let slot = ClusterHash::Custom(redis_keyslot(command.routing_key().as_bytes()));
        let arguments: Vec<types::Value> = command.arguments().iter().map(argument).collect();
        let timeout = command.timeout();
        let command = CustomCommand::new_static(command.name(), slot, false);
        let connection = self.clone();
        // Boxed, because the futures of `fred` take kilobytes. Pinning them keeps them from being copied.
        Box::pin(async move {
            if let Some(server) = &server {
                within(timeout, connection.find(server)).boxed().await?;
            }
            let options = Options { cluster_node: server, ..connection.options.clone() };
            let client = connection.client.with_options(&options);
            let answer = pin!(client.custom_raw(command, arguments));
            value(within(timeout, connection.wait_for(answer)).await?)
        })
    }

    /// Makes sure that `fred` knows this cluster server, refreshing the topology if necessary. A
    /// command for an unknown server would close all connections.
    async fn find(&self, server: &Server) -> Result<(), ClientError> {
        let is_known = || {
            let state = self.client.cached_cluster_state();
            state.is_some_and(|state| state.unique_primary_nodes().contains(server))
        };
        if !is_known() {
            self.wait_for(self.client.sync_cluster()).await?;
        }
        if is_known() {
            return Ok(());
        }
        let reason = format!("{server} is not a master of the cluster");
        Err(ClientError::not_sent(FailureKind::Rejected, reason))
    }

    /// Waits for an answer, as long as there is a connection. `fred` would wait forever if the command was sent after the
    /// end of its task.
    pub(crate) async fn wait_for<T>(
        &self,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ClientError> {
        let answer = match future::select(pin!(answer), self.ended.clone()).await {
            Either::Left((answer, _)) => answer.map_err(|error| client_error(&error)),
            Either::Right(_) => Err(ClientError::closed("the connection has been closed")),
        };
        answer.map_err(|error| self.limit.failure().unwrap_or(error))
    }
}

pub(crate) fn abort_on_drop(tasks: Vec<AbortHandle>) -> TaskGuard {
    scopeguard::guard(tasks, |tasks| tasks.iter().for_each(AbortHandle::abort))
}

fn connection_config(timeout: Duration, hosts: usize) -> ConnectionConfig {
    // Split the timeout among the hosts, so that one that hangs leaves time to try the others.
    let steps = if hosts > 1 { hosts + 1 } else { 1 };
    // Use at least 1 ms, because `fred` treats a timeout of zero as unlimited.
    let step = (timeout / u32::try_from(steps).unwrap_or(u32::MAX)).max(Duration::from_millis(1));
    ConnectionConfig {
        connection_timeout: step,
        internal_command_timeout: step,
        // If the cluster is down, the first command gives a clearer error than the health check.
        disable_cluster_health_check: true,
        tcp: tcp_config(),
        ..ConnectionConfig::default()
    }
}

pub(crate) fn tcp_config() -> TcpConfig {
    TcpConfig {
        nodelay: Some(true),
        // Keepalive probes detect an idle connection that a firewall has dropped.
        keepalive: Some(
            TcpKeepalive::new()
                .with_time(Duration::from_secs(15))
                .with_interval(Duration::from_secs(5)),
        ),
        // After a partition, reconnect instead of waiting minutes for a TCP retransmission.
        #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
        user_timeout: Some(Duration::from_secs(1)),
        ..TcpConfig::default()
    }
}

fn argument(argument: &Arg<'_>) -> types::Value {
    match *argument {
        Arg::Bytes(bytes) => bytes.into(),
        Arg::Number(number) => number.to_string().into(),
    }
}

/// Converts a reply from the server into a value or an error.
pub(crate) fn value(frame: Resp3Frame) -> Answer {
    let rejected = |text: &str| Err(ClientError::Server(ServerError::new(text)));
    Ok(match frame {
        Resp3Frame::SimpleError { data, .. } => return rejected(&data),
        Resp3Frame::BlobError { data, .. } => return rejected(&String::from_utf8_lossy(&data)),
        Resp3Frame::Null => Value::Nil,
        Resp3Frame::SimpleString { data, .. } if &data[..] == b"OK" => Value::Okay,
        Resp3Frame::Number { data, .. } => Value::Int(data),
        Resp3Frame::BlobString { data, .. } | Resp3Frame::VerbatimString { data, .. } => {
            Value::Bytes(data.to_vec())
        }
        Resp3Frame::Array { data, .. } => {
            Value::Array(data.into_iter().map(|item| value(item).unwrap_or(Value::Other)).collect())
        }
        _ => Value::Other,
    })
}

/// Converts an error from `fred`. It never counts as the server's reply to this command, because
/// `fred` passes an error that closes the connection to every pending command.
fn client_error(error: &Error) -> ClientError {
    let kind = match error.kind() {
        ErrorKind::Timeout => FailureKind::TimedOut,
        // This is how `fred` reports a connection that closed during the login.
        ErrorKind::Protocol if error.details() == "Expected string." => FailureKind::Closed,
        ErrorKind::Protocol | ErrorKind::Parse | ErrorKind::NotFound => FailureKind::Protocol,
        ErrorKind::Auth => FailureKind::Misconfigured,
        ErrorKind::Cluster | ErrorKind::InvalidCommand => FailureKind::Rejected,
        // `fred` returns `Unknown` when, among other things, its connection task has ended.
        ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Unknown => FailureKind::Closed,
        #[cfg(feature = "tls")]
        ErrorKind::Tls => FailureKind::Closed,
        _ => FailureKind::Other,
    };
    ClientError::new(kind, describe(error.details()))
}

/// Whether this is an error of the server, which begins with a code in capitals.
fn has_code(details: &str) -> bool {
    let code = details.split(' ').next().unwrap_or_default();
    code.len() > 1 && code.bytes().all(|byte| byte.is_ascii_uppercase())
}

/// Extracts the message of an error. `fred` stores system errors as `Debug` output.
fn describe(details: &str) -> String {
    let message = details.split_once("message: \"").and_then(|(_, rest)| rest.split_once('"'));
    message.map_or(details, |(message, _)| message).to_owned()
}

/// The maximum number of cluster redirections per command. Following one is safe, because the
/// redirecting server has not run the command.
const REDIRECTIONS: u32 = 3;

#[cfg(test)]
mod tests {
    use redlock_core::Delivery;

    use super::*;

    #[test]
    fn servers_of_a_cluster_share_the_time_to_connect() {
        let timeout = |hosts| connection_config(Duration::from_secs(4), hosts).connection_timeout;
        assert_eq!([1, 3].map(timeout), [4, 1].map(Duration::from_secs));
        assert!(connection_config(Duration::ZERO, 1).connection_timeout > Duration::ZERO);
    }

    #[test]
    fn commands_are_sent_at_once_and_dead_connections_are_noticed() {
        let tcp = connection_config(Duration::from_secs(1), 1).tcp;
        assert!(tcp.nodelay == Some(true) && tcp.keepalive.is_some());
        #[cfg(target_os = "linux")]
        assert!(tcp.user_timeout.is_some());
    }

    #[test]
    fn after_an_error_of_the_client_library_a_command_may_have_been_carried_out() {
        for (error, expected) in [
            (ErrorKind::Timeout, FailureKind::TimedOut),
            (ErrorKind::IO, FailureKind::Closed),
            (ErrorKind::Canceled, FailureKind::Closed),
            (ErrorKind::Unknown, FailureKind::Closed),
            (ErrorKind::Parse, FailureKind::Protocol),
            (ErrorKind::Cluster, FailureKind::Rejected),
            (ErrorKind::Auth, FailureKind::Misconfigured),
            (ErrorKind::Routing, FailureKind::Other),
        ] {
            match client_error(&Error::new(error, "")) {
                ClientError::Failed { kind, delivery: Delivery::Unknown, .. } => {
                    assert_eq!(kind, expected);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn errors_of_the_server_begin_with_a_code() {
        for text in ["NOAUTH", "ERR unknown command", "WRONGPASS invalid"] {
            assert!(has_code(text), "{text}");
        }
        for text in ["", "Expected string.", "Os { code: 111 }", "A B"] {
            assert!(!has_code(text), "{text}");
        }
    }

    #[test]
    fn errors_are_described_without_debug_output() {
        let refused = Error::from(std::io::Error::from_raw_os_error(111));
        assert!(!describe(refused.details()).contains('{'), "{refused}");
    }
}
