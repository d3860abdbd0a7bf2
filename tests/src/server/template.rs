//! Caches an initialized data directory next to the test binary. Initializing a database takes a
//! second of CPU time, whereas copying one is cheap.

use std::{
    env, fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    process::Command,
};

use super::{ServerError, programs, temp_dir::TempDir};

/// Returns the template for `program`, creating it if necessary. `initialize` must return a command
/// that creates `data` inside the given directory.
pub(crate) fn find_or_create(
    kind: &str,
    program: &Path,
    initialize: impl FnOnce(&Path) -> io::Result<Command>,
) -> Result<PathBuf, ServerError> {
    // Key the template by the binary's size and mtime, so that each installation gets its own.
    let file = program.metadata()?;
    let name = format!("{kind}-template-{}-{}", file.size(), file.mtime());
    let mut build = env::current_exe()?;
    build.pop();
    let template = build.join(name);
    if template.is_dir() {
        return Ok(template);
    }

    // The server's user may not have access to the build directory.
    let created = TempDir::new()?;
    if !initialize(created.path())?.status()?.success() {
        return Err(io::Error::other(programs::log(created.path())).into());
    }

    // Publish with an atomic rename, so that no process sees a partial template. The first to
    // finish wins.
    let staging = TempDir::inside(&build)?;
    let staged = staging.path().join("data");
    copy(&created.path().join("data"), &staged, |_| Ok(()))?;
    match fs::rename(staged, &template) {
        Err(error) if !template.is_dir() => Err(error.into()),
        _ => Ok(template),
    }
}

/// Recursively copies a directory, calling `finish` on each new file and directory.
pub(crate) fn copy(from: &Path, to: &Path, finish: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    if from.is_dir() {
        fs::DirBuilder::new().mode(0o700).create(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            copy(&entry.path(), &to.join(entry.file_name()), finish)?;
        }
    } else {
        fs::copy(from, to)?;
    }
    finish(to)
}
