//! Faults and shutdowns between the decision to start an attempt and the job.

use std::sync::{Arc, Mutex};

use redlock_testkit::Network;

use super::{
    fleet::{END, Fault, HOUR, on_each_topology, on_seeds, secs},
    keys::on_deleted_record,
};

#[test]
fn single_attempt_starts_despite_message_loss() {
    on_seeds(10, |fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.release.job_duration = secs(1);
        fleet.start(3);
        fleet.go_to(HOUR - 100);
        fleet.cluster.network(Network {
            drop_request: 0.125,
            drop_reply: 0.125,
            ..Network::default()
        });
        fleet.go_to(6 * HOUR + 1800);
        for tick in 1..=6 {
            assert_eq!(fleet.starts(tick * HOUR).len(), 1, "tick {tick}");
        }
    });
}

#[test]
fn retried_write_reaches_node_that_missed_read() {
    on_each_topology(|fleet| {
        let [_, second, third] = fleet.cluster.nodes() else {
            return;
        };
        let [second, third] = [second, third].map(Clone::clone);
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        third.crash();
        on_deleted_record(fleet, &second, move |second| {
            second.crash();
            third.restart();
        });
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn shutdown_does_not_come_between_record_and_job() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        let signal = Arc::new(Mutex::new(Some(fleet.take_signal(0))));
        for node in fleet.cluster.nodes() {
            let signal = Arc::clone(&signal);
            on_deleted_record(fleet, node, move |_| *signal.lock().unwrap() = None);
        }
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR]);
        assert_eq!(fleet.history().exits, [Ok(())]);
    });
}

#[test]
fn host_that_has_lost_lock_records_no_attempt() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(2);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.start(1);
        fleet.set_skew(0, 0);
        // The host holds the lock for its retry, and is waiting to reread the mark.
        fleet.go_to(HOUR + 16);
        assert_eq!(fleet.starts(HOUR).len(), 1);
        fleet.hosts[0].process.freeze(secs(90));
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn unconfirmed_attempt_by_faster_clock_does_not_reset_attempts() {
    on_each_topology(|fleet| {
        let [first, second, third] = fleet.cluster.nodes() else {
            return;
        };
        let [first, second, third] = [first, second, third].map(Clone::clone);
        fleet.release.configure = |schedule| schedule.max_attempts(3);
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.kill(0);
        fleet.history().fault = Some(Fault::Fail);

        // Only the first node stores this host's attempt.
        fleet.go_to(2 * HOUR);
        fleet.start(1);
        fleet.set_skew(0, 280);
        for (index, node) in [(1, &second), (2, &third)] {
            let link = fleet.hosts[0].links[index].clone();
            on_deleted_record(fleet, node, move |_| link.partition());
        }
        fleet.wait(5);
        fleet.kill(0);
        first.crash();

        fleet.start(1);
        fleet.go_to(2 * HOUR + 200);
        assert_eq!(fleet.starts(2 * HOUR).len(), 3);
        first.restart();
        second.crash();
        fleet.deploy();
        fleet.go_to(3 * HOUR - 100);
        assert_eq!(fleet.starts(2 * HOUR).len(), 3, "the count went back");
    });
}
