//! Verifies nodes built from the application's existing client, pool or connection, against real
//! Redis servers.

pub(crate) mod kind;
mod mismatched_replies;
mod outages;
mod select;
mod sharing;
