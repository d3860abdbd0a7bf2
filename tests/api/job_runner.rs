//! Tests a sample application on a simulated network in virtual time. See `docs/testing.md` for an
//! introduction.

/// The application under test, which runs each job once regardless of the number of runners.
mod app {
    use std::{
        collections::BTreeSet,
        future::Future,
        sync::{Arc, Mutex},
        time::Duration,
    };

    use redlocks::Redlock;

    /// A record of completed jobs and steps, shared by all runners. A real application would use a
    /// database.
    #[derive(Clone, Default)]
    pub(crate) struct Journal(Arc<Mutex<(BTreeSet<String>, Vec<String>)>>);

    #[derive(Debug, PartialEq)]
    pub(crate) enum Outcome {
        /// This runner completed the job.
        Done,
        /// The job was already done, or another runner is working on it.
        Skipped,
        /// The lock was lost, so another runner may take over.
        Lost,
        /// There was no quorum, so the job didn't start.
        NoLockService,
    }

    pub(crate) struct Runner {
        pub(crate) redlock: Redlock,
        pub(crate) journal: Journal,
    }

    impl Runner {
        /// Runs `job` under its lock, calling `step` once for each of its `steps`.
        pub(crate) async fn run<S: Future<Output = ()>>(
            &self,
            job: &str,
            steps: u32,
            step: impl Fn() -> S,
        ) -> Outcome {
            let lock = self
                .redlock
                .lock(format!("job:{job}"))
                .ttl(Duration::from_secs(5));
            let guard = match lock.try_acquire().await {
                Ok(Some(guard)) => guard,
                Ok(None) => return Outcome::Skipped,
                Err(_) => return Outcome::NoLockService,
            };
            if self.journal.is_done(job) {
                return Outcome::Skipped;
            }
            for _ in 0..steps {
                step().await;
                if !guard.is_valid() {
                    return Outcome::Lost;
                }
                self.journal.write(job);
            }
            self.journal.done(job);
            guard.release().await;
            Outcome::Done
        }
    }

    impl Journal {
        pub(crate) fn is_done(&self, job: &str) -> bool {
            self.0.lock().unwrap().0.contains(job)
        }

        fn done(&self, job: &str) {
            self.0.lock().unwrap().0.insert(job.to_owned());
        }

        fn write(&self, job: &str) {
            self.0.lock().unwrap().1.push(job.to_owned());
        }

        pub(crate) fn steps(&self) -> usize {
            self.0.lock().unwrap().1.len()
        }
    }
}

use std::{sync::Arc, time::Duration};

use app::{Journal, Outcome, Runner};
use futures::join;
use redlock_testkit::{SimClient, SimCluster, SimRandom, SimRuntime};
use redlocks::Redlock;

const SECOND: Duration = Duration::from_secs(1);

/// Creates a runner in its own simulated process. Its RNG is derived from the simulation's seed,
/// which makes failures reproducible.
fn runner(sim: &SimRuntime, cluster: &SimCluster, journal: &Journal) -> (Runner, SimClient) {
    let process = sim.client();
    let redlock = Redlock::builder()
        .nodes(cluster.links())
        .runtime(process.to_runtime())
        .random(Arc::new(SimRandom::new(sim.random().next_u64())))
        .build()
        .unwrap();
    (
        Runner {
            redlock,
            journal: journal.clone(),
        },
        process,
    )
}

#[test]
fn job_runs_once_across_two_runners() {
    for seed in 0..20 {
        let sim = SimRuntime::new(seed);
        let journal = Journal::default();
        let cluster = SimCluster::new(&sim, 3);
        let (one, process) = runner(&sim, &cluster, &journal);
        let (two, _) = runner(&sim, &cluster, &journal);
        let step = || process.sleep(SECOND);
        let outcomes =
            sim.block_on(async { join!(one.run("bill", 3, step), two.run("bill", 3, step)) });
        // Runners that start simultaneously may both fail, but at most one can succeed.
        assert_ne!(outcomes, (Outcome::Done, Outcome::Done), "seed {seed}");
        let rerun = sim.block_on(two.run("bill", 3, step));
        assert!(
            journal.is_done("bill") && rerun != Outcome::Lost,
            "seed {seed}"
        );
        assert_eq!(journal.steps(), 3, "seed {seed}");
    }
}

#[test]
fn same_seed_reproduces_run() {
    let run = |seed| {
        let sim = SimRuntime::new(seed);
        let journal = Journal::default();
        let cluster = SimCluster::new(&sim, 3);
        let (one, process) = runner(&sim, &cluster, &journal);
        let (two, _) = runner(&sim, &cluster, &journal);
        let lock = async |runner: &Runner| {
            // The second runner retries after a random delay.
            let guard = runner.redlock.lock("job:bill").await.unwrap();
            process.sleep(SECOND).await;
            guard.release().await;
        };
        sim.block_on(async { join!(lock(&one), lock(&two)) });
        sim.log_hash()
    };
    for seed in 0..20 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
    assert_ne!(run(0), run(1));
}

#[test]
fn runner_tolerates_one_node_failure_but_not_quorum_loss() {
    let sim = SimRuntime::new(1);
    let journal = Journal::default();
    let cluster = SimCluster::new(&sim, 3);
    let (runner, process) = runner(&sim, &cluster, &journal);
    let step = || process.sleep(SECOND);

    cluster.nodes()[0].crash();
    assert_eq!(sim.block_on(runner.run("first", 1, step)), Outcome::Done);
    cluster.nodes()[1].hang();
    assert_eq!(
        sim.block_on(runner.run("second", 1, step)),
        Outcome::NoLockService
    );
    assert!(!journal.is_done("second"));
    cluster.heal();
    assert_eq!(sim.block_on(runner.run("second", 1, step)), Outcome::Done);
}

#[test]
fn runner_stops_after_pause_longer_than_ttl() {
    let sim = SimRuntime::new(1);
    let journal = Journal::default();
    let cluster = SimCluster::new(&sim, 3);
    let (paused, process) = runner(&sim, &cluster, &journal);
    let (other, _) = runner(&sim, &cluster, &journal);

    let pause = process.clone();
    let job = process.run(async move {
        let step = || {
            // Freeze the whole process mid-step, as a VM migration would.
            pause.freeze(6 * SECOND);
            pause.sleep(SECOND)
        };
        paused.run("bill", 2, step).await
    });
    let outcome = sim.block_on(job).unwrap();
    assert_eq!(outcome, Outcome::Lost);
    assert_eq!(
        journal.steps(),
        0,
        "the runner must detect the loss before writing"
    );
    assert_eq!(
        sim.block_on(other.run("bill", 2, || sim.sleep(SECOND))),
        Outcome::Done
    );
    assert_eq!(journal.steps(), 2);
}
