//! Faults of the nodes and the network.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::{Lease, Redlock, Resource, Ttl};
use redlock_testkit::{Key, MemoryNode, Network, SimLink};

use super::{
    fleet::{END, Fault, Fleet, HOUR, on_each_topology, secs},
    keys::{on_deleted_record, plant, records, token_with_label},
};

#[test]
fn tick_that_is_due_during_outage_runs_afterward() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 50);
        fleet.outage(MemoryNode::crash, 100 + fleet.random(900));
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn only_host_retries_after_losing_its_lock() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_into_second_run();
        fleet.outage(MemoryNode::crash, 90);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn host_that_starts_during_outage_keeps_its_adoption() {
    on_each_topology(|fleet| {
        fleet.cluster.nodes().iter().for_each(MemoryNode::crash);
        fleet.start(1);
        fleet.go_to(HOUR + 100);
        fleet.cluster.heal();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn running_hosts_carry_on_after_data_loss() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        fleet.outage(MemoryNode::crash_with_data_loss, 3);
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn host_does_not_repeat_run_whose_mark_was_never_stored() {
    on_each_topology(|fleet| {
        // The host gives up on the mark after one interval, by which time the next tick is due.
        // Setting its clock back makes the finished tick the latest one again.
        fleet.start(1);
        fleet.go_to(HOUR + 590);
        fleet.cluster.nodes().iter().for_each(MemoryNode::crash);
        fleet.go_to(2 * HOUR + 900);
        fleet.set_skew(0, -1800);
        fleet.wait(5);
        fleet.cluster.heal();
        fleet.assert_finished_by(2 * HOUR + 1700, &[HOUR]);
    });
}

#[test]
fn success_is_recorded_after_outage_at_end_of_run() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(HOUR + 590);
        fleet.outage(MemoryNode::crash, 300);
        fleet.wait(10);
        fleet.stop(0);
        fleet.history().last_successes.clear();
        fleet.start(1);
        fleet.wait(1);
        let reported = fleet.history().last_successes[0];
        assert!(reported >= Some(HOUR + 597), "not recorded: {reported:?}");
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn stalled_write_of_attempt_does_not_lose_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        stall_next_write(fleet, 90);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn stalled_write_does_not_use_up_single_attempt() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        stall_next_write(fleet, 45);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn attempt_that_is_stored_just_before_outage_still_starts() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        crash_after_next_write(fleet);
        fleet.go_to(2 * HOUR + 45);
        assert!(fleet.starts(2 * HOUR).is_empty());
        fleet.cluster.heal();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn failed_write_does_not_excuse_equal_attempt_of_another_host() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(2);
        // Both hosts start the tick at 2:00 by their own clocks.
        fleet.set_skew(0, 0);
        fleet.set_skew(1, -90);
        fleet.go_to(2 * HOUR - 1);
        fleet.history().fault = Some(Fault::Fail);
        for node in fleet.cluster.nodes() {
            let links = fleet.hosts[0].links.clone();
            on_deleted_record(fleet, node, move |_| {
                links.iter().for_each(SimLink::partition)
            });
        }
        fleet.go_to(2 * HOUR + 150);
        fleet.hosts[0].links.iter().for_each(SimLink::heal);
        fleet.wait(100);
        assert_eq!(fleet.starts(2 * HOUR).len(), 1);
    });
}

#[test]
fn later_adoption_in_record_does_not_override_earlier_start() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.hosts[0].links.iter().for_each(SimLink::partition);
        fleet.go_to(HOUR + 300);
        fleet.start(1);
        fleet.wait(10);
        fleet.hosts[0].links.iter().for_each(SimLink::heal);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn two_interrupted_writes_do_not_reset_attempts() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(3);
        fleet.history().fault = Some(Fault::Fail);
        fleet.start(1);
        // The first host never hears that its second attempt was stored.
        fleet.go_to(HOUR + 5);
        crash_after_next_write(fleet);
        fleet.go_to(HOUR + 30);
        fleet.hosts[0].links.iter().for_each(SimLink::partition);
        fleet.cluster.heal();
        // The second host deletes the record of the first attempt, and is then cut off.
        fleet.start(1);
        for node in fleet.cluster.nodes() {
            let links = fleet.hosts[1].links.clone();
            on_deleted_record(fleet, node, move |_| {
                links.iter().for_each(SimLink::partition)
            });
        }
        fleet.go_to(HOUR + 200);
        fleet.hosts[0].links.iter().for_each(SimLink::heal);
        fleet.go_to(2 * HOUR - 10);
        let starts = fleet.starts(HOUR);
        assert!((2..=3).contains(&starts.len()), "{starts:?}");
    });
}

/// Crashes each node once it has stored the next record, without confirming that.
fn crash_after_next_write(fleet: &Fleet) {
    for node in fleet.cluster.nodes() {
        let old = records(node);
        let is_new = move |key: &Key| old.iter().all(|old| old.token != key.token);
        let node = node.clone();
        let cluster = fleet.cluster.clone();
        let mut is_armed = true;
        fleet.sim.after_each_step(move || {
            if is_armed && records(&node).len() == 1 {
                cluster.network(Network {
                    drop_reply: 1.0,
                    ..Network::default()
                });
            }
            if is_armed && records(&node).iter().any(&is_new) {
                is_armed = false;
                node.crash();
            }
        });
    }
}

/// Stalls each node for a while once it has deleted the older of its two record keys.
fn stall_next_write(fleet: &Fleet, seconds: u64) {
    for node in fleet.cluster.nodes() {
        let sim = fleet.sim.clone();
        on_deleted_record(fleet, node, move |node| {
            node.hang();
            sim.at(sim.now().saturating_add(secs(seconds)), move || {
                node.resume()
            });
        });
    }
}

#[test]
fn crash_in_middle_of_write_keeps_newest_record() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(2);
        fleet.start(1);
        fleet.go_to(2 * HOUR + 100);
        fleet.kill(0);
        // This host crashes as it records the second attempt, which must not erase the first.
        fleet.start(1);
        let process = fleet.hosts[0].process.clone();
        let has_crashed = Arc::new(AtomicBool::new(false));
        for node in fleet.cluster.nodes() {
            let process = process.clone();
            let has_crashed = Arc::clone(&has_crashed);
            on_deleted_record(fleet, node, move |_| {
                process.freeze(secs(99 * HOUR));
                has_crashed.store(true, Ordering::Relaxed);
            });
        }
        fleet.wait(200);
        assert!(has_crashed.load(Ordering::Relaxed));
        fleet.history().fault = Some(Fault::Fail);
        fleet.start(1);
        fleet.go_to(3 * HOUR - 100);
        assert_eq!(fleet.starts(2 * HOUR).len(), 2, "the count was lost");
    });
}

#[test]
fn deploy_on_lossy_network_finishes_each_tick_once() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.cluster.network(Network {
            drop_request: 0.03,
            drop_reply: 0.03,
            ..Network::default()
        });
        fleet.go_into_second_run();
        fleet.deploy();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn node_that_missed_tick_does_not_roll_record_back() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(2);
        fleet.start(3);
        if let [first, second, _] = fleet.cluster.nodes() {
            fleet.go_to(HOUR - 50);
            first.crash();
            fleet.go_to(2 * HOUR - 50);
            first.restart();
            fleet.go_to(2 * HOUR - 20);
            second.crash();
        }
        fleet.go_into_second_run();
        fleet.stop(fleet.take_runner().unwrap());
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn deploy_after_change_of_majority_finishes_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        if let [first, second, _] = fleet.cluster.nodes() {
            fleet.go_to(HOUR - 50);
            first.crash();
            fleet.go_to(2 * HOUR - 50);
            first.restart();
            second.crash();
        }
        fleet.go_into_second_run();
        fleet.deploy();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn hung_node_does_not_stop_schedule_that_fires_every_second() {
    on_each_topology(|fleet| {
        let [_, _, hung] = fleet.cluster.nodes() else {
            return;
        };
        hung.hang();
        fleet.release.expression = "* * * * * *";
        fleet.release.job_duration = secs(0);
        fleet.start(1);
        fleet.set_skew(0, 0);
        let first = fleet.now() + 1;
        fleet.assert_finished_by(first + 20, &Vec::from_iter(first..first + 20));
    });
}

#[test]
fn job_that_ends_during_outage_is_not_repeated() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(HOUR + 590);
        // The lock expires during the outage, and the waiters reconnect before the runner does.
        let links = &fleet.hosts[fleet.take_runner().unwrap()].links;
        links.iter().for_each(SimLink::partition);
        fleet.outage(MemoryNode::crash, 65);
        let keys = || fleet.cluster.nodes().iter().flat_map(MemoryNode::keys);
        while keys().all(|key| key.resource.as_str() != "job") {
            fleet.sim.advance(Duration::from_millis(50));
        }
        links.iter().for_each(SimLink::heal);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn per_minute_job_survives_restart_of_servers() {
    on_each_topology(|fleet| {
        let tick = start_per_minute_job(fleet);
        fleet.outage(MemoryNode::crash, 30);
        fleet.assert_finished_by(tick + 58, &[tick]);
        assert_eq!(fleet.starts(tick).len(), 1);
    });
}

#[test]
fn paused_per_minute_job_gets_no_rival() {
    on_each_topology(|fleet| {
        let tick = start_per_minute_job(fleet);
        let runner = fleet.take_runner().unwrap();
        fleet.hosts[runner].process.freeze(secs(35));
        fleet.assert_finished_by(tick + 58, &[tick]);
        assert_eq!(fleet.starts(tick).len(), 1);
    });
}

/// Advances five seconds into a run that takes fifty, and returns its tick.
fn start_per_minute_job(fleet: &mut Fleet) -> u64 {
    fleet.release.expression = "* * * * *";
    fleet.release.job_duration = secs(50);
    fleet.go_to(HOUR - 30);
    fleet.start(3);
    fleet.go_to(HOUR + 5);
    HOUR
}

#[test]
fn record_in_unknown_format_fails_startup_and_is_never_overwritten() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(HOUR + 900);
        let (redlock, ..) = fleet.add_host();
        let foreign = plant_unknown_record(fleet, &redlock);

        fleet.start(1);
        fleet.go_to(2 * HOUR + 900);
        let exits = std::mem::take(&mut fleet.history().exits);
        let [Err(error)] = &exits[..] else {
            panic!("only the new host should exit: {exits:?}");
        };
        assert!(error.contains("unknown format"), "{error}");
        assert!(fleet.starts(2 * HOUR).is_empty());

        // The running host has survived the error, and carries on once it's fixed.
        assert!(fleet.sim.block_on(redlock.release(&foreign)).is_released());
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR, 3 * HOUR]);
    });
}

/// Replaces one of the record's keys with what a later version might write.
fn plant_unknown_record(fleet: &Fleet, redlock: &Redlock) -> Lease {
    let resource: Resource = records(&fleet.cluster.nodes()[0])[0].resource.clone();
    let reset = fleet.sim.block_on(redlock.reset(&resource));
    assert!(reset.unwrap().is_complete());
    let token = token_with_label("v2,later");
    for node in fleet.cluster.nodes() {
        plant(fleet, node, &resource, &token);
    }
    Lease::new(resource, token, Ttl::new(secs(9 * HOUR)).unwrap())
}
