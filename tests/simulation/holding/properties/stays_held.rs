//! Verifies in the simulator that a lock stays held through single-node failures, extensions and
//! transfers between clients.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{Lease, Redlock, Renewal};
use redlock_testkit::{Network, SimRandom};
use redlocks_tests::FLUSH_TIMEOUT;

use super::{CheckResult, HoldingTest, NODE_TIMEOUT, ROUNDS, SHORT_TTL, TTL, check};
use crate::harness::{Recorder, index};

/// Checks that the lock survives as nodes hang or restart with data loss, one at a time. Unless
/// renewal restores the keys, the lock is lost within a few rounds.
pub(crate) fn survives_single_node_failures(recorder: &Recorder) -> CheckResult {
    let nodes = if recorder.seed().is_multiple_of(2) {
        3
    } else {
        5
    };
    let fixture = HoldingTest::new(recorder, nodes);
    let (_, redlock) = fixture.client();
    let redlock = redlock.build().expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    let random = fixture.random();
    for round in 0..ROUNDS {
        let node = &fixture.cluster.nodes()[index(random, nodes)];
        if random.chance(0.3) {
            node.hang();
            fixture.sim.advance(random.between(Duration::ZERO, TTL * 2));
            node.resume();
        } else {
            node.crash_with_data_loss();
            fixture
                .sim
                .advance(random.between(Duration::ZERO, TTL / 10));
            node.restart();
        }
        // Wait long enough for a full renewal to restore the key.
        fixture
            .sim
            .advance(TTL / 3 + random.between(NODE_TIMEOUT * 2, TTL / 3));
        check(guard.is_valid(), || {
            format!("the lock was lost in round {round}")
        })?;
    }
    fixture.sim.advance(TTL);
    let expected_spares = nodes - redlock.quorum().majority();
    check(guard.spare_nodes() == expected_spares, || {
        format!("unexpected spare node count: {}", guard.spare_nodes())
    })?;
    let release = fixture.sim.block_on(guard.release());
    check(release.is_released(), || format!("{release}"))?;
    assert!(fixture.sim.block_on(redlock.flush(FLUSH_TIMEOUT)));
    check(fixture.keys() == 0, || {
        "a restored key was left behind".to_owned()
    })
}

/// Checks that the next renewal retries if the request to restore a key is dropped.
pub(crate) fn retries_key_restoration(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (_, redlock) = fixture.client();
    let redlock = redlock.build().expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    fixture.sim.advance(TTL / 2);
    fixture.cluster.nodes()[index(fixture.random(), 3)].evict(guard.resource());
    fixture
        .sim
        .block_on(guard.extend(TTL))
        .expect("a quorum should still have the key");
    fixture.cluster.network(Network {
        drop_request: 1.0,
        blackhole: 1.0,
        ..Network::default()
    });
    fixture.sim.advance(NODE_TIMEOUT / 10);
    check(fixture.keys() == 2, || {
        format!("expected the key on 2 nodes, found {}", fixture.keys())
    })?;
    fixture.cluster.network(Network::default());
    fixture.sim.advance(TTL / 2);
    check(fixture.keys() == 3, || {
        format!("only {} nodes have the key", fixture.keys())
    })?;
    drop(guard);
    assert!(fixture.sim.block_on(redlock.flush(FLUSH_TIMEOUT)));
    check(fixture.keys() == 0, || {
        "a restored key was left behind".to_owned()
    })
}

/// Checks that releasing a lock while a key is being restored leaves no keys behind.
pub(crate) fn leaves_no_restored_keys(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    fixture.cluster.network(Network {
        connections: 3,
        ..Network::default()
    });
    let (_, redlock) = fixture.client();
    let redlock = redlock
        .renewal(Renewal::off())
        .build()
        .expect("settings should be valid");
    for _ in 0..ROUNDS {
        let guard = fixture.acquire(&redlock);
        fixture.sim.advance(NODE_TIMEOUT);
        fixture.cluster.nodes()[index(fixture.random(), 3)].evict(guard.resource());
        fixture
            .sim
            .block_on(guard.extend(TTL))
            .expect("a quorum should still have the key");
        fixture
            .sim
            .advance(fixture.random().between(Duration::ZERO, NODE_TIMEOUT / 20));
        drop(guard);
        assert!(fixture.sim.block_on(redlock.flush(FLUSH_TIMEOUT)));
        check(fixture.keys() == 0, || {
            "a restored key was left behind".to_owned()
        })?;
    }
    Ok(())
}

/// Checks that after an extension, a quorum keeps the key for the whole new validity period. Nodes
/// that had lost the key don't count, even if it's then restored.
pub(crate) fn excludes_restored_keys_from_quorum(recorder: &Recorder) -> CheckResult {
    let nodes = if recorder.seed().is_multiple_of(2) {
        3
    } else {
        5
    };
    let fixture = HoldingTest::new(recorder, nodes);
    let (client, redlock) = fixture.client();
    let redlock = redlock.build().expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    let resource = guard.resource().clone();
    let token = guard.token().clone();
    let loss = guard.loss_signal();
    let all_nodes = fixture.cluster.nodes().to_vec();
    let result: Arc<Mutex<CheckResult>> = Arc::new(Mutex::new(Ok(())));
    let found = Arc::clone(&result);
    let mut before = fixture.sim.now().saturating_add(loss.remaining());
    fixture.sim.after_each_step(move || {
        let until = client.true_time(client.now().saturating_add(loss.remaining()));
        let expiries = all_nodes
            .iter()
            .filter_map(|node| node.key_expiry(&resource, &token));
        let kept = expiries.filter(|expiry| *expiry >= until).count();
        if loss.is_valid() && until > before && kept <= nodes / 2 {
            let mut found = found.lock().expect("mutex poisoned");
            *found = Err(format!(
                "valid until {until:?}, but only {kept} nodes keep the key"
            ));
        }
        before = before.max(until);
    });
    for _ in 0..ROUNDS {
        let random = fixture.random();
        let first = index(random, nodes);
        let node = |offset: usize| &fixture.cluster.nodes()[(first + offset) % nodes];
        // Leave too few healthy nodes for a quorum.
        for offset in 0..nodes / 2 {
            node(offset).hang();
        }
        node(nodes / 2).evict(guard.resource());
        fixture.sim.advance(random.between(Duration::ZERO, TTL / 2));
        (0..nodes).for_each(|offset| node(offset).resume());
        fixture.sim.advance(TTL / 2);
    }
    let result = result.lock().expect("mutex poisoned");
    result.clone()
}

/// Checks that renewal continues after a manual extension with a shorter or longer TTL.
pub(crate) fn is_renewed_after_each_extension(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let random = fixture.random();
    let (_, redlock) = fixture.client();
    let interval = random.between(TTL / 10, TTL * 9 / 10);
    let redlock = redlock
        .renewal(Renewal::every(interval))
        .build()
        .expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    for round in 0..ROUNDS {
        fixture.sim.advance(random.between(Duration::ZERO, TTL));
        let ttl = random.between(NODE_TIMEOUT * 2, TTL * 2);
        let extended = fixture.sim.block_on(guard.extend(ttl));
        check(extended.is_ok(), || format!("round {round}: {extended:?}"))?;
    }
    fixture.sim.advance(TTL * 5);
    check(guard.is_valid(), || {
        "the lock was lost without a fault".to_owned()
    })
}

/// Checks that an extension derives its node timeout from its own TTL rather than from a concurrent
/// renewal's.
pub(crate) fn can_be_extended_during_renewal(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let client = fixture.sim.client();
    let redlock = Redlock::builder()
        .nodes(fixture.cluster.links())
        .random(Arc::new(SimRandom::new(recorder.seed())))
        .runtime(client.to_runtime());
    let redlock = redlock
        .ttl(SHORT_TTL)
        .build()
        .expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    // Too slow for renewals, which time out after a quarter of the short TTL.
    let fastest = SHORT_TTL * 13 / 100;
    let slowest = SHORT_TTL * 16 / 100;
    let slow = Network {
        min_latency: fastest,
        max_latency: slowest,
        ..Network::default()
    };
    fixture.cluster.network(slow);
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, SHORT_TTL / 3));
    let extended = fixture.sim.block_on(guard.extend(TTL));
    check(extended.is_ok(), || "the extension failed".to_owned())
}

/// Checks that a lease can be detached from its guard and adopted by another client. Only the
/// second client renews the lock, and the first neither releases it nor reports a loss.
pub(crate) fn can_be_transferred_to_another_client(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let ((_, first), (_, second)) = (fixture.client(), fixture.client());
    let first = first.build().expect("settings should be valid");
    let second = second.build().expect("settings should be valid");
    let guard = fixture.acquire(&first);
    let loss = guard.loss_signal();
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, TTL));
    let lease = guard.into_lease();
    fixture.sim.advance(NODE_TIMEOUT);
    let before = fixture.extend_count();
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, TTL / 2));
    check(fixture.extend_count() == before, || {
        "the first client still renews the lock".to_owned()
    })?;
    let plain = Lease::new(lease.resource().clone(), lease.token().clone(), lease.ttl());
    let adopted = fixture
        .sim
        .block_on(second.adopt(&plain))
        .map_err(|error| error.to_string())?;
    fixture.sim.advance(TTL * 5);
    check(adopted.is_valid(), || {
        "the second client does not renew the lock".to_owned()
    })?;
    let reason = fixture.sim.block_on(loss.lost());
    check(reason.is_none(), || {
        format!("the first client reported a loss: {reason:?}")
    })?;
    drop(first);
    fixture.sim.advance(NODE_TIMEOUT);
    check(fixture.keys() == 3, || {
        format!("{} nodes have the key", fixture.keys())
    })
}
