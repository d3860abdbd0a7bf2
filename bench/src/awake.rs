use std::{
    env,
    hint::black_box,
    io,
    process::{Child, Command, Stdio},
    thread,
};

use crate::Failure;

/// Keeps all processors busy until this is dropped, with one process each at the lowest priority.
///
/// On a virtual machine, waking an idle processor can take longer than everything that is measured
/// here, and its frequency depends on unrelated details. On a machine with other work, processors
/// are rarely idle.
pub(crate) struct Awake(Vec<Child>);

impl Awake {
    pub(crate) fn start() -> Result<Self, Failure> {
        let mut awake = Self(Vec::new());
        for _ in 0..thread::available_parallelism()?.get() {
            // The child ends when its input closes, even if this process is killed.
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
            // An error means that the process has ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Keeps one processor busy. Each child process runs this.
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
