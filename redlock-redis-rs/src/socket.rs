//! Opens sockets for the `redis` crate, so that their replies can be limited.

use std::{io, net::SocketAddr};

use redis::{
    ConnectionAddr, ConnectionInfo,
    io::tcp::{TcpSettings, socket2::SockRef},
};
use redlock_redis::{Limited, Purpose, open_any};
use tokio::net::TcpStream;

/// Opens a connection without a login. Returns `None` if TLS needs settings or certificates that only the library has.
pub(crate) async fn open_stream(
    server: &ConnectionInfo,
    purpose: Purpose,
) -> io::Result<Option<Limited>> {
    let tcp = |address| open_tcp(address, server.tcp_settings());
    let stream = match server.addr() {
        ConnectionAddr::Tcp(host, port) => Limited::new(open_any(host, *port, tcp).await?, purpose),
        #[cfg(feature = "tls")]
        ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None } => {
            let Some(connector) = &tls_with_system_roots() else { return Ok(None) };
            let tls = |address| async move {
                let name = host.clone().try_into().map_err(io::Error::other)?;
                connector.connect(name, tcp(address).await?).await
            };
            Limited::new(open_any(host, *port, tls).await?, purpose)
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => {
            Limited::new(tokio::net::UnixStream::connect(path).await?, purpose)
        }
        _ => return Ok(None),
    };
    Ok(Some(stream))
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
