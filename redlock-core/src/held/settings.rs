use std::time::Duration;

use crate::{
    acquire::AcquireTrace,
    fanout::RedlockInner,
    rules::{Drift, Renewal, RenewalSchedule, Retry, Timing},
    types::{ConfigError, Owner, ResourceSet, Token, Ttl},
};

/// The settings of a `Redlock`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    /// The defaults of each lock.
    pub(crate) lock: LockSettings,
    pub(crate) retry: Retry,
    /// How long to wait for a lock; `None` for no limit.
    pub(crate) timeout: Option<Duration>,
    pub(crate) drift: Drift,
    pub(crate) grace: Duration,
    pub(crate) node_timeout: Option<Duration>,
}

/// The settings that each lock can change.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct LockSettings {
    pub(crate) ttl: Duration,
    pub(crate) renewal: Renewal,
    /// `None` for no limit.
    pub(crate) max_hold: Option<Duration>,
    pub(crate) hold_at_least: Duration,
    pub(crate) fencing: bool,
    /// Whether a waiter takes a ticket.
    pub(crate) queues: bool,
}

/// The validated parameters for acquiring a lock.
#[derive(Clone)]
pub(crate) struct LockSpec {
    pub(crate) resources: ResourceSet,
    pub(crate) settings: ValidSettings,
    /// The caller's token, for a single attempt. If `None`, each attempt gets a random one.
    pub(crate) token: Option<Token>,
    /// The label of random tokens.
    pub(crate) owner: Option<Owner>,
    pub(crate) trace: AcquireTrace,
}

/// Lock settings that have passed validation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ValidSettings {
    pub(crate) ttl: Ttl,
    pub(crate) timing: Timing,
    /// `None` if the lock is not renewed.
    pub(crate) renewal: Option<RenewalSchedule>,
    /// How long before expiry a loss is reported.
    pub(crate) report_early: Duration,
    pub(crate) hold_at_least: Duration,
    pub(crate) fencing: bool,
    pub(crate) queues: bool,
}

impl RedlockInner {
    /// Checks the settings of one lock, before anything is sent.
    pub(crate) fn spec(
        &self,
        resources: ResourceSet,
        lock: LockSettings,
    ) -> Result<LockSpec, ConfigError> {
        let is_default = lock == self.settings.lock;
        let settings = if is_default {
            self.defaults
        } else {
            self.settings.check(lock)?
        };
        let trace = AcquireTrace::default();
        Ok(LockSpec {
            resources,
            settings,
            token: None,
            owner: None,
            trace,
        })
    }
}

impl Settings {
    pub(crate) fn check(&self, lock: LockSettings) -> Result<ValidSettings, ConfigError> {
        let ttl = Ttl::new(lock.ttl)?;
        let Self { drift, grace, .. } = *self;
        // Ignore the measured round-trip time here, so that validation always gives the same
        // result.
        let node_timeout = self
            .node_timeout
            .unwrap_or(SHORTEST_NODE_TIMEOUT.min(ttl.get() / 4));
        let max_hold = lock.max_hold.unwrap_or(Duration::MAX);
        let LockSettings {
            ttl: time,
            hold_at_least,
            fencing,
            queues,
            ..
        } = lock;
        let (key_life, most) = (time.saturating_add(grace), Ttl::MAX.get());
        let problem = if node_timeout.is_zero() {
            "the node timeout is zero, no node could answer in time".to_owned()
        } else if drift.validity(ttl) <= node_timeout {
            let drift = drift.allowance(ttl);
            format!(
                "the ttl {time:?} minus the drift allowance {drift:?} is not above the node timeout \
                 {node_timeout:?}: use a longer ttl or a shorter node timeout"
            )
        } else if key_life > most {
            format!("the ttl {time:?} plus the grace {grace:?} is above the maximum of {most:?}")
        } else if max_hold < time {
            format!("the maximum hold time {max_hold:?} is below the ttl {time:?}")
        } else if hold_at_least > time {
            format!("the minimum hold time {hold_at_least:?} is above the ttl {time:?}")
        } else {
            let timing = Timing::new(drift).grace(grace).max_hold(max_hold);
            let report_early = report_early(timing.validity(ttl));
            // A renewal that takes the longest node timeout must end before the loss is reported.
            let slowest = self
                .node_timeout
                .unwrap_or(LONGEST_NODE_TIMEOUT.min(ttl.get() / 4));
            let latest = timing.validity(ttl).saturating_sub(report_early + slowest);
            let renewal = lock.renewal.schedule(ttl, timing, node_timeout)?;
            let renewal = renewal.map(|schedule| schedule.at_most(latest));
            return Ok(ValidSettings {
                ttl,
                timing,
                renewal,
                report_early,
                hold_at_least,
                fencing,
                queues,
            });
        };
        Err(ConfigError::new(problem))
    }
}

impl Default for LockSettings {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(10),
            renewal: Renewal::default(),
            max_hold: None,
            hold_at_least: Duration::ZERO,
            fencing: false,
            queues: true,
        }
    }
}

/// How long before the end of validity a loss is reported. Timers have a resolution of a
/// millisecond, and on a busy machine the woken task runs later.
fn report_early(validity: Duration) -> Duration {
    const MIN: Duration = Duration::from_millis(2);
    const MAX: Duration = Duration::from_millis(100);
    (validity / 64).clamp(MIN, MAX).min(validity / 16)
}

/// The upper bound of the measured node timeout.
pub(crate) const LONGEST_NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The lower bound of the measured node timeout. Even a fast node can take this long on a busy
/// machine.
pub(crate) const SHORTEST_NODE_TIMEOUT: Duration = Duration::from_millis(100);
