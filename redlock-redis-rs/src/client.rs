//! Connections of the `redis` crate: [`RedisClient`].

use std::{cell::Cell, fmt, future::Future, io, pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, future};
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind, ProtocolVersion,
    RedisConnectionInfo, RedisError, RedisResult, aio::MultiplexedConnection,
    io::tcp::socket2::TcpKeepalive,
};
use redlock_core::FailureKind;
use redlock_redis::{
    Arg, Client, ClientError, Command, Connection, Limited, Opened, Purpose, ServerAddress,
    ServerError, ServerUrl, UrlError, UrlProblem, Value,
    queue::{Answer, Codec, CommandQueue},
};
use tokio::io::{copy_bidirectional, duplex};

use crate::{batch::Batcher, socket::open_stream, subscriber::RedisSubscriber};

/// Connects to a server or a cluster through the `redis` crate.
#[derive(Clone)]
pub struct RedisClient {
    /// The server, or some servers of the cluster. There is at least one.
    servers: Vec<ConnectionInfo>,
    is_cluster: bool,
}

impl RedisClient {
    #[cfg(feature = "cluster")]
    pub(crate) fn cluster<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, UrlError> {
        let urls = ServerUrl::parse_cluster(urls)?;
        let servers = urls.iter().map(connection_info).collect::<Result<_, _>>()?;
        Ok(Self { servers, is_cluster: true })
    }

    #[cfg(feature = "cluster")]
    async fn connect_to_cluster(&self, timeout: Duration) -> RedisResult<Opened<RedisConnection>> {
        let client = redis::cluster::ClusterClient::builder(self.servers.iter().cloned())
            // With retries, the library would repeat commands that may have been carried out.
            .retries(0)
            // Use only part of the timeout, so that there is time to try other servers if one
            // hangs.
            .connection_timeout(timeout / 4)
            // Without this limit, one hanging server would block all commands during master
            // discovery.
            .response_timeout(timeout)
            .tcp_settings(self.servers[0].tcp_settings().clone())
            .build()?;
        let connection = RedisConnection::Cluster(client.get_async_connection().await?);
        // The `redis` crate drives and reconnects cluster connections itself, so the task is empty.
        Ok(Opened { connection, task: future::pending().boxed() })
    }
}

/// Connects to the server of this client, with the client's user, password and TLS settings.
impl From<redis::Client> for RedisClient {
    fn from(client: redis::Client) -> Self {
        prepare_tls();
        let servers = vec![tuned(client.get_connection_info().clone())];
        Self { servers, is_cluster: false }
    }
}

impl Client for RedisClient {
    type Connection = RedisConnection;
    type Subscriber = RedisSubscriber;

    fn from_url(url: &ServerUrl) -> Result<Self, UrlError> {
        Ok(Self { servers: vec![connection_info(url)?], is_cluster: false })
    }

    fn label(&self) -> String {
        let server = &self.servers[0];
        let address = match server.addr().clone() {
            ConnectionAddr::Unix(path) => ServerAddress::Socket(path.display().to_string()),
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                ServerAddress::Host { host, port, tls: false }
            }
            other => return other.to_string(),
        };
        match server.redis_settings().db() {
            _ if self.is_cluster => format!("cluster:{address}"),
            0 => address.to_string(),
            number => format!("{address}/{number}"),
        }
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        #[cfg(feature = "cluster")]
        if self.is_cluster {
            return self.connect_to_cluster(timeout).await.map_err(client_error);
        }
        let _ = timeout;
        let server = &self.servers[0];
        let stream = open_stream(server, Purpose::Commands)
            .await
            .map_err(|error| client_error(error.into()))?;
        let Some(mut stream) = stream else {
            let connection = connect_unlimited(server).await.map_err(client_error)?;
            let (batcher, task) = Batcher::new(connection, Arc::default());
            return Ok(Opened { connection: RedisConnection::Multiplexed(batcher), task });
        };
        log_in(server.redis_settings(), &mut stream).await?;
        let (queue, task) = CommandQueue::new(stream.into_inner(), CODEC);
        Ok(Opened { connection: RedisConnection::Server(queue), task })
    }

    fn password(&self) -> Option<&str> {
        self.servers[0].redis_settings().password()
    }

    async fn subscriber(&self, _: Duration) -> Result<RedisSubscriber, ClientError> {
        // All servers of a cluster receive what is published on one of them.
        let subscribers = self.servers.iter().map(|server| RedisSubscriber::open(server).boxed());
        Ok(future::select_ok(subscribers).await?.0)
    }

    fn with_address(&self, host: &str, port: u16) -> Self {
        let server = self.servers[0].clone();
        let address = match server.addr().clone() {
            ConnectionAddr::TcpTls { insecure, tls_params, .. } => {
                ConnectionAddr::TcpTls { host: host.to_owned(), port, insecure, tls_params }
            }
            _ => ConnectionAddr::Tcp(host.to_owned(), port),
        };
        Self { servers: vec![server.set_addr(address)], ..*self }
    }

    fn is_cluster(&self) -> bool {
        self.is_cluster
    }
}

/// Omits the settings, which may contain a password.
impl fmt::Debug for RedisClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RedisClient({})", self.label())
    }
}

/// A connection for commands.
#[derive(Clone)]
pub enum RedisConnection {
    /// A connection to one server.
    Server(CommandQueue),
    /// A connection to one server whose socket belongs to the `redis` crate.
    Multiplexed(Batcher),
    /// Connections to the masters of a cluster.
    #[cfg(feature = "cluster")]
    Cluster(redis::cluster_async::ClusterConnection),
}

impl Connection for RedisConnection {
    fn send(&self, command: Command<'_>) -> impl Future<Output = Answer> + Send + use<> {
        match self {
            Self::Server(queue) => queue.send(&command).left_future(),
            Self::Multiplexed(batcher) => batcher.send(&command).right_future(),
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => {
                let server = command.server().map(|(host, port)| (host.to_owned(), port));
                let reply = send_to_cluster(cluster.clone(), server, packed(&command));
                redlock_redis::within(command.timeout(), reply.map(answer)).boxed().right_future()
            }
        }
    }

    /// Needed for connections that the `redis` crate opens itself, because it does not report when they close.
    fn is_closed(&self) -> bool {
        match self {
            Self::Server(queue) => queue.is_closed(),
            Self::Multiplexed(batcher) => batcher.is_closed(),
            #[cfg(feature = "cluster")]
            Self::Cluster(_) => false,
        }
    }
}

/// Lets the `redis` crate log in and select the database. The crate never returns a stream, so it logs in through
/// a pipe to ours.
pub(crate) async fn log_in(
    settings: &RedisConnectionInfo,
    stream: &mut Limited,
) -> Result<(), ClientError> {
    let (mut ours, theirs) = duplex(4096);
    let login = MultiplexedConnection::new_with_config(settings, theirs, without_timeouts());
    let mut login = pin!(login);
    let result = tokio::select! {
        result = &mut login => result,
        _ = copy_bidirectional(&mut ours, stream) => {
            // The server may have sent the reason before it closed the connection.
            drop(ours);
            login.await
        }
    };
    result.map(drop).map_err(|error| match stream.limit().failure() {
        Some(failure) if error.is_io_error() => failure,
        _ => client_error(error),
    })
}

/// Lets the `redis` crate open the socket.
pub(crate) async fn connect_unlimited(
    server: &ConnectionInfo,
) -> RedisResult<MultiplexedConnection> {
    let client = redis::Client::open(server.clone())?;
    client.get_multiplexed_async_connection_with_config(&without_timeouts()).await
}

/// Disables the timeouts of the `redis` crate, because the node applies its own.
pub(crate) fn without_timeouts() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(BUFFER_SIZE)
}

/// Reads the settings from a URL.
pub(crate) fn connection_info(url: &ServerUrl) -> Result<ConnectionInfo, UrlError> {
    if url.has_tls() && !cfg!(feature = "tls") {
        return Err(UrlProblem::NoTls.into());
    }
    prepare_tls();
    let address = match url.address.clone() {
        ServerAddress::Host { host, port, tls: false } => ConnectionAddr::Tcp(host, port),
        ServerAddress::Host { host, port, tls: true } => {
            ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
        }
        ServerAddress::Socket(path) => ConnectionAddr::Unix(path.into()),
    };
    let mut settings = RedisConnectionInfo::default().set_db(url.database.into());
    if url.resp3 {
        settings = settings.set_protocol(ProtocolVersion::RESP3);
    }
    if let Some(username) = &url.username {
        settings = settings.set_username(username);
    }
    if let Some(password) = &url.password {
        settings = settings.set_password(password);
    }
    let server = redis::IntoConnectionInfo::into_connection_info(address);
    let server = server.map_err(|_| UrlProblem::Settings)?;
    Ok(tuned(server.set_redis_settings(settings)))
}

/// Enables `TCP_NODELAY`, and adds default keepalive and user timeout settings to detect dead
/// connections.
///
/// A username without a password gets a placeholder password. Otherwise the `redis` crate would log
/// in as the default user.
fn tuned(server: ConnectionInfo) -> ConnectionInfo {
    let login = server.redis_settings().clone();
    let server = match (login.username(), login.password()) {
        (Some(_), None) => server.set_redis_settings(login.set_password(ANY_PASSWORD)),
        _ => server,
    };
    let mut settings = server.tcp_settings().clone().set_nodelay(true);
    if settings.keepalive().is_none() {
        let probes =
            TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL);
        settings = settings.set_keepalive(probes);
    }
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    if settings.user_timeout().is_none() {
        settings = settings.set_user_timeout(USER_TIMEOUT);
    }
    server.set_tcp_settings(settings)
}

/// Installs a default rustls crypto provider if there is none, since TLS would panic without one.
fn prepare_tls() {
    #[cfg(feature = "tls")]
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        // An error means that another thread has just set one.
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
}

#[cfg(feature = "cluster")]
async fn send_to_cluster(
    mut cluster: redis::cluster_async::ClusterConnection,
    server: Option<(String, u16)>,
    command: Cmd,
) -> RedisResult<redis::Value> {
    use redis::{
        aio::ConnectionLike,
        cluster_routing::{RoutingInfo, SingleNodeRoutingInfo::ByAddress},
    };

    let answer = match server {
        None => cluster.req_packed_command(&command),
        Some((host, port)) => {
            let server = RoutingInfo::SingleNode(ByAddress { host, port });
            cluster.route_command(command.clone(), server).boxed()
        }
    };
    // Without `unconstrained`, tokio could pause the task before the command is sent, and a later
    // command could overtake it.
    tokio::task::coop::unconstrained(answer).await
}

pub(crate) fn packed(command: &Command<'_>) -> Cmd {
    let mut packed = Cmd::with_capacity(1 + command.arguments().len(), USUAL_COMMAND_SIZE);
    pack(command, &mut packed);
    packed
}

fn pack(command: &Command<'_>, packed: &mut Cmd) {
    packed.arg(command.name());
    for argument in command.arguments() {
        match *argument {
            Arg::Bytes(bytes) => packed.arg(bytes),
            Arg::Number(number) => packed.arg(number),
        };
    }
}

/// Appends a command to a buffer. Each thread reuses one `Cmd`, unless a large value has made it grow.
fn encode(command: &Command<'_>, bytes: &mut Vec<u8>) {
    thread_local!(static SPARE: Cell<Option<Box<Cmd>>> = const { Cell::new(None) });
    let mut packed = SPARE.try_with(Cell::take).ok().flatten().unwrap_or_default();
    let start = bytes.len();
    pack(command, &mut packed);
    packed.write_packed_command(bytes);
    packed.clear();
    if bytes.len() - start <= USUAL_COMMAND_SIZE {
        // This fails only while the thread is ending.
        let _ = SPARE.try_with(|spare| spare.set(Some(packed)));
    }
}

pub(crate) const CODEC: Codec = Codec {
    encode,
    parse: |reply| Ok(answer(Ok(redis::parse_redis_value(reply).map_err(io::Error::other)?))),
};

pub(crate) fn answer(reply: RedisResult<redis::Value>) -> Answer {
    reply.and_then(redis::Value::extract_error).map(value).map_err(command_error)
}

fn value(value: redis::Value) -> Value {
    match value {
        redis::Value::Nil => Value::Nil,
        redis::Value::Okay => Value::Okay,
        redis::Value::Int(number) => Value::Int(number),
        redis::Value::BulkString(bytes) => Value::Bytes(bytes),
        redis::Value::VerbatimString { text, .. } => Value::Bytes(text.into_bytes()),
        redis::Value::Array(values) => Value::Array(values.into_iter().map(self::value).collect()),
        _ => Value::Other,
    }
}

/// Converts the error of a command. A parse error counts as a closed connection, because that is
/// how the `redis` crate reports a truncated reply.
fn command_error(error: RedisError) -> ClientError {
    match client_error(error) {
        ClientError::Failed { kind: FailureKind::Protocol, source, .. } => {
            ClientError::closed(source)
        }
        error => error,
    }
}

pub(crate) fn client_error(error: RedisError) -> ClientError {
    if let Some(code) = error.code() {
        let details = error.detail().unwrap_or_default();
        return ClientError::Server(ServerError::new(&format!("{code} {details}")));
    }
    let kind = match error.kind() {
        _ if error.is_timeout() => FailureKind::TimedOut,
        ErrorKind::Io | ErrorKind::ClusterConnectionNotFound => FailureKind::Closed,
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType => FailureKind::Protocol,
        ErrorKind::AuthenticationFailed => FailureKind::Misconfigured,
        ErrorKind::RESP3NotSupported => FailureKind::Unsupported,
        _ => FailureKind::Other,
    };
    ClientError::new(kind, error)
}

/// Most commands have at most this many bytes.
const USUAL_COMMAND_SIZE: usize = 512;

/// The password that is sent for a user without one.
const ANY_PASSWORD: &str = "any";

/// How many batches of commands can wait for a connection. A full buffer would change their order.
const BUFFER_SIZE: usize = 1 << 16;

/// The idle time before keepalive probes start. They keep firewalls from dropping the connection.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// How long sent data may stay unacknowledged. After a partition, reconnecting is faster than
/// waiting for TCP retransmissions, which can be minutes apart.
#[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
const USER_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_without_a_password_logs_in() {
        let login = |url| {
            let client = redis::Client::open(url).unwrap();
            tuned(client.get_connection_info().clone()).redis_settings().clone()
        };
        assert_eq!(login("redis://user@h").password(), Some(ANY_PASSWORD));
        assert_eq!(login("redis://user:own@h").password(), Some("own"));
        assert_eq!(login("redis://h").password(), None);
    }

    #[test]
    fn settings_of_the_user_are_kept() {
        let server = |settings| {
            let client = redis::Client::open("redis://h").unwrap();
            tuned(client.get_connection_info().clone().set_tcp_settings(settings))
        };
        let settings = server(redis::io::tcp::TcpSettings::default()).tcp_settings().clone();
        assert!(settings.nodelay() && settings.keepalive().is_some());
        #[cfg(target_os = "linux")]
        {
            assert_eq!(settings.user_timeout(), Some(USER_TIMEOUT));
            let minute = Duration::from_secs(60);
            let settings = server(settings.set_user_timeout(minute)).tcp_settings().clone();
            assert_eq!(settings.user_timeout(), Some(minute));
        }
    }

    #[test]
    fn an_answer_that_is_cut_off_means_that_the_connection_has_ended() {
        let error = redis::parse_redis_value(b"$5\r\nab").unwrap_err();
        let error = command_error(error);
        assert!(
            matches!(error, ClientError::Failed { kind: FailureKind::Closed, .. }),
            "{error:?}"
        );
    }
}
