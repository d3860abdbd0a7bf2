//! Creates a new server's data directory from a cached template.

use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

use super::{ADMIN, programs};
use crate::server::{ServerError, template};

pub(super) fn copy_to(data: &Path) -> Result<(), ServerError> {
    static TEMPLATE: OnceLock<Result<PathBuf, ServerError>> = OnceLock::new();
    let template = TEMPLATE.get_or_init(find_or_create).clone()?;
    Ok(template::copy(&template, data, programs::chown_to_server)?)
}

fn find_or_create() -> Result<PathBuf, ServerError> {
    let initdb = programs::postgres("initdb")?;
    template::find_or_create("postgres", &initdb, |dir| {
        programs::chown_to_server(dir)?;
        let mut command = programs::command(&initdb, dir)?;
        command.args(["--pgdata=data", "--username", ADMIN, "--auth=trust"]);
        command.args(["--encoding=UTF8", "--no-locale", "--no-sync"]);
        Ok(command)
    })
}
