//! The results that callers get: errors, reports and states. They are plain data.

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
