use std::time::Duration;

use crate::proto::{Fence, Fingerprint, ResourceSet, Responses, Token};

/// An attempt to acquire a lock has ended: [`Observer::attempted`](super::Observer::attempted).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AttemptFinished<'a> {
    /// The resources of the lock.
    pub resources: &'a ResourceSet,
    /// The hash of the attempt's token. Each attempt has its own.
    pub token: Fingerprint,
    /// The number of the attempt within its call, counted from 1.
    pub number: u32,
    /// Why it has failed; `None` if a majority has granted the lock.
    pub failure: Option<AcquireFailure>,
    /// The hash of the holder's token. `None` if no client has a majority, or its token is unknown.
    pub holder: Option<Fingerprint>,
    /// How much longer other clients keep the lock without a renewal, if that is known.
    pub remaining: Option<Duration>,
    /// The responses received from the nodes so far.
    pub responses: &'a Responses,
    /// The time since the first request was sent.
    pub took: Duration,
}

/// A call has to wait: [`Observer::waiting`](super::Observer::waiting).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WaitStarted<'a> {
    /// The resources of the lock.
    pub resources: &'a ResourceSet,
}

/// A call has been waiting for a long time: [`Observer::waiting_long`](super::Observer::waiting_long).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LongWait<'a> {
    /// The resources of the lock.
    pub resources: &'a ResourceSet,
    /// The time since the wait began.
    pub time: Duration,
    /// The holder's token, with its [label](Token::owner). With several resources, the holder of the first one. `None`
    /// if no client has a majority, or too few nodes answered.
    pub holder: Option<&'a Token>,
}

/// A call has stopped waiting: [`Observer::waited`](super::Observer::waited).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WaitFinished<'a> {
    /// The resources of the lock.
    pub resources: &'a ResourceSet,
    /// The time since [`waiting`](super::Observer::waiting).
    pub time: Duration,
}

/// A lock was acquired, or a lease was adopted: [`Observer::acquired`](super::Observer::acquired),
/// [`Observer::adopted`](super::Observer::adopted).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Acquired<'a> {
    /// The locked resources.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// The number of attempts that the call has made; 0 if the lock was adopted.
    pub attempts: u32,
    /// The time since the call began; zero if the lock was adopted.
    pub waited: Duration,
    /// How long the lock is held without a renewal.
    pub validity: Duration,
    /// The fencing token, if the lock has one.
    pub fence: Option<Fence>,
}

/// A call has ended without a lock: [`Observer::gave_up`](super::Observer::gave_up).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AcquireFailed<'a> {
    /// The resources of the lock.
    pub resources: &'a ResourceSet,
    /// Why the last attempt failed.
    pub reason: AcquireFailure,
    /// The number of attempts made. Zero if the call spent all its time queued behind other local
    /// tasks.
    pub attempts: u32,
    /// The time since the call began.
    pub waited: Duration,
}

/// Why an attempt has failed, or a call has ended without a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AcquireFailure {
    /// Another client held the lock, or tried to acquire it at the same time.
    Contended,
    /// Too few nodes answered.
    Unavailable,
    /// A majority granted the lock, but so late that no validity was left.
    TooSlow,
    /// The owner of a reentrant lock has lost it.
    Lost,
    /// The fencing token was not larger than an earlier one.
    FenceRegression,
    /// There was no runtime or no random number, or two nodes are the same server.
    Unusable,
    /// The future was dropped.
    Cancelled,
}

impl AcquireFailure {
    /// The name of the variant in snake case, for logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Contended => "contended",
            Self::Unavailable => "unavailable",
            Self::TooSlow => "too_slow",
            Self::Lost => "lost",
            Self::FenceRegression => "fence_regression",
            Self::Unusable => "unusable",
            Self::Cancelled => "cancelled",
        }
    }
}
