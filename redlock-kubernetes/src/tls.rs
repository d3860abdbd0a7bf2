//! TLS configuration for API server connections.

use std::{error::Error, fs, path::Path, sync::Arc};

use redlock_core::{ConfigError, input};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, pem::PemObject},
};

/// Returns the process-wide crypto provider, falling back to the one selected by a Cargo feature.
/// Installing a process-wide provider is left to the application.
pub(crate) fn provider() -> Result<Arc<CryptoProvider>, ConfigError> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(Arc::clone(installed));
    }
    let built_in: &[fn() -> CryptoProvider] = &[
        #[cfg(feature = "ring")]
        #[allow(deprecated, reason = "the application chose ring")]
        rustls::crypto::ring::default_provider,
        #[cfg(feature = "aws-lc")]
        rustls::crypto::aws_lc_rs::default_provider,
    ];
    let provider = built_in.first().ok_or_else(|| {
        ConfigError::new(
            "the API server requires TLS: enable the `kubernetes-tls-aws-lc` or \
             `kubernetes-tls-ring` feature, or call `CryptoProvider::install_default` first",
        )
    })?;
    Ok(Arc::new(provider()))
}

/// Builds a configuration that trusts only the CA certificates in the given PEM file.
pub(crate) fn config(ca_file: &Path) -> Result<ClientConfig, Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    let pem = input::pem("it", &fs::read(ca_file)?)?;
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("no certificates found".into());
    }
    let builder = ClientConfig::builder_with_provider(provider()?);
    let builder = builder.with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
