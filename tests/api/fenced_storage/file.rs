//! The versioned files of the example `fenced_file`.

use std::{
    fs,
    path::PathBuf,
    process,
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use redlocks::{Fence, fencing::StaleFence};
use redlocks_examples::fenced_file::Versions;

use super::late_write::{SEEDS, Store, late_write};

/// A temporary folder.
struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let folder =
            redlocks_tests::temp_dir().join(format!("redlocks-fencing-{}-{number}", process::id()));
        fs::create_dir_all(&folder).unwrap();
        Self(folder)
    }

    fn versions(&self) -> Versions {
        Versions::open(&self.0).unwrap()
    }

    fn names(&self) -> Vec<String> {
        let files = fs::read_dir(&self.0).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.collect();
        names.sort();
        names
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Store for Folder {
    fn write(&mut self, text: &str, fence: Fence) -> Result<(), StaleFence> {
        self.versions().write(fence, text.as_bytes()).unwrap()
    }

    fn read(&mut self) -> String {
        String::from_utf8(self.versions().read().unwrap().unwrap()).unwrap()
    }
}

/// Replaces one file atomically, without comparing fences.
struct Unchecked(Folder);

impl Store for Unchecked {
    fn write(&mut self, text: &str, _: Fence) -> Result<(), StaleFence> {
        let unfinished = self.0.0.join("unfinished");
        fs::write(&unfinished, text).unwrap();
        fs::rename(unfinished, self.0.0.join("value")).unwrap();
        Ok(())
    }

    fn read(&mut self) -> String {
        fs::read_to_string(self.0.0.join("value")).unwrap()
    }
}

#[test]
fn a_late_write_is_rejected() {
    for seed in SEEDS {
        late_write(seed, Folder::new()).assert_rejected();
    }
}

#[test]
fn without_the_check_a_late_write_is_accepted() {
    for seed in SEEDS {
        late_write(seed, Unchecked(Folder::new())).assert_lost();
    }
}

/// All orders of the two steps of a late holder and the two steps of the next holder.
const ORDERS: [[Holder; 4]; 6] = {
    use Holder::{Late as L, Next as N};
    [
        [L, L, N, N],
        [L, N, L, N],
        [L, N, N, L],
        [N, L, L, N],
        [N, L, N, L],
        [N, N, L, L],
    ]
};

#[derive(Clone, Copy, Debug)]
enum Holder {
    Late,
    Next,
}

/// Returns the result of the late write, and the value that the next holder reads.
fn run_steps(
    order: [Holder; 4],
    next_registers: bool,
) -> (Result<(), StaleFence>, Option<Vec<u8>>) {
    let folder = Folder::new();
    let late_fence = Fence::new(33);
    let next_fence = Fence::new(34);
    let late = folder.versions();
    let next = folder.versions();
    let mut written = None;
    let mut read = None;
    let mut late_steps = 0;
    let mut next_steps = 0;
    for holder in order {
        match holder {
            Holder::Late if late_steps == 0 => late.put(late_fence, b"late").unwrap(),
            Holder::Late => written = Some(late.check(late_fence).unwrap()),
            Holder::Next if next_steps == 0 && next_registers => next.register(next_fence).unwrap(),
            Holder::Next if next_steps == 0 => {}
            Holder::Next => read = Some(next.read().unwrap()),
        }
        match holder {
            Holder::Late => late_steps += 1,
            Holder::Next => next_steps += 1,
        }
    }
    (written.unwrap(), read.unwrap())
}

/// Tries all orders of the steps of two holders.
#[test]
fn the_next_holder_reads_each_accepted_write() {
    for order in ORDERS {
        let (written, read) = run_steps(order, true);
        assert!(written.is_err() || read.is_some(), "{order:?}");
    }
}

#[test]
fn an_accepted_write_can_be_missed_if_the_next_holder_does_not_register() {
    let is_missed = |order| {
        let (written, read) = run_steps(order, false);
        written.is_ok() && read.is_none()
    };
    assert!(ORDERS.into_iter().any(is_missed));
}

/// Many holders append their number at the same time, as if there were no lock.
#[test]
fn no_accepted_write_is_lost_with_many_concurrent_holders() {
    let folder = Folder::new();
    let last = AtomicU32::new(0);
    let append = || -> Option<u32> {
        let number = last.fetch_add(1, Ordering::Relaxed) + 1;
        let versions = folder.versions();
        let fence = Fence::new(number.into());
        let found = versions.enter(fence).unwrap().ok()?.unwrap_or_default();
        let more = [&*found, format!("{number} ").as_bytes()].concat();
        versions.write(fence, &more).unwrap().ok()?;
        Some(number)
    };
    let accepted: Vec<u32> = thread::scope(|scope| {
        let holders: Vec<_> = (0..4)
            .map(|_| scope.spawn(|| [(); 40].map(|()| append())))
            .collect();
        holders
            .into_iter()
            .flat_map(|holder| holder.join().unwrap())
            .flatten()
            .collect()
    });
    let value = String::from_utf8(folder.versions().read().unwrap().unwrap()).unwrap();
    let value: Vec<u32> = value
        .split_whitespace()
        .map(|n| n.parse().unwrap())
        .collect();
    assert!(!accepted.is_empty(), "the last holder has no competitors");
    assert!(value.is_sorted(), "{value:?}");
    for number in accepted {
        assert!(value.contains(&number), "{number} is lost: {value:?}");
    }
}

#[test]
fn a_holder_can_write_repeatedly_and_leaves_one_version() {
    let folder = Folder::new();
    let versions = folder.versions();
    for (fence, text) in [(33, "a"), (34, "b"), (34, "c")] {
        versions.enter(Fence::new(fence)).unwrap().unwrap();
        versions
            .write(Fence::new(fence), text.as_bytes())
            .unwrap()
            .unwrap();
    }
    assert_eq!(versions.read().unwrap().unwrap(), b"c");
    assert_eq!(
        folder.names(),
        ["0000000000000034.holder", "0000000000000034.value"]
    );
    let stale = versions.enter(Fence::new(33)).unwrap();
    assert_eq!(stale, Err(StaleFence::new(Fence::new(33), Fence::new(34))));
    assert_eq!(
        versions.read().unwrap().unwrap(),
        b"c",
        "the late value must not be read"
    );
}
