//! Creates the data folder of a new server.

use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

use super::{ADMIN, programs};
use crate::server::{ServerError, template};

pub(super) fn copy_to(data: &Path) -> Result<(), ServerError> {
    static TEMPLATE: OnceLock<Result<PathBuf, ServerError>> = OnceLock::new();
    let template = TEMPLATE.get_or_init(find_or_create).clone()?;
    Ok(template::copy(&template, data, programs::hand_over)?)
}

fn find_or_create() -> Result<PathBuf, ServerError> {
    let initdb = programs::postgres("initdb")?;
    template::find_or_create("postgres", &initdb, |folder| {
        programs::hand_over(folder)?;
        let mut command = programs::command(&initdb, folder)?;
        command.args(["--pgdata=data", "--username", ADMIN, "--auth=trust"]);
        command.args(["--encoding=UTF8", "--no-locale", "--no-sync"]);
        Ok(command)
    })
}
