//! Verifies that an application that uses rustls directly can also lock over TLS on a real Redis
//! server. Since most redlocks features are disabled, it also checks the missing-feature errors.

use std::{env, error::Error, process::Command};

use redlocks::{kubernetes::KubernetesStore, redis_rs::RedisNode};
use redlocks_tests::server::Options;
use rustls::{ClientConfig, crypto::CryptoProvider};

use crate::{lock, lock_with};

pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let Some(url) = env::args().nth(1) else {
        return run_with_server();
    };

    assert_errors_name_missing_features();
    redlocks::open("redis://127.0.0.1")?;
    let opened = RedisNode::open(&url);
    if cfg!(feature = "only-fred") {
        let error = opened.expect_err("the `redis` crate should lack TLS support");
        assert!(error.to_string().contains("native-tls"), "{error}");
        return Ok(lock_with(redlocks::open(&url)?).await?);
    }
    let open_kubernetes = || KubernetesStore::new("https://127.0.0.1:6443", "shop", "account");
    if cfg!(any(feature = "ring", feature = "aws-lc")) {
        open_kubernetes()?;
    } else {
        let error = open_kubernetes()
            .expect_err("should need a provider")
            .to_string();
        assert!(error.contains("`kubernetes-tls-ring`"), "{error}");
    }
    assert!(
        CryptoProvider::get_default().is_none(),
        "redlocks should not have installed a provider"
    );

    #[cfg(feature = "installed")]
    {
        let error = opened.expect_err("should need a provider").to_string();
        let features = "`redis-tls-aws-lc` and `redis-tls-ring`";
        assert!(error.contains(features), "{error}");
        #[allow(deprecated, reason = "ring builds faster")]
        rustls::crypto::ring::default_provider()
            .install_default()
            .expect("no provider should be installed yet");
    }
    #[cfg(not(feature = "installed"))]
    opened?;

    // Use rustls as the application would. This panics if redlocks enabled a second provider.
    #[allow(deprecated, reason = "many applications still call it")]
    let _ = ClientConfig::builder();

    open_kubernetes()?;
    lock(RedisNode::open(&url)?).await?;
    #[cfg(feature = "fred")]
    lock(redlocks::fred::FredNode::open(&url)?).await?;
    Ok(())
}

fn assert_errors_name_missing_features() {
    for (url, suffix) in [
        ("postgress://db/shop", "rediss://, unix:// or kubernetes://"),
        ("postgres://db/shop", "the `postgres` feature"),
        ("mysql://db/shop", "the `mysql` feature"),
        ("redis-cluster://cache", "the `redis-cluster` feature"),
    ] {
        let error = redlocks::open(url).expect_err(url).to_string();
        assert!(error.ends_with(suffix), "{error}");
    }
    #[cfg(feature = "fred")]
    {
        let error = redlocks::fred::FredNode::open("redis-cluster://cache")
            .expect_err("cluster support should be disabled");
        assert!(
            error.to_string().ends_with("`fred-cluster` feature"),
            "{error}"
        );
    }
}

/// Starts a TLS server and re-executes this binary with the server's URL and certificate.
fn run_with_server() -> Result<(), Box<dyn Error>> {
    let server = Options::new().tls().start()?;
    let certificate = server.certificate().expect("TLS should be enabled");
    let mut command = Command::new(env::current_exe()?);
    let status = command
        .arg(server.url())
        .env("SSL_CERT_FILE", certificate)
        .status()?;
    assert!(status.success());
    Ok(())
}
