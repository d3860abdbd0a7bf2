//! Translates each request into commands, and their replies into its result.

mod admin;
mod call;
mod locks;
mod queue;

pub(crate) use self::{call::Call, queue::SIGN_INTERVAL};
