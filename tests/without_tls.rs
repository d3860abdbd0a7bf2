//! Verifies that a build without TLS rejects URLs that require it, instead of connecting in
//! plaintext.
//!
//! Feature unification enables TLS throughout the workspace, so this is a test target of the
//! `bench` package, which builds these backends without it. If that package ever enables TLS, these
//! tests will fail and have to move.

use std::fmt::Debug;

use redlocks::{Error, fred::FredNode, redis_rs::RedisNode};

#[track_caller]
fn assert_requires_feature(result: Result<impl Debug, Error>, feature: &str) {
    let error = result.expect_err("the URL should be rejected");
    let text = format!("{error} {error:?}");
    assert!(matches!(error, Error::Config(_)), "{text}");
    assert!(text.contains(feature), "{text}");
    assert!(!text.contains("secret"), "{text}");
}

#[test]
fn postgres_rejects_modes_that_require_tls() {
    for mode in ["require", "verify-ca", "verify-full"] {
        let url = format!("postgres://app:secret@db/shop?sslmode={mode}");
        assert_requires_feature(redlocks::open(url), "`postgres-tls-aws-lc`");
    }
}

#[test]
fn mysql_rejects_modes_that_require_tls() {
    for mode in ["required", "verify_ca", "verify_identity"] {
        let url = format!("mysql://app:secret@db/shop?ssl-mode={mode}");
        assert_requires_feature(redlocks::open(url), "`mysql-tls-aws-lc`");
    }
}

#[test]
fn redis_rs_rejects_tls_urls() {
    for url in REDIS_URLS {
        assert_requires_feature(RedisNode::open(url), "`redis-tls-aws-lc`");
    }
}

#[test]
fn fred_rejects_tls_urls() {
    for url in REDIS_URLS {
        assert_requires_feature(FredNode::open(url), "`fred-tls-aws-lc`");
    }
}

/// `open` falls back to `fred` when the `redis` crate rejects a URL.
#[test]
fn open_rejects_tls_urls_that_neither_redis_client_supports() {
    for url in REDIS_URLS {
        assert_requires_feature(redlocks::open(url), "`redis-tls-aws-lc`");
    }
}

const REDIS_URLS: [&str; 2] = ["rediss://app:secret@cache", "valkeys://app:secret@cache"];
