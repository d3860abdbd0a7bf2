//! Tests the `redlock` binary end to end against real servers.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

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
mod incidents;
mod input;
#[cfg(target_os = "linux")]
mod jobs;
mod key_prefix;
#[cfg(target_os = "linux")]
mod kubernetes_cron_job;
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
#[cfg(target_os = "linux")]
mod schedules;
#[cfg(unix)]
mod shared_pgbouncer;
#[cfg(unix)]
mod shell_session;
mod support;
#[cfg(target_os = "linux")]
mod survivors;
#[cfg(unix)]
mod terminal;
#[cfg(unix)]
mod ticks;
mod topologies;
mod unresponsive;
#[cfg(target_os = "linux")]
mod wall_clock;
