//! TLS with rustls.

use std::{fmt, sync::Arc};

use redlock_core::ConfigError;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::settings::Certificates;

pub(crate) fn connector(certificates: &Certificates) -> Result<MakeRustlsConnect, ConfigError> {
    let builder = ClientConfig::builder_with_provider(provider()?)
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid("crypto provider", error))?
        .with_root_certificates(roots(certificates.roots.as_deref())?);
    let mut config = match &certificates.client {
        Some((chain, key)) => {
            let chain = read_certificates("client certificate", chain)?;
            // The error of the parser could quote the key.
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|_| invalid("client key", "it is not a private key in the PEM format"))?;
            let config = builder.with_client_auth_cert(chain, key);
            config.map_err(|error| invalid("client key", error))?
        }
        None => builder.with_no_client_auth(),
    };
    // `sslnegotiation=direct` requires this.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

/// The provider that the program has installed, or else the one that a feature selects.
fn provider() -> Result<Arc<CryptoProvider>, ConfigError> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(Arc::clone(installed));
    }
    let built_in: &[fn() -> CryptoProvider] = &[
        #[cfg(feature = "tls-ring")]
        rustls::crypto::ring::default_provider,
        #[cfg(feature = "tls-aws-lc")]
        rustls::crypto::aws_lc_rs::default_provider,
    ];
    match built_in.first() {
        Some(provider) => Ok(Arc::new(provider())),
        None => Err(ConfigError::new(
            "TLS needs a crypto provider: enable the feature `tls-ring` or `tls-aws-lc`, or call \
             `CryptoProvider::install_default` first",
        )),
    }
}

fn roots(pem: Option<&[u8]>) -> Result<RootCertStore, ConfigError> {
    let mut roots = RootCertStore::empty();
    let Some(pem) = pem else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(roots);
    };
    for certificate in read_certificates("root certificate", pem)? {
        roots
            .add(certificate)
            .map_err(|error| invalid("root certificate", error))?;
    }
    Ok(roots)
}

fn read_certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(invalid(what, "it is not a certificate in the PEM format")),
    }
}

fn invalid(what: &str, reason: impl fmt::Display) -> ConfigError {
    ConfigError::new(format!("the {what} cannot be used: {reason}"))
}
