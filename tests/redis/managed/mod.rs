//! Locks on servers as managed services run them: with eviction, clusters, sentinels, TLS and
//! changing passwords.

/// Runs an async function as one test for each client library. It gets the type of the connection.
macro_rules! with_both_libraries {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn redis_rs() {
                super::$test::<redlocks::redis_rs::RedisConnection>().await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn fred() {
                super::$test::<redlocks::fred::FredConnection>().await;
            }
        }
    )+};
}

mod cluster;
mod credentials;
mod settings;
mod support;
mod urls;
