//! Passes commands to `fred`, and translates the replies: [`FredConnection`].

use std::{fmt, future::Future, pin::pin, sync::Arc, time::Duration};

use fred::{
    clients::{Client, WithOptions},
    error::{Error, ErrorKind},
    interfaces::{ClientLike, ClusterInterface, EventInterface, KeysInterface},
    types::{
        self, ClusterHash, CustomCommand, Expiration, Resp3Frame, SetOptions,
        config::{Config, ConnectionConfig, Options, PerformanceConfig, Server, TcpConfig},
    },
    util::redis_keyslot,
};
use futures::{
    FutureExt,
    future::{self, BoxFuture, Shared},
};
use redlock_core::FailureKind;
use redlock_redis::{ClientError, Command, Connection, ServerError, Value};
use socket2::TcpKeepalive;
use tokio::{runtime::Handle, task::AbortHandle};

use crate::redirection::{DirectConnections, redirected};

/// A client of `fred`, as a [`FredNode`](crate::FredNode) uses it.
#[derive(Clone)]
pub struct FredConnection {
    client: WithOptions<Client>,
    /// `None` if the client is borrowed.
    task: Option<Arc<Task>>,
    /// Only used in a cluster.
    pub(crate) direct: DirectConnections,
}

/// The task in which `fred` drives a client that the node has opened. Dropping this closes the
/// connection.
struct Task {
    handle: AbortHandle,
    ended: Shared<BoxFuture<'static, ()>>,
    /// The client and its runtime, if `fred` has a second task that refreshes the credentials.
    refreshing: Option<(Client, Handle)>,
}

impl Drop for Task {
    fn drop(&mut self) {
        let Some((client, runtime)) = self.refreshing.take() else {
            return self.handle.abort();
        };
        // Only `quit` ends the task that refreshes the credentials.
        let handle = self.handle.clone();
        runtime.spawn(async move {
            let _ = tokio::time::timeout(TIME_TO_QUIT, client.quit()).await;
            handle.abort();
        });
    }
}

impl Connection for FredConnection {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        // Boxed, because the futures of `fred` take kilobytes.
        let reply = match Acquire::parse(command) {
            Some(acquire) => {
                self.while_open(self.acquire(command, acquire).boxed())
                    .await
            }
            None => self.while_open(self.send_custom(command).boxed()).await,
        };
        let is_moved = matches!(&reply, Err(ClientError::Server(error)) if error.code() == "MOVED");
        if !is_moved || !self.client.is_clustered() {
            return reply;
        }
        // `fred` delays its writes while a redirection is queued, and flushes them only with the
        // next command.
        let flush = self.while_open(self.ping(command.routing_key())).boxed();
        let reply = match command.server() {
            Some(_) => future::ready(reply).boxed(),
            None => self.follow_redirections(command).boxed(),
        };
        future::join(flush, reply).await.1
    }

    fn is_closed(&self) -> bool {
        // `fred` still reports a connection after its task has ended.
        self.task
            .as_ref()
            .is_some_and(|task| task.handle.is_finished())
            || !self.client.is_connected()
    }
}

/// Omits the settings, which may contain a password.
impl fmt::Debug for FredConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FredConnection")
    }
}

impl FredConnection {
    /// Connects and logs in.
    ///
    /// Automatic reconnection is off, so `fred` cannot send a command again on a new connection.
    pub(crate) async fn open(config: Config, timeout: Duration) -> Result<Self, ClientError> {
        // Without `fail_fast`, `fred` would try again instead of returning an error.
        let config = Config {
            fail_fast: true,
            ..config
        };
        let settings = connection_config(timeout, config.server.hosts().len());
        let step = settings.connection_timeout;
        let performance = PerformanceConfig {
            broadcast_channel_capacity: UNREAD_MESSAGES,
            ..Default::default()
        };
        let refresh = config
            .credential_provider
            .as_ref()
            .and_then(|provider| provider.refresh_interval());
        let client = Client::new(config, Some(performance), Some(settings), None);
        let mut connected = pin!(client.wait_for_connect());
        // This future reports only what happens after its first poll, so poll it before connecting.
        let _ = futures::poll!(&mut connected);
        let task = client.connect();
        let task = Task {
            handle: task.abort_handle(),
            ended: task.map(drop).boxed().shared(),
            refreshing: refresh.map(|_| (client.clone(), Handle::current())),
        };
        connected.await.map_err(|error| match error.kind() {
            ErrorKind::Timeout => ClientError::TimedOut(step),
            _ => server_error(&error).unwrap_or_else(|| client_error(&error)),
        })?;
        Ok(Self {
            task: Some(Arc::new(task)),
            ..Self::borrowed(&client)
        })
    }

    /// Uses a connected client, without retries.
    pub(crate) fn borrowed(client: &Client) -> Self {
        let options = Options {
            max_attempts: Some(1),
            fail_fast: true,
            ..Options::default()
        };
        Self {
            client: client.with_options(&options),
            task: None,
            direct: DirectConnections::default(),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Completes when the connection has ended. A borrowed client may then reconnect, possibly to
    /// another server.
    pub(crate) fn ended(&self) -> BoxFuture<'static, ()> {
        match &self.task {
            Some(task) => task.ended.clone().boxed(),
            None => {
                let mut disconnects = self.client.error_rx();
                async move { drop(disconnects.recv().await) }.boxed()
            }
        }
    }

    /// Waits for an answer, as long as there is a connection. `fred` would wait forever if the
    /// command was sent after the end of its task.
    pub(crate) async fn while_open<T>(
        &self,
        answer: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let Some(task) = &self.task else {
            return answer.await;
        };
        tokio::select! {
            biased;
            answer = answer => answer,
            () = task.ended.clone() => Err(ClientError::closed("the connection has been closed")),
        }
    }

    /// Uses `fred`'s own `SET`, which it can pipeline. It writes each custom command separately.
    async fn acquire(
        &self,
        command: &Command<'_>,
        Acquire { key, token, millis }: Acquire<'_>,
    ) -> Result<Value, ClientError> {
        let mut disconnects = self.client.error_rx();
        let expiry = Some(Expiration::PX(millis));
        let error = match self
            .client
            .set(key, token, expiry, Some(SetOptions::NX), false)
            .await
        {
            Ok(types::Value::Null) => return Ok(Value::Nil),
            Ok(types::Value::String(status)) => {
                return Ok(Value::Bytes(status.as_bytes().to_vec()));
            }
            Ok(_) => return Ok(Value::Other),
            Err(error) if *error.kind() == ErrorKind::Timeout => return Err(client_error(&error)),
            Err(error) => error,
        };
        if let Some(redirected) = redirected(&error) {
            return Err(redirected);
        }
        // The error may be the reply to another command: depending on its settings, `fred`
        // disconnects after some replies, and passes them to every pending command. It reports that
        // before it handles the next command.
        let is_own_reply = tokio::select! {
            biased;
            _ = disconnects.recv() => false,
            pong = self.ping(command.routing_key()) => pong.is_ok() && disconnects.is_empty(),
        };
        if is_own_reply {
            Err(ClientError::Server(ServerError::new(error.details())))
        } else {
            Err(client_error(&error))
        }
    }

    /// Waits for any reply from the server that has this key.
    pub(crate) async fn ping(&self, key: &str) -> Result<(), ClientError> {
        match self
            .send_custom(&Command::new("PING").to_server_of(key))
            .await
        {
            Ok(_) | Err(ClientError::Server(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn send_custom(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let slot = ClusterHash::Custom(redis_keyslot(command.routing_key().as_bytes()));
        let custom = CustomCommand::new_static(command.name(), slot, false);
        let arguments: Vec<types::Value> = command.arguments().map(Into::into).collect();
        let mut client = self.client.clone();
        if let Some((host, port)) = command.server() {
            let server = Server::new(host, port);
            self.find(&server).boxed().await?;
            let options = Options {
                cluster_node: Some(server),
                ..client.options().clone()
            };
            client = self.client().with_options(&options);
        }
        let frame = client.custom_raw(custom, arguments).await;
        value(frame.map_err(|error| redirected(&error).unwrap_or_else(|| client_error(&error)))?)
    }

    /// Makes sure that `fred` knows this cluster server, refreshing the topology if necessary. A
    /// command for an unknown server would close all connections.
    async fn find(&self, server: &Server) -> Result<(), ClientError> {
        let is_known = || {
            let state = self.client().cached_cluster_state();
            state.is_some_and(|state| state.unique_primary_nodes().contains(server))
        };
        if !is_known() {
            self.client()
                .sync_cluster()
                .await
                .map_err(|error| client_error(&error))?;
        }
        if is_known() {
            return Ok(());
        }
        let reason = format!("{server} is not a master of the cluster");
        Err(ClientError::not_sent(FailureKind::Rejected, reason))
    }
}

/// The arguments of `SET key token NX PX millis`.
struct Acquire<'a> {
    key: &'a [u8],
    token: &'a [u8],
    millis: i64,
}

impl<'a> Acquire<'a> {
    fn parse(command: &'a Command<'_>) -> Option<Self> {
        let arguments: Vec<_> = command.arguments().collect();
        let ("SET", &[key, token, b"NX", b"PX", millis]) = (command.name(), &arguments[..]) else {
            return None;
        };
        Some(Self {
            key,
            token,
            millis: str::from_utf8(millis).ok()?.parse().ok()?,
        })
    }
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
        // The module `redirection` explains why `fred` must not follow them.
        max_redirections: 0,
        tcp: tcp_config(),
        ..ConnectionConfig::default()
    }
}

fn tcp_config() -> TcpConfig {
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

/// Converts a reply from the server into a value or an error.
fn value(frame: Resp3Frame) -> Result<Value, ClientError> {
    let rejected = |text: &str| Err(ClientError::Server(ServerError::new(text)));
    Ok(match frame {
        Resp3Frame::SimpleError { data, .. } => return rejected(&data),
        Resp3Frame::BlobError { data, .. } => return rejected(&String::from_utf8_lossy(&data)),
        Resp3Frame::Null => Value::Nil,
        Resp3Frame::Number { data, .. } => Value::Int(data),
        Resp3Frame::SimpleString { data, .. }
        | Resp3Frame::BlobString { data, .. }
        | Resp3Frame::VerbatimString { data, .. } => Value::Bytes(data.to_vec()),
        Resp3Frame::Array { data, .. } => Value::Array(
            data.into_iter()
                .map(|item| value(item).unwrap_or(Value::Other))
                .collect(),
        ),
        Resp3Frame::Map { data, .. } => {
            let items = data.into_iter().flat_map(<[_; 2]>::from);
            Value::Array(
                items
                    .map(|item| value(item).unwrap_or(Value::Other))
                    .collect(),
            )
        }
        _ => Value::Other,
    })
}

/// Converts an error from `fred`. It never counts as the server's reply to this command, because
/// `fred` passes an error that closes the connection to every pending command.
pub(crate) fn client_error(error: &Error) -> ClientError {
    let kind = match error.kind() {
        ErrorKind::Timeout => FailureKind::TimedOut,
        // This is how `fred` reports a connection that closed during the login.
        ErrorKind::Protocol if error.details() == "Expected string." => FailureKind::Closed,
        ErrorKind::Protocol | ErrorKind::Parse | ErrorKind::NotFound => FailureKind::Protocol,
        ErrorKind::Auth => FailureKind::Misconfigured,
        ErrorKind::Cluster | ErrorKind::InvalidCommand => FailureKind::Rejected,
        // `fred` returns `Unknown` when, among other things, its connection task has ended.
        ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Unknown => FailureKind::Closed,
        #[cfg(any(feature = "tls-ring", feature = "tls-aws-lc"))]
        ErrorKind::Tls => FailureKind::Closed,
        _ => FailureKind::Other,
    };
    ClientError::new(kind, describe(error.details()))
}

/// The error reply that `fred` has wrapped in this error, if there is one. It begins with a code in
/// capitals.
fn server_error(error: &Error) -> Option<ClientError> {
    let code = error.details().split(' ').next().unwrap_or_default();
    let is_code = code.len() > 1 && code.bytes().all(|byte| byte.is_ascii_uppercase());
    is_code.then(|| ClientError::Server(ServerError::new(error.details())))
}

/// Extracts the message of an error. `fred` stores system and TLS errors as `Debug` output.
fn describe(details: &str) -> String {
    if let Some((_, problem)) = details.split_once("InvalidCertificate(") {
        let name: String = problem
            .chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect();
        return format!("invalid peer certificate: {name}");
    }
    let message = details
        .split_once("message: \"")
        .and_then(|(_, rest)| rest.split_once('"'));
    message.map_or(details, |(message, _)| message).to_owned()
}

/// How many published messages `fred` keeps while they are not read.
const UNREAD_MESSAGES: usize = 256;

/// How long a connection that is no longer needed waits for the reply to `QUIT`.
const TIME_TO_QUIT: Duration = Duration::from_secs(1);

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
                ClientError::Failed {
                    kind,
                    delivery: Delivery::Unknown,
                    ..
                } => {
                    assert_eq!(kind, expected);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn errors_of_the_server_begin_with_a_code() {
        let has_code = |text| server_error(&Error::new(ErrorKind::Unknown, text)).is_some();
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
