//! Randomized client, network and fault settings.

use std::time::Duration;

use redlock_core::{Drift, Redlock, RedlockBuilder, Renewal, Retry, Ttl};
use redlock_testkit::{Network, SimClient, SimRandom};

use super::{index, up_to};

/// A run's settings, drawn from its seed.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    /// The number of tasks per client, all sharing one `Redlock`.
    pub(crate) tasks: usize,
    pub(crate) resources: usize,
    pub(crate) ttl: Duration,
    pub(crate) node_timeout: Duration,
    pub(crate) retry: Retry,
    pub(crate) renewal: Renewal,
    pub(crate) grace: Duration,
    pub(crate) max_hold: Duration,
    pub(crate) min_hold: Duration,
    /// The probability that a lock has a task awaiting `lost()`.
    pub(crate) loss_listeners: f64,
    pub(crate) network: Network,
    /// The maximum rate at which client and node clocks drift from true time.
    pub(crate) clock_error: f64,
    /// The number of faults to inject, excluding network faults.
    pub(crate) faults: u64,
    /// Whether nodes can crash.
    pub(crate) crashes: bool,
    /// How long to keep injecting faults.
    pub(crate) horizon: Duration,
    /// Whether clients convert guards into leases.
    pub(crate) leases: bool,
    pub(crate) step_time: Duration,
    pub(crate) stalls: f64,
    pub(crate) broken: Option<BrokenAssumption>,
    /// Whether to check locks against the nodes' keys as well as against each other.
    pub(crate) checks_nodes: bool,
}

/// A fault that deliberately breaks a safety assumption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BrokenAssumption {
    /// Every node's clock jumps forward by the TTL.
    ClockJump,
    /// Nodes lose their data.
    DataLoss,
    /// Node clocks run fast enough to exceed the drift allowance.
    ExcessiveDrift,
    /// Nodes reply "not held" to a release but keep the key.
    IgnoredRelease,
}

impl Settings {
    /// Returns a client builder with these settings. The caller adds the nodes.
    pub(crate) fn redlock(&self, client: &SimClient) -> RedlockBuilder {
        Redlock::builder()
            .ttl(self.ttl)
            .node_timeout(self.node_timeout)
            .retry(self.retry)
            .renewal(self.renewal)
            .grace(self.grace)
            .max_hold(self.max_hold)
            .runtime(client.to_runtime())
    }

    /// Draws settings with any mix of faults that the lock is designed to tolerate.
    pub(crate) fn valid(random: &SimRandom) -> Self {
        let ttl = one_of(random, &[60, 300, 2_000, 20_000]);
        let ttl = random.between(ttl / 2, ttl);
        let validity = Drift::default().validity(Ttl::new(ttl).expect("TTL should be valid"));
        let node_timeout = match random.below(3) {
            0 => Duration::from_millis(100).min(ttl / 4),
            1 => random.between(MS, validity / 4),
            // Go up to the maximum node timeout that the builder accepts.
            _ => validity - random.between(Duration::from_nanos(1), validity / 2),
        };
        Self {
            nodes: 1 + index(random, 5),
            clients: 2 + index(random, 3),
            tasks: if random.chance(0.8) { 1 } else { 2 },
            resources: 1 + index(random, 2),
            ttl,
            node_timeout,
            retry: retry(random, ttl),
            renewal: renewal(random, ttl, validity - node_timeout),
            grace: zero_or_up_to(random, ttl),
            max_hold: if random.chance(0.5) {
                DAY
            } else {
                random.between(ttl, ttl * 4)
            },
            min_hold: zero_or_up_to(random, ttl),
            loss_listeners: 0.5,
            network: network(random, node_timeout, ttl),
            clock_error: if random.chance(0.5) { 0.0 } else { CLOCK_ERROR },
            faults: random.below(5),
            crashes: random.chance(0.5),
            horizon: ttl * 3,
            leases: random.chance(0.3),
            step_time: one_of(random, &[0, 0, 1]) / 20,
            stalls: if random.chance(0.8) { 0.0 } else { 0.02 },
            broken: None,
            checks_nodes: true,
        }
    }

    /// Draws valid settings with extra faults, a loss listener on every lock, and no client stalls
    /// after clock reads.
    pub(crate) fn with_loss_listeners(random: &SimRandom) -> Self {
        let settings = Self {
            loss_listeners: 1.0,
            stalls: 0.0,
            ..Self::valid(random)
        };
        Self {
            faults: 2 + random.below(5),
            ..settings
        }
    }

    /// Draws valid settings in which a premature release would often overtake its acquire, and
    /// nothing else can leave a key behind.
    pub(crate) fn with_multiple_connections(random: &SimRandom) -> Self {
        let settings = Self::valid(random);
        let max_spike = settings.ttl / 4;
        let network = Network {
            connections: 3,
            spikes: 0.3,
            max_spike,
            ..Network::default()
        };
        Self {
            nodes: 5,
            network,
            leases: false,
            crashes: false,
            ..settings
        }
    }

    /// Draws settings in which nodes lose their data, so that a lock can lose its quorum.
    pub(crate) fn with_data_loss(random: &SimRandom) -> Self {
        Self::broken(random, BrokenAssumption::DataLoss).without_node_checks()
    }

    pub(crate) fn broken(random: &SimRandom, broken: BrokenAssumption) -> Self {
        Self {
            broken: Some(broken),
            resources: 1,
            ..Self::valid(random)
        }
    }

    pub(crate) fn without_node_checks(self) -> Self {
        Self {
            checks_nodes: false,
            ..self
        }
    }

    /// Returns whether cleanup is guaranteed to remove every key. A key can linger until its TTL
    /// expires if:
    ///
    /// * a request reaches its node after its call has returned, or after cleanup has given up;
    /// * releases fail, and the TTL is too short for another attempt;
    /// * a guard was turned into a lease, which does not track pending requests or failed
    ///   extensions.
    pub(crate) fn cleanup_is_complete(&self) -> bool {
        self.cleanup_is_complete_with(self.ttl)
    }

    /// Returns whether cleanup is guaranteed to remove every key for a lock with the given TTL.
    pub(crate) fn cleanup_is_complete_with(&self, ttl: Duration) -> bool {
        let network = &self.network;
        let outcomes_are_known = network.close_early == 0.0 && network.duplicate == 0.0;
        let in_time = network.max_spike.max(network.max_latency) <= ttl / 4;
        let fails = self.crashes || network.drop_request > 0.0 || network.drop_reply > 0.0;
        let releases_succeed = !fails || ttl >= MIN_TTL_FOR_RELEASE_RETRIES;
        outcomes_are_known && in_time && releases_succeed && !self.leases
    }

    /// Returns the longest a client can stall after reading its clock.
    pub(crate) fn max_stall(&self) -> Duration {
        if self.stalls > 0.0 {
            self.ttl / 4
        } else {
            Duration::ZERO
        }
    }

    /// Returns whether every call eventually completes, if only with an error.
    pub(crate) fn calls_return(&self) -> bool {
        self.network.blackhole == 0.0
    }
}

fn retry(random: &SimRandom, ttl: Duration) -> Retry {
    let retry = if random.chance(0.5) {
        Retry::fixed(random.between(MS, ttl / 4))
    } else {
        Retry::exponential(ttl / 50, ttl / 2).expect("backoff range should be valid")
    };
    let attempts = u32::try_from(1 + random.below(6)).unwrap_or(1);
    retry
        .attempts(attempts)
        .expect("attempts should be nonzero")
}

/// Draws a renewal policy that leaves nodes enough time to respond.
fn renewal(random: &SimRandom, ttl: Duration, spare: Duration) -> Renewal {
    let min = (ttl / 20).min(spare / 2);
    match random.below(3) {
        0 => Renewal::off(),
        1 if spare > MS => Renewal::every(random.between(min, spare - NANOSECOND)),
        _ => Renewal::default(),
    }
}

fn zero_or_up_to(random: &SimRandom, max: Duration) -> Duration {
    if random.chance(0.6) {
        Duration::ZERO
    } else {
        random.between(Duration::ZERO, max)
    }
}

fn network(random: &SimRandom, node_timeout: Duration, ttl: Duration) -> Network {
    let zero_or_often = |random: &SimRandom| if random.chance(0.5) { 0.0 } else { 0.15 };
    // A round trip can take a little longer than the node timeout.
    let max = random.between(Duration::from_micros(20), node_timeout * 6 / 10);
    let reliable = Network {
        min_latency: max / up_to(random, 10),
        max_latency: max,
        connections: 1 + index(random, 3),
        ..Network::default()
    };
    match random.below(4) {
        0 => reliable,
        1 => Network {
            drop_request: zero_or_often(random),
            drop_reply: zero_or_often(random),
            ..reliable
        },
        2 => Network {
            drop_request: zero_or_often(random),
            drop_reply: zero_or_often(random),
            blackhole: 0.3,
            spikes: zero_or_often(random),
            max_spike: max.max(ttl / 4),
            ..reliable
        },
        _ => Network {
            drop_request: zero_or_often(random),
            drop_reply: zero_or_often(random),
            spikes: zero_or_often(random),
            max_spike: max.max(ttl * 2),
            close_early: zero_or_often(random),
            duplicate: zero_or_often(random),
            ..reliable
        },
    }
}

fn one_of(random: &SimRandom, millis: &[u32]) -> Duration {
    MS * millis[index(random, millis.len())]
}

const MS: Duration = Duration::from_millis(1);
const NANOSECOND: Duration = Duration::from_nanos(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Several times the maximum delay between release retries.
const MIN_TTL_FOR_RELEASE_RETRIES: Duration = Duration::from_millis(2_500);

/// Half the default drift factor, because client and node clock errors add up.
pub(crate) const CLOCK_ERROR: f64 = 0.005;
