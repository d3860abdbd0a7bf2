#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

/// Lets this project's tests search a text for passwords and tokens. Does nothing without the
/// feature `mutants`.
macro_rules! search_for_secrets {
    ($($text:tt)*) => {
        #[cfg(feature = "mutants")]
        crate::secret_search::search(|| format!($($text)*));
    };
}

pub mod proto;

mod cache;
mod driver;
mod events;
mod node;
mod random;
mod recipes;
mod runtime;
#[cfg(feature = "mutants")]
mod secret_search;

pub use async_trait::async_trait;
pub use cache::*;
pub use driver::*;
pub use events::*;
pub use node::*;
pub use proto::{
    CacheAge, CacheLifetime, ConfigError, Delivery, Drift, Failure, FailureKind, Fence,
    FencedValue, Fingerprint, IntoName, KeyState, Lease, LockState, LossReason, Moment,
    NodeResponse, Notification, Owner, Quorum, Refusal, ReleaseOutcome, Renewal, Resource,
    ResourceSet, RestartPolicy, Retry, StaleFence, Ticket, Token, Ttl, Vote,
};
pub use random::*;
pub use recipes::*;
pub use runtime::*;
