//! The part of the workload that uses a guard: extending, releasing, dropping and detaching it.

use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    time::Duration,
};

use futures::FutureExt;
use redlock_core::{Guard, Lease, LossReason, LossSignal, ReleaseOutcome, Renewal};

use super::{assertions::CancelPoint, tracked_hold::HoldEnd, workload::ClientWorkload};
use crate::harness::Kind;

impl ClientWorkload {
    pub(crate) async fn hold(&self, guard: Guard) {
        let hold = self.track(&guard, self.settings.min_hold);
        if self.random().chance(self.settings.loss_listeners) {
            self.listen_for_loss(hold, guard.loss_signal());
        }
        let ttl = self.settings.ttl;
        let renewed = self.settings.renewal != Renewal::off();
        for _ in 0..self.random().below(if renewed { 2 } else { 4 }) {
            self.client
                .sleep(self.random().between(Duration::ZERO, ttl * 6 / 10))
                .await;
            self.extend(&guard).await;
        }
        let overrun = if self.random().chance(0.2) {
            ttl
        } else {
            Duration::ZERO
        };
        let duration = self.random().between(Duration::ZERO, ttl / 2) + overrun;
        let duration = if renewed { duration * 2 } else { duration };
        let before = self.valid_until(&guard);
        let spare_nodes = guard.spare_nodes();
        self.client.sleep(duration).await;
        if renewed && self.valid_until(&guard) > before {
            self.saw("renewed");
        }
        if guard.spare_nodes() > spare_nodes {
            self.saw("one more node");
        }
        self.end(hold, guard).await;
        self.invariants.ended(hold);
    }

    /// Spawns a task that awaits `lost()` and records the result.
    fn listen_for_loss(&self, hold: u64, signal: LossSignal) {
        self.invariants.loss_listener_added(hold);
        let workload = self.clone();
        let listener = async move {
            let reason = signal.lost().await;
            if workload.invariants.loss_reported(hold, reason) {
                workload.saw("loss reported late after a pause");
            }
            workload.saw(match reason {
                None => "no loss reported",
                Some(LossReason::Expired) if workload.settings.renewal == Renewal::off() => {
                    "loss reported: expired"
                }
                Some(LossReason::Expired) => "loss reported: expired while renewing",
                Some(LossReason::MaxHoldExceeded) => "loss reported: held too long",
                Some(_) => "loss reported: quorum",
            });
        };
        self.client
            .spawn(listener)
            .expect("simulation should be running");
    }

    async fn extend(&self, guard: &Guard) {
        let ttl = self
            .random()
            .between(self.settings.ttl / 2, self.settings.ttl * 2);
        // A shorter TTL might be rejected as too short for the node timeout.
        let ttl = ttl.max(self.settings.ttl);
        let before = self.valid_until(guard);
        let timeout = self.settings.node_timeout;
        let cancel = self.cancel_point();
        let held = self.sim.without_stalls(|| guard.is_valid());
        let result = self
            .call_within("extend", cancel, timeout, guard.extend(ttl))
            .await;
        if self.valid_until(guard) < before {
            let number = self.number;
            self.recorder.fail(
                Kind::WrongValidity,
                format!("client {number}'s extension shortened its lock"),
            );
        }
        match result {
            None => self.saw("extend cancelled"),
            Some(Ok(())) => self.saw("extended"),
            Some(Err(error)) => {
                self.saw("not extended");
                if !held {
                    self.assert_no_requests(&error);
                }
                self.assert_loss_if_certain(&error);
                self.saw_error(&error);
            }
        }
        self.invariants.check();
    }

    /// Releases, drops or detaches the lock.
    async fn end(&self, hold: u64, guard: Guard) {
        let timeout = self.settings.node_timeout;
        let cancel = self.cancel_point();
        let choice = self.random().below(8);
        let detaches = self.settings.leases && matches!(choice, 1..=4);
        self.invariants.ending(
            hold,
            if detaches {
                HoldEnd::Detached
            } else {
                HoldEnd::Released
            },
        );
        match choice {
            0 => {
                let panics = AssertUnwindSafe(async move {
                    let _guard = guard;
                    resume_unwind(Box::new("expected"))
                });
                let task = async move { drop::<Result<(), _>>(panics.catch_unwind().await) };
                self.client
                    .run(task)
                    .await
                    .expect("simulation should be running");
                self.saw("panicked");
            }
            1 | 2 if detaches => {
                let lease = guard.into_lease();
                self.recorder.waive_validity(lease.token());
                let release = self.redlock.release(&lease);
                drop(
                    self.call_within("release lease", cancel, timeout, release)
                        .await,
                );
                self.saw("lease released");
            }
            3 | 4 if detaches => self.adopt(guard.into_lease()).await,
            1 | 5 => {
                drop(guard);
                self.saw("dropped");
            }
            _ => match self
                .call_within("release", cancel, timeout, self.recorder.release(guard))
                .await
            {
                Some(release) if release.is_released() => self.saw("released"),
                Some(release) if release.outcome() == ReleaseOutcome::Deferred => self.saw("kept"),
                Some(_) => self.saw("released too late"),
                None => self.saw("release cancelled"),
            },
        }
    }

    /// Adopts the lease, as another part of the same process would.
    async fn adopt(&self, lease: Lease) {
        let timeout = self.settings.node_timeout;
        let adopt = self.redlock.adopt(&lease);
        match self
            .call_within("adopt", CancelPoint::Never, timeout * 2, adopt)
            .await
        {
            Some(Ok(guard)) => {
                self.saw("adopted");
                self.assert_valid(&guard);
                let expired =
                    self.sim.without_stalls(|| Some(self.client.now())) >= lease.valid_until();
                if self.settings.stalls == 0.0 && expired {
                    let number = self.number;
                    self.recorder.fail(
                        Kind::WrongValidity,
                        format!("client {number} adopted an expired lease"),
                    );
                }
                self.hold_and_release(guard).await;
            }
            Some(Err(_)) | None => {
                self.saw("not adopted");
                self.recorder.waive_validity(lease.token());
                self.redlock.release(&lease).await;
            }
        }
    }
}
