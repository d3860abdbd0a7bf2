//! Tests how `open` parses its arguments. It connects lazily, so no server is required.

use redlocks::{Error, blocking};

/// Asserts that both the async and the blocking `open` create `$count` nodes from each argument.
macro_rules! assert_nodes {
    ($count:literal: $($urls:expr),+) => {$(
        assert_eq!(redlocks::open($urls).unwrap().quorum().node_count(), $count);
        assert_eq!(blocking::open($urls).unwrap().quorum().node_count(), $count);
    )+};
}

#[test]
fn single_url_creates_one_node() {
    let url = String::from("redis://a");
    assert_nodes!(1: "redis://a", &url, url.clone(), [&url]);
}

#[test]
fn collections_and_iterators_create_one_node_per_url() {
    let urls = ["redis://a", "redis://b", "redis://c"];
    let owned = urls.map(String::from).to_vec();
    assert_nodes!(3: urls, &urls[..], urls.to_vec(), &owned, owned.clone(), owned.iter());
}

#[test]
fn invalid_url_error_omits_password() {
    for url in [
        "",
        "redis://:secret@a:port",
        "redis://:secret@a:1,redis://:secret@b:port",
    ] {
        let error = redlocks::open(url).unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}

#[test]
fn blocking_open_rejects_invalid_url_lists_without_leaking_password() {
    let error = blocking::open(["redis://:secret@host:not-a-port"]).unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert!(!error.to_string().contains("secret"), "{error}");
    let duplicate = blocking::open(["redis://127.0.0.1:1", "redis://127.0.0.1:1"]).unwrap_err();
    assert!(matches!(duplicate, Error::Config(_)), "{duplicate}");
    // An empty list must not fall back to a default server.
    let none = blocking::open(Vec::<String>::new()).unwrap_err();
    assert!(matches!(none, Error::Config(_)), "{none}");
}

#[test]
fn unknown_scheme_error_lists_supported_schemes() {
    for url in [
        "postgress://app:secret@db/shop",
        "redis-clusters://:secret@a",
        "mysql-cluster://app:secret@db/shop",
        "app:secret://@db",
        "secret",
    ] {
        let error = redlocks::open(["redis://a", url]).unwrap_err().to_string();
        let prefix = "node 2: missing or unknown URL scheme: expected redis://, rediss://, ";
        assert!(error.starts_with(prefix), "{error}");
        assert!(
            error.ends_with(", postgres://, mysql:// or kubernetes://"),
            "{error}"
        );
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn scheme_aliases_are_accepted() {
    assert_nodes!(1: "REDIS://a", "valkey://a", "valkeys://a", "valkey-cluster://a");
    assert_nodes!(1: "rediss-sentinel://a?sentinelServiceName=main");
    assert_nodes!(1: "postgresql://app@a/shop", "mariadb://app@a/shop");
    #[cfg(unix)]
    assert_nodes!(1: "unix:///a", "redis+unix:///a", "valkey+unix:///a");
}

#[test]
fn redis_crate_is_preferred_when_fred_is_also_enabled() {
    let redlock = redlocks::open("redis://a").unwrap();
    assert!(
        redlock
            .single_node::<redlocks::redis_rs::RedisNode>()
            .is_some()
    );
}

#[test]
fn string_can_contain_multiple_urls() {
    assert_nodes!(3: "redis://a redis://b,postgres://app@c,d/shop");
}

#[test]
fn setup_functions_share_one_error_type() {
    #[derive(Debug)]
    struct AppError;

    impl From<Error> for AppError {
        fn from(_: Error) -> Self {
            Self
        }
    }

    let build = || -> Result<_, AppError> {
        redlocks::node::Resource::new("r")?;
        Ok(redlocks::builder("redis://a")?
            .node(redlocks::redis_rs::RedisNode::open("redis://b")?)
            .node(redlocks::postgres::PostgresNode::open(
                "postgres://app@c/shop",
            )?)
            .retry(redlocks::Retry::default().attempts(3)?)
            .build()?)
    };
    assert_eq!(build().unwrap().quorum().node_count(), 3);
}
