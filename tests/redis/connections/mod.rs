//! Nodes on the client, pool or connection that a program already has.

pub(crate) mod kind;
mod outages;
mod sharing;
