//! Uses each feature through the CLI, in a new process every time.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use super::{Case, Feature};
use crate::Failure;

/// Returns the arguments that precede the name, or `None` if the CLI lacks the feature.
pub(super) fn subcommand(feature: Feature) -> Option<&'static [&'static str]> {
    match feature {
        Feature::Lock => Some(&["run"]),
        Feature::FencedLock => Some(&["run", "--fencing"]),
        Feature::Job => Some(&["run", "--once-per", "1h"]),
        Feature::List => Some(&["list"]),
        _ => None,
    }
}

pub(super) fn run(
    case: &Case<'_>,
    program: &Path,
    subcommand: &[&str],
    round: usize,
) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command
        .env("REDLOCK_NODES", case.backend.urls().join(" "))
        .args(subcommand)
        .stderr(Stdio::inherit());
    // A listing has a line per lock, and `echo` prints one line unless the job was skipped.
    match case.feature {
        Feature::List => command.arg(case.name()),
        _ => command.args([&format!("{}{round}", case.name()), "--", "echo"]),
    };
    let output = command
        .output()
        .map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    let lines = String::from_utf8(output.stdout)?.lines().count();
    if !output.status.success() || lines < case.size {
        return Err(format!("{command:?} printed {lines} lines ({})", output.status).into());
    }
    Ok(())
}
