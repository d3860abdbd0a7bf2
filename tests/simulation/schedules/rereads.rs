//! Idle hosts, which reread the record and restore it if the nodes have lost it.

use std::time::{Duration, UNIX_EPOCH};

use redlock_testkit::MemoryNode;

use super::{
    fleet::{END, Fault, Fleet, HOUR, on_each_topology, secs, wall_time},
    keys::{plant, records, token_with_label},
};

#[test]
fn running_host_restores_record_after_rollback_to_snapshot() {
    // The snapshot is from before the run, or from its middle.
    for snapshot_at in [2 * HOUR - 100, 2 * HOUR + 100] {
        on_each_topology(|fleet| {
            fleet.start(1);
            fleet.go_to(snapshot_at);
            let snapshots: Vec<_> = fleet.cluster.nodes().iter().map(records).collect();
            fleet.go_to(2 * HOUR + 900);
            fleet.outage(MemoryNode::crash_with_data_loss, 3);
            for (node, keys) in fleet.cluster.nodes().iter().zip(snapshots) {
                for key in keys {
                    plant(fleet, node, &key.resource, &key.token);
                }
            }
            fleet.wait(65);
            fleet.kill(0);
            fleet.start(1);
            fleet.assert_every_tick_finishes();
        });
    }
}

#[test]
fn exhausted_tick_stays_exhausted_after_data_loss() {
    for new_hosts in [0, 1] {
        on_each_topology(|fleet| {
            lose_record_after_single_attempt(fleet, Some(Fault::Fail));
            fleet.start(new_hosts);
            fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
            assert_eq!(fleet.starts(2 * HOUR).len(), 1);
        });
    }
}

/// Such a host takes the revision from its clock, so its adoption outranks the lost record.
#[test]
fn adoption_by_previous_release_after_data_loss_repeats_nothing() {
    for fault in [None, Some(Fault::Fail)] {
        on_each_topology(|fleet| {
            fleet.start(1);
            fleet.wait(1);
            let old = records(&fleet.cluster.nodes()[0]).remove(0);
            fleet.kill(0);
            lose_record_after_single_attempt(fleet, fault);
            let id = old.token.owner().unwrap().split(',').nth(2).unwrap();
            let now = wall_time(fleet.now()).duration_since(UNIX_EPOCH).unwrap();
            let label = format!("v1,{0},{id},{0},,,,,", now.as_millis());
            for node in fleet.cluster.nodes() {
                plant(fleet, node, &old.resource, &token_with_label(&label));
            }
            fleet.go_to(END);
            assert_eq!(fleet.starts(2 * HOUR).len(), 1);
            assert_eq!(fleet.starts(3 * HOUR).len(), 1);
        });
    }
}

#[test]
fn idle_schedule_reads_once_per_minute() {
    for fault in [None, Some(Fault::Fail)] {
        on_each_topology(|fleet| {
            fleet.release.configure = |schedule| schedule.max_attempts(1);
            fleet.history().fault = fault;
            assert_eq!(idle_calls(fleet), (3 * 40, 0));
        });
    }
}

#[test]
fn poll_interval_reduces_or_disables_rereads() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.poll_interval(secs(600));
        assert_eq!(idle_calls(fleet), (3 * 4, 0));
    });
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.poll_interval(Duration::MAX);
        assert_eq!(idle_calls(fleet), (0, 0));
        fleet.assert_every_tick_finishes();
    });
}

/// Leaves a host running that has seen the only attempt at the 2:00 tick.
fn lose_record_after_single_attempt(fleet: &mut Fleet, fault: Option<Fault>) {
    fleet.release.configure = |schedule| schedule.max_attempts(1);
    fleet.start(1);
    fleet.go_to(2 * HOUR - 100);
    fleet.history().next_fault = fault;
    fleet.go_to(2 * HOUR + 930);
    fleet.outage(MemoryNode::crash_with_data_loss, 3);
}

/// Returns how many inspections and other calls three idle hosts send to a node in 40 minutes.
fn idle_calls(fleet: &mut Fleet) -> (u64, u64) {
    fleet.start(3);
    fleet.go_to(HOUR + 750);
    let node = &fleet.cluster.nodes()[0];
    node.reset_calls();
    fleet.wait(2400);
    let calls = node.calls();
    (calls.inspect, calls.total() - calls.inspect)
}
