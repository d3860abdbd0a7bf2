//! Tests of the `redlock` command with real servers and processes.

#![allow(clippy::unwrap_used, reason = "a panic in a test is the failure")]

mod admin;
#[cfg(unix)]
mod backends;
#[cfg(target_os = "linux")]
mod background;
#[cfg(target_os = "linux")]
mod descendants;
mod doctor;
#[cfg(unix)]
mod documentation;
mod fake_server;
#[cfg(target_os = "linux")]
mod full_pipe;
mod hanging_nodes;
mod incidents;
#[cfg(target_os = "linux")]
mod jobs;
mod key_prefix;
mod lock_commands;
#[cfg(unix)]
mod lost_lock;
mod mysql;
#[cfg(unix)]
mod outages;
mod postgres;
#[cfg(unix)]
mod postgres_urls;
#[cfg(unix)]
mod run;
#[cfg(unix)]
mod shared_pgbouncer;
#[cfg(unix)]
mod shell_session;
mod support;
#[cfg(unix)]
mod terminal;
mod topologies;
#[cfg(target_os = "linux")]
mod wall_clock;
