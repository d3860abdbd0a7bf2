//! Verifies locking against a real Redis Sentinel deployment, which acts as a single node.

mod fred;
mod node;
mod planned_failover;
mod redis_rs;
mod urls;
