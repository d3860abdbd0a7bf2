//! The settings of TLS for the API server.

use std::{error::Error, path::Path, sync::Arc};

use redlock_core::ConfigError;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, pem::PemObject},
};

/// The provider that the program has installed, or else the one that a feature selects. This installs
/// none, because that choice belongs to the program.
pub(crate) fn provider() -> Result<Arc<CryptoProvider>, ConfigError> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(Arc::clone(installed));
    }
    let built_in: &[fn() -> CryptoProvider] = &[
        #[cfg(feature = "ring")]
        #[allow(deprecated, reason = "the program has chosen ring")]
        rustls::crypto::ring::default_provider,
        #[cfg(feature = "aws-lc")]
        rustls::crypto::aws_lc_rs::default_provider,
    ];
    let provider = built_in.first().ok_or_else(|| {
        ConfigError::new(
            "the API server needs TLS: enable the feature `kubernetes-tls-ring` or \
             `kubernetes-tls-aws-lc`, or call `CryptoProvider::install_default` first",
        )
    })?;
    Ok(Arc::new(provider()))
}

/// Trusts only the authorities in this PEM file.
pub(crate) fn config(authorities: &Path) -> Result<ClientConfig, Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(authorities)? {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("it contains no certificate".into());
    }
    let builder = ClientConfig::builder_with_provider(provider()?);
    let builder = builder.with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
