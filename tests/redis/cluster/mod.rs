//! Verifies locking against a real Redis Cluster, which acts as a single node.

mod failover;
mod fred;
mod keys;
mod listing;
mod node;
mod notifications;
mod redis_rs;
mod resharding;
mod restarts;
mod urls;
