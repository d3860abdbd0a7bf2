//! Implements `--awake`, which stops CPUs from idling during a benchmark.

use std::{
    env,
    hint::black_box,
    io,
    process::{Child, Command, Stdio},
    thread,
};

use crate::Failure;

/// Runs a lowest-priority busy loop for each CPU until dropped.
///
/// On a virtual machine, waking an idle CPU can take longer than the operation being measured, and
/// how often that happens depends on unrelated factors. A machine under real load rarely has idle
/// CPUs.
pub(crate) struct Awake(Vec<Child>);

impl Awake {
    pub(crate) fn start() -> Result<Self, Failure> {
        let mut awake = Self(Vec::new());
        for _ in 0..thread::available_parallelism()?.get() {
            // The child exits when its stdin closes, even if this process is killed.
            let child = Command::new(env::current_exe()?)
                .arg("spin")
                .stdin(Stdio::piped())
                .spawn();
            awake.0.push(child?);
        }
        Ok(awake)
    }
}

impl Drop for Awake {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // These only fail if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Spins until stdin closes. This is the entry point for [`Awake`]'s child processes.
pub(crate) fn spin() -> Result<(), Failure> {
    rustix::process::nice(LOWEST_PRIORITY)?;
    let input = thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
    let mut number = 0_u64;
    while !input.is_finished() {
        for _ in 0..1_000_000 {
            number = black_box(number.wrapping_add(1));
        }
    }
    Ok(())
}

const LOWEST_PRIORITY: i32 = 19;
