//! Verifies that setting a key prefix is equivalent to prepending it to the name, in both the
//! library and the CLI. Runs against a real server for each backend, and against Redis Cluster.

use std::{future::pending, time::Duration};

use futures::StreamExt;
use redlocks::{
    Error, Redlock,
    cache::{Cache, ComputeError},
    redis_rs::RedisCache,
};
use redlocks_tests::{
    backend::BackendKind,
    on_each_backend,
    server::{Cluster, Server},
};

use crate::{incidents::wait_for_output, support::TEST_TIMEOUT};

/// Prefix and name pairs. In Redis Cluster, the braces determine the hash slot.
const CASES: [(&str, &str); 6] = [
    ("app:", "s"),
    ("{app}:", "s"),
    ("app:", "{s}"),
    ("app:", "s{"),
    ("a}", "s}"),
    ("{a}{b", "}s"),
];

on_each_backend!(prefix_is_equivalent_to_full_name_for_every_recipe);
async fn prefix_is_equivalent_to_full_name_for_every_recipe(kind: BackendKind) {
    let backend = kind.start();
    assert_recipes_are_shared(&backend.url()).await;
}

on_each_backend!(commands_find_each_recipe_with_and_without_the_prefix);
async fn commands_find_each_recipe_with_and_without_the_prefix(kind: BackendKind) {
    let backend = kind.start();
    assert_shows_and_resets_permits(&backend.url(), CASES[0]).await;
    assert_shows_and_resets_recipes(&backend.url()).await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn recipes_and_commands_use_the_full_name_in_a_cluster() {
    let cluster = Cluster::start().unwrap();
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    assert_recipes_are_shared(&url).await;
    for case in CASES {
        assert_shows_and_resets_permits(&url, case).await;
    }
    assert_shows_and_resets_recipes(&url).await;
}

async fn assert_recipes_are_shared(url: &str) {
    let cache_server = Server::start().unwrap();
    let cache = RedisCache::open(cache_server.url()).unwrap();
    let plain = open_client(url, "");
    for (prefix, name) in CASES {
        let app = open_client(url, prefix);
        let full = format!("{prefix}{name}");
        let [short, full] = [name, &full].map(|name| move |suffix: &str| format!("{name}{suffix}"));
        let mut shared = probe_locks(&app, &short, &plain, &full).await;
        shared.extend(probe_jobs_and_leader(&app, &short, &plain, &full).await);
        shared.extend(probe_cached_value(&cache, &app, &short("v"), &plain, &full("v")).await);
        shared.retain(|(_, is_shared)| !is_shared);
        assert_eq!(shared, [], "{prefix:?} and {name:?} on {url}");
    }
}

/// Builds a resource name from a suffix.
type NameFn<'a> = &'a dyn Fn(&str) -> String;

/// Returns whether `app` excludes `plain`, for each kind of lock.
async fn probe_locks(
    app: &Redlock,
    short: NameFn<'_>,
    plain: &Redlock,
    full: NameFn<'_>,
) -> Vec<(&'static str, bool)> {
    let _lock = app.lock(short("l")).fenced().await.unwrap();
    let _set = app.lock_all(["{t}a", "{t}b"].map(short)).await.unwrap();
    let _reentrant = app.lock(short("e")).reentrant().acquire().await.unwrap();
    let _permit = app.semaphore(short("p"), 1).acquire().await.unwrap();
    let _writer = app.rw_lock(short("w")).write().await.unwrap();
    let _reader = app.rw_lock(short("r")).read().await.unwrap();
    let attempts = [
        ("lock", plain.lock(full("l")).try_acquire().await),
        ("set", plain.lock(full("{t}b")).try_acquire().await),
        ("reentrant", plain.lock(full("e")).try_acquire().await),
        ("permit", plain.semaphore(full("p"), 1).try_acquire().await),
        ("writer", plain.rw_lock(full("w")).try_write().await),
        ("reader", plain.rw_lock(full("r")).try_write().await),
    ];
    let is_excluded = attempts.map(|(kind, guard)| (kind, guard.unwrap().is_none()));
    is_excluded.into()
}

/// Returns whether `plain` sees `app`'s completed jobs and its leadership.
async fn probe_jobs_and_leader(
    app: &Redlock,
    short: NameFn<'_>,
    plain: &Redlock,
    full: NameFn<'_>,
) -> [(&'static str, bool); 3] {
    let jobs = |client: &Redlock, name: NameFn<'_>| {
        let period = 100 * TEST_TIMEOUT;
        [
            client.once(name("o"), "monday", period),
            client.once_per_tick(name("d"), period),
        ]
    };
    for job in jobs(app, short) {
        job.run(async |_| ()).await.unwrap().unwrap();
    }
    let [once, once_per_tick] = jobs(plain, full);

    let election = app.leader(short("c"));
    let (elected, mut terms) = tokio::sync::mpsc::unbounded_channel();
    let lead = election.run(async |_| {
        elected.send(()).unwrap();
        pending().await
    });
    let observe = async {
        terms.recv().await;
        plain.leader(full("c")).current_leader().await.unwrap()
    };
    let leader = tokio::select! {
        result = lead => panic!("the election stopped unexpectedly: {result:?}"),
        leader = observe => leader,
    };
    [
        ("once", once.is_done().await.unwrap()),
        ("once_per_tick", once_per_tick.is_done().await.unwrap()),
        ("leader", leader.is_some()),
    ]
}

/// Returns whether `plain` is locked out while `app` computes a value, and whether it can read the
/// value afterward.
async fn probe_cached_value(
    cache: &dyn Cache,
    app: &Redlock,
    short: &str,
    plain: &Redlock,
    full: &str,
) -> [(&'static str, bool); 2] {
    let request = |client: &Redlock, key: &str| {
        let request = client.get_or_compute(cache, key, 10 * TEST_TIMEOUT);
        request.cache_timeout(TEST_TIMEOUT)
    };
    let read = async || {
        let request = request(plain, full).timeout(Duration::ZERO);
        request.run(async || Err::<String, _>("computed")).await
    };
    let mut was_locked_out = false;
    let compute = async || {
        was_locked_out = matches!(read().await, Err(ComputeError::Lock(_)));
        Ok::<_, Error>("value".to_owned())
    };
    request(app, short).run(compute).await.unwrap();
    [
        ("computation", was_locked_out),
        ("cached value", read().await.is_ok()),
    ]
}

/// Asserts that the CLI can show and reset a semaphore when the application uses the prefix and the
/// CLI uses the full name, and vice versa.
async fn assert_shows_and_resets_permits(url: &str, (prefix, name): (&str, &str)) {
    let urls = [url.to_owned()];
    let full = format!("{prefix}{name}");
    let [with, without] = [(prefix, name), ("", full.as_str())];
    for ((client_prefix, client_name), (prefix, name)) in [(with, without), (without, with)] {
        let assert_shows = async |command, text| {
            wait_for_output(&urls, &[command, name, "--key-prefix", prefix], text).await;
        };
        let [holder, waiter] =
            [(); 2].map(|()| open_client(url, client_prefix).semaphore(client_name, 1));
        let _permit = holder.acquire().await.unwrap();
        let waiter = tokio::spawn(async move { waiter.acquire().await });
        for command in ["list", "status"] {
            assert_shows(command, "1 permit held, 1 process waiting").await;
        }
        assert_shows("reset", "removed every holder's lock").await;
        let permit = waiter.await.unwrap().unwrap();
        assert!(permit.release().await.is_released());
    }
}

/// Does the same as [`assert_shows_and_resets_permits`] for all other recipes.
async fn assert_shows_and_resets_recipes(url: &str) {
    let urls = [url.to_owned()];
    let [with, without] = [("app:", "s"), ("", "app:s")];
    for ((client_prefix, client_name), (prefix, name)) in [(with, without), (without, with)] {
        let client = open_client(url, client_prefix);
        let stem = format!("{client_name}:");
        let commands = async {
            for recipe in RECIPES {
                assert_shows_and_resets_recipe(&urls, prefix, name, recipe).await;
            }
            let remaining: Vec<_> = client.list(&stem).unwrap().collect().await;
            assert!(remaining.is_empty(), "{remaining:?}");
        };
        tokio::select! {
            () = hold_each_recipe(&client, &stem) => panic!("a recipe finished unexpectedly"),
            () = commands => {}
        }
    }
}

/// The name suffixes used by [`hold_each_recipe`], each with the state that the CLI should show.
const RECIPES: [(&str, &str); 10] = [
    ("leader", "held"),
    ("value", "being computed"),
    ("lock", "held"),
    ("{t}a", "held"),
    ("{t}b", "held"),
    ("reentrant", "held"),
    ("writer", "1 writer"),
    ("reader", "1 reader"),
    ("tick", JOB_IS_DONE),
    ("period", JOB_IS_DONE),
];

const JOB_IS_DONE: &str = "last run succeeded";

/// Holds one instance of each recipe until the future is dropped.
async fn hold_each_recipe(client: &Redlock, stem: &str) {
    let name = |suffix: &str| format!("{stem}{suffix}");
    let _lock = client.lock(name("lock")).fenced().await.unwrap();
    let _set = client.lock_all(["{t}a", "{t}b"].map(name)).await.unwrap();
    let _reentrant = client
        .lock(name("reentrant"))
        .reentrant()
        .acquire()
        .await
        .unwrap();
    let _writer = client.rw_lock(name("writer")).write().await.unwrap();
    let _reader = client.rw_lock(name("reader")).read().await.unwrap();
    // This tick deliberately has the same suffix as a gate key.
    let once = client.once(name("tick"), "{a}gate", 100 * TEST_TIMEOUT);
    for job in [
        once,
        client.once_per_tick(name("period"), 100 * TEST_TIMEOUT),
    ] {
        job.run(async |_| ()).await.unwrap().unwrap();
    }
    let cache_server = Server::start().unwrap();
    let cache = RedisCache::open(cache_server.url()).unwrap();
    let value = client
        .get_or_compute(&cache, name("value"), TEST_TIMEOUT)
        .cache_timeout(TEST_TIMEOUT);
    let election = client.leader(name("leader"));
    tokio::select! {
        _ = value.run(async || pending::<Result<String, Error>>().await) => {}
        _ = election.run(async |_| pending().await) => {}
    }
}

async fn assert_shows_and_resets_recipe(
    urls: &[String],
    prefix: &str,
    name: &str,
    (suffix, state): (&str, &str),
) {
    let name = format!("{name}:{suffix}");
    let assert_shows = async |command: &[&str], text| {
        let args = [command, &[&name, "--key-prefix", prefix]].concat();
        wait_for_output(urls, &args, text).await
    };
    let list = assert_shows(&["list"], state).await;
    assert!(list.starts_with(&format!("{name}\t")), "{list}");
    assert_eq!(list.lines().count(), 1, "{list}");
    assert_shows(&["status"], state).await;
    if state == JOB_IS_DONE {
        assert_shows(&["reset", "--last-run"], "can run again").await;
    } else {
        assert_shows(&["reset"], "removed").await;
    }
}

/// Returns a client with timeouts long enough to keep its locks on a loaded machine.
fn open_client(url: &str, prefix: &str) -> Redlock {
    let builder = redlocks::builder(url).unwrap().key_prefix(prefix);
    let builder = builder.ttl(10 * TEST_TIMEOUT).node_timeout(TEST_TIMEOUT);
    builder.timeout(TEST_TIMEOUT).build().unwrap()
}
