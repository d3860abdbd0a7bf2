//! Verifies in the simulator that concurrent tries, which share their reads, neither exceed a
//! semaphore's capacity nor refuse a free permit. The callers disagree on the number of permits.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    future::{Either, select},
    stream::{FuturesUnordered, StreamExt},
};
use redlock_core::{LockNode, NodeError, Operation, Part, Redlock, Reply, Request, Resource, Vote};
use redlock_testkit::{Network, SimLink};
use redlocks_tests::FLUSH_TIMEOUT;

use crate::harness::{
    Access, Checks, Fleet, Intercepted, Interceptor, Kind, MS, Recorder, Scenario, index,
    seed_count,
};

#[test]
fn tries_respect_capacity_and_never_refuse_a_free_permit() {
    let scenario = Scenario {
        workload: |recorder, ()| run(recorder),
        faults: (),
        checks: Checks::All,
    };
    scenario
        .run(seed_count(1_000, 10_000))
        .assert_saw_all(&["cancelled", "granted", "refused"]);
}

fn run(recorder: &Recorder) {
    let sim = recorder.sim();
    let random = sim.random();
    let fleet = Fleet::on(sim, [1, 3][index(random, 2)], MS);
    fleet.cluster.network(Network {
        min_latency: MS / 10,
        max_latency: 20 * MS,
        ..Network::default()
    });
    if random.chance(0.3) {
        let node = fleet.nodes()[0].clone();
        let clock = sim.clone();
        fleet.spawn(async move {
            clock
                .sleep(clock.random().between(MS, ARRIVAL_WINDOW))
                .await;
            node.hang();
            clock
                .sleep(clock.random().between(MS, ARRIVAL_WINDOW))
                .await;
            node.resume();
        });
    }
    let grants = Grants::default();
    let process = |_| {
        let intercept = |link| Intercepted {
            link,
            interceptor: grants.clone(),
        };
        let links = fleet.cluster.links().into_iter().map(intercept);
        fleet.builder_on(links).build().unwrap()
    };
    let processes: Vec<_> = (0..=index(random, 3)).map(process).collect();
    let counts = [1 + index(random, 5), 1 + index(random, 5)];
    let caller = |number| Caller {
        recorder,
        fleet: &fleet,
        grants: &grants,
        number,
        redlock: &processes[index(random, processes.len())],
        count: counts[index(random, 2)],
        capacity: counts[0].max(counts[1]),
    };
    let calls: FuturesUnordered<_> = (0..CALLERS).map(caller).map(Caller::run).collect();
    sim.block_on(calls.count());
    for redlock in &processes {
        assert!(sim.block_on(redlock.flush(FLUSH_TIMEOUT)));
    }
    if !stored_permits(&fleet).is_empty() {
        recorder.fail(Kind::Leftover, "a permit key was left behind");
    }
}

struct Caller<'a> {
    recorder: &'a Recorder,
    fleet: &'a Fleet,
    grants: &'a Grants,
    number: usize,
    redlock: &'a Redlock,
    /// The number of permits according to this caller.
    count: usize,
    /// The largest count that any caller uses.
    capacity: usize,
}

impl Caller<'_> {
    async fn run(self) {
        let Self {
            recorder, fleet, ..
        } = self;
        let random = fleet.sim.random();
        let sleep_up_to = |max| fleet.sim.sleep(random.between(Duration::ZERO, max));
        sleep_up_to(ARRIVAL_WINDOW).await;

        let mut taken = stored_permits(fleet);
        let earlier_grants = self.grants.0.lock().unwrap().len();
        let semaphore = self.redlock.semaphore("s", self.count);
        let call = Box::pin(async {
            if random.chance(0.1) {
                semaphore.acquire().await.map(Some)
            } else {
                semaphore.try_acquire().await
            }
        });
        let result = if random.chance(0.1) {
            match select(call, sleep_up_to(50 * MS)).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => return recorder.saw("cancelled"),
            }
        } else {
            call.await
        };

        match result {
            Ok(Some(guard)) => {
                recorder.saw("granted");
                recorder.acquired_as(self.number, &guard, "s", Access::Permit(self.capacity));
                assert!(permit_index(guard.resource()).unwrap() < self.count);
                sleep_up_to(200 * MS).await;
            }
            Ok(None) => {
                recorder.saw("refused");
                // Any key that existed during the call was there at its start, is still there, or
                // was granted and released in between.
                taken.extend(stored_permits(fleet));
                taken.extend(&self.grants.0.lock().unwrap()[earlier_grants..]);
                if let Some(permit) = (0..self.count).find(|permit| !taken.contains(permit)) {
                    let message = format!("permit {permit} was free throughout a refused try");
                    recorder.fail(Kind::NoProgress, message);
                }
            }
            Err(error) => recorder.fail(Kind::UnexpectedError, error),
        }
    }
}

/// Logs the index of every permit that a node grants.
#[derive(Clone, Default)]
struct Grants(Arc<Mutex<Vec<usize>>>);

impl Interceptor for Grants {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let reply = link.call(request).await?;
        if let (Operation::Acquire { .. }, Vote::Granted { .. }) = (request.operation, reply.vote) {
            self.0
                .lock()
                .unwrap()
                .extend(permit_index(request.resource()));
        }
        Ok(reply)
    }
}

/// Returns the permits that currently have a key on any node.
fn stored_permits(fleet: &Fleet) -> BTreeSet<usize> {
    let keys = fleet.nodes().iter().flat_map(|node| node.keys());
    keys.filter_map(|key| permit_index(&key.resource)).collect()
}

fn permit_index(resource: &Resource) -> Option<usize> {
    match resource.as_part()? {
        (_, Part::Permit(index)) => Some(index),
        _ => None,
    }
}

const CALLERS: usize = 40;
const ARRIVAL_WINDOW: Duration = Duration::from_millis(400);
