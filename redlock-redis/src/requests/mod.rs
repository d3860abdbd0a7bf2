//! Translates each request into commands, and their replies into its result.

mod admin;
mod exchange;
mod locks;
mod queue;

pub(crate) use self::{exchange::Exchange, queue::FLAG_REFRESH_INTERVAL};
