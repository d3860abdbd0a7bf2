use std::time::Duration;

use super::{
    fence::Fence,
    resource::{Resource, ResourceSet},
    time::{Moment, Ttl},
    token::Token,
};

/// A plain-data representation of a lock, containing everything another process needs to adopt or
/// release it.
///
/// To hand off a lock, take the lease from its guard, send it to the other process, and call
/// `Redlock::adopt` there. Leases are serializable with the `serde` feature. The serialized form
/// omits the expiry time, because clocks on different machines aren't comparable. Instead, `adopt`
/// asks the nodes whether the lock is still held.
///
/// **A lease is a snapshot and can't tell you whether the lock is still held.** Use the guard or
/// its [`LossSignal`](crate::LossSignal) for that. A lease taken after the lock was lost can't be
/// adopted or extended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(
    feature = "serde",
    serde(try_from = "serialized::LeaseData", into = "serialized::LeaseData")
)]
pub struct Lease {
    resources: ResourceSet,
    token: Token,
    ttl: Ttl,
    validity: Duration,
    valid_until: Option<Moment>,
    fence: Option<Fence>,
    lost: Option<LossReason>,
}

impl Lease {
    /// Creates a lease without a guard, for example for a lock acquired by another client library.
    #[must_use]
    pub fn new(resources: impl Into<ResourceSet>, token: Token, ttl: Ttl) -> Self {
        Self {
            resources: resources.into(),
            token,
            ttl,
            validity: Duration::ZERO,
            valid_until: None,
            fence: None,
            lost: None,
        }
    }

    /// Sets the remaining validity and the expiry time.
    #[must_use]
    pub(crate) const fn with_validity(mut self, validity: Duration, valid_until: Moment) -> Self {
        self.validity = validity;
        self.valid_until = Some(valid_until);
        self
    }

    /// Marks the lease as lost.
    #[must_use]
    pub(crate) const fn into_lost(mut self, reason: LossReason) -> Self {
        self.validity = Duration::ZERO;
        self.lost = Some(reason);
        self
    }

    /// Sets the lease's fencing token.
    #[must_use]
    pub const fn fenced(mut self, fence: Fence) -> Self {
        self.fence = Some(fence);
        self
    }

    /// Returns the fencing token, if the lock was acquired [with one](crate::Lock::fenced).
    pub const fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Returns the locked resource, or the first in name order if there are
    /// [multiple resources](Self::resources).
    pub const fn resource(&self) -> &Resource {
        self.resources.first()
    }

    /// Returns all of the locked resources.
    pub const fn resources(&self) -> &ResourceSet {
        &self.resources
    }

    /// Returns the token that proves ownership. Any client that knows it can release the lock.
    pub const fn token(&self) -> &Token {
        &self.token
    }

    /// Returns the TTL the lock was last acquired or extended with.
    pub const fn ttl(&self) -> Ttl {
        self.ttl
    }

    /// Returns how much validity the lock had left when the lease was taken from its guard.
    ///
    /// This value does not count down. It is zero if the lease didn't come from a guard.
    pub const fn validity(&self) -> Duration {
        self.validity
    }

    /// Returns when the lock will expire unless extended, according to this process's clock.
    /// Returns `None` if the lease came from another process.
    pub const fn valid_until(&self) -> Option<Moment> {
        self.valid_until
    }

    /// Returns why the lock was lost, if that happened before the lease was taken from its guard.
    ///
    /// A lost lock's keys are deleted by the end of the
    /// [grace period](crate::RedlockBuilder::grace), so no process may keep using the lock, even if
    /// the keys are still on the nodes.
    #[doc(hidden)]
    pub const fn loss_reason(&self) -> Option<LossReason> {
        self.lost
    }
}

impl AsRef<Self> for Lease {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// The reason a lock is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum LossReason {
    /// The lock expired before it was extended, for example because the process was paused or
    /// couldn't reach a quorum.
    #[display("it expired before it was extended")]
    Expired,
    /// So many nodes have lost the key that the rest can't form a majority. This can happen when
    /// servers restart without persistence or the lock is force-released.
    #[display("its key no longer exists on a quorum of nodes")]
    QuorumLost,
    /// The lock reached its [maximum hold time](crate::Lock::max_hold).
    #[display("it reached its maximum hold time")]
    MaxHoldExceeded,
    /// The leader did not report [progress](crate::Election::progress_timeout) in time.
    #[display("its holder reported no progress")]
    NoProgress,
    /// The lock was released normally, but a [`LockHandle`](crate::LockHandle) or
    /// [`Term`](crate::Term) was checked afterward. Only their `check` methods return this reason,
    /// and it is never logged or counted as a loss.
    #[display("it has already been released")]
    Released,
}

impl LossReason {
    /// Returns the variant name in snake case, for use in logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::QuorumLost => "quorum_lost",
            Self::MaxHoldExceeded => "max_hold_exceeded",
            Self::NoProgress => "no_progress",
            Self::Released => "released",
        }
    }
}

/// The serialized form. Durations are in milliseconds.
#[cfg(feature = "serde")]
mod serialized {
    use serde::{Deserialize, Serialize};

    use super::{Duration, Fence, Lease, LossReason, Resource, ResourceSet, Token, Ttl};
    use crate::types::ConfigError;

    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Lease")]
    pub(super) struct LeaseData {
        resource: Names,
        token: TokenData,
        ttl_ms: u64,
        #[serde(default)]
        validity_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence: Option<Fence>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lost: Option<LossReason>,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Names {
        One(String),
        Many(Vec<String>),
    }

    /// Text if the token is valid UTF-8, otherwise a list of bytes.
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum TokenData {
        Text(String),
        Bytes(Vec<u8>),
    }

    impl From<Lease> for LeaseData {
        fn from(lease: Lease) -> Self {
            let resource = match lease.resources.only() {
                Some(only) => Names::One(only.to_string()),
                None => Names::Many(lease.resources.iter().map(Resource::to_string).collect()),
            };
            let token = match String::from_utf8(lease.token.as_bytes().to_vec()) {
                Ok(text) => TokenData::Text(text),
                Err(error) => TokenData::Bytes(error.into_bytes()),
            };
            Self {
                resource,
                token,
                ttl_ms: lease.ttl.as_millis(),
                validity_ms: u64::try_from(lease.validity.as_millis()).unwrap_or(u64::MAX),
                fence: lease.fence,
                lost: lease.lost,
            }
        }
    }

    impl TryFrom<LeaseData> for Lease {
        type Error = ConfigError;

        fn try_from(data: LeaseData) -> Result<Self, ConfigError> {
            let names = match data.resource {
                Names::One(name) => vec![name],
                Names::Many(names) => names,
            };
            let resources = names
                .into_iter()
                .map(Resource::try_new)
                .collect::<Result<Vec<_>, _>>()?;
            let token = match data.token {
                TokenData::Text(text) => text.into_bytes(),
                TokenData::Bytes(bytes) => bytes,
            };
            let ttl = Ttl::try_new(Duration::from_millis(data.ttl_ms))?;
            let resources = ResourceSet::try_new(resources)?;
            let token = Token::try_from_bytes(token)?;
            Ok(Self {
                validity: Duration::from_millis(data.validity_ms),
                fence: data.fence,
                lost: data.lost,
                ..Self::new(resources, token, ttl)
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::fixtures::{MS, at, ttl};

    fn lease(token: &[u8]) -> Lease {
        Lease::new(
            Resource::try_new("a").unwrap(),
            Token::try_from_bytes(token).unwrap(),
            ttl(1500),
        )
    }

    #[test]
    fn lease_accessors_reflect_lock_state() {
        let lease = lease(b"abc");
        assert_eq!(lease.resource().as_str(), "a");
        assert_eq!(lease.token().as_bytes(), b"abc");
        assert_eq!(lease.ttl(), ttl(1500));
        assert_eq!(
            (lease.validity(), lease.valid_until()),
            (Duration::ZERO, None)
        );

        let lease = lease.with_validity(900 * MS, at(7000));
        assert_eq!(
            (lease.validity(), lease.valid_until()),
            (900 * MS, Some(at(7000)))
        );
        assert_eq!(lease.loss_reason(), None);

        let lease = lease.into_lost(LossReason::QuorumLost);
        assert_eq!(
            (lease.validity(), lease.valid_until()),
            (Duration::ZERO, Some(at(7000)))
        );
        assert_eq!(lease.loss_reason(), Some(LossReason::QuorumLost));
    }

    #[cfg(feature = "serde")]
    mod serialized {
        use super::*;

        fn to_json(lease: &Lease) -> String {
            serde_json::to_string(lease).unwrap()
        }

        fn from_json(json: &str) -> Lease {
            serde_json::from_str(json).unwrap()
        }

        #[test]
        fn fence_serializes_as_range_checked_number() {
            assert_eq!(serde_json::to_string(&Fence::new(7)).unwrap(), "7");
            let read = |json| serde_json::from_str::<Fence>(json).ok();
            assert_eq!(read("9007199254740991"), Some(Fence::MAX));
            assert_eq!(read("9007199254740992"), None);
        }

        #[test]
        fn serialized_lease_omits_expiry() {
            for token in [&b"abc"[..], &[0xff, 0x00]] {
                let lease = lease(token)
                    .with_validity(1400 * MS, at(0))
                    .fenced(Fence::new(7));
                let json = to_json(&lease);
                assert!(!json.contains("lost"), "{json}");
                let copy = from_json(&json);
                assert_eq!(
                    (copy.valid_until(), copy.fence()),
                    (None, Some(Fence::new(7)))
                );
                assert_eq!(
                    copy,
                    Lease {
                        valid_until: None,
                        ..lease
                    }
                );
            }
        }

        #[test]
        fn loss_reason_round_trips() {
            for (reason, text) in [
                (LossReason::Expired, "expired"),
                (LossReason::QuorumLost, "quorum_lost"),
                (LossReason::MaxHoldExceeded, "max_hold_exceeded"),
            ] {
                let json = to_json(&lease(b"t").into_lost(reason));
                assert!(json.contains(&format!(r#""lost":"{text}""#)), "{json}");
                assert_eq!(from_json(&json).loss_reason(), Some(reason));
            }
        }

        #[test]
        fn optional_fields_can_be_missing() {
            let lease = from_json(r#"{"resource":"a","token":"t","ttl_ms":10}"#);
            assert_eq!((lease.loss_reason(), lease.fence()), (None, None));
        }

        #[test]
        fn multiple_resources_serialize_as_a_list() {
            let resources = ["b,c", "a"].map(|name| Resource::try_new(name).unwrap());
            let resources = ResourceSet::try_new(resources).unwrap();
            let lease = Lease::new(
                resources.clone(),
                Token::try_from_bytes(*b"t").unwrap(),
                ttl(10),
            );
            let json = to_json(&lease);
            assert!(json.contains(r#""resource":["a","b,c"]"#), "{json}");
            assert_eq!(from_json(&json).resources(), &resources);
        }

        #[test]
        fn invalid_leases_are_rejected() {
            for json in [
                r#"{"resource":"","token":"t","ttl_ms":10}"#,
                r#"{"resource":[],"token":"t","ttl_ms":10}"#,
                r#"{"resource":["a",""],"token":"t","ttl_ms":10}"#,
                r#"{"resource":"a","token":"","ttl_ms":10}"#,
                r#"{"resource":"a","token":"t","ttl_ms":0}"#,
                r#"{"resource":"a","token":"t","ttl_ms":18446744073709551615}"#,
                r#"{"resource":"a","ttl_ms":10}"#,
                r#"{"resource":"a","token":"t","ttl_ms":10,"lost":"other"}"#,
            ] {
                assert!(serde_json::from_str::<Lease>(json).is_err(), "{json}");
            }
        }
    }
}
