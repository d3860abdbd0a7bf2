//! A watchdog that kills the command if this process is killed.

use std::{
    fmt::Display,
    io::{self, Write},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use rustix::{io::ioctl_fionbio, process::Pid};

#[cfg(target_os = "linux")]
use super::procfs::Identity;

/// A helper process that kills a process group if this process dies without dropping the
/// `Watchdog`. On Linux, it also kills any descendants that it can reach from the group.
///
/// The helper blocks reading a pipe, which the kernel closes when this process dies. It is a shell
/// script so that it uses little memory and survives `killall redlock`.
#[derive(Debug)]
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Spawns the helper in its own process group, out of reach of signals sent to ours.
    pub(super) fn start() -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().process_group(0);
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let watchdog = Self(shell.spawn()?);
        // Use non-blocking writes, so that a slow or suspended helper cannot delay signaling the
        // command.
        if let Some(pipe) = &watchdog.0.stdin {
            ioctl_fionbio(pipe, true)?;
        }
        Ok(watchdog)
    }

    /// Sets the group to kill. Call it only once.
    pub(super) fn watch(&self, group: Pid) {
        self.send(group.as_raw_pid());
    }

    /// Sets additional processes to kill along with their descendants, even if they are orphaned
    /// later.
    #[cfg(target_os = "linux")]
    pub(super) fn watch_processes(&self, processes: &[Identity]) {
        let words: Vec<_> = processes.iter().map(Identity::to_string).collect();
        // The leading space separates this list from a previous one truncated by a full pipe.
        self.send(format_args!(" {}", words.join(" ")));
    }

    /// Returns the helper's PID.
    #[cfg(target_os = "linux")]
    pub(super) fn id(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    fn send(&self, line: impl Display) {
        if let Some(mut pipe) = self.0.stdin.as_ref() {
            // This fails if the helper was killed, or if the pipe is full.
            let _ = pipe.write_all(format!("{line}\n").as_bytes());
        }
    }
}

impl Drop for Watchdog {
    /// Stops the helper without killing the group.
    fn drop(&mut self) {
        // If the helper has already been reaped, its PID may have been reused.
        if matches!(self.0.try_wait(), Ok(None)) && self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

const SCRIPT: &str = include_str!("watchdog.sh");
