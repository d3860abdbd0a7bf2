//! Selection of the rustls crypto provider, and preparation of certificates.
//!
//! The `redis` crate always uses the process-wide provider. rustls installs one on first use, but
//! panics instead if another dependency has enabled a second provider. To prevent that, we install
//! the one selected by our features just before opening a TLS connection. Installing it any earlier
//! could preempt the application's own choice.

use redis::{Client, ConnectionAddr};
use redlock_redis::UrlProblem;

/// Checks that a provider will be available, without installing it.
#[cfg(feature = "tls")]
pub(crate) fn check_support() -> Result<(), UrlProblem> {
    let has_one_feature = cfg!(feature = "tls-aws-lc") != cfg!(feature = "tls-ring");
    if has_one_feature || rustls::crypto::CryptoProvider::get_default().is_some() {
        Ok(())
    } else {
        Err(UrlProblem::NoCryptoProvider("redis"))
    }
}

#[cfg(not(feature = "tls"))]
pub(crate) const fn check_support() -> Result<(), UrlProblem> {
    Err(UrlProblem::NoTls("redis"))
}

/// Removes byte order marks from the certificates and the key, and checks that each is PEM.
#[cfg(feature = "tls")]
pub(crate) fn clean(
    mut certificates: redis::TlsCertificates,
) -> Result<redis::TlsCertificates, UrlProblem> {
    let client = certificates.client_tls.iter_mut();
    let client = client.flat_map(|client| [&mut client.client_cert, &mut client.client_key]);
    for pem in client.chain(&mut certificates.root_cert) {
        *pem = redlock_core::input::pem("it", pem).map_err(|_| UrlProblem::Certificates)?;
    }
    Ok(certificates)
}

/// Installs the selected provider if `client` uses TLS and none is installed yet.
pub(crate) fn ensure_provider(client: &Client) {
    if let ConnectionAddr::TcpTls { .. } = client.get_connection_info().addr() {
        install_provider();
    }
}

/// Like [`ensure_provider`], but for a cluster client or pool manager.
#[cfg(any(feature = "cluster", feature = "deadpool"))]
pub(crate) fn ensure_provider_for_opaque(client: &impl std::fmt::Debug) {
    if is_used_by_opaque(client) {
        install_provider();
    }
}

/// Returns `true` if a cluster client or pool manager uses TLS.
///
/// These types only expose their [`ConnectionAddr`] through `Debug`. That format isn't guaranteed,
/// so `tests/tls` covers both types. If it changes, choosing a provider is left to rustls.
#[cfg(any(feature = "cluster", feature = "deadpool"))]
pub(crate) fn is_used_by_opaque(client: &impl std::fmt::Debug) -> bool {
    format!("{client:?}").contains("TcpTls {")
}

fn install_provider() {
    // An error means that a provider is already installed, and rustls keeps it.
    #[cfg(all(feature = "tls-aws-lc", not(feature = "tls-ring")))]
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    #[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc")))]
    #[allow(deprecated, reason = "the application chose ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
}
