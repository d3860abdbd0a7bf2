//! Verifies in the simulator that timeout errors report who holds the lock and for how long, and
//! that anonymous clients don't store this information.

use std::time::Duration;

use crate::harness::{Fleet, MS, SECOND};

#[test]
#[ignore = "slow"]
fn timeout_names_local_or_remote_holder() {
    let fleet = Fleet::new(3, MS);
    let holder = fleet.process();
    let _guard = fleet.acquire(holder.lock("r").ttl(3600 * SECOND));
    fleet.sim.advance(3 * 86_400 * SECOND);
    for redlock in [holder, fleet.process()] {
        let error = fleet
            .sim
            .block_on(redlock.lock("r").timeout(SECOND).into_future());
        assert_eq!(
            error.unwrap_err().to_string(),
            r#"could not acquire "r" within 1s: held by simulation/0 for 3 days"#
        );
    }
}

#[test]
fn reader_timeout_names_writer() {
    let fleet = Fleet::new(3, MS);
    let _writer = fleet.sim.block_on(fleet.process().rw_lock("r").write());
    let reader = fleet.process().rw_lock("r").timeout(SECOND);
    assert_eq!(
        fleet.sim.block_on(reader.read()).unwrap_err().to_string(),
        "could not acquire \"r\" within 1s: held by simulation/0 for 1s; the lock allows one writer \
         or up to 32 readers"
    );
}

#[test]
fn timeout_does_not_name_previous_holder() {
    let fleet = Fleet::new(3, MS);
    let first = fleet.acquire(fleet.process().lock("r").owner("first"));
    let mut second = fleet.process().lock("r").into_future();
    fleet.poll_for(50 * MS, &mut second);
    let mut third = fleet.process().lock("r").timeout(SECOND).into_future();
    fleet.poll_for(900 * MS, &mut third);
    drop(first);
    let _second = fleet.sim.block_on(second).unwrap();
    let error = fleet.sim.block_on(third).unwrap_err();
    assert!(
        error.is_contended() && !error.to_string().contains("first"),
        "{error}"
    );
}

#[test]
fn anonymous_token_has_expected_length_and_label() {
    let fleet = Fleet::new(1, MS);
    let redlock = fleet.builder(Duration::ZERO).anonymous().build().unwrap();
    assert_eq!(
        fleet.acquire(redlock.lock("a")).token().as_bytes().len(),
        40
    );
    let labeled = fleet.acquire(redlock.lock("b").owner("me"));
    assert_eq!(&labeled.token().as_bytes()[40..], b"@me");
}
