//! Verifies in the simulator that a lock expires or is released on time, and never early.

use std::time::Duration;

use futures::future::{Either, select};
use redlock_core::{Error, LossReason, Renewal};

use super::{CheckResult, HoldingTest, LONG_TTL, NODE_TIMEOUT, RETRY_DELAY, TTL, check};
use crate::harness::Recorder;

/// Checks that a leaked guard's lock is renewed until its maximum hold time and no longer.
pub(crate) fn expires_at_max_hold_if_leaked(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (_, redlock) = fixture.client();
    let max_hold = fixture.random().between(TTL, TTL * 10);
    let redlock = redlock
        .max_hold(max_hold)
        .build()
        .expect("settings should be valid");
    let start = fixture.sim.now();
    let guard = fixture.acquire(&redlock);
    let loss = guard.loss_signal();
    std::mem::forget(guard);
    let free = fixture.next_holder().duration_since(start);
    check(free >= max_hold, || {
        format!("free after {free:?}, expected {max_hold:?}")
    })?;
    check(free <= max_hold + TTL, || {
        format!("held for {free:?}, expected {max_hold:?}")
    })?;
    let reason = loss.reason();
    check(reason == Some(LossReason::MaxHoldExceeded), || {
        format!("unexpected loss reason: {reason:?}")
    })
}

/// Checks that a crashed holder's lock becomes free after the TTL plus the grace period, within 5%.
pub(crate) fn expires_after_a_crash(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 5);
    let random = fixture.random();
    let grace = random.between(Duration::ZERO, TTL);
    let (holder, redlock) = fixture.client();
    let redlock = redlock
        .grace(grace)
        .build()
        .expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    let loss = guard.loss_signal();
    fixture.sim.advance(random.between(Duration::ZERO, TTL * 3));
    let crashed = fixture.sim.now();
    let until = crashed.saturating_add(loss.remaining());
    check(loss.is_valid(), || {
        "the lock was lost before the crash".to_owned()
    })?;
    holder.freeze(Duration::from_secs(365 * 24 * 3600));
    let next = fixture.next_holder();
    let earliest = until.saturating_add(grace);
    check(next >= earliest, || {
        format!("free {:?} too early", earliest.duration_since(next))
    })?;
    let elapsed = next.duration_since(crashed);
    let lifetime = TTL + grace;
    check(elapsed <= lifetime * 21 / 20, || {
        format!("free after {elapsed:?}, expected {lifetime:?}")
    })?;
    std::mem::forget(guard);
    Ok(())
}

/// Checks that keys remain for the minimum hold time if the lock is released, dropped or lost
/// early.
pub(crate) fn is_kept_for_the_minimum_hold_time(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let min_hold = fixture.random().between(RETRY_DELAY, TTL * 98 / 100);
    let redlock = redlock.build().expect("settings should be valid");
    let start = fixture.sim.now();
    let lock = redlock.lock("r").min_hold(min_hold);
    let guard = fixture
        .sim
        .block_on(lock.try_acquire())
        .expect("acquire should succeed without faults")
        .expect("lock should be free");
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, min_hold / 2));
    match recorder.seed() % 3 {
        0 => drop(guard),
        1 => drop(fixture.sim.block_on(guard.release())),
        // Lose the lock by evicting its key from a majority of nodes.
        _ => {
            let resource = guard.resource().clone();
            fixture.cluster.nodes()[..2]
                .iter()
                .for_each(|node| node.evict(&resource));
            let guard = guard;
            drop(fixture.sim.block_on(guard.extend(TTL)));
            drop(fixture.sim.block_on(guard.release()));
            let remaining_keys = fixture.cluster.nodes()[2].keys().len();
            return check(remaining_keys == 1, || {
                "the last key was deleted before `min_hold`".to_owned()
            });
        }
    }
    drop(client);
    let held = fixture.next_holder().duration_since(start);
    check(held >= min_hold, || {
        format!("free after {held:?}, expected {min_hold:?}")
    })?;
    check(held <= min_hold + RETRY_DELAY * 4, || {
        format!("held for {held:?}, expected {min_hold:?}")
    })
}

/// Checks that renewal stops when the guard is released or dropped, including during a panic.
pub(crate) fn is_not_renewed_without_its_guard(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let redlock = redlock.build().expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    // An outstanding loss signal must not keep the lock alive.
    let _loss = guard.loss_signal();
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, TTL * 2));
    match recorder.seed() % 3 {
        0 => drop(guard),
        1 => drop(fixture.sim.block_on(guard.release())),
        _ => {
            let panics = async move {
                let _guard = guard;
                std::panic::resume_unwind(Box::new("expected"))
            };
            let panics = futures::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(panics));
            let task = async move { drop::<Result<(), _>>(panics.await) };
            fixture
                .sim
                .block_on(client.run(task))
                .expect("simulation should be running");
        }
    }
    fixture.sim.advance(NODE_TIMEOUT);
    check(fixture.keys() == 0, || "a key was left behind".to_owned())?;
    let before = fixture.extend_count();
    fixture.sim.advance(TTL * 5);
    check(fixture.extend_count() == before, || {
        "the lock was renewed after release".to_owned()
    })
}

/// Checks that a process sees that its lock has expired immediately after a system suspend. Tasks
/// awaiting `lost()` are notified even though their timers haven't fired.
pub(crate) fn expires_during_a_suspend(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let renewal = if recorder.seed().is_multiple_of(2) {
        Renewal::off()
    } else {
        Renewal::default()
    };
    let redlock = redlock
        .ttl(LONG_TTL)
        .renewal(renewal)
        .build()
        .expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    let loss = guard.loss_signal();
    let lost = client.run(async move { loss.lost().await });
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, LONG_TTL / 2));
    client.step_clock_forward(LONG_TTL + fixture.random().between(Duration::ZERO, LONG_TTL));
    check(!guard.is_valid(), || {
        "the guard is valid after the suspend".to_owned()
    })?;
    let resumed = fixture.sim.now();
    let reason = fixture
        .sim
        .block_on(lost)
        .expect("simulation should be running");
    let elapsed = fixture.sim.now().duration_since(resumed);
    check(reason == Some(LossReason::Expired), || {
        format!("unexpected loss reason: {reason:?}")
    })?;
    check(elapsed <= Duration::from_secs(1), || {
        format!("reported {elapsed:?} after the suspend")
    })
}

/// Checks that when a majority of nodes loses the key, the next renewal reports the loss without
/// waiting for the lock to expire.
pub(crate) fn reports_quorum_loss(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let redlock = redlock.build().expect("settings should be valid");
    let guard = fixture.acquire(&redlock);
    let loss = guard.loss_signal();
    let lost = client.run(async move { loss.lost().await });
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, TTL * 2));
    let evicted = fixture.sim.now();
    // Delete the keys twice, because a renewal in progress can restore them.
    for _ in 0..2 {
        fixture.cluster.nodes()[1..]
            .iter()
            .for_each(|node| node.evict(guard.resource()));
        fixture.sim.advance(RETRY_DELAY);
    }
    // If the loss goes undetected, the lock is renewed forever, so wait with a timeout.
    let timeout = fixture.sim.sleep(TTL * 2);
    let Either::Left((reason, _)) = fixture.sim.block_on(select(Box::pin(lost), timeout)) else {
        return Err("the loss was not reported".to_owned());
    };
    let reason = reason.expect("simulation should be running");
    let elapsed = fixture.sim.now().duration_since(evicted);
    check(reason == Some(LossReason::QuorumLost), || {
        format!("unexpected loss reason: {reason:?}")
    })?;
    check(elapsed <= TTL / 3 + NODE_TIMEOUT, || {
        format!("reported after {elapsed:?}")
    })?;
    let extended = fixture.sim.block_on({
        let guard = guard;
        async move { guard.extend(TTL).await }
    });
    let without_requests = matches!(extended, Err(Error::Lost { report: None, .. }));
    check(without_requests, || {
        format!("extending a lost lock returned {extended:?}")
    })
}
