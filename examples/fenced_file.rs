//! A value in a shared folder that rejects late writes. Each version has its own file, named after
//! the fencing token of its writer, and readers use the largest number. See `docs/fencing.md`.
//!
//! `cargo run --example fenced_file`

use std::{
    error::Error,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use redlocks::testkit::MemoryNode;
use redlocks::{Fence, Redlock, Renewal, fencing::StaleFence};

/// A folder with two kinds of files: `<fence>.holder` registers a holder, and `<fence>.value`
/// contains the value that it wrote.
///
/// A file system cannot compare a number and rename a file in one step. But a late write creates a
/// file with a smaller number, which is ignored.
#[derive(Debug)]
pub struct Versions {
    folder: PathBuf,
}

impl Versions {
    /// Opens the folder, and creates it if it does not exist.
    pub fn open(folder: impl Into<PathBuf>) -> io::Result<Self> {
        let folder = folder.into();
        fs::create_dir_all(&folder)?;
        Ok(Self { folder })
    }

    /// Reads the current value.
    pub fn read(&self) -> io::Result<Option<Vec<u8>>> {
        loop {
            let Some(newest) = self.largest(&[VALUE])? else {
                return Ok(None);
            };
            match fs::read(self.path(newest, VALUE)) {
                Ok(value) => return Ok(Some(value)),
                // A newer holder has just replaced this version, so look again.
                Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Registers a new holder, and reads the current value.
    ///
    /// Later writes of earlier holders are rejected. All their accepted writes are included in this
    /// value.
    pub fn enter(&self, fence: Fence) -> io::Result<Result<Option<Vec<u8>>, StaleFence>> {
        self.register(fence)?;
        match self.check(fence)? {
            Ok(()) => self.read().map(Ok),
            Err(stale) => Ok(Err(stale)),
        }
    }

    /// Writes a value, unless a later holder has registered.
    ///
    /// If the writer is paused between the two checks, readers may see the rejected value until the
    /// next holder writes.
    pub fn write(&self, fence: Fence, value: &[u8]) -> io::Result<Result<(), StaleFence>> {
        if let Err(stale) = self.check(fence)? {
            return Ok(Err(stale));
        }
        match self.put(fence, value) {
            // A later holder has removed the unfinished file. The check below rejects this write.
            Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
            put => put?,
        }
        let result = self.check(fence)?;
        if result.is_ok() {
            self.remove_older(fence)?;
        }
        Ok(result)
    }

    /// Registers a holder. The file is on disk when this returns.
    pub fn register(&self, fence: Fence) -> io::Result<()> {
        File::create(self.path(fence, HOLDER))?.sync_all()?;
        sync(&self.folder)
    }

    /// Writes a version atomically. The file is on disk when this returns.
    pub fn put(&self, fence: Fence, value: &[u8]) -> io::Result<()> {
        let unfinished = self.path(fence, "unfinished");
        let mut file = File::create(&unfinished)?;
        file.write_all(value)?;
        file.sync_all()?;
        fs::rename(unfinished, self.path(fence, VALUE))?;
        sync(&self.folder)
    }

    /// Returns an error if a later holder has registered.
    pub fn check(&self, fence: Fence) -> io::Result<Result<(), StaleFence>> {
        match self.largest(&[HOLDER, VALUE])? {
            Some(seen) if seen > fence => Ok(Err(StaleFence::new(fence, seen))),
            _ => Ok(Ok(())),
        }
    }

    /// Removes the files of earlier holders.
    fn remove_older(&self, fence: Fence) -> io::Result<()> {
        for (name, writer) in self.names()? {
            if writer < fence {
                // Another process may have removed it.
                let _ = fs::remove_file(self.folder.join(name));
            }
        }
        Ok(())
    }

    fn largest(&self, kinds: &[&str]) -> io::Result<Option<Fence>> {
        let counts = |name: &str| kinds.iter().any(|kind| name.ends_with(kind));
        let names = self.names()?.into_iter();
        Ok(names
            .filter(|(name, _)| counts(name))
            .map(|(_, fence)| fence)
            .max())
    }

    /// The files of all holders, with their fences.
    fn names(&self) -> io::Result<Vec<(String, Fence)>> {
        let mut names = Vec::new();
        for file in fs::read_dir(&self.folder)? {
            let Ok(name) = file?.file_name().into_string() else {
                continue;
            };
            let number = name
                .split_once('.')
                .and_then(|(number, _)| number.parse().ok());
            if let Some(number) = number {
                names.push((name, Fence::new(number)));
            }
        }
        Ok(names)
    }

    fn path(&self, fence: Fence, kind: &str) -> PathBuf {
        self.folder.join(format!("{:016}.{kind}", fence.get()))
    }
}

const HOLDER: &str = "holder";
const VALUE: &str = "value";

/// Flushes the folder's entries to disk, so that new files survive a crash.
fn sync(folder: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(folder)?.sync_all()
    } else {
        Ok(())
    }
}

/// The time is virtual, so the pause of ten seconds takes no time.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = std::env::temp_dir().join(format!("redlocks-fenced-file-{}", std::process::id()));
    let result = run(&Versions::open(&folder)?).await;
    fs::remove_dir_all(&folder)?;
    result
}

async fn run(report: &Versions) -> Result<(), Box<dyn Error>> {
    let nodes = MemoryNode::cluster(3);
    let client = || Redlock::builder().nodes(nodes.clone()).build();
    let first_client = client()?;
    let second_client = client()?;

    // Turn renewal off to simulate a paused process.
    let lock = first_client
        .lock("report")
        .ttl(Duration::from_secs(10))
        .renewal(Renewal::off());
    let first_guard = lock.fenced().await?;
    let first_fence = first_guard.fence();
    report.enter(first_fence)??;
    report.write(first_fence, b"first page")??;
    first_guard.check()?;
    println!("the first client holds the lock with fence {first_fence}, and is paused");

    let second_guard = second_client
        .lock("report")
        .fenced()
        .timeout(Duration::from_secs(60))
        .await?;
    let second_fence = second_guard.fence();
    println!("the second client holds the lock with fence {second_fence}, and writes");
    let mut pages = report.enter(second_fence)??.unwrap_or_default();
    pages.extend_from_slice(b", second page");
    report.write(second_fence, &pages)??;

    println!("the first client continues, and writes");
    let late = report.write(first_fence, b"changed first page")?;
    let stale = late.err().ok_or("the late write was accepted")?;
    println!("    rejected: {stale}");
    println!(
        "result: {}",
        String::from_utf8(report.read()?.unwrap_or_default())?
    );
    second_guard.release().await;
    Ok(())
}
