//! A key prefix means the same as a name that begins with it, in programs and in the command.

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

use crate::{incidents::until_shown, support::LONG};

/// Prefixes and names. In a cluster, their braces decide the slot.
const CASES: [(&str, &str); 6] = [
    ("app:", "s"),
    ("{app}:", "s"),
    ("app:", "{s}"),
    ("app:", "s{"),
    ("a}", "s}"),
    ("{a}{b", "}s"),
];

on_each_backend!(each_recipe_is_shared_with_the_full_name);
async fn each_recipe_is_shared_with_the_full_name(kind: BackendKind) {
    let store = kind.start();
    share_recipes(&store.url()).await;
}

on_each_backend!(commands_find_each_recipe_with_and_without_the_prefix);
async fn commands_find_each_recipe_with_and_without_the_prefix(kind: BackendKind) {
    let store = kind.start();
    show_and_reset_permits(&store.url(), CASES[0]).await;
    show_and_reset_recipes(&store.url()).await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn recipes_and_commands_use_the_full_name_in_a_cluster() {
    let cluster = Cluster::start().unwrap();
    let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
    share_recipes(&url).await;
    for case in CASES {
        show_and_reset_permits(&url, case).await;
    }
    show_and_reset_recipes(&url).await;
}

async fn share_recipes(url: &str) {
    let cache_server = Server::start().unwrap();
    let cache = RedisCache::open(cache_server.url()).unwrap();
    let plain = host(url, "");
    for (prefix, name) in CASES {
        let app = host(url, prefix);
        let full = format!("{prefix}{name}");
        let [short, full] = [name, &full].map(|name| move |rest: &str| format!("{name}{rest}"));
        let mut shared = share_locks(&app, &short, &plain, &full).await;
        shared.extend(share_jobs(&app, &short, &plain, &full).await);
        shared.extend(share_value(&cache, &app, &short("v"), &plain, &full("v")).await);
        shared.retain(|(_, is_shared)| !is_shared);
        assert_eq!(shared, [], "{prefix:?} and {name:?} on {url}");
    }
}

/// Completes the name of a recipe.
type Name<'a> = &'a dyn Fn(&str) -> String;

/// For each kind of lock, whether `app` excludes `plain`.
async fn share_locks(
    app: &Redlock,
    short: Name<'_>,
    plain: &Redlock,
    full: Name<'_>,
) -> Vec<(&'static str, bool)> {
    let _lock = app.lock(short("l")).fenced().await.unwrap();
    let _set = app.lock_all(["{t}a", "{t}b"].map(short)).await.unwrap();
    let _reentrant = app.lock(short("e")).reentrant().acquire().await.unwrap();
    let _permit = app.semaphore(short("p"), 1).acquire().await.unwrap();
    let _writer = app.rw_lock(short("w")).write().await.unwrap();
    let _reader = app.rw_lock(short("r")).read().await.unwrap();
    let tries = [
        ("lock", plain.lock(full("l")).try_acquire().await),
        ("set", plain.lock(full("{t}b")).try_acquire().await),
        ("reentrant", plain.lock(full("e")).try_acquire().await),
        ("permit", plain.semaphore(full("p"), 1).try_acquire().await),
        ("writer", plain.rw_lock(full("w")).try_write().await),
        ("reader", plain.rw_lock(full("r")).try_write().await),
    ];
    let is_excluded = tries.map(|(kind, guard)| (kind, guard.unwrap().is_none()));
    is_excluded.into()
}

/// Whether `plain` sees the finished jobs and the leader of `app`.
async fn share_jobs(
    app: &Redlock,
    short: Name<'_>,
    plain: &Redlock,
    full: Name<'_>,
) -> [(&'static str, bool); 3] {
    let jobs = |host: &Redlock, name: Name<'_>| {
        let period = 100 * LONG;
        [
            host.once(name("o"), "monday", period),
            host.once_per_tick(name("d"), period),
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
        result = lead => panic!("the election has ended: {result:?}"),
        leader = observe => leader,
    };
    [
        ("once", once.is_done().await.unwrap()),
        ("once_per_tick", once_per_tick.is_done().await.unwrap()),
        ("leader", leader.is_some()),
    ]
}

/// Whether `plain` waits while `app` computes a value, and then reads that value.
async fn share_value(
    cache: &dyn Cache,
    app: &Redlock,
    short: &str,
    plain: &Redlock,
    full: &str,
) -> [(&'static str, bool); 2] {
    let request = |host: &Redlock, key: &str| {
        let request = host.get_or_compute(cache, key, 10 * LONG);
        request.cache_timeout(LONG)
    };
    let read = async || {
        let request = request(plain, full).timeout(Duration::ZERO);
        request.run(async || Err::<String, _>("computed")).await
    };
    let mut has_waited = false;
    let compute = async || {
        has_waited = matches!(read().await, Err(ComputeError::Lock(_)));
        Ok::<_, Error>("value".to_owned())
    };
    request(app, short).run(compute).await.unwrap();
    [
        ("computation", has_waited),
        ("cached value", read().await.is_ok()),
    ]
}

/// The program has the prefix and the command has the full name, and then the other way round.
async fn show_and_reset_permits(url: &str, (prefix, name): (&str, &str)) {
    let urls = [url.to_owned()];
    let full = format!("{prefix}{name}");
    let [with, without] = [(prefix, name), ("", full.as_str())];
    for ((host_prefix, host_name), (prefix, name)) in [(with, without), (without, with)] {
        let shows = async |command, text| {
            until_shown(&urls, &[command, name, "--key-prefix", prefix], text).await;
        };
        let [holder, waiter] = [(); 2].map(|()| host(url, host_prefix).semaphore(host_name, 1));
        let _permit = holder.acquire().await.unwrap();
        let waiter = tokio::spawn(async move { waiter.acquire().await });
        for command in ["list", "status"] {
            shows(command, "1 permit held, 1 process waiting").await;
        }
        shows("reset", "removed every holder's lock").await;
        let permit = waiter.await.unwrap().unwrap();
        assert!(permit.release().await.is_released());
    }
}

/// The same for all other recipes.
async fn show_and_reset_recipes(url: &str) {
    let urls = [url.to_owned()];
    let [with, without] = [("app:", "s"), ("", "app:s")];
    for ((host_prefix, host_name), (prefix, name)) in [(with, without), (without, with)] {
        let host = host(url, host_prefix);
        let stem = format!("{host_name}:");
        let commands = async {
            for recipe in RECIPES {
                show_and_reset_recipe(&urls, prefix, name, recipe).await;
            }
            let left: Vec<_> = host.list(&stem).unwrap().collect().await;
            assert!(left.is_empty(), "{left:?}");
        };
        tokio::select! {
            () = hold_each_recipe(&host, &stem) => panic!("a recipe has ended"),
            () = commands => {}
        }
    }
}

/// The ends of the names in [`hold_each_recipe`], and the states that the command shows.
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

/// Keeps a key of each recipe until the future is dropped.
async fn hold_each_recipe(host: &Redlock, stem: &str) {
    let name = |end: &str| format!("{stem}{end}");
    let _lock = host.lock(name("lock")).fenced().await.unwrap();
    let _set = host.lock_all(["{t}a", "{t}b"].map(name)).await.unwrap();
    let _reentrant = host
        .lock(name("reentrant"))
        .reentrant()
        .acquire()
        .await
        .unwrap();
    let _writer = host.rw_lock(name("writer")).write().await.unwrap();
    let _reader = host.rw_lock(name("reader")).read().await.unwrap();
    // This tick ends like the name of a gate.
    let once = host.once(name("tick"), "{a}gate", 100 * LONG);
    for job in [once, host.once_per_tick(name("period"), 100 * LONG)] {
        job.run(async |_| ()).await.unwrap().unwrap();
    }
    let cache_server = Server::start().unwrap();
    let cache = RedisCache::open(cache_server.url()).unwrap();
    let value = host
        .get_or_compute(&cache, name("value"), LONG)
        .cache_timeout(LONG);
    let election = host.leader(name("leader"));
    tokio::select! {
        _ = value.run(async || pending::<Result<String, Error>>().await) => {}
        _ = election.run(async |_| pending().await) => {}
    }
}

async fn show_and_reset_recipe(
    urls: &[String],
    prefix: &str,
    name: &str,
    (end, state): (&str, &str),
) {
    let name = format!("{name}:{end}");
    let shows = async |command: &[&str], text| {
        let args = [command, &[&name, "--key-prefix", prefix]].concat();
        until_shown(urls, &args, text).await
    };
    let list = shows(&["list"], state).await;
    assert!(list.starts_with(&format!("{name}\t")), "{list}");
    assert_eq!(list.lines().count(), 1, "{list}");
    shows(&["status"], state).await;
    if state == JOB_IS_DONE {
        shows(&["reset", "--last-run"], "can run again").await;
    } else {
        shows(&["reset"], "removed").await;
    }
}

/// A client that loses no lock if the machine is busy.
fn host(url: &str, prefix: &str) -> Redlock {
    let builder = redlocks::builder(url).unwrap().key_prefix(prefix);
    let builder = builder.ttl(10 * LONG).node_timeout(LONG);
    builder.timeout(LONG).build().unwrap()
}
