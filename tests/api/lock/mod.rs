//! The lock on nodes in memory, in tokio's paused time.

mod admin;
mod attempts;
mod cancellation;
mod cleanup;
mod config_errors;
mod connecting;
mod custom_node;
mod event_accuracy;
mod event_log;
mod fencing;
mod holding;
mod multi_lock;
mod naming;
mod notifications;
mod observing;
mod queue_permits;
mod queueing;
mod races;
mod renewal;
mod resets;
mod run;
mod runtimes;
mod secrets;
mod subscriptions;
mod waiting;
mod warnings;
