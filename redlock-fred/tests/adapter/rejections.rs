//! Errors of servers with RESP3.

use redlock_core::{Delivery, FailureKind};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Options;

use crate::common::{HOUR, exists, open, resource, token, ttl};

#[tokio::test]
async fn a_missing_password_is_an_error_with_resp3_too() {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://127.0.0.1:{}?protocol=resp3", server.port());
    let node = open(&url);
    let error = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(error.to_string().contains("NOAUTH"), "{error}");
    assert!(!exists(&server, "r"));
}
