//! Creates a `Redlock` from URLs, selecting each node's backend by its scheme.

mod backend_kind;
mod url_list;

use redlock_core::{ConfigError, Error, Redlock, RedlockBuilder, input};

pub use self::backend_kind::BackendKind;

/// Creates a [`Redlock`] with the default settings for one or more independent servers.
///
/// Each URL's scheme selects the backend:
///
/// ```no_run
/// # fn main() -> Result<(), redlocks::Error> {
/// let one = redlocks::open("redis://127.0.0.1:6379")?;
/// let three = redlocks::open(["redis://a", "redis://b", "redis://c"])?;
/// let database = redlocks::open("postgres://app@db/shop")?; // `postgres` feature
/// let other = redlocks::open("mysql://app@db/shop")?; // `mysql` feature
/// let in_pod = redlocks::open("kubernetes://")?; // `kubernetes-tls-aws-lc` feature
/// # Ok(())
/// # }
/// ```
///
/// The client connects lazily when the first lock needs it, and reconnects if a connection is lost.
/// Call [`Redlock::check`] to catch a wrong address or password at startup. To change the settings,
/// use [`builder`].
///
/// Redis URLs use the `redis` crate, falling back to `fred` if it is the only enabled client or the
/// only one with the features a URL requires, such as TLS.
///
/// # Errors
///
/// Returns [`Error::Config`] if no URL is given, if a URL is invalid or requires a disabled Cargo
/// feature, or if two URLs refer to the same server. Error messages never include passwords.
#[doc(alias = "backend")]
pub fn open<Kind>(urls: impl IntoUrls<Kind>) -> Result<Redlock, Error> {
    builder(urls)?.build()
}

/// Like [`open`], but returns a [`RedlockBuilder`] so that you can change the settings.
///
/// ```
/// # fn main() -> Result<(), redlocks::Error> {
/// let redlock = redlocks::builder("redis://127.0.0.1:6379")?.key_prefix("shop:").build()?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Returns [`Error::Config`] if a URL is invalid or requires a disabled Cargo feature.
pub fn builder<Kind>(urls: impl IntoUrls<Kind>) -> Result<RedlockBuilder, Error> {
    let mut builder = Redlock::builder();
    for (index, url) in urls.into_urls().iter().enumerate() {
        let at_index = |error: Error| ConfigError::new(format!("node {}: {error}", index + 1));
        builder = match BackendKind::from_url(url).map_err(|error| at_index(error.into()))? {
            BackendKind::Redis => add_redis(builder, url, index)?,
            BackendKind::Postgres => add_postgres(builder, url).map_err(at_index)?,
            BackendKind::MySql => add_mysql(builder, url).map_err(at_index)?,
            BackendKind::Kubernetes => add_kubernetes(builder, url).map_err(at_index)?,
        };
    }
    Ok(builder)
}

/// One or more server URLs, as accepted by [`open`].
///
/// This trait is implemented for strings, and for arrays, slices, `Vec`s and iterators of strings.
/// A single string can contain multiple URLs in the same format as `REDLOCK_NODES`, separated by
/// whitespace or by a comma or semicolon that precedes a scheme. Whitespace, quotes and byte order
/// marks around a URL are ignored.
///
/// The `Kind` parameter is inferred by the compiler. It only exists to keep the string and iterator
/// implementations from overlapping.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither a URL nor a list of URLs",
    note = "pass a string, or an array, a `Vec` or an iterator of strings"
)]
pub trait IntoUrls<Kind> {
    /// Returns the URLs, one for each server.
    fn into_urls(self) -> Vec<String>;
}

impl<T: AsRef<str>> IntoUrls<String> for T {
    fn into_urls(self) -> Vec<String> {
        url_list::split(self.as_ref())
    }
}

impl<T: IntoIterator<Item: AsRef<str>>> IntoUrls<Vec<String>> for T {
    fn into_urls(self) -> Vec<String> {
        self.into_iter()
            .map(|url| input::trim(url.as_ref()).to_owned())
            .collect()
    }
}

#[cfg(feature = "postgres")]
fn add_postgres(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    Ok(builder.node(redlock_postgres::PostgresNode::open(url)?))
}

#[cfg(not(feature = "postgres"))]
fn add_postgres(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    Err(ConfigError::new("PostgreSQL URLs require the `postgres` feature").into())
}

#[cfg(feature = "mysql")]
fn add_mysql(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    let store = redlock_mysql::MySqlStore::open(url)?;
    Ok(builder.node(redlock_records::RecordNode::new(store)))
}

#[cfg(not(feature = "mysql"))]
fn add_mysql(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    Err(ConfigError::new("MySQL URLs require the `mysql` feature").into())
}

#[cfg(feature = "kubernetes")]
fn add_kubernetes(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    let store = redlock_kubernetes::KubernetesStore::open(url)?;
    Ok(builder.node(redlock_records::RecordNode::new(store)))
}

#[cfg(not(feature = "kubernetes"))]
fn add_kubernetes(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    let message =
        "Kubernetes URLs require the `kubernetes-tls-aws-lc` or `kubernetes-tls-ring` feature";
    Err(ConfigError::new(message).into())
}

#[cfg(any(feature = "fred", feature = "redis-rs"))]
fn add_redis(builder: RedlockBuilder, url: &str, index: usize) -> Result<RedlockBuilder, Error> {
    #[cfg(not(feature = "redis-rs"))]
    use redlock_fred::FredNode as Node;
    #[cfg(feature = "redis-rs")]
    use redlock_redis_rs::RedisNode as Node;

    let node = Node::from_url(url);
    // An application that uses `fred` must keep working if another crate enables `redis-rs` without
    // TLS support.
    #[cfg(all(feature = "fred", feature = "redis-rs"))]
    if node.is_err()
        && let Ok(node) = redlock_fred::FredNode::from_url(url)
    {
        return Ok(builder.node(node));
    }
    Ok(builder.node(node.map_err(|error| error.at(index))?))
}

#[cfg(not(any(feature = "fred", feature = "redis-rs")))]
fn add_redis(_: RedlockBuilder, _: &str, index: usize) -> Result<RedlockBuilder, Error> {
    let number = index + 1;
    let message = format!("node {number}: Redis URLs require the `redis-rs` feature");
    Err(ConfigError::new(message).into())
}
