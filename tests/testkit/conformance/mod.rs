//! Tests the conformance suite itself, against both correct and deliberately defective nodes.

mod admin;
mod broken;
mod coarse_clock;
mod collation;
mod defect;
mod fencing;
mod memory;
mod minimal;
mod multi_lock;
mod node;
mod notifications;
mod queue;
mod report;
mod sqlite;
mod store;
mod whole_seconds;
