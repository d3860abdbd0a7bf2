//! Signal handling.

use std::io;
#[cfg(unix)]
use std::{fs, future::poll_fn, task::Poll};

#[cfg(unix)]
use rustix::process::Signal;
#[cfg(unix)]
use tokio::signal::unix::{self, SignalKind};

/// Catches signals that would otherwise terminate or suspend the process. On Windows, only Ctrl-C
/// is caught.
#[derive(Debug)]
pub(crate) struct Signals(#[cfg(unix)] Vec<(i32, unix::Signal)>);

#[cfg(unix)]
impl Signals {
    /// Starts listening for termination signals.
    pub(crate) fn terminating() -> io::Result<Self> {
        Self(Vec::new()).and(&[Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM])
    }

    /// Also listens for `signals`, except those that are currently ignored. `nohup` ignores SIGHUP
    /// and scripts ignore SIGINT in background jobs, and those signals must stay ignored both here
    /// and in child processes.
    pub(crate) fn and(mut self, signals: &[Signal]) -> io::Result<Self> {
        // Read `/proc` because `sigaction` needs `unsafe`. Without `/proc`, no signal counts as
        // ignored.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = ignored_signals(&status);
        for signal in signals {
            let number = signal.as_raw();
            let is_ignored = ignored & (1 << (number - 1)) != 0;
            if !is_ignored {
                let receiver = unix::signal(SignalKind::from_raw(number))?;
                self.0.push((number, receiver));
            }
        }
        Ok(self)
    }

    /// Returns the number of the next signal.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No signal is lost, although multiple signals of the same kind
    /// may be coalesced.
    pub(crate) async fn next(&mut self) -> i32 {
        poll_fn(|cx| {
            for (number, receiver) in &mut self.0 {
                if receiver.poll_recv(cx).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(not(unix))]
impl Signals {
    pub(crate) fn terminating() -> io::Result<Self> {
        Ok(Self())
    }

    /// Waits for Ctrl-C, and returns the Unix signal number of SIGINT.
    pub(crate) async fn next(&mut self) -> i32 {
        match tokio::signal::ctrl_c().await {
            Ok(()) => 2,
            // The handler could not be installed, so no signal will ever arrive.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Returns the bit mask of ignored signals in `/proc/self/status`.
#[cfg(unix)]
fn ignored_signals(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_process_status() {
        let status = "Name:\tx\nSigBlk:\tffff\nSigIgn:\t0000000000001001\nSigCgt:\tffff\n";
        assert_eq!(ignored_signals(status), 0x1001);
        for invalid in ["", "SigIgn:\n", "SigIgn:\tx\n"] {
            assert_eq!(ignored_signals(invalid), 0, "{invalid:?}");
        }
    }
}
