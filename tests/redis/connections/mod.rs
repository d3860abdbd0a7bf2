//! Nodes on the client, pool or connection that a program already has.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

#[path = "../servers/common.rs"]
#[expect(dead_code, reason = "other test programs use the rest")]
mod common;
#[expect(dead_code, reason = "the adapters test their nodes from URLs")]
mod kind;
mod outages;
mod sharing;
