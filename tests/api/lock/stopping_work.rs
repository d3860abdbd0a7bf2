//! Tests the order in which work stops and its lock ends, against in-memory nodes.

use std::{
    future::pending,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redlocks::{
    Error, Redlock,
    node::Resource,
    observe::{Event, EventKind, Observer},
};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{MS, Nodes, SECOND};

/// How long the keys outlast cancelled work.
const DELAY: Duration = Duration::from_millis(100);

/// Runs the given work under the lock `r`.
type Usage = fn(Redlock, BoxFuture<'static, ()>) -> BoxFuture<'static, Result<(), Error>>;

const USAGES: [(&str, Usage); 5] = [
    ("run", |redlock, work| {
        redlock.lock("r").run(async |_| work.await).boxed()
    }),
    ("try_run", |redlock, work| {
        let run = redlock.lock("r").try_run(async |_| work.await);
        run.map(|result| result.map(drop)).boxed()
    }),
    ("while_held", |redlock, work| {
        async move { redlock.lock("r").await?.while_held(work).await }.boxed()
    }),
    ("job", |redlock, work| {
        let run = redlock.once("r", 1, 60 * SECOND).run(async |_| work.await);
        run.map(|result| result.map(drop)).boxed()
    }),
    ("election", |redlock, work| {
        let work = Arc::new(Mutex::new(Some(work)));
        let first_term = move |_| work.lock().unwrap().take().unwrap_or(pending().boxed());
        redlock.leader("r").run(first_term).boxed()
    }),
];

#[tokio::test(start_paused = true)]
async fn keys_outlast_cancelled_work() {
    for (name, usage) in USAGES {
        for is_same_process in [false, true] {
            let nodes = Nodes::new(3);
            let redlock = nodes.redlock();
            let run = usage(redlock.clone(), pending().boxed());
            timeout(200 * MS, run).await.unwrap_err();

            let cancelled = Instant::now();
            let next = if is_same_process {
                redlock
            } else {
                nodes.redlock()
            };
            let _guard = next.lock("r").await.unwrap();
            assert_eq!(cancelled.elapsed(), DELAY, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_waits_for_the_rest_of_the_delay() {
    let redlock = Nodes::new(3).redlock();
    let permit = redlock.semaphore("r", 2).acquire().await.unwrap();
    let work = permit.while_held(pending::<()>());
    timeout(MS, work).await.unwrap_err();
    let cancelled = Instant::now();
    sleep(DELAY / 2).await;
    assert!(permit.release().await.is_released());
    assert_eq!(cancelled.elapsed(), DELAY);
}

#[tokio::test(start_paused = true)]
async fn completed_work_does_not_delay_the_release() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let start = Instant::now();
    redlock.lock("r").run(async |_| ()).await.unwrap();
    let guard = redlock.lock("r").await.unwrap();
    guard.while_held(async {}).await.unwrap();
    drop(guard);
    nodes.assert_clean(&redlock).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}

/// The delays must overlap. One after another, they would exceed the time limit for exiting.
#[test]
fn keys_outlast_work_that_is_cancelled_by_runtime_shutdown() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let nodes = runtime.block_on(async {
        let nodes = Nodes::new(1);
        let redlock = nodes.builder().ttl(600 * SECOND).build().unwrap();
        for name in 0..50 {
            let (started, has_started) = tokio::sync::oneshot::channel();
            tokio::spawn(redlock.lock(name.to_string()).run(async |_| {
                started.send(()).unwrap();
                pending::<()>().await;
            }));
            has_started.await.unwrap();
        }
        nodes
    });
    let start = std::time::Instant::now();
    drop(runtime);
    assert!(start.elapsed() >= DELAY, "{:?}", start.elapsed());
    assert_eq!(nodes.count_keys(), 0);
}

/// Records whether the work was still alive each time a loss was reported. If it was, a logger that
/// blocks would have kept it from being stopped.
#[derive(Debug)]
struct Losses {
    work: Weak<()>,
    was_alive: Mutex<Vec<bool>>,
}

impl Observer for Losses {
    fn event(&self, event: &Event<'_>) {
        if let EventKind::Lost { .. } = event.kind {
            let is_alive = self.work.strong_count() > 0;
            self.was_alive.lock().unwrap().push(is_alive);
        }
    }
}

/// Returns a client whose losses are recorded, and the value that the work must own.
fn observed(nodes: &Nodes) -> (Redlock, Arc<Losses>, Arc<()>) {
    let alive = Arc::new(());
    let losses = Arc::new(Losses {
        work: Arc::downgrade(&alive),
        was_alive: Mutex::default(),
    });
    let builder = nodes.builder().ttl(SECOND).observer(Arc::clone(&losses));
    (builder.build().unwrap(), losses, alive)
}

#[tokio::test(start_paused = true)]
async fn work_stops_before_its_loss_is_reported() {
    let select: Usage = |redlock, work| {
        let run = async move {
            let guard = redlock.lock("r").await?;
            tokio::select! {
                biased;
                _ = guard.lost() => {}
                () = work => {}
            }
            pending().await
        };
        run.boxed()
    };
    let faults: [fn(&Nodes); 2] = [
        |nodes| nodes.memory(0).hang(),
        |nodes| nodes.memory(0).evict(&Resource::new("r").unwrap()),
    ];
    for (name, usage) in USAGES.into_iter().chain([("select", select)]) {
        for fault in faults {
            for is_spawned in [false, true] {
                let nodes = Arc::new(Nodes::new(1));
                let (redlock, losses, alive) = observed(&nodes);
                let work = async move {
                    let _alive = alive;
                    fault(&nodes);
                    pending().await
                };
                let run = timeout(120 * SECOND, usage(redlock, work.boxed()));
                if is_spawned {
                    drop(tokio::spawn(run).await.unwrap());
                } else {
                    drop(run.await);
                }
                assert_eq!(*losses.was_alive.lock().unwrap(), [false], "{name}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_even_if_the_work_ignores_it() {
    let nodes = Nodes::new(1);
    let (redlock, losses, _alive) = observed(&nodes);
    let _guard = redlock.lock("r").await.unwrap();
    nodes.memory(0).hang();
    sleep(SECOND).await;
    assert_eq!(*losses.was_alive.lock().unwrap(), [true]);
}
