//! Verifies the wait queue in simulated scenarios where racing for the lock, or a simpler queue,
//! would delay or starve waiters.

use std::time::Duration;

use futures::{FutureExt, StreamExt, future::join_all};
use redlock_core::{Error, Lock, LockState, Redlock, Resource, Retry};
use redlock_testkit::NodeExt;
use redlock_testkit::{MemoryNode, SimClient};

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
fn contended_timeouts_do_not_blame_nodes() {
    let fleet = Fleet::new(3, MS);
    let _guard = fleet.acquire(fleet.process().lock("r"));
    let redlock = fleet.process();
    let log = Log::default();
    for _ in 0..100 {
        let lock = redlock.lock("r").timeout(500 * MS);
        let log = log.clone();
        fleet.spawn(async move { log.add(lock.await.unwrap_err().is_contended()) });
        fleet.sim.advance(MS);
    }
    fleet.sim.advance(SECOND);
    assert_eq!(log.take(), [true; 100]);
}

#[test]
#[ignore = "slow"]
fn high_latency_waiter_does_not_starve() {
    for (nodes, extra_latency) in [(1, 3 * MS), (3, 3 * MS), (3, 20 * MS)] {
        let fleet = Fleet::new(nodes, MS / 10);
        let turns = fleet.keep_busy(8, |redlock| redlock.lock("r"));
        let high_latency = fleet.builder(extra_latency).build().unwrap();
        for _ in 0..10 {
            fleet.sim.advance(50 * MS);
            let elapsed = fleet.time(high_latency.lock("r").run(async |_| ()).map(Result::unwrap));
            // Allow one turn for each of the other processes, plus the waiter's own round trips.
            assert!(
                elapsed < 8 * 3 * MS + extra_latency * 14,
                "{nodes} nodes, {extra_latency:?}: {elapsed:?}"
            );
        }
        assert!(turns.len() > 100);
    }
}

#[test]
fn queued_process_makes_at_most_one_attempt_per_handoff() {
    // With long holds, each waiter makes one attempt when the reservation would have expired.
    for (nodes, hold, per_handoff) in [(1, MS, 0), (3, MS, 0), (1, SECOND, 1), (3, SECOND, 1)] {
        let fleet = Fleet::new(nodes, MS / 10);
        let guard = fleet.acquire(fleet.process().lock("r"));
        for number in 0..8 {
            let lock = fleet.builder(MS * (number % 3)).build().unwrap().lock("r");
            let sim = fleet.sim.clone();
            fleet.spawn(async move { lock.run(async |_| sim.sleep(hold).await).await.unwrap() });
        }
        fleet.sim.advance(SECOND);
        fleet.nodes()[0].reset_calls();
        fleet.sim.advance(10 * SECOND);
        assert_eq!(
            fleet.nodes()[0].calls().acquire,
            8 * 2,
            "each waiter should check once every five seconds"
        );
        fleet.nodes()[0].reset_calls();
        drop(guard);
        fleet.sim.advance(9 * SECOND);
        let calls = fleet.nodes()[0].calls();
        assert_eq!(
            (calls.acquire, calls.release),
            (8 + per_handoff * (1..8).sum::<u64>(), 9)
        );
    }
}

#[test]
fn contended_lock_notifies_about_ten_times_per_second() {
    let fleet = Fleet::new(1, MS / 10);
    let turns = fleet.keep_busy(32, |redlock| redlock.lock("r"));
    fleet.sim.advance(SECOND);
    let node = &fleet.nodes()[0];
    let notifications = fleet
        .sim
        .block_on(node.subscribe_to(&resource(), None))
        .unwrap();
    turns.take();
    node.reset_calls();
    let received = notifications.take_until(fleet.sim.sleep(SECOND)).count();
    let received = fleet.sim.block_on(received);
    let turns = turns.len() as u64;
    let attempts = node.calls().acquire;
    assert!((9..=10).contains(&received), "{received} notifications");
    // Each turn takes three attempts: the initial one, one to store the ticket, and the claim.
    assert!(
        turns > 400 && attempts < turns * 7 / 2,
        "{attempts} attempts for {turns} turns"
    );
}

#[test]
fn dead_waiter_is_skipped_during_throttle_interval() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    let mut first = fleet.process().lock("r").into_future();
    let mut dead = fleet.process().lock("r").into_future();
    fleet.poll_for(5 * MS, &mut first);
    fleet.poll_for(5 * MS, &mut dead);
    drop(guard);
    let guard = fleet.sim.block_on(first).unwrap();
    // This waiter missed the notification that started the throttle interval.
    let mut last = fleet.process().lock("r").into_future();
    fleet.poll_for(5 * MS, &mut last);
    drop(guard);
    let elapsed = fleet.time(last.map(|guard| drop(guard.unwrap())));
    assert!(elapsed < 210 * MS, "the lock was idle for {elapsed:?}");
}

#[test]
#[ignore = "slow"]
fn notified_waiters_do_not_starve_polling_waiter() {
    for nodes in [1, 3] {
        let fleet = Fleet::new(nodes, MS / 10);
        fleet.keep_busy(8, |redlock| redlock.lock("r"));
        let lock = fleet.polling().build().unwrap().lock("r");
        for _ in 0..5 {
            fleet.sim.advance(50 * MS);
            let elapsed = fleet.time(lock.run(async |_| ()).map(Result::unwrap));
            assert!(elapsed < 2200 * MS, "{elapsed:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn polling_with_queue_keeps_most_of_racing_throughput() {
    for (processes, hold) in [(4, 2 * MS), (32, 2 * MS), (4, 50 * MS), (32, 50 * MS)] {
        let [race, queue] = [Lock::without_queue, |lock| lock].map(|configure| {
            let fleet = Fleet::new(1, MS / 10);
            let turns = Log::default();
            for _ in 0..processes {
                let lock = configure(fleet.polling().build().unwrap().lock("r"));
                let sim = fleet.sim.clone();
                let turns = turns.clone();
                fleet.spawn(async move {
                    loop {
                        lock.run(async |_| sim.sleep(hold).await).await.unwrap();
                        turns.add(());
                    }
                });
            }
            fleet.sim.advance(10 * SECOND);
            (turns.len(), fleet.nodes()[0].calls().acquire)
        });
        let summary =
            format!("{processes} × {hold:?}: (turns, attempts) {queue:?} queued, {race:?} racing");
        println!("{summary}");
        assert!(queue.0 * 10 >= race.0 * 8, "{summary}");
        // Always polling at the shortest delay would mean 133 refusals per second. Each waiter must
        // stay below that, and back off further when the lock is held for longer.
        let limit = if hold < 10 * MS { 120 } else { 60 };
        let refusals = queue.1 - queue.0 as u64;
        let refusal_rate = refusals / processes / 10;
        assert!(refusal_rate <= limit, "{summary}");
    }
}

#[test]
#[ignore = "slow"]
fn newcomers_do_not_starve_polling_waiters_without_a_queue() {
    let fleet = Fleet::new(1, MS / 10);
    let end = fleet.sim.now().saturating_add(300 * SECOND);
    let client = async |_| {
        let redlock = fleet.polling().without_queue().build().unwrap();
        let mut max_wait = Duration::ZERO;
        while fleet.sim.now() < end {
            let start = fleet.sim.now();
            let guard = redlock.lock("r").await.unwrap();
            max_wait = max_wait.max(fleet.sim.now().duration_since(start));
            fleet.sim.sleep(200 * MS).await;
            guard.release().await;
            // Return as a newcomer while the next client holds the lock.
            let delay = fleet.sim.random().between(10 * MS, 100 * MS);
            fleet.sim.sleep(delay).await;
        }
        max_wait
    };
    let waits = fleet.sim.block_on(join_all((0..8).map(client)));
    let max_wait = waits.into_iter().max().unwrap();
    assert!(max_wait < 30 * SECOND, "a waiter starved for {max_wait:?}");
}

#[test]
fn polling_waiter_without_a_queue_backs_off_once_the_lock_stops_changing_hands() {
    let fleet = Fleet::new(1, MS / 10);
    let holder = fleet.process();
    let first = fleet.acquire(holder.lock("r"));
    let redlock = fleet.polling().without_queue().build().unwrap();
    let mut waiter = redlock.lock("r").into_future();
    fleet.poll_for(2 * SECOND, &mut waiter);
    drop(first);
    let _second = fleet.acquire(holder.lock("r"));
    let mut attempts_in = |time| {
        fleet.nodes()[0].reset_calls();
        fleet.poll_for(time, &mut waiter);
        fleet.nodes()[0].calls().acquire
    };
    // The retry policy alone makes one or two attempts per second.
    let racing = attempts_in(3 * SECOND);
    assert!(racing > 7, "{racing} attempts after the handoff");
    let idle = attempts_in(10 * SECOND);
    assert!(idle <= 21, "{idle} attempts behind the same holder");
}

#[test]
fn polling_follower_respects_retry_policy() {
    let fleet = Fleet::new(1, MS);
    let _guard = fleet.acquire(fleet.process().lock("r"));
    let retry = Retry::fixed(60 * SECOND).jitter(0.0).unwrap();
    let follower = fleet.polling().retry(retry).build().unwrap();
    fleet.nodes()[0].reset_calls();
    fleet.poll_for(600 * SECOND, &mut follower.lock("r").into_future());
    // The follower also retries whenever the holder's key would have expired.
    let attempts = fleet.nodes()[0].calls().acquire;
    assert!(attempts <= 90, "{attempts} attempts");
    assert_eq!(
        fleet.nodes()[0].calls().leave_queue,
        0,
        "the follower should not have queued"
    );
}

#[test]
fn high_latency_candidate_takes_over_when_leader_steps_down() {
    let fleet = Fleet::new(3, MS / 10);
    let terms = Log::default();
    for extra_latency in [Duration::ZERO, 5 * MS] {
        let election = fleet.builder(extra_latency).build().unwrap().leader("l");
        let sim = fleet.sim.clone();
        let terms = terms.clone();
        fleet.spawn(async move {
            loop {
                let sim = sim.clone();
                let terms = terms.clone();
                let lead = async move |_| {
                    terms.add(extra_latency);
                    // Lead for longer than the other candidate waits before campaigning again.
                    sim.sleep(2 * SECOND).await;
                };
                election.run(lead).await.unwrap();
            }
        });
    }
    fleet.sim.advance(20 * SECOND);
    let terms = terms.take();
    assert!(
        terms.len() >= 8 && terms.windows(2).all(|pair| pair[0] != pair[1]),
        "{terms:?}"
    );
}

#[test]
fn call_cancelled_after_grant_wakes_waiters() {
    let fleet = Fleet::new(3, MS);
    let high_latency = fleet.builder(20 * MS).build().unwrap();
    let mut call = high_latency.lock("r").into_future();
    assert!((&mut call).now_or_never().is_none());
    fleet.sim.advance(22 * MS);
    assert!(
        fleet.nodes().iter().all(|node| node.keys().len() == 1),
        "every node should have granted the lock"
    );
    let waiter = fleet.process().lock("r").into_future();
    let cancel = fleet.sim.sleep(10 * MS).map(|()| drop(call));
    let elapsed = fleet.time(async { drop(futures::join!(waiter, cancel).0.unwrap()) });
    assert!(elapsed < 50 * MS, "{elapsed:?}");
}

#[test]
fn tasks_acquire_permits_in_fifo_order() {
    for (permits, held) in [(1, 0), (1, 1), (2, 0), (2, 2)] {
        let fleet = Fleet::new(3, MS);
        let other = fleet.process().semaphore("s", permits);
        let guards: Vec<_> = (0..held)
            .map(|_| fleet.sim.block_on(other.acquire()))
            .collect();
        let semaphore = fleet.process().semaphore("s", permits);
        let order = Log::default();
        let tasks = join_all((0..5).map(async |task| {
            let _permit = semaphore.acquire().await.unwrap();
            order.add(task);
            fleet.sim.sleep(30 * MS).await;
        }));
        let release = fleet.sim.sleep(50 * MS).map(|()| drop(guards));
        fleet.sim.block_on(async { futures::join!(tasks, release) });
        assert_eq!(
            order.take(),
            [0, 1, 2, 3, 4],
            "{held} of {permits} permits were held"
        );
    }
}

#[test]
fn unresponsive_node_does_not_delay_new_client_of_contended_semaphore() {
    let fleet = Fleet::new(3, MS);
    let mut guards = fleet
        .sim
        .block_on(fleet.process().semaphore("s", 3).acquire_many(3))
        .unwrap();
    // Make the two responsive nodes disagree about this permit.
    fleet.nodes()[0].evict(guards[0].resource());
    fleet.nodes()[2].hang();
    let semaphore = fleet.process().semaphore("s", 3);
    let release = fleet.sim.sleep(MS).map(|()| drop(guards.pop()));
    let elapsed =
        fleet.time(async { drop(futures::join!(semaphore.acquire(), release).0.unwrap()) });
    assert!(elapsed < 150 * MS, "{elapsed:?}");
}

#[test]
fn semaphores_reader_writer_locks_and_plain_locks_share_no_keys() {
    let fleet = Fleet::new(1, MS);
    let redlock = fleet
        .builder(Duration::ZERO)
        .timeout(SECOND)
        .build()
        .unwrap();
    fleet.sim.block_on(async {
        let permits = redlock.semaphore("x", 8).acquire_many(8).await.unwrap();
        let writer = redlock.rw_lock("x").write().await.unwrap();
        drop(redlock.lock_all(["x", "x#7", "x#gate"]).await.unwrap());
        for taken in [permits[0].resource(), writer.resource()] {
            let error = redlock.lock(taken).await.unwrap_err();
            assert!(matches!(error, Error::Config(_)), "{error}");
        }
    });
}

#[test]
fn waiter_acquires_after_losing_its_ticket() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    let mut waiter = fleet
        .builder(5 * MS)
        .build()
        .unwrap()
        .lock("r")
        .into_future();
    fleet.poll_for(100 * MS, &mut waiter);
    fleet
        .nodes()
        .iter()
        .for_each(|node| node.clear_queue(&resource()));
    fleet.keep_busy(4, |redlock| redlock.lock("r"));
    fleet.poll_for(100 * MS, &mut waiter);
    drop(guard);
    let elapsed = fleet.time(waiter.map(|guard| drop(guard.unwrap())));
    assert!(elapsed < 200 * MS, "{elapsed:?}");
}

#[test]
fn waiters_crashing_together_cost_only_two_reservations() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    let clients: Vec<SimClient> = (0..200).map(|_| fleet.sim.client()).collect();
    for client in &clients {
        let redlock = fleet
            .builder(Duration::ZERO)
            .runtime(client.to_runtime())
            .build()
            .unwrap();
        client
            .spawn(redlock.lock("r").into_future().map(drop))
            .unwrap();
    }
    fleet.sim.advance(10 * MS);
    clients
        .iter()
        .for_each(|client| client.freeze(3600 * SECOND));
    let mut waiter = fleet.process().lock("r").into_future();
    fleet.poll_for(10 * MS, &mut waiter);
    assert_eq!(fleet.nodes()[0].queue(&resource()).len(), 201);
    drop(guard);
    let elapsed = fleet.time(waiter.map(|guard| drop(guard.unwrap())));
    assert!(elapsed < 210 * MS, "{elapsed:?}");
    assert!(
        fleet
            .nodes()
            .iter()
            .all(|node| node.queue(&resource()).is_empty())
    );
}

#[test]
fn waiter_does_not_wake_itself_on_node_missing_holder_key() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    fleet.nodes()[0].evict(&resource());
    fleet.nodes()[1].reset_calls();
    fleet.poll_for(15 * SECOND, &mut fleet.process().lock("r").into_future());
    let attempts = fleet.nodes()[1].calls().acquire;
    assert!(attempts <= 5, "{attempts} attempts");
    assert!(
        fleet.nodes()[0]
            .key_expiry(&resource(), guard.token())
            .is_some(),
        "the holder's key should have been restored"
    );
}

#[test]
fn winner_removes_ticket_from_node_that_refused_it() {
    let fleet = Fleet::new(3, MS / 10);
    let single_node = Redlock::builder()
        .node(fleet.nodes()[0].clone())
        .random(redlock_testkit::SimRandom::new(u64::MAX))
        .runtime(fleet.sim.to_runtime());
    let _blocks_one_node = fleet.acquire(single_node.build().unwrap().lock("r"));
    let turns = fleet.keep_busy(8, |redlock| redlock.lock("r"));
    fleet.sim.advance(2 * SECOND);
    let tickets = fleet.nodes()[0].queue(&resource()).len();
    assert!(
        turns.len() > 500 && tickets <= 8,
        "{} turns, {tickets} tickets",
        turns.len()
    );
}

#[test]
fn single_lock_waiters_do_not_starve_multi_lock_waiter() {
    let fleet = Fleet::new(3, MS / 10);
    fleet.keep_busy(3, |redlock| redlock.lock("a"));
    fleet.keep_busy(3, |redlock| redlock.lock("b"));
    let both = fleet.process().lock_all(["a", "b"]);
    for _ in 0..20 {
        fleet.sim.advance(17 * MS);
        let elapsed = fleet.time(both.run(async |_| ()).map(Result::unwrap));
        assert!(elapsed < 20 * MS, "{elapsed:?}");
    }
}

#[test]
#[ignore = "slow"]
fn blocked_multi_lock_waiter_does_not_slow_its_other_resource() {
    let fleet = Fleet::new(3, MS / 10);
    let _guard = fleet.acquire(fleet.process().lock("b"));
    let turns = fleet.keep_busy(4, |redlock| redlock.lock("a"));
    fleet.poll_for(
        2 * SECOND,
        &mut fleet.process().lock_all(["a", "b"]).into_future(),
    );
    assert!(turns.len() > 700, "{} turns", turns.len());
}

/// If the gate served only one caller per batch, throughput would be about 130 calls per second.
#[test]
#[ignore = "slow"]
fn semaphore_recovers_from_burst_under_sustained_load() {
    let fleet = Fleet::new(3, MS);
    let served = Log::default();
    let semaphores = [(); 2].map(|()| fleet.process().semaphore("s", 32));
    for (number, semaphore) in (0..1100).zip(semaphores.iter().cycle()) {
        let semaphore = semaphore.clone();
        let sim = fleet.sim.clone();
        let served = served.clone();
        fleet.spawn(async move {
            let _permit = semaphore.acquire().await.unwrap();
            served.add(());
            sim.sleep(10 * MS).await;
        });
        fleet
            .sim
            .advance(if number < 100 { Duration::ZERO } else { 2 * MS });
    }
    assert!(
        served.len() > 1080,
        "only {} of 1100 calls were served",
        served.len()
    );
}

#[test]
#[ignore = "slow"]
fn writer_does_not_starve_when_readers_outnumber_permits() {
    let fleet = Fleet::new(1, MS / 10);
    for number in 0..40 {
        let extra_latency = if number == 39 { 5 * MS } else { Duration::ZERO };
        let lock = fleet.builder(extra_latency).build().unwrap().rw_lock("r");
        let sim = fleet.sim.clone();
        fleet.spawn(async move {
            loop {
                let _guard = lock.read().await.unwrap();
                sim.sleep(sim.random().between(100 * MS, 200 * MS)).await;
            }
        });
    }
    let writer = fleet.process().rw_lock("r");
    for _ in 0..3 {
        fleet.sim.advance(300 * MS);
        let elapsed = fleet.time(writer.write().map(|guard| drop(guard.unwrap())));
        assert!(elapsed < 500 * MS, "{elapsed:?}");
    }
}

#[test]
fn permits_collected_by_unpolled_future_expire() {
    let fleet = Fleet::new(3, MS);
    let local = fleet.process().semaphore("s", 2);
    let remote = fleet.process().semaphore("s", 2);
    let _held = fleet.sim.block_on(remote.acquire()).unwrap();
    let mut idle = local.acquire_many(2).boxed();
    fleet.poll_for(30 * SECOND, &mut idle);
    assert!(
        fleet.sim.block_on(remote.try_acquire()).unwrap().is_none(),
        "the future should keep its permit while it is polled"
    );
    let elapsed = fleet.time(remote.acquire().map(|guard| drop(guard.unwrap())));
    assert!(elapsed <= 10 * SECOND, "{elapsed:?}");
}

#[test]
fn reader_timeouts_behind_writer_do_not_blame_nodes() {
    let fleet = Fleet::new(3, MS);
    let _writing = fleet
        .sim
        .block_on(fleet.process().rw_lock("r").write())
        .unwrap();
    let lock = fleet.process().rw_lock("r");
    for timeout in 5..20 {
        fleet.sim.advance(50 * MS);
        let error = fleet
            .sim
            .block_on(lock.clone().timeout(timeout * MS).read())
            .unwrap_err();
        assert!(error.is_contended(), "{error}");
    }
}

#[test]
fn waiters_without_a_queue_leave_no_reservations() {
    let fleet = Fleet::new(3, MS / 10);
    let turns = fleet.keep_busy(4, |redlock| redlock.lock("r").without_queue());
    for _ in 0..1000 {
        fleet.sim.advance(MS);
        let has_queue = |node: &MemoryNode| {
            node.reservation(&resource()).is_some() || !node.queue(&resource()).is_empty()
        };
        assert!(!fleet.nodes().iter().any(has_queue));
    }
    assert!(turns.len() > 200, "{}", turns.len());
}

#[test]
fn inspect_counts_waiters_and_reports_reservation_without_holder() {
    let fleet = Fleet::new(3, MS);
    let redlock = fleet.process();
    let guard = fleet.acquire(redlock.lock("r"));
    let mut waiters = [(); 2].map(|()| fleet.process().lock("r").into_future());
    waiters
        .iter_mut()
        .for_each(|waiter| fleet.poll_for(20 * MS, waiter));
    let status = fleet.sim.block_on(redlock.inspect("r")).unwrap();
    assert_eq!((status.token(), status.waiting()), (Some(guard.token()), 2));
    fleet.sim.block_on(guard.release());
    let status = fleet.sim.block_on(redlock.inspect("r")).unwrap();
    assert_eq!(
        (status.state(), status.token()),
        (&LockState::Reserved, None)
    );
    assert_eq!(
        status.to_string(),
        "\"r\" is reserved for the next waiter; 2 waiting"
    );
    assert!(
        fleet
            .sim
            .block_on(redlock.lock("r").try_acquire())
            .unwrap()
            .is_none()
    );
}

#[test]
fn unpolled_future_at_gate_delays_others_by_at_most_one_ttl() {
    let fleet = Fleet::new(3, MS);
    let local = fleet.process().semaphore("s", 2);
    let remote = fleet.process().semaphore("s", 2);
    for next in [&local, &remote] {
        let guards = fleet.sim.block_on(remote.acquire_many(2)).unwrap();
        let mut idle = local.acquire().boxed();
        fleet.poll_for(SECOND, &mut idle);
        drop(guards);
        let elapsed = fleet.time(next.acquire().map(|guard| drop(guard.unwrap())));
        assert!(elapsed <= 10 * SECOND, "{elapsed:?}");
    }
}

fn resource() -> Resource {
    Resource::new("r").unwrap()
}
