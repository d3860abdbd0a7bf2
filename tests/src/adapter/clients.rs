//! Configures each client library to connect to a test server.

use std::{fs, path::Path};

use fred::types::config::{Config, ServerConfig, TlsConnector};
use redis::{Client, TlsCertificates};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, pem::PemObject},
};

use super::install_crypto_provider;
use crate::server::Server;

/// Creates a `redis` client that trusts the server's certificate.
#[must_use]
pub fn redis_client(server: &Server) -> Client {
    let Some(certificate) = server.certificate() else {
        return Client::open(server.url()).unwrap();
    };
    install_crypto_provider();
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(fs::read(certificate).unwrap()),
    };
    Client::build_with_tls(server.url(), certificates).unwrap()
}

/// Creates a `fred` configuration that trusts the server's certificate. No password is set.
#[must_use]
pub fn fred_config(server: &Server) -> Config {
    Config {
        server: ServerConfig::new_centralized("127.0.0.1", server.port()),
        tls: server.certificate().map(|path| tls_connector(path).into()),
        ..Config::default()
    }
}

#[allow(deprecated, reason = "ring builds faster")]
fn tls_connector(certificate: &Path) -> TlsConnector {
    let mut trusted = RootCertStore::empty();
    let certificate = CertificateDer::from_pem_file(certificate).unwrap();
    trusted.add(certificate).unwrap();
    ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(trusted)
        .with_no_client_auth()
        .into()
}
