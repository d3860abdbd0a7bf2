//! An application that uses rustls directly. It lacks most of our features, so it also checks the
//! errors that name them.

use std::{env, error::Error, process::Command};

use redlocks::{kubernetes::KubernetesStore, redis_rs::RedisNode};
use redlocks_tests::server::Options;
use rustls::{ClientConfig, crypto::CryptoProvider};

use crate::{lock, lock_with};

pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let Some(url) = env::args().nth(1) else {
        return run_with_server();
    };

    check_missing_features();
    redlocks::open("redis://127.0.0.1")?;
    let opened = RedisNode::open(&url);
    if cfg!(feature = "only-fred") {
        let error = opened.expect_err("the `redis` crate has no TLS");
        assert!(error.to_string().contains("native-tls"), "{error}");
        return Ok(lock_with(redlocks::open(&url)?).await?);
    }
    let leases = || KubernetesStore::new("https://127.0.0.1:6443", "shop", "account");
    if cfg!(any(feature = "ring", feature = "aws-lc")) {
        leases()?;
    } else {
        let error = leases().expect_err("there is no provider").to_string();
        assert!(error.contains("`kubernetes-tls-ring`"), "{error}");
    }
    assert!(
        CryptoProvider::get_default().is_none(),
        "redlocks has installed a provider"
    );

    #[cfg(feature = "installed")]
    {
        let error = opened.expect_err("there is no provider").to_string();
        let features = "`redis-tls-aws-lc` and `redis-tls-ring`";
        assert!(error.contains(features), "{error}");
        #[allow(deprecated, reason = "ring builds faster")]
        rustls::crypto::ring::default_provider()
            .install_default()
            .expect("there is no provider");
    }
    #[cfg(not(feature = "installed"))]
    opened?;

    // The program's own use of rustls. This panics if redlocks has added a second provider.
    #[allow(deprecated, reason = "many programs call it")]
    let _ = ClientConfig::builder();

    leases()?;
    lock(RedisNode::open(&url)?).await?;
    #[cfg(feature = "fred")]
    lock(redlocks::fred::FredNode::open(&url)?).await?;
    Ok(())
}

fn check_missing_features() {
    for (url, end) in [
        ("postgress://db/shop", "rediss://, unix:// or kubernetes://"),
        ("postgres://db/shop", "the `postgres` feature"),
        ("mysql://db/shop", "the `mysql` feature"),
        ("redis-cluster://cache", "the `redis-cluster` feature"),
    ] {
        let error = redlocks::open(url).expect_err(url).to_string();
        assert!(error.ends_with(end), "{error}");
    }
    #[cfg(feature = "fred")]
    {
        let error = redlocks::fred::FredNode::open("redis-cluster://cache").expect_err("a cluster");
        assert!(
            error.to_string().ends_with("`fred-cluster` feature"),
            "{error}"
        );
    }
}

/// Starts a server, and runs this program again with its URL and its certificate.
fn run_with_server() -> Result<(), Box<dyn Error>> {
    let server = Options::new().tls().start()?;
    let certificate = server.certificate().expect("the server has TLS");
    let mut program = Command::new(env::current_exe()?);
    let status = program
        .arg(server.url())
        .env("SSL_CERT_FILE", certificate)
        .status()?;
    assert!(status.success());
    Ok(())
}
