//! Nodes on the client, pool or connection that a program already has.

pub(crate) mod kind;
mod mismatched_replies;
mod outages;
mod sharing;
