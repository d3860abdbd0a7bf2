//! Creates a `Redlock` from URLs, and chooses the kind of each node by its scheme.

use redlock_core::{ConfigError, Error, Redlock, RedlockBuilder};

/// Creates a [`Redlock`] for one or several independent servers, with the default settings.
///
/// ```no_run
/// # fn main() -> Result<(), redlocks::Error> {
/// let one = redlocks::open("redis://127.0.0.1:6379")?;
/// let three = redlocks::open(["redis://a", "redis://b", "redis://c"])?;
/// let database = redlocks::open("postgres://app@db/shop")?; // needs the feature `postgres`
/// # Ok(())
/// # }
/// ```
///
/// It connects when the first lock needs it, and again after a connection was lost. To find a wrong
/// address or password earlier, call [`Redlock::check`]. For other settings, pass a `RedisNode` or
/// a `PostgresNode` for each server to [`Redlock::builder`].
///
/// # Errors
///
/// [`Error::Config`] if a URL is invalid or needs another feature, if there is none, or if two name
/// the same server. Messages do not show passwords.
pub fn open<Kind>(urls: impl IntoUrls<Kind>) -> Result<Redlock, Error> {
    Ok(builder(urls)?.build()?)
}

pub(crate) fn builder<Kind>(urls: impl IntoUrls<Kind>) -> Result<RedlockBuilder, Error> {
    let mut builder = Redlock::builder();
    for (index, url) in urls.into_urls().iter().enumerate() {
        builder = if url.starts_with("postgres://") || url.starts_with("postgresql://") {
            add_postgres(builder, url)
                .map_err(|error| ConfigError::new(format!("node {}: {error}", index + 1)))?
        } else {
            add_redis(builder, url, index)?
        };
    }
    Ok(builder)
}

/// The argument of [`open`]: one URL as a string, or several in an array, a slice, a `Vec` or an
/// iterator.
///
/// The compiler infers `Kind`. It only keeps the implementations for strings and for iterators from
/// overlapping.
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
        vec![self.as_ref().to_owned()]
    }
}

impl<T: IntoIterator<Item: AsRef<str>>> IntoUrls<Vec<String>> for T {
    fn into_urls(self) -> Vec<String> {
        self.into_iter()
            .map(|url| url.as_ref().to_owned())
            .collect()
    }
}

#[cfg(feature = "postgres")]
fn add_postgres(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, ConfigError> {
    Ok(builder.node(redlock_postgres::PostgresNode::open(url)?))
}

#[cfg(not(feature = "postgres"))]
fn add_postgres(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, ConfigError> {
    Err(ConfigError::new(
        "a PostgreSQL URL needs the feature `postgres`: enable it",
    ))
}

#[cfg(feature = "redis-rs")]
fn add_redis(builder: RedlockBuilder, url: &str, index: usize) -> Result<RedlockBuilder, Error> {
    let node = redlock_redis_rs::RedisNode::open(url).map_err(|error| error.at(index))?;
    Ok(builder.node(node))
}

#[cfg(not(feature = "redis-rs"))]
fn add_redis(_: RedlockBuilder, _: &str, index: usize) -> Result<RedlockBuilder, Error> {
    let number = index + 1;
    let message =
        format!("node {number} has no PostgreSQL URL: for Redis, enable the feature `redis-rs`");
    Err(ConfigError::new(message).into())
}
