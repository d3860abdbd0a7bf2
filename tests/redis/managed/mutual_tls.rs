//! Verifies mutual TLS with a private CA against a real Redis server.

use std::fs;

use redlocks::redis_rs::{
    RedisConfig, RedisNode,
    redis::{ClientTlsConfig, TlsCertificates},
};
use redlocks_tests::{
    Adapter,
    adapter::{install_crypto_provider, with_test_timeouts},
    server::Options,
};

use super::support::{assert_lock_cycle_works, redlock};

#[tokio::test]
async fn tls_works_with_private_ca_and_client_certificate() {
    install_crypto_provider();
    let server = Options::new()
        .tls()
        .args(["--tls-auth-clients", "yes"])
        .start()
        .unwrap();
    let certificate = fs::read(server.certificate().unwrap()).unwrap();
    let node = |url: &str, client_key: Option<Vec<u8>>| {
        let client_tls = client_key.map(|client_key| ClientTlsConfig {
            client_cert: certificate.clone(),
            client_key,
        });
        let certificates = TlsCertificates {
            client_tls,
            root_cert: Some(certificate.clone()),
        };
        RedisNode::new(RedisConfig::new(url).unwrap().certificates(certificates))
            .map(with_test_timeouts)
    };
    let key = fs::read(server.dir().join("key.pem")).unwrap();
    assert_lock_cycle_works(&redlock(node(&server.url(), Some(key)).unwrap())).await;

    node(&server.url(), None)
        .unwrap()
        .check()
        .await
        .unwrap_err();
    let error = Adapter::REDIS_RS
        .open(&server.url())
        .check()
        .await
        .unwrap_err();
    assert!(
        error.kind().is_permanent() && error.to_string().contains("certificate authority"),
        "{error}"
    );
    let error = node(&server.url(), Some(b"secret".to_vec())).unwrap_err();
    assert!(error.to_string().contains("not valid PEM"), "{error}");
    let error = node("redis://127.0.0.1", None).unwrap_err();
    assert!(error.to_string().contains("TLS is not enabled"), "{error}");
}
