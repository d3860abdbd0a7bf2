//! The only server stalls or restarts. The clients have default settings.

use futures::future::join_all;
use redlocks::{Error, Redlock};
use redlocks_tests::store::Store;
use tokio::{join, select, sync::Notify, time::sleep};

use crate::support::{HOUR, LONG, MS};

#[tokio::test]
#[ignore = "slow"]
async fn one_of_three_tries_succeeds_after_a_stall() {
    for store in Store::both().unwrap() {
        let hosts = hosts(&store).await;
        for stall in [300 * MS, 1_200 * MS] {
            let try_lock =
                async |host: &Redlock| host.lock(format!("{stall:?}")).try_acquire().await.unwrap();
            store.stop();
            let (guards, ()) = join!(join_all(hosts.iter().map(try_lock)), async {
                sleep(stall).await;
                store.cont();
            });
            assert_eq!(guards.iter().flatten().count(), 1);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_job_runs_once_if_the_server_stalls_as_it_ends() {
    for store in Store::both().unwrap() {
        let hosts = hosts(&store).await;
        for stall in [300 * MS, 2_500 * MS] {
            let ended = Notify::new();
            let job = async |_| {
                store.stop();
                ended.notify_one();
            };
            let run = async |host: &Redlock| {
                host.once("job", stall.as_millis(), HOUR)
                    .run(job)
                    .await
                    .unwrap()
            };
            let resume = async {
                loop {
                    ended.notified().await;
                    sleep(stall).await;
                    store.cont();
                }
            };
            let runs = select! {
                runs = join_all(hosts.iter().map(run)) => runs,
                never = resume => never,
            };
            assert_eq!(runs.iter().flatten().count(), 1);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn jobs_and_calls_with_a_timeout_wait_through_a_restart() {
    for store in Store::both().unwrap() {
        let hosts = hosts(&store).await;
        store.kill();
        let run =
            async |host: &Redlock| host.once_per("job", HOUR).run(async |_| ()).await.unwrap();
        let lock = hosts[0].lock("r").timeout(LONG).into_future();
        let (runs, guard, ()) = join!(join_all(hosts.iter().map(run)), lock, async {
            sleep(10_000 * MS).await;
            store.restart().unwrap();
        });
        assert_eq!(runs.iter().flatten().count(), 1);
        assert!(guard.unwrap().is_valid());
    }
}

#[tokio::test]
async fn run_reports_a_reset_during_a_short_body() {
    for store in Store::both().unwrap() {
        let [holder, other, _] = hosts(&store).await;
        let body = async |_| {
            let _reset = other.reset("r").await?;
            other.lock("r").await
        };
        let result = holder.lock("r").run(body).await;
        assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");
    }
}

/// Three clients that have already used the server.
async fn hosts(store: &Store) -> [Redlock; 3] {
    let hosts = [(); 3].map(|()| redlocks::open(store.url()).unwrap());
    for host in &hosts {
        host.lock("first").await.unwrap().release().await;
    }
    hosts
}
