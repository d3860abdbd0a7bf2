//! Situations in which a race, or a simpler queue, fails its waiters.

use std::time::Duration;

use futures::{FutureExt, StreamExt, future::join_all};
use redlock_core::{Error, Lock, LockState, Redlock, Resource, Retry};
use redlock_testkit::NodeExt;
use redlock_testkit::{MemoryNode, SimClient};

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
fn timeouts_behind_another_holder_do_not_blame_the_nodes() {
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
fn a_distant_waiter_gets_its_turn() {
    for (nodes, distance) in [(1, 3 * MS), (3, 3 * MS), (3, 20 * MS)] {
        let fleet = Fleet::new(nodes, MS / 10);
        let turns = fleet.keep_busy(8, |redlock| redlock.lock("r"));
        let distant = fleet.builder(distance).build().unwrap();
        for _ in 0..10 {
            fleet.sim.advance(50 * MS);
            let took = fleet.time(distant.lock("r").run(async |_| ()).map(Result::unwrap));
            // One turn of each other process, and its own round trips.
            assert!(
                took < 8 * 3 * MS + distance * 14,
                "{nodes} nodes, {distance:?}: {took:?}"
            );
        }
        assert!(turns.len() > 100);
    }
}

#[test]
fn a_queued_process_makes_at_most_one_attempt_for_each_hand_over() {
    // With the long holds, each waiter tries once when the reservation would have expired.
    for (nodes, hold, per_hand_over) in [(1, MS, 0), (3, MS, 0), (1, SECOND, 1), (3, SECOND, 1)] {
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
            "one check every five seconds"
        );
        fleet.nodes()[0].reset_calls();
        drop(guard);
        fleet.sim.advance(9 * SECOND);
        let calls = fleet.nodes()[0].calls();
        assert_eq!(
            (calls.acquire, calls.release),
            (8 + per_hand_over * (1..8).sum::<u64>(), 9)
        );
    }
}

#[test]
fn a_busy_lock_wakes_each_waiter_about_ten_times_a_second() {
    let fleet = Fleet::new(1, MS / 10);
    let turns = fleet.keep_busy(32, |redlock| redlock.lock("r"));
    fleet.sim.advance(SECOND);
    let node = &fleet.nodes()[0];
    let notifications = fleet
        .sim
        .block_on(node.subscribe_to(&name(), None))
        .unwrap();
    turns.take();
    node.reset_calls();
    let heard = notifications.take_until(fleet.sim.sleep(SECOND)).count();
    let heard = fleet.sim.block_on(heard);
    let turns = turns.len() as u64;
    let attempts = node.calls().acquire;
    assert!((9..=10).contains(&heard), "{heard} notifications");
    // A first attempt, one that stores the ticket, and the claim.
    assert!(
        turns > 400 && attempts < turns * 7 / 2,
        "{attempts} attempts for {turns} turns"
    );
}

#[test]
fn a_dead_waiter_is_noticed_if_its_turn_comes_during_a_throttle_interval() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    let mut first = fleet.process().lock("r").into_future();
    let mut dead = fleet.process().lock("r").into_future();
    fleet.poll_for(5 * MS, &mut first);
    fleet.poll_for(5 * MS, &mut dead);
    drop(guard);
    let guard = fleet.sim.block_on(first).unwrap();
    // This waiter has missed the notification that began the throttle interval.
    let mut last = fleet.process().lock("r").into_future();
    fleet.poll_for(5 * MS, &mut last);
    drop(guard);
    let took = fleet.time(last.map(|guard| drop(guard.unwrap())));
    assert!(took < 210 * MS, "the lock was idle for {took:?}");
}

#[test]
#[ignore = "slow"]
fn a_waiter_that_polls_is_served_beside_waiters_that_are_notified() {
    for nodes in [1, 3] {
        let fleet = Fleet::new(nodes, MS / 10);
        fleet.keep_busy(8, |redlock| redlock.lock("r"));
        let lock = fleet.polling().build().unwrap().lock("r");
        for _ in 0..5 {
            fleet.sim.advance(50 * MS);
            let took = fleet.time(lock.run(async |_| ()).map(Result::unwrap));
            assert!(took < 2200 * MS, "{took:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_fleet_that_polls_keeps_most_of_the_rate_of_a_race() {
    for (processes, hold) in [(4, 2 * MS), (32, 2 * MS), (4, 50 * MS), (32, 50 * MS)] {
        let [race, queue] = [Lock::without_queue, |lock| lock].map(|settings| {
            let fleet = Fleet::new(1, MS / 10);
            let turns = Log::default();
            for _ in 0..processes {
                let lock = settings(fleet.polling().build().unwrap().lock("r"));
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
        let found =
            format!("{processes} × {hold:?}: turns and attempts {queue:?}, in a race {race:?}");
        println!("{found}");
        assert!(queue.0 * 10 >= race.0 * 8, "{found}");
        // Always polling at the shortest delay would mean 133 refusals per second. The schedule
        // must stay below that, and back off further when the lock is held for longer.
        let limit = if hold < 10 * MS { 120 } else { 60 };
        let refusals = queue.1 - queue.0 as u64;
        let per_process_and_second = refusals / processes / 10;
        assert!(per_process_and_second <= limit, "{found}");
    }
}

#[test]
#[ignore = "slow"]
fn newcomers_do_not_starve_polling_waiters_without_a_queue() {
    let fleet = Fleet::new(1, MS / 10);
    let end = fleet.sim.now().saturating_add(300 * SECOND);
    let client = async |_| {
        let redlock = fleet.polling().without_queue().build().unwrap();
        let mut longest_wait = Duration::ZERO;
        while fleet.sim.now() < end {
            let start = fleet.sim.now();
            let guard = redlock.lock("r").await.unwrap();
            longest_wait = longest_wait.max(fleet.sim.now().duration_since(start));
            fleet.sim.sleep(200 * MS).await;
            guard.release().await;
            // Return as a newcomer while the next client holds the lock.
            let delay = fleet.sim.random().between(10 * MS, 100 * MS);
            fleet.sim.sleep(delay).await;
        }
        longest_wait
    };
    let waits = fleet.sim.block_on(join_all((0..8).map(client)));
    let longest = waits.into_iter().max().unwrap();
    assert!(longest < 30 * SECOND, "a waiter starved for {longest:?}");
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
fn a_follower_that_polls_keeps_to_its_retry_policy() {
    let fleet = Fleet::new(1, MS);
    let _guard = fleet.acquire(fleet.process().lock("r"));
    let retry = Retry::fixed(60 * SECOND).jitter(0.0).unwrap();
    let follower = fleet.polling().retry(retry).build().unwrap();
    fleet.nodes()[0].reset_calls();
    fleet.poll_for(600 * SECOND, &mut follower.lock("r").into_future());
    // It also tries when the holder's key would have expired.
    let attempts = fleet.nodes()[0].calls().acquire;
    assert!(attempts <= 90, "{attempts} attempts");
    assert_eq!(fleet.nodes()[0].calls().leave_queue, 0, "it took no ticket");
}

#[test]
fn a_leader_that_steps_down_is_followed_by_a_distant_candidate() {
    let fleet = Fleet::new(3, MS / 10);
    let terms = Log::default();
    for distance in [Duration::ZERO, 5 * MS] {
        let election = fleet.builder(distance).build().unwrap().leader("l");
        let sim = fleet.sim.clone();
        let terms = terms.clone();
        fleet.spawn(async move {
            loop {
                let sim = sim.clone();
                let terms = terms.clone();
                let lead = async move |_| {
                    terms.add(distance);
                    // Longer than the pause after which the other candidate takes part again.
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
fn a_call_that_is_dropped_after_its_grant_wakes_waiters() {
    let fleet = Fleet::new(3, MS);
    let distant = fleet.builder(20 * MS).build().unwrap();
    let mut call = distant.lock("r").into_future();
    assert!((&mut call).now_or_never().is_none());
    fleet.sim.advance(22 * MS);
    assert!(
        fleet.nodes().iter().all(|node| node.keys().len() == 1),
        "the nodes have granted it"
    );
    let waiter = fleet.process().lock("r").into_future();
    let cancel = fleet.sim.sleep(10 * MS).map(|()| drop(call));
    let took = fleet.time(async { drop(futures::join!(waiter, cancel).0.unwrap()) });
    assert!(took < 50 * MS, "{took:?}");
}

#[test]
fn tasks_get_permits_in_the_order_of_their_calls() {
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
fn a_hanging_node_does_not_delay_a_new_client_of_a_busy_semaphore() {
    let fleet = Fleet::new(3, MS);
    let mut guards = fleet
        .sim
        .block_on(fleet.process().semaphore("s", 3).acquire_many(3))
        .unwrap();
    // The two other nodes disagree about this permit.
    fleet.nodes()[0].evict(guards[0].resource());
    fleet.nodes()[2].hang();
    let semaphore = fleet.process().semaphore("s", 3);
    let release = fleet.sim.sleep(MS).map(|()| drop(guards.pop()));
    let took = fleet.time(async { drop(futures::join!(semaphore.acquire(), release).0.unwrap()) });
    assert!(took < 150 * MS, "{took:?}");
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
fn a_waiter_whose_ticket_was_lost_gets_the_lock() {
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
        .for_each(|node| node.clear_queue(&name()));
    fleet.keep_busy(4, |redlock| redlock.lock("r"));
    fleet.poll_for(100 * MS, &mut waiter);
    drop(guard);
    let took = fleet.time(waiter.map(|guard| drop(guard.unwrap())));
    assert!(took < 200 * MS, "{took:?}");
}

#[test]
fn waiters_that_die_together_cost_two_reservations() {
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
    assert_eq!(fleet.nodes()[0].queue(&name()).len(), 201);
    drop(guard);
    let took = fleet.time(waiter.map(|guard| drop(guard.unwrap())));
    assert!(took < 210 * MS, "{took:?}");
    assert!(
        fleet
            .nodes()
            .iter()
            .all(|node| node.queue(&name()).is_empty())
    );
}

#[test]
fn a_waiter_does_not_wake_itself_on_a_node_that_the_holder_lacks() {
    let fleet = Fleet::new(3, MS / 10);
    let guard = fleet.acquire(fleet.process().lock("r"));
    fleet.nodes()[0].evict(&name());
    fleet.nodes()[1].reset_calls();
    fleet.poll_for(15 * SECOND, &mut fleet.process().lock("r").into_future());
    let attempts = fleet.nodes()[1].calls().acquire;
    assert!(attempts <= 5, "{attempts} attempts");
    assert!(
        fleet.nodes()[0]
            .key_expiry(&name(), guard.token())
            .is_some(),
        "the key is restored"
    );
}

#[test]
fn a_winner_removes_its_ticket_from_a_node_that_refused_it() {
    let fleet = Fleet::new(3, MS / 10);
    let alone = Redlock::builder()
        .node(fleet.nodes()[0].clone())
        .random(redlock_testkit::SimRandom::new(u64::MAX))
        .runtime(fleet.sim.to_runtime());
    let _blocks_one_node = fleet.acquire(alone.build().unwrap().lock("r"));
    let turns = fleet.keep_busy(8, |redlock| redlock.lock("r"));
    fleet.sim.advance(2 * SECOND);
    let tickets = fleet.nodes()[0].queue(&name()).len();
    assert!(
        turns.len() > 500 && tickets <= 8,
        "{} turns, {tickets} tickets",
        turns.len()
    );
}

#[test]
fn a_waiter_for_several_resources_gets_its_turn_among_waiters_for_single_ones() {
    let fleet = Fleet::new(3, MS / 10);
    fleet.keep_busy(3, |redlock| redlock.lock("a"));
    fleet.keep_busy(3, |redlock| redlock.lock("b"));
    let both = fleet.process().lock_all(["a", "b"]);
    for _ in 0..20 {
        fleet.sim.advance(17 * MS);
        let took = fleet.time(both.run(async |_| ()).map(Result::unwrap));
        assert!(took < 20 * MS, "{took:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_waiter_that_is_blocked_by_one_resource_does_not_slow_down_the_other() {
    let fleet = Fleet::new(3, MS / 10);
    let _guard = fleet.acquire(fleet.process().lock("b"));
    let turns = fleet.keep_busy(4, |redlock| redlock.lock("a"));
    fleet.poll_for(
        2 * SECOND,
        &mut fleet.process().lock_all(["a", "b"]).into_future(),
    );
    assert!(turns.len() > 700, "{} turns", turns.len());
}

/// One caller for each batch at the gate would be about 130 a second.
#[test]
#[ignore = "slow"]
fn a_semaphore_recovers_from_a_burst_while_calls_keep_coming() {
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
    assert!(served.len() > 1080, "{} of 1100 calls", served.len());
}

#[test]
#[ignore = "slow"]
fn a_writer_gets_its_turn_among_more_readers_than_there_are_permits() {
    let fleet = Fleet::new(1, MS / 10);
    for number in 0..40 {
        let distance = if number == 39 { 5 * MS } else { Duration::ZERO };
        let lock = fleet.builder(distance).build().unwrap().rw_lock("r");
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
        let took = fleet.time(writer.write().map(|guard| drop(guard.unwrap())));
        assert!(took < 500 * MS, "{took:?}");
    }
}

#[test]
fn collected_permits_expire_if_their_future_is_no_longer_polled() {
    let fleet = Fleet::new(3, MS);
    let here = fleet.process().semaphore("s", 2);
    let there = fleet.process().semaphore("s", 2);
    let _held = fleet.sim.block_on(there.acquire()).unwrap();
    let mut idle = here.acquire_many(2).boxed();
    fleet.poll_for(30 * SECOND, &mut idle);
    assert!(
        fleet.sim.block_on(there.try_acquire()).unwrap().is_none(),
        "it keeps its permit"
    );
    let took = fleet.time(there.acquire().map(|guard| drop(guard.unwrap())));
    assert!(took <= 10 * SECOND, "{took:?}");
}

#[test]
fn timeouts_of_readers_behind_a_writer_do_not_blame_the_nodes() {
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
            node.reservation(&name()).is_some() || !node.queue(&name()).is_empty()
        };
        assert!(!fleet.nodes().iter().any(has_queue));
    }
    assert!(turns.len() > 200, "{}", turns.len());
}

#[test]
fn an_inspection_counts_waiting_processes_and_a_reservation_has_no_holder() {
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
fn a_future_that_is_no_longer_polled_at_a_gate_delays_others_by_one_ttl_at_most() {
    let fleet = Fleet::new(3, MS);
    let here = fleet.process().semaphore("s", 2);
    let there = fleet.process().semaphore("s", 2);
    for next in [&here, &there] {
        let guards = fleet.sim.block_on(there.acquire_many(2)).unwrap();
        let mut idle = here.acquire().boxed();
        fleet.poll_for(SECOND, &mut idle);
        drop(guards);
        let took = fleet.time(next.acquire().map(|guard| drop(guard.unwrap())));
        assert!(took <= 10 * SECOND, "{took:?}");
    }
}

fn name() -> Resource {
    Resource::new("r").unwrap()
}
