//! Shares the controlling terminal with the command.

use std::{
    fs::{self, File},
    io::{IsTerminal, stdin},
    os::unix::fs::FileTypeExt,
};

use nix::sys::signal::{SigSet, Signal};
use rustix::{
    process::{Pid, getpgrp},
    termios::{tcgetpgrp, tcsetpgrp},
};

/// The controlling terminal. Only the foreground process group can read from it and receive Ctrl-C
/// and Ctrl-Z.
#[derive(Debug)]
pub(super) struct Terminal {
    device: File,
    /// The process group of the command.
    command: Pid,
}

impl Terminal {
    /// Returns `None` if this process has no terminal, for example in a cron job.
    pub(super) fn open(command: Pid) -> Option<Self> {
        let device = File::open("/dev/tty").ok()?;
        Some(Self { device, command })
    }

    /// Moves the command to the foreground, unless another program may need the terminal at the
    /// same time: a pager that reads the output, or the script that has started this process in the
    /// background. In those cases, the command gets the terminal only when it tries to read.
    pub(super) fn offer(&self) {
        let is_piped = fs::metadata("/dev/stdout").is_ok_and(|file| file.file_type().is_fifo());
        if stdin().is_terminal() && !is_piped {
            self.hand_off();
        }
    }

    /// Hands the foreground from this process to the command. Returns whether the command is now in
    /// the foreground.
    pub(super) fn hand_off(&self) -> bool {
        if self.is_command_in_foreground() {
            return true;
        }
        self.move_foreground(getpgrp(), self.command)
    }

    /// Takes the foreground back from the command, if the command has it.
    pub(super) fn reclaim(&self) {
        self.move_foreground(self.command, getpgrp());
    }

    /// Whether the command is in the foreground.
    pub(super) fn is_command_in_foreground(&self) -> bool {
        tcgetpgrp(&self.device) == Ok(self.command)
    }

    fn move_foreground(&self, from: Pid, to: Pid) -> bool {
        if tcgetpgrp(&self.device) != Ok(from) {
            return false;
        }
        tcsetpgrp(&self.device, to).is_ok()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.reclaim();
    }
}

/// Blocks SIGTTIN and SIGTTOU, which suspend a background process group when one of its members
/// uses the terminal. If they suspended this process, the command would keep running without the
/// lock.
pub(super) fn block_signals() {
    let _ = signals().thread_block();
}

/// Calls `f` with SIGTTIN and SIGTTOU temporarily unblocked.
pub(super) fn with_signals_unblocked<T>(f: impl FnOnce() -> T) -> T {
    let _ = signals().thread_unblock();
    let result = f();
    block_signals();
    result
}

fn signals() -> SigSet {
    [Signal::SIGTTIN, Signal::SIGTTOU].into_iter().collect()
}
