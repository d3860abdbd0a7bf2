//! Creates the data folder of a new server.
//!
//! `initdb` takes a second of processor time. So it runs once, and its result is kept beside the
//! test program, among the other results of the build.

use std::{
    env, fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use super::{ADMIN, programs};
use crate::server::{ServerError, temp_dir::TempDir};

pub(super) fn copy_to(data: &Path) -> Result<(), ServerError> {
    static TEMPLATE: OnceLock<Result<PathBuf, ServerError>> = OnceLock::new();
    let template = TEMPLATE.get_or_init(find_or_create).clone()?;
    Ok(copy(&template, data, programs::hand_over)?)
}

fn find_or_create() -> Result<PathBuf, ServerError> {
    let initdb = programs::postgres("initdb")?;
    // Another installation of PostgreSQL gets another template.
    let file = initdb.metadata()?;
    let name = format!("postgres-template-{}-{}", file.size(), file.mtime());
    let mut build = env::current_exe()?;
    build.pop();
    let template = build.join(name);
    if template.is_dir() {
        return Ok(template);
    }

    // The user of the server may have no access to the folder of the build.
    let created = TempDir::new()?;
    programs::hand_over(created.path())?;
    let status = programs::command(&initdb, created.path())?
        .args(["--pgdata=data", "--username", ADMIN, "--auth=trust"])
        .args(["--encoding=UTF8", "--no-locale", "--no-sync"])
        .status()?;
    if !status.success() {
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
fn copy(from: &Path, to: &Path, finish: fn(&Path) -> io::Result<()>) -> io::Result<()> {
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
