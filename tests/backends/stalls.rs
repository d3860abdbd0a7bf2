//! Verifies how clients with default settings handle stalls, restarts and overrunning jobs, against
//! a single real server for each backend.

use futures::future::join_all;
use redlocks::{Error, Redlock, Renewal};
use redlocks_tests::{
    backend::{Backend, BackendKind},
    on_each_backend,
};
use tokio::{
    join, select,
    sync::{Notify, watch},
    time::sleep,
};

use crate::support::{HOUR, LONG, MS};

on_each_backend!(
    #[ignore = "slow"]
    concurrent_try_acquires_have_one_winner_after_stall
);
async fn concurrent_try_acquires_have_one_winner_after_stall(kind: BackendKind) {
    let backend = kind.start_for_faults();
    let hosts = hosts(&backend).await;
    for stall in [300 * MS, 1_200 * MS] {
        let try_lock =
            async |host: &Redlock| host.lock(format!("{stall:?}")).try_acquire().await.unwrap();
        backend.suspend();
        let (guards, ()) = join!(join_all(hosts.iter().map(try_lock)), async {
            sleep(stall).await;
            backend.resume();
        });
        assert_eq!(guards.iter().flatten().count(), 1);
    }
}

on_each_backend!(
    #[ignore = "slow"]
    job_runs_once_if_server_stalls_as_it_completes
);
async fn job_runs_once_if_server_stalls_as_it_completes(kind: BackendKind) {
    let backend = kind.start_for_faults();
    let hosts = hosts(&backend).await;
    for stall in [300 * MS, 2_500 * MS] {
        let completed = Notify::new();
        let job = async |_| {
            backend.suspend();
            completed.notify_one();
        };
        let run = async |host: &Redlock| {
            host.once("job", stall.as_millis(), HOUR)
                .run(job)
                .await
                .unwrap()
        };
        let resume = async {
            loop {
                completed.notified().await;
                sleep(stall).await;
                backend.resume();
            }
        };
        let runs = select! {
            runs = join_all(hosts.iter().map(run)) => runs,
            never = resume => never,
        };
        assert_eq!(runs.iter().flatten().count(), 1);
    }
}

on_each_backend!(
    #[ignore = "slow"]
    jobs_and_calls_with_timeout_wait_out_restart
);
async fn jobs_and_calls_with_timeout_wait_out_restart(kind: BackendKind) {
    let backend = kind.start_for_faults();
    let hosts = hosts(&backend).await;
    backend.kill();
    let run = async |host: &Redlock| {
        host.once_per_tick("job", HOUR)
            .run(async |_| ())
            .await
            .unwrap()
    };
    let lock = hosts[0].lock("r").timeout(LONG).into_future();
    let (runs, guard, ()) = join!(join_all(hosts.iter().map(run)), lock, async {
        sleep(10_000 * MS).await;
        backend.restart();
    });
    assert_eq!(runs.iter().flatten().count(), 1);
    assert!(guard.unwrap().is_valid());
}

on_each_backend!(
    #[ignore = "slow"]
    restart_neither_cancels_nor_reruns_job
);
async fn restart_neither_cancels_nor_reruns_job(kind: BackendKind) {
    let backend = kind.start_for_faults();
    let hosts = hosts(&backend).await;
    let starts = watch::Sender::new(0);
    let phase = watch::Sender::new("before");
    let run = async |(host, last_phase): (&Redlock, &str)| {
        let job = async |_| {
            starts.send_modify(|starts| *starts += 1);
            phase
                .subscribe()
                .wait_for(|now| *now == last_phase)
                .await
                .unwrap();
        };
        host.once(last_phase, 1, HOUR).run(job).await.unwrap()
    };
    let calls = hosts
        .iter()
        .flat_map(|host| [(host, "during"), (host, "after")]);
    let (runs, ()) = join!(join_all(calls.map(run)), async {
        starts
            .subscribe()
            .wait_for(|starts| *starts == 2)
            .await
            .unwrap();
        backend.kill();
        phase.send_replace("during");
        sleep(11_000 * MS).await;
        backend.restart();
        phase.send_replace("after");
    });
    assert_eq!((*starts.borrow(), runs.iter().flatten().count()), (2, 2));
}

on_each_backend!(
    #[ignore = "slow"]
    job_that_completes_after_lock_expiry_is_marked_done
);
async fn job_that_completes_after_lock_expiry_is_marked_done(kind: BackendKind) {
    let ttl = 2_000 * MS;
    let backend = kind.start();
    let [first, second, _] = hosts(&backend).await;
    let job = first
        .once("job", 1, HOUR)
        .configure_lock(|lock| lock.ttl(ttl).renewal(Renewal::off()));
    let result = job.run(async |_| std::thread::sleep(ttl)).await;
    assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");
    assert!(second.once("job", 1, HOUR).is_done().await.unwrap());
}

on_each_backend!(
    #[ignore = "slow"]
    job_waiting_for_overrunning_holder_times_out_and_names_it
);
async fn job_waiting_for_overrunning_holder_times_out_and_names_it(kind: BackendKind) {
    let backend = kind.start();
    let [first, second, _] = hosts(&backend).await;
    let _overrun = first.lock("job").ttl(LONG).owner("web-3").await.unwrap();
    let job = second
        .once_per_tick("job", 1_000 * MS)
        .configure_lock(|lock| lock.ttl(4_000 * MS));
    let start = tokio::time::timeout(LONG, job.run(async |_| ()));
    let error = start.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert!(error.to_string().contains("web-3"), "{error}");
}

on_each_backend!(run_reports_a_reset_during_a_short_body);
async fn run_reports_a_reset_during_a_short_body(kind: BackendKind) {
    let backend = kind.start();
    let [holder, other, _] = hosts(&backend).await;
    let body = async |_| {
        let _reset = other.reset("r").await?;
        other.lock("r").await
    };
    let result = holder.lock("r").run(body).await;
    assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");
}

/// Returns three clients that have already connected and used a lock.
async fn hosts(backend: &Backend) -> [Redlock; 3] {
    let hosts = [(); 3].map(|()| redlocks::open(backend.url()).unwrap());
    for host in &hosts {
        host.lock("first").await.unwrap().release().await;
    }
    hosts
}
