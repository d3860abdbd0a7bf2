//! Kills the command if this process is killed: [`Watchdog`].

use std::{
    fmt::Display,
    io::{self, Write},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use rustix::{io::ioctl_fionbio, process::Pid};

#[cfg(target_os = "linux")]
use super::procfs::Identity;

/// A helper process that kills a process group if this process ends without dropping the
/// `Watchdog`. On Linux, it also kills the descendants that it can reach from the group.
///
/// The helper reads from a pipe, which the kernel closes when this process ends. It is a shell, so
/// that it needs little memory, and survives a `killall redlock`.
#[derive(Debug)]
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Starts the helper, in its own process group: a signal for the group of this process must not
    /// reach it.
    pub(super) fn start() -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().process_group(0);
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let watchdog = Self(shell.spawn()?);
        // A helper that is slow or suspended must not delay the signals for the command.
        if let Some(pipe) = &watchdog.0.stdin {
            ioctl_fionbio(pipe, true)?;
        }
        Ok(watchdog)
    }

    /// Sets the group to kill. Call it only once.
    pub(super) fn watch(&self, group: Pid) {
        self.send(group.as_raw_pid());
    }

    /// Sets processes to kill with their descendants, even if they have become orphans by then.
    #[cfg(target_os = "linux")]
    pub(super) fn watch_processes(&self, processes: &[Identity]) {
        let words: Vec<_> = processes.iter().map(Identity::to_string).collect();
        // The first space separates this list from one that a full pipe has cut off.
        self.send(format_args!(" {}", words.join(" ")));
    }

    /// The process id of the helper.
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
    /// Ends the helper without killing the group.
    fn drop(&mut self) {
        // If the helper has already been reaped, another process may have its id.
        if matches!(self.0.try_wait(), Ok(None)) && self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

const SCRIPT: &str = include_str!("watchdog.sh");
