//! Reads the `REDLOCK_*` variables that stand in for options.
//!
//! clap can do this too, but it uses each value exactly as an env file delivers it, and blames the
//! option for an invalid one.

use std::{env, ffi::OsString, path::PathBuf};

use clap::builder::{BoolishValueParser, TypedValueParser};
use redlock_core::input;
use redlocks::IntoUrls;

use crate::{
    args::{Command, Common},
    duration,
    outcome::Outcome,
};

/// Fills in the options that are missing from the command line.
pub(crate) fn apply(common: &mut Common, command: &mut Command) -> Result<(), Outcome> {
    match command {
        Command::Completions(_) | Command::Man(_) => return Ok(()),
        Command::Lock(args) => fill(&mut args.owner, "REDLOCK_OWNER", parse_text)?,
        #[cfg(unix)]
        Command::Run(args) => fill(&mut args.owner, "REDLOCK_OWNER", parse_text)?,
        _ => {}
    }
    check_variable_names()?;
    if common.nodes.is_empty() {
        common.nodes = read_verbatim("REDLOCK_NODES")?.into_urls();
    }
    if common.key_prefix.is_none() {
        let prefix = read_verbatim("REDLOCK_KEY_PREFIX")?;
        input::check_name("REDLOCK_KEY_PREFIX", &prefix).map_err(Outcome::usage)?;
        common.key_prefix = Some(prefix);
    }
    let mut strict = common.strict.then_some(true);
    fill(&mut strict, "REDLOCK_STRICT", parse_bool)?;
    common.strict = strict.unwrap_or(false);
    fill(&mut common.quarantine, "REDLOCK_QUARANTINE", |value| {
        duration::parse(&parse_text(value)?)
    })?;
    fill(&mut common.cacert, "REDLOCK_CACERT", parse_path)?;
    fill(&mut common.cert, "REDLOCK_CERT", parse_path)?;
    fill(&mut common.key, "REDLOCK_KEY", parse_path)
}

/// Rejects a variable that would be ignored only because of an invisible character in its name. An
/// env file's byte order mark can end up in the name of its first variable.
fn check_variable_names() -> Result<(), Outcome> {
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        if input::trim(&name).starts_with("REDLOCK_") {
            let subject = format!("the variable name {name:?}");
            input::check_name(&subject, &name).map_err(Outcome::usage)?;
            // Unlike a lock name, a variable name has no use for joiners or special spaces.
            if let Some(stray) = name.chars().find(|c| !c.is_ascii() && !c.is_alphanumeric()) {
                let message = format!("{subject} contains {stray:?}: remove it");
                return Err(Outcome::usage(message));
            }
        }
    }
    Ok(())
}

/// Reads a variable that selects the locks, without trimming it.
fn read_verbatim(variable: &str) -> Result<String, Outcome> {
    let value = env::var_os(variable).unwrap_or_default().into_string();
    let value = value.map_err(|_| Outcome::usage(format!("{variable} is not valid UTF-8")))?;
    input::check_no_comment(variable, &value).map_err(Outcome::usage)?;
    Ok(value)
}

/// Sets a missing option from a variable's trimmed value. An empty variable counts as unset.
fn fill<T>(
    option: &mut Option<T>,
    variable: &str,
    parse: fn(OsString) -> Result<T, String>,
) -> Result<(), Outcome> {
    let value = env::var_os(variable).unwrap_or_default();
    // A path doesn't have to be UTF-8.
    let value = value
        .to_str()
        .map_or(&*value, |text| input::trim(text).as_ref());
    if option.is_none() && !value.is_empty() {
        *option = Some(parse(value.into()).map_err(|reason| invalid(variable, &reason))?);
    }
    Ok(())
}

fn parse_text(value: OsString) -> Result<String, String> {
    value.into_string().map_err(|_| "expected UTF-8".to_owned())
}

fn parse_path(value: OsString) -> Result<PathBuf, String> {
    Ok(value.into())
}

fn parse_bool(value: OsString) -> Result<bool, String> {
    BoolishValueParser::new()
        .parse_ref(&clap::Command::default(), None, &value)
        .map_err(|_| format!("expected true or false, got {value:?}"))
}

fn invalid(variable: &str, reason: &str) -> Outcome {
    Outcome::usage(format!("{variable} is invalid: {reason}"))
}
