//! Verifies, against in-memory nodes, that `run` accepts the usual ways of writing a closure in the
//! places that require a `Send` future.

use std::time::Duration;

use async_trait::async_trait;
use axum::{Router, extract::State, routing::post};
use redlocks::{Error, FencedGuard, LockHandle, Redlock, testkit};

/// Calls `$method` on `$target` in every style. The closures borrow a local variable.
macro_rules! in_every_style {
    ($target:expr, $method:ident, $handle:ty) => {{
        let name = &String::from("r");
        $target
            .$method(async |handle| step(&handle, name).await)
            .await?;
        $target
            .$method(async move |handle| step(&handle, name).await)
            .await?;
        $target
            .$method(|handle| async move { step(&handle, name).await })
            .await?;
        $target.$method(|_| async { assert_eq!(name, "r") }).await?;
        $target.$method(named_function).await?;
        let stored = async |_| assert_eq!(name, "r");
        $target.$method(stored).await?;
        let stored = |handle: $handle| async move { step(&handle, name).await };
        $target.$method(stored).await?;
    }};
}

/// This is a macro so that the calls are compiled in the context where it's used.
macro_rules! run_everything {
    ($redlock:expr) => {{
        in_every_style!($redlock.lock("r"), run, LockHandle);
        in_every_style!($redlock.lock("r"), try_run, LockHandle);
        in_every_style!($redlock.lock("r").fenced(), run, LockHandle<FencedGuard>);
        in_every_style!(
            $redlock.once("r", 1, Duration::from_secs(60)),
            run,
            LockHandle
        );
        Ok::<_, Error>(())
    }};
}

#[tokio::test(start_paused = true)]
async fn run_works_in_a_spawned_task() {
    let redlock = testkit::redlock(1);
    let task = tokio::spawn(async move { run_everything!(redlock) });
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn run_works_in_an_axum_handler() {
    async fn handler(State(redlock): State<Redlock>) -> Result<(), String> {
        let result = async { run_everything!(redlock) }.await;
        result.map_err(|error| error.to_string())
    }

    let _router: Router<Redlock> = Router::new().route("/", post(handler));
    handler(State(testkit::redlock(1))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn run_works_in_an_async_trait_method() {
    #[async_trait]
    trait Service {
        async fn serve(&self) -> Result<(), Error>;
    }

    #[async_trait]
    impl Service for Redlock {
        async fn serve(&self) -> Result<(), Error> {
            run_everything!(self)
        }
    }

    testkit::redlock(1).serve().await.unwrap();
}

async fn named_function<G>(handle: LockHandle<G>) -> Result<(), Error> {
    step(&handle, "r").await
}

async fn step<G>(handle: &LockHandle<G>, name: &str) -> Result<(), Error> {
    tokio::task::yield_now().await;
    assert_eq!(handle.resource(), name);
    handle.check()
}
