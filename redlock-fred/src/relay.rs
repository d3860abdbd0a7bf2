//! Checks the replies of a server before `fred` reads them: [`Relay`].

use std::{
    hash::{BuildHasher, RandomState},
    io, process,
    sync::Arc,
};

use fred::types::{
    RespVersion,
    config::{Config, ServerConfig, TcpConfig},
};
use futures::future::{BoxFuture, join};
use redis_protocol::{
    resp2::{
        self,
        types::{OwnedFrame, Resp2Frame},
    },
    resp3,
};
use redlock_redis::{
    Arg, ClientError, Command, Limit, Limited, Purpose, open_any,
    queue::{Answer, Codec, CommandQueue},
};
use socket2::SockRef;
use tokio::{
    io::{AsyncWriteExt, copy, sink, split},
    net::{TcpStream, UnixListener, UnixStream},
};

use crate::{
    client::FredClient,
    connection::{tcp_config, value},
};

/// Forwards the bytes between `fred` and a server, and limits the replies.
///
/// `fred` reads replies of any size and depth, and accepts no stream from outside. So it connects to an abstract Unix
/// socket of this process, which needs no file.
///
/// A connection for commands needs the relay only to log in. Then it [becomes a queue](Self::into_queue).
pub(crate) struct Relay {
    /// `None` once the relay runs.
    listener: Option<UnixListener>,
    server: Limited,
}

impl Relay {
    /// Connects to the server. Also returns a configuration that leads `fred` to the relay.
    ///
    /// Returns `None` if the relay is turned off, for a cluster, and for TLS without rustls or the feature `tls`.
    pub(crate) async fn open(
        client: &FredClient,
        purpose: Purpose,
    ) -> Result<Option<(Self, Config)>, ClientError> {
        if client.is_direct {
            return Ok(None);
        }
        let mut config = client.config.clone();
        let server = open_stream(&config, &tcp_config(), purpose).await;
        let Some(mut server) = server.map_err(ClientError::closed)? else { return Ok(None) };
        if config.version == RespVersion::RESP3 {
            server.reject_resp2_nil();
        }
        // The name is random, so that no other process can take it first.
        let name = format!("\0redlocks-{:x}", RandomState::new().hash_one(process::id()));
        let listener = UnixListener::bind(&name).map_err(|error| {
            ClientError::closed(format!("cannot create a local Unix socket: {error}"))
        })?;
        config.server = ServerConfig::new_unix_socket(name);
        #[cfg(feature = "tls")]
        config.tls.take();
        Ok(Some((Self { listener: Some(listener), server }, config)))
    }

    pub(crate) fn limit(&self) -> Arc<Limit> {
        self.server.limit()
    }

    /// Serves one connection of `fred`. If the server closes or fails, `fred` reads the end of the stream.
    pub(crate) async fn run(&mut self) -> io::Result<()> {
        let listener = self.listener.take().ok_or(io::ErrorKind::NotConnected)?;
        let (mut commands, mut to_fred) = accept(listener, process::id()).await?.into_split();
        let (mut replies, mut to_server) = split(&mut self.server);
        let receive = async {
            let _ = copy(&mut replies, &mut to_fred).await;
            to_fred.shutdown().await
        };
        let send = async {
            let _ = copy(&mut commands, &mut to_server).await;
            // No further command will arrive, so the server must close the connection.
            let _ = to_server.shutdown().await;
            // Keep reading, so that `fred` does not block before it has seen the last reply.
            copy(&mut commands, &mut sink()).await
        };
        join(receive, send).await.0
    }

    /// Takes over the connection after the login. Returns a queue for commands, and the task that serves it.
    pub(crate) fn into_queue(
        self,
        version: &RespVersion,
    ) -> (CommandQueue, BoxFuture<'static, ()>) {
        let parse = if *version == RespVersion::RESP2 { parse_resp2 } else { parse_resp3 };
        CommandQueue::new(self.server.into_inner(), Codec { encode, parse })
    }
}

/// Commands are the same in RESP2 and RESP3.
fn encode(command: &Command<'_>, bytes: &mut Vec<u8>) {
    let arguments = command.arguments().iter().map(|argument| match *argument {
        Arg::Bytes(bytes) => bytes.to_vec(),
        Arg::Number(number) => number.to_string().into(),
    });
    let words = [command.name().into()].into_iter().chain(arguments);
    let (frame, start) =
        (OwnedFrame::Array(words.map(OwnedFrame::BulkString).collect()), bytes.len());
    bytes.resize(start + frame.encode_len(false), 0);
    // This fails only if the buffer is too small.
    let _ = resp2::encode::encode(&mut bytes[start..], &frame, false);
}

fn parse_resp2(reply: &[u8]) -> io::Result<Answer> {
    let parsed = resp2::decode::decode_bytes(&reply.to_vec().into());
    complete_frame(parsed, reply).map(|frame| value(frame.into_resp3()))
}

fn parse_resp3(reply: &[u8]) -> io::Result<Answer> {
    complete_frame(resp3::decode::complete::decode_bytes(&reply.to_vec().into()), reply).map(value)
}

/// Returns the parsed value if it covers the whole reply. The error of the parser is left out, because it can repeat a
/// token.
fn complete_frame<T, E>(parsed: Result<Option<(T, usize)>, E>, reply: &[u8]) -> io::Result<T> {
    match parsed {
        Ok(Some((frame, length))) if length == reply.len() => Ok(frame),
        _ => Err(io::Error::other("the reply is malformed")),
    }
}

/// Accepts a connection from this process. Others must not use our connection, which may have a client certificate.
async fn accept(listener: UnixListener, process: u32) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept().await?;
        if stream.peer_cred()?.pid() == Some(process.cast_signed()) {
            return Ok(stream);
        }
    }
}

async fn open_stream(
    config: &Config,
    settings: &TcpConfig,
    purpose: Purpose,
) -> io::Result<Option<Limited>> {
    let tcp = |address| async move {
        let stream = TcpStream::connect(address).await?;
        let socket = SockRef::from(&stream);
        settings.nodelay.map_or(Ok(()), |nodelay| socket.set_nodelay(nodelay))?;
        settings.keepalive.iter().try_for_each(|probes| socket.set_tcp_keepalive(probes))?;
        socket.set_tcp_user_timeout(settings.user_timeout)?;
        Ok(stream)
    };
    Ok(Some(match &config.server {
        ServerConfig::Unix { path } if !config.uses_tls() => {
            Limited::new(UnixStream::connect(path).await?, purpose)
        }
        ServerConfig::Centralized { server } if !config.uses_tls() => {
            Limited::new(open_any(&server.host, server.port, tcp).await?, purpose)
        }
        #[cfg(feature = "tls")]
        ServerConfig::Centralized { server } => {
            use fred::types::config::TlsConnector::Rustls;

            let connector = config.tls.as_ref().map(|tls| &tls.connector);
            let Some(Rustls(connector)) = connector else { return Ok(None) };
            let tls = |address| async move {
                let name = server.tls_server_name.as_ref().unwrap_or(&server.host).to_string();
                connector
                    .connect(name.try_into().map_err(io::Error::other)?, tcp(address).await?)
                    .await
            };
            Limited::new(open_any(&server.host, server.port, tls).await?, purpose)
        }
        _ => return Ok(None),
    }))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[test]
    fn a_command_is_appended_as_an_array_of_strings() {
        // The length of a string has another digit at each power of ten.
        for length in [0, 1, 9, 10, 99, 100, 999, 1000, 999_999, 1_000_000] {
            let (word, mut bytes) = ("x".repeat(length), b"before".to_vec());
            encode(&Command::new("SET").arg(&*word).arg(u64::MAX), &mut bytes);
            let words = format!("$3\r\nSET\r\n${length}\r\n{word}\r\n$20\r\n{}\r\n", u64::MAX);
            assert!(bytes == format!("before*3\r\n{words}").as_bytes(), "{length}");
        }
    }

    #[tokio::test]
    async fn only_the_expected_process_is_accepted() {
        for expected in [process::id(), process::id() + 1] {
            let name = format!("\0redlocks-test-{}-{expected}", process::id());
            let listener = UnixListener::bind(&name).unwrap();
            let mut client = UnixStream::connect(&name).await.unwrap();
            let is_accepted = tokio::select! {
                stream = accept(listener, expected) => stream.map(|_| true).unwrap(),
                _closed = client.read_u8() => false,
            };
            assert_eq!(is_accepted, expected == process::id());
        }
    }
}
