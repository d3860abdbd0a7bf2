//! Creates a `Redlock` from URLs, and chooses the kind of each node by its scheme.

mod store_kind;

use redlock_core::{ConfigError, Error, Redlock, RedlockBuilder};

pub use self::store_kind::StoreKind;

/// Creates a [`Redlock`] for one or several independent servers, with the default settings.
///
/// ```no_run
/// # fn main() -> Result<(), redlocks::Error> {
/// let one = redlocks::open("redis://127.0.0.1:6379")?;
/// let three = redlocks::open(["redis://a", "redis://b", "redis://c"])?;
/// let database = redlocks::open("postgres://app@db/shop")?; // needs the feature `postgres`
/// let other = redlocks::open("mysql://app@db/shop")?; // needs the feature `mysql`
/// let in_pod = redlocks::open("kubernetes://")?; // needs the feature `kubernetes-tls-ring`
/// # Ok(())
/// # }
/// ```
///
/// It connects when the first lock needs it, and again after a connection was lost. To find a wrong
/// address or password earlier, call [`Redlock::check`]. For other settings, use [`builder`].
///
/// Redis servers use the `redis` crate. They use `fred` if only that client is enabled, or if only it
/// has the features that the URL needs, such as TLS.
///
/// # Errors
///
/// [`Error::Config`] if a URL is invalid or needs another feature, if there is none, or if two name
/// the same server. Messages do not show passwords.
pub fn open<Kind>(urls: impl IntoUrls<Kind>) -> Result<Redlock, Error> {
    builder(urls)?.build()
}

/// Like [`open`], but returns a builder for further settings.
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
/// [`Error::Config`] if a URL is invalid or needs another feature.
pub fn builder<Kind>(urls: impl IntoUrls<Kind>) -> Result<RedlockBuilder, Error> {
    let mut builder = Redlock::builder();
    for (index, url) in urls.into_urls().iter().enumerate() {
        let at_index = |error: Error| ConfigError::new(format!("node {}: {error}", index + 1));
        builder = match StoreKind::of(url).map_err(|error| at_index(error.into()))? {
            StoreKind::Redis => add_redis(builder, url, index)?,
            StoreKind::Postgres => add_postgres(builder, url).map_err(at_index)?,
            StoreKind::MySql => add_mysql(builder, url).map_err(at_index)?,
            StoreKind::Kubernetes => add_kubernetes(builder, url).map_err(at_index)?,
        };
    }
    Ok(builder)
}

/// The argument of [`open`]: a string, or several URLs in an array, a slice, a `Vec` or an iterator.
///
/// A string can have several URLs, as in `REDLOCK_NODES`: whitespace separates them, and so does a
/// comma before a scheme.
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
        split(self.as_ref())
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
fn add_postgres(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    Ok(builder.node(redlock_postgres::PostgresNode::open(url)?))
}

#[cfg(not(feature = "postgres"))]
fn add_postgres(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    Err(ConfigError::new("a PostgreSQL URL needs the feature `postgres`: enable it").into())
}

#[cfg(feature = "mysql")]
fn add_mysql(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    let store = redlock_mysql::MySqlStore::open(url)?;
    Ok(builder.node(redlock_records::RecordNode::new(store)))
}

#[cfg(not(feature = "mysql"))]
fn add_mysql(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    Err(ConfigError::new("a MySQL URL needs the feature `mysql`: enable it").into())
}

#[cfg(feature = "kubernetes")]
fn add_kubernetes(builder: RedlockBuilder, url: &str) -> Result<RedlockBuilder, Error> {
    let store = redlock_kubernetes::KubernetesStore::open(url)?;
    Ok(builder.node(redlock_records::RecordNode::new(store)))
}

#[cfg(not(feature = "kubernetes"))]
fn add_kubernetes(_: RedlockBuilder, _: &str) -> Result<RedlockBuilder, Error> {
    let message =
        "a Kubernetes URL needs the feature `kubernetes-tls-ring` or `kubernetes-tls-aws-lc`";
    Err(ConfigError::new(format!("{message}: enable one")).into())
}

#[cfg(any(feature = "fred", feature = "redis-rs"))]
fn add_redis(builder: RedlockBuilder, url: &str, index: usize) -> Result<RedlockBuilder, Error> {
    #[cfg(not(feature = "redis-rs"))]
    use redlock_fred::FredNode as Node;
    #[cfg(feature = "redis-rs")]
    use redlock_redis_rs::RedisNode as Node;

    let node = Node::from_url(url);
    // A program for `fred` must keep working if another crate enables `redis-rs`, but not its TLS.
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
    let message = format!("node {number}: a Redis URL needs the feature `redis-rs`: enable it");
    Err(ConfigError::new(message).into())
}

/// Splits at whitespace, and at each comma before a scheme. Other commas are part of a URL, as in
/// `postgres://a,b/shop`.
fn split(text: &str) -> Vec<String> {
    let mut urls = Vec::new();
    for word in text.split_whitespace() {
        let mut start = 0;
        for (comma, _) in word.match_indices(',') {
            if starts_with_scheme(&word[comma + 1..]) {
                urls.push(&word[start..comma]);
                start = comma + 1;
            }
        }
        urls.push(&word[start..]);
    }
    urls.into_iter()
        .map(|url| url.trim_end_matches(','))
        .filter(|url| !url.is_empty())
        .map(Into::into)
        .collect()
}

fn starts_with_scheme(text: &str) -> bool {
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.trim_start_matches(is_in_scheme).starts_with("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_separated_by_spaces_or_commas() {
        assert_eq!(split(" a, b\nc,,"), ["a", "b", "c"]);
        assert_eq!(
            split(",redis://a,redis-cluster://b,,redis+unix:///c"),
            ["redis://a", "redis-cluster://b", "redis+unix:///c"]
        );
        assert!(split(" ,\n").is_empty());
    }

    #[test]
    fn a_comma_without_a_scheme_is_part_of_the_url() {
        assert_eq!(
            split("postgres://a,b/shop,redis://:x,y@c,redis://d"),
            ["postgres://a,b/shop", "redis://:x,y@c", "redis://d"]
        );
    }
}
