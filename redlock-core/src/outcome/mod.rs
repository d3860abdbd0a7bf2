//! Plain data types returned to callers: errors, reports and lock status.

mod admin;
mod error;
mod release;
mod report;
mod status;

pub use admin::{ListedLock, Reset};
pub use error::Error;
pub use release::Release;
pub use report::Report;
pub use status::{NodeResult, Status};

pub(crate) use report::Action;
