//! A lock ends when it should, and not before.

use std::time::Duration;

use futures::future::{Either, select};
use redlock_core::{Error, LossReason, Renewal};

use super::{CheckResult, HoldingTest, LONG_TTL, NODE_TIMEOUT, PAUSE, TTL, check};
use crate::harness::Recorder;

/// The lock of a leaked guard is renewed until its maximum hold time.
pub(crate) fn ends_at_max_hold_if_forgotten(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (_, redlock) = fixture.client();
    let max_hold = fixture.random().between(TTL, TTL * 10);
    let redlock = redlock.max_hold(max_hold).build().expect("valid");
    let start = fixture.sim.now();
    let guard = fixture.acquire(&redlock);
    let loss = guard.loss_signal();
    std::mem::forget(guard);
    let free = fixture.next_holder().duration_since(start);
    check(free >= max_hold, || {
        format!("free after {free:?}, not {max_hold:?}")
    })?;
    check(free <= max_hold + TTL, || {
        format!("held for {free:?}, not {max_hold:?}")
    })?;
    let reason = loss.reason();
    check(reason == Some(LossReason::MaxHoldExceeded), || {
        format!("the loss was {reason:?}")
    })
}

/// If the holder crashes, the lock becomes free after the TTL plus the grace period, with a
/// tolerance of 5 %.
pub(crate) fn expires_after_a_crash(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 5);
    let random = fixture.random();
    let grace = random.between(Duration::ZERO, TTL);
    let (holder, redlock) = fixture.client();
    let redlock = redlock.grace(grace).build().expect("valid");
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
    let after = next.duration_since(crashed);
    let lifetime = TTL + grace;
    check(after <= lifetime * 21 / 20, || {
        format!("free after {after:?}, not {lifetime:?}")
    })?;
    std::mem::forget(guard);
    Ok(())
}

/// A lock that is released, dropped or lost early still exists for the minimum hold time.
pub(crate) fn is_kept_for_the_minimum_hold_time(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let min_hold = fixture.random().between(PAUSE, TTL * 98 / 100);
    let redlock = redlock.build().expect("valid");
    let start = fixture.sim.now();
    let lock = redlock.lock("r").min_hold(min_hold);
    let guard = fixture
        .sim
        .block_on(lock.try_acquire())
        .expect("there are no faults")
        .expect("it is free");
    fixture
        .sim
        .advance(fixture.random().between(Duration::ZERO, min_hold / 2));
    match recorder.seed() % 3 {
        0 => drop(guard),
        1 => drop(fixture.sim.block_on(guard.release())),
        // The lock is lost, because a majority of the nodes loses the key.
        _ => {
            let resource = guard.resource().clone();
            fixture.cluster.nodes()[..2]
                .iter()
                .for_each(|node| node.evict(&resource));
            let guard = guard;
            drop(fixture.sim.block_on(guard.extend(TTL)));
            drop(fixture.sim.block_on(guard.release()));
            let left = fixture.cluster.nodes()[2].keys().len();
            return check(left == 1, || "the last key was deleted at once".to_owned());
        }
    }
    drop(client);
    let held = fixture.next_holder().duration_since(start);
    check(held >= min_hold, || {
        format!("free after {held:?}, not {min_hold:?}")
    })?;
    check(held <= min_hold + PAUSE * 4, || {
        format!("held for {held:?}, not {min_hold:?}")
    })
}

/// Renewal stops when the guard is released or dropped, even by a panic.
pub(crate) fn is_not_renewed_without_its_guard(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let redlock = redlock.build().expect("valid");
    let guard = fixture.acquire(&redlock);
    // This must not keep the lock alive.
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
                .expect("the simulation runs");
        }
    }
    fixture.sim.advance(NODE_TIMEOUT);
    check(fixture.keys() == 0, || "a key is left".to_owned())?;
    let before = fixture.extends();
    fixture.sim.advance(TTL * 5);
    check(fixture.extends() == before, || {
        "the lock was renewed after its end".to_owned()
    })
}

/// After a system suspend, a process immediately sees that its locks have expired. Tasks waiting
/// for the loss are notified even though their timers have not fired.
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
        .expect("valid");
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
    let reason = fixture.sim.block_on(lost).expect("the simulation runs");
    let after = fixture.sim.now().duration_since(resumed);
    check(reason == Some(LossReason::Expired), || {
        format!("the loss was {reason:?}")
    })?;
    check(after <= Duration::from_secs(1), || {
        format!("reported {after:?} after the suspend")
    })
}

/// If a majority of the nodes has lost the key, the next renewal reports the loss, before the
/// validity ends.
pub(crate) fn reports_a_lost_quorum(recorder: &Recorder) -> CheckResult {
    let fixture = HoldingTest::new(recorder, 3);
    let (client, redlock) = fixture.client();
    let redlock = redlock.build().expect("valid");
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
        fixture.sim.advance(PAUSE);
    }
    // A lock that misses its loss is renewed forever, so the wait needs a limit.
    let limit = fixture.sim.sleep(TTL * 2);
    let Either::Left((reason, _)) = fixture.sim.block_on(select(Box::pin(lost), limit)) else {
        return Err("the loss was not reported".to_owned());
    };
    let reason = reason.expect("the simulation runs");
    let after = fixture.sim.now().duration_since(evicted);
    check(reason == Some(LossReason::QuorumLost), || {
        format!("the loss was {reason:?}")
    })?;
    check(after <= TTL / 3 + NODE_TIMEOUT, || {
        format!("reported after {after:?}")
    })?;
    let extended = fixture.sim.block_on({
        let guard = guard;
        async move { guard.extend(TTL).await }
    });
    let without_requests = matches!(extended, Err(Error::Lost { report: None, .. }));
    check(without_requests, || {
        format!("the extension of a lost lock returned {extended:?}")
    })
}
