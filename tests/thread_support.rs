//! Helpers for counting threads and capturing warnings in `shared_thread` and `thread_start`.

use std::{
    fs,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::{runtime::Builder, time::sleep};
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

/// Runs `scenario`, serialized with all others, and records the warnings logged on this thread.
pub(crate) fn capture_warnings(scenario: impl Future<Output = ()>) {
    static SERIAL: Mutex<()> = Mutex::new(());
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let subscriber = tracing_subscriber::registry().with(Warnings);
    tracing::subscriber::with_default(subscriber, || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(scenario);
    });
}

/// The warnings from all scenarios so far. Some are only logged once per process, by whichever
/// scenario triggers them first.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::WARN {
            event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
                WARNINGS.lock().unwrap().push(format!("{value:?}"));
            });
        }
    }
}

pub(crate) fn count_warnings(prefix: &str) -> usize {
    let lines = WARNINGS.lock().unwrap();
    lines.iter().filter(|line| line.starts_with(prefix)).count()
}

/// Polls `condition` until it returns `true`, panicking after a minute.
///
/// This polls less often than the harness's `wait_until`, because counting a database's connections
/// starts a client process.
pub(crate) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < 60 * SECOND,
            "timed out waiting until {what}"
        );
        sleep(SECOND / 4).await;
    }
}

pub(crate) fn background_threads() -> usize {
    fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok())
        .filter(|name| name.trim() == "redlocks")
        .count()
}

pub(crate) const SECOND: Duration = Duration::from_secs(1);
