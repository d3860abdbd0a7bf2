//! Opens sockets for the `redis` crate, so that their replies can be limited.

use std::{io, pin::Pin};

use futures::{FutureExt, future::select_ok};
use redis::{
    ConnectionAddr, ConnectionInfo,
    aio::AsyncStream,
    io::tcp::{TcpSettings, socket2::SockRef},
};
use tokio::net::{TcpStream, lookup_host};

use crate::limit::Limited;

/// Opens a connection without a login. Returns `None` for custom TLS settings, which only the library can read.
pub(crate) async fn open_stream(server: &ConnectionInfo) -> io::Result<Option<Limited>> {
    let settings = server.tcp_settings();
    let stream: Pin<Box<dyn AsyncStream + Send>> = match server.addr() {
        ConnectionAddr::Tcp(host, port) => Box::pin(tcp(host, *port, settings).await?),
        #[cfg(feature = "tls")]
        ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None } => {
            Box::pin(tls(host, tcp(host, *port, settings).await?).await?)
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => Box::pin(tokio::net::UnixStream::connect(path).await?),
        _ => return Ok(None),
    };
    Ok(Some(Limited::new(stream)))
}

async fn tcp(host: &str, port: u16, settings: &TcpSettings) -> io::Result<TcpStream> {
    // Try all addresses at once, because one that does not answer would delay the others.
    let addresses = lookup_host((host, port)).await?;
    let attempts: Vec<_> = addresses.map(|address| TcpStream::connect(address).boxed()).collect();
    if attempts.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    }
    let (stream, _) = select_ok(attempts).await?;
    stream.set_nodelay(settings.nodelay())?;
    if let Some(probes) = settings.keepalive() {
        SockRef::from(&stream).set_tcp_keepalive(probes)?;
    }
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    SockRef::from(&stream).set_tcp_user_timeout(settings.user_timeout())?;
    Ok(stream)
}

/// Starts TLS, and verifies the server with the root certificates of the system.
#[cfg(feature = "tls")]
async fn tls(host: &str, stream: TcpStream) -> io::Result<impl AsyncStream + use<>> {
    let name = host.to_owned().try_into().map_err(io::Error::other)?;
    let mut found = rustls_native_certs::load_native_certs();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let none = || io::Error::other("this system has no root certificates");
        return Err(found.errors.pop().map_or_else(none, io::Error::other));
    }
    let config = rustls::ClientConfig::builder().with_root_certificates(roots);
    let config = std::sync::Arc::new(config.with_no_client_auth());
    tokio_rustls::TlsConnector::from(config).connect(name, stream).await
}
