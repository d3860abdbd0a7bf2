//! Several servers as one node: a cluster, or the master that sentinels name.

mod cluster;
mod cluster_listing;
mod cluster_messages;
mod lagging_replica;
mod sentinel;
