//! The state of child processes and of the processes in a group, read from `/proc`:
//! [`GroupMembers`].

use std::fs;

use rustix::{
    io::Errno,
    process::{Pid, WaitOptions, getpid, waitpid},
};

/// Reaps the adopted children that have ended. Returns whether any may be left.
pub(super) fn reap_orphans(is_adopted: impl Fn(Pid) -> bool) -> bool {
    let this = getpid();
    loop {
        let children = fs::read_to_string(format!("/proc/{this}/task/{this}/children"));
        // Old kernels do not have this file.
        let Ok(children) = children else { return true };
        let ids = children
            .split_whitespace()
            .filter_map(|id| Pid::from_raw(id.parse().ok()?));
        let others: Vec<_> = ids.filter(|id| is_adopted(*id)).collect();
        let mut has_reaped = false;
        for id in &others {
            if let Ok(Some(_)) = waitpid(Some(*id), WaitOptions::NOHANG) {
                has_reaped = true;
            }
        }
        if !has_reaped {
            return !others.is_empty();
        }
        // Check again: this process has adopted the children of those that were just reaped.
    }
}

/// The processes of a group.
#[derive(Debug)]
pub(super) struct GroupMembers {
    group: Pid,
    /// The process that was found alive last time. It is checked first, because reading all
    /// processes is slow.
    alive: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessState {
    /// In another group, or gone.
    NotInGroup,
    /// Ended, but not reaped by its parent.
    Zombie,
    /// Running, or the state is unknown.
    Alive,
}

impl GroupMembers {
    pub(super) const fn new(group: Pid) -> Self {
        Self { group, alive: None }
    }

    /// Whether the group consists of zombies only; `None` if that is unknown. May miss a process
    /// that is started during the call.
    pub(super) fn have_ended(&mut self) -> Option<bool> {
        if let Some(id) = &self.alive
            && self.state(id) == ProcessState::Alive
        {
            return Some(false);
        }
        self.alive = None;
        let entries = fs::read_dir("/proc").ok()?;
        if may_hide_processes() {
            return None;
        }
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut has_zombie = false;
        for id in names.filter(|name| name.bytes().all(|b| b.is_ascii_digit())) {
            match self.state(&id) {
                ProcessState::NotInGroup => {}
                ProcessState::Zombie => has_zombie = true,
                ProcessState::Alive => {
                    self.alive = Some(id);
                    return Some(false);
                }
            }
        }
        // Finding no member at all means that `/proc` belongs to another PID namespace.
        has_zombie.then_some(true)
    }

    fn state(&self, id: &str) -> ProcessState {
        match fs::read(format!("/proc/{id}/stat")).map_err(|error| Errno::from_io_error(&error)) {
            Ok(stat) => parse_state(&String::from_utf8_lossy(&stat), self.group),
            // The process has ended in the meantime.
            Err(Some(Errno::NOENT | Errno::SRCH)) => ProcessState::NotInGroup,
            Err(_) => ProcessState::Alive,
        }
    }
}

/// Whether `/proc` may be mounted so that it hides processes of other users.
fn may_hide_processes() -> bool {
    fs::read_to_string("/proc/self/mountinfo").map_or(true, |mounts| mounts.contains("hidepid="))
}

/// Parses `/proc/pid/stat`, which is described in proc(5).
fn parse_state(stat: &str, group: Pid) -> ProcessState {
    // Split at the last `) `, because the process name before it may contain any character.
    let Some((_, fields)) = stat.rsplit_once(") ") else {
        return ProcessState::Alive;
    };
    let fields: Vec<_> = fields.split(' ').collect();
    let number = |index: usize| fields.get(index)?.parse::<i32>().ok();
    match (fields.first(), number(GROUP), number(THREADS)) {
        (_, Some(other), _) if other != group.as_raw_pid() => ProcessState::NotInGroup,
        // The state describes only the main thread, so also check that no other thread is left.
        (Some(&("Z" | "X")), Some(_), Some(..=1)) => ProcessState::Zombie,
        _ => ProcessState::Alive,
    }
}

/// Indexes of fields, counted from the one after the name.
const GROUP: usize = 2;
const THREADS: usize = 17;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_a_zombie_when_all_its_threads_have_ended() {
        let group = Pid::from_raw(7).unwrap();
        let stat = |name: &str, state: &str, group: i32, threads: i32| {
            format!("9 ({name}) {state} 1 {group} 1 0 -1 4 0 0 0 0 0 0 0 0 20 0 {threads} 0 5 0\n")
        };
        for (text, expected) in [
            (stat("sh", "S", 7, 1), ProcessState::Alive),
            (stat("sh", "Z", 7, 1), ProcessState::Zombie),
            (stat("sh", "X", 7, 0), ProcessState::Zombie),
            (stat("sh", "Z", 7, 2), ProcessState::Alive),
            (stat("sh", "t", 7, 1), ProcessState::Alive),
            (stat("a) Z 1 8 1", "S", 7, 1), ProcessState::Alive),
            (stat("sh", "S", 8, 1), ProcessState::NotInGroup),
            (stat("sh", "Z", 8, 1), ProcessState::NotInGroup),
            ("odd".to_owned(), ProcessState::Alive),
            (String::new(), ProcessState::Alive),
        ] {
            assert_eq!(parse_state(&text, group), expected, "{text}");
        }
    }

    #[test]
    fn this_process_is_alive() {
        let mut members = GroupMembers::new(rustix::process::getpgrp());
        assert_ne!(members.have_ended(), Some(true));
        // The first call caches a running process, so the second one does not have to search
        // `/proc`.
        assert_eq!(members.alive.is_some(), !may_hide_processes());
        assert_ne!(members.have_ended(), Some(true));
    }
}
