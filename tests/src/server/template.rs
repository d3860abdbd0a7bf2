//! Keeps the data folder of a new database beside the test program, among the other results of the
//! build. Creating one takes a second of processor time, and copying it takes much less.

use std::{
    env, fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    process::Command,
};

use super::{ServerError, programs, temp_dir::TempDir};

/// Returns the template for this program. If there is none, the command of `initialize` must create
/// the folder `data` in the given one.
pub(crate) fn find_or_create(
    kind: &str,
    program: &Path,
    initialize: impl FnOnce(&Path) -> io::Result<Command>,
) -> Result<PathBuf, ServerError> {
    // Another installation gets another template.
    let file = program.metadata()?;
    let name = format!("{kind}-template-{}-{}", file.size(), file.mtime());
    let mut build = env::current_exe()?;
    build.pop();
    let template = build.join(name);
    if template.is_dir() {
        return Ok(template);
    }

    // The user of the server may have no access to the folder of the build.
    let created = TempDir::new()?;
    if !initialize(created.path())?.status()?.success() {
        return Err(io::Error::other(programs::log(created.path())).into());
    }

    // Other processes see either the whole template or none. The first to finish provides it.
    let staging = TempDir::inside(&build)?;
    let staged = staging.path().join("data");
    copy(&created.path().join("data"), &staged, |_| Ok(()))?;
    match fs::rename(staged, &template) {
        Err(error) if !template.is_dir() => Err(error.into()),
        _ => Ok(template),
    }
}

/// Copies a folder, and calls `finish` for each new file and folder.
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
