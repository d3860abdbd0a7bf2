//! Opens sockets for the `redis` crate, so that their replies can be limited.

use std::{io, net::SocketAddr, pin::Pin};

use futures::future::select_ok;
use redis::{
    ConnectionAddr, ConnectionInfo,
    aio::AsyncStream,
    io::tcp::{TcpSettings, socket2::SockRef},
};
use tokio::net::{TcpStream, lookup_host};

use crate::limit::Limited;

/// Opens a connection without a login. Returns `None` if TLS needs settings or certificates that only the library has.
pub(crate) async fn open_stream(server: &ConnectionInfo) -> io::Result<Option<Limited>> {
    let tcp = |address| open_tcp(address, server.tcp_settings());
    let stream: Pin<Box<dyn AsyncStream + Send>> = match server.addr() {
        ConnectionAddr::Tcp(host, port) => Box::pin(open_any(host, *port, tcp).await?),
        #[cfg(feature = "tls")]
        ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None } => {
            let Some(connector) = &tls_with_system_roots() else { return Ok(None) };
            let tls = |address| async move {
                let name = host.clone().try_into().map_err(io::Error::other)?;
                connector.connect(name, tcp(address).await?).await
            };
            Box::pin(open_any(host, *port, tls).await?)
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => Box::pin(tokio::net::UnixStream::connect(path).await?),
        _ => return Ok(None),
    };
    Ok(Some(Limited::new(stream)))
}

/// Tries all addresses of a host at once, because one that does not answer would delay the others.
async fn open_any<S, F: Future<Output = io::Result<S>>>(
    host: &str,
    port: u16,
    open: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let attempts: Vec<_> = lookup_host((host, port)).await?.map(open).map(Box::pin).collect();
    if attempts.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    }
    Ok(select_ok(attempts).await?.0)
}

async fn open_tcp(address: SocketAddr, settings: &TcpSettings) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(settings.nodelay())?;
    if let Some(probes) = settings.keepalive() {
        SockRef::from(&stream).set_tcp_keepalive(probes)?;
    }
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    SockRef::from(&stream).set_tcp_user_timeout(settings.user_timeout())?;
    Ok(stream)
}

/// Returns `None` if the root certificates of the system cannot be loaded. The library then reports the error, unless it
/// was built with certificates of its own.
#[cfg(feature = "tls")]
fn tls_with_system_roots() -> Option<tokio_rustls::TlsConnector> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() || !found.errors.is_empty() {
        return None;
    }
    let config = rustls::ClientConfig::builder().with_root_certificates(roots);
    Some(std::sync::Arc::new(config.with_no_client_auth()).into())
}
