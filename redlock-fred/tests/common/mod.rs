//! Helpers for tests on real servers.
#![allow(dead_code, reason = "no test crate uses all of them")]

#[path = "../../../redlock-redis/tests/adapters/helpers.rs"]
mod helpers;

pub(crate) use helpers::*;
pub(crate) use redlock_fred::FredNode as Node;
#[cfg(feature = "tls-ring")]
use redlock_fred::fred::types::config::TlsConnector;
use redlock_fred::fred::types::{
    Builder,
    config::{Config, ReconnectPolicy, ServerConfig},
};
use redlocks_tests::server::Server;

/// A node that trusts the server's certificate and uses the RESP version under test.
pub(crate) fn node(server: &Server) -> Node {
    let protocol = if module_path!().starts_with("resp3") {
        "resp3"
    } else {
        "resp2"
    };
    match server.certificate() {
        Some(_) => patient(Node::new(settings(server)).unwrap()),
        None => open(&format!("{}?protocol={protocol}", server.url())),
    }
}

/// A node with timeouts that are long enough for a busy machine.
pub(crate) fn open(url: &str) -> Node {
    install_crypto_provider();
    patient(Node::open(url).unwrap())
}

pub(crate) fn patient(node: Node) -> Node {
    node.connect_timeout(PATIENCE).response_timeout(PATIENCE)
}

/// A configuration that trusts the certificate of the server.
pub(crate) fn settings(server: &Server) -> Config {
    let address = ServerConfig::new_centralized("127.0.0.1", server.port());
    let config = Config {
        server: address,
        ..Config::default()
    };
    match server.certificate() {
        #[cfg(feature = "tls-ring")]
        Some(path) => Config {
            tls: Some(trusting(path).into()),
            ..config
        },
        _ => config,
    }
}

/// Builds clients and pools that always reconnect, and by default send an unanswered command again.
pub(crate) fn reconnecting(config: Config) -> Builder {
    let mut builder = Builder::from_config(config);
    builder.set_policy(ReconnectPolicy::new_constant(0, 10));
    builder.with_connection_config(|settings| settings.max_command_attempts = 3);
    builder
}

#[cfg(feature = "tls-ring")]
fn trusting(certificate: &std::path::Path) -> TlsConnector {
    use rustls::{
        ClientConfig, RootCertStore,
        crypto::ring,
        pki_types::{CertificateDer, pem::PemObject},
    };

    let mut trusted = RootCertStore::empty();
    trusted
        .add(CertificateDer::from_pem_file(certificate).unwrap())
        .unwrap();
    let config = ClientConfig::builder_with_provider(ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap();
    config
        .with_root_certificates(trusted)
        .with_no_client_auth()
        .into()
}

/// A node from settings of the client library.
pub(crate) fn configured(server: &Server, password: &str) -> Node {
    let config = Config {
        password: Some(password.into()),
        ..settings(server)
    };
    patient(Node::new(config).unwrap())
}
