//! The `lock`, `unlock` and `extend` subcommands, which manage locks that outlive this process.

use std::{
    ffi::OsStr,
    io::{self, Read},
    time::Duration,
};

use redlock_core::input;
use redlocks::{
    Error, Guard, Lease, Redlock, ReleaseOutcome, Renewal,
    admin::Status,
    node::{Resource, Token, Ttl},
};

use crate::{
    args::{Common, Extend, Lock, Unlock},
    duration::as_millis,
    nodes::{SLOW_NODE_TIMEOUT, builder, default_ttl, wait_for_slow_nodes},
    outcome::{ExitCode, Outcome, responses_to_json},
    overview::holder_to_json,
    signals::Signals,
};

/// Acquires a lock and prints its token. An `Ok` outcome has already been printed, whereas the
/// caller is responsible for printing an `Err`.
pub(crate) async fn lock(common: &Common, args: &Lock) -> Result<Outcome, Outcome> {
    let mut builder = builder(common, args.ttl)?.renewal(Renewal::off());
    if let Some(owner) = &args.owner {
        builder = builder.owner(owner.as_str());
    }
    let redlock = builder.build().map_err(Outcome::usage)?;
    let mut signals = Signals::terminating().map_err(Outcome::failed)?;
    let request = LockRequest {
        name: &args.name,
        fencing: args.fencing,
        wait: args.wait,
    };
    let acquiring = async {
        let result = acquire(&redlock, request).await;
        // Gives slow nodes time to store the lock or, after a failure, to release it.
        wait_for_slow_nodes(&redlock).await;
        result
    };
    let guard = tokio::select! {
        biased;
        signal = signals.next() => {
            // The dropped future releases the lock in the background.
            wait_for_slow_nodes(&redlock).await;
            return Err(Outcome::interrupted(signal));
        }
        result = acquiring => result.map_err(|outcome| outcome.detail("resource", &*args.name))?,
    };
    let lease = guard.lease();
    // Generated tokens are ASCII.
    let token = String::from_utf8_lossy(lease.token().as_bytes());
    let mut outcome = Outcome::new(ExitCode::SUCCESS, "acquired")
        .detail("resource", lease.resource().as_str())
        .detail("token", &*token)
        .detail("ttl_ms", as_millis(lease.ttl().get()))
        .detail("validity_ms", as_millis(lease.validity()))
        .output(token);
    if let Some(fence) = lease.fence() {
        outcome = outcome.detail("fencing_token", fence.get());
    }
    if let Err(error) = outcome.print(common.format()) {
        // The user could not release the lock without its token, so release it here.
        guard.release().await;
        wait_for_slow_nodes(&redlock).await;
        let message = format!("could not print the token, so the lock was released: {error}");
        outcome = Outcome::failed(message);
        outcome.print_to_stderr(common.format());
        return Ok(outcome);
    }
    // Detach the lock from its guard, so that it stays held after this process exits.
    let _lease = guard.into_lease();
    Ok(outcome)
}

/// Acquisition options shared by `lock` and `run`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockRequest<'a> {
    pub(crate) name: &'a str,
    /// Whether the lock needs a fencing token.
    pub(crate) fencing: bool,
    /// How long to wait for another holder. `None` for a single attempt.
    pub(crate) wait: Option<Duration>,
}

/// Acquires a lock. If it is contended, the error identifies the holder.
pub(crate) async fn acquire(redlock: &Redlock, request: LockRequest<'_>) -> Result<Guard, Outcome> {
    let name = request.name;
    let lock = redlock.lock(name);
    let guard = match (request.wait, request.fencing) {
        (Some(wait), false) => Some(lock.timeout(wait).await?),
        (Some(wait), true) => Some(lock.fenced().timeout(wait).await?.into()),
        (None, false) => lock.try_acquire().await?,
        (None, true) => lock.fenced().try_acquire().await?.map(Guard::from),
    };
    if let Some(guard) = guard {
        return Ok(guard);
    }
    // Look up the holder for the error message. The timeout is long enough for `inspect` to finish
    // even if a minority of the nodes hangs.
    let status = tokio::time::timeout(2 * SLOW_NODE_TIMEOUT, redlock.inspect(name)).await;
    // The holder may have released the lock in the meantime.
    let status = status
        .ok()
        .and_then(Result::ok)
        .filter(|status| status.token().is_some());
    let message = match &status {
        Some(status) => status.to_string(),
        None => format!("{name:?} is held by another client"),
    };
    Err(Outcome::new(ExitCode::NOT_HELD, "not_acquired")
        .message(message)
        .detail(
            "holder",
            status.as_ref().and_then(Status::holder).map(holder_to_json),
        )
        .detail("owner", status.as_ref().and_then(Status::owner)))
}

pub(crate) async fn unlock(common: &Common, args: &Unlock) -> Result<Outcome, Outcome> {
    let ttl = default_ttl(common);
    let lease = lease(&args.name, &args.token, ttl)?;
    let redlock = builder(common, ttl)?.build().map_err(Outcome::usage)?;
    let release = redlock.release(&lease).await;
    wait_for_slow_nodes(&redlock).await;
    let name = lease.resource();
    let report = release.report();
    let hint = padding_hint(lease.token());
    let outcome = match release.outcome() {
        ReleaseOutcome::Released => Outcome::new(ExitCode::SUCCESS, "released"),
        ReleaseOutcome::Expired => Outcome::new(ExitCode::NOT_HELD, "not_held").message(format!(
            "{name:?} was not held by this token{hint}: {report}"
        )),
        ReleaseOutcome::TakenByAnother => Outcome::new(ExitCode::NOT_HELD, "held_by_another")
            .message(format!(
                "{name:?} was held by another client, not by this token{hint}: {report}"
            )),
        _ => Outcome::new(ExitCode::NO_QUORUM, "no_quorum").message(release.to_string()),
    };
    Ok(outcome
        .detail("resource", name.as_str())
        .detail("nodes", responses_to_json(report)))
}

pub(crate) async fn extend(common: &Common, args: &Extend) -> Result<Outcome, Outcome> {
    let lease = lease(&args.name, &args.token, args.ttl)?;
    let redlock = builder(common, args.ttl)?.build().map_err(Outcome::usage)?;
    let extended = redlock.extend(&lease, args.ttl).await;
    wait_for_slow_nodes(&redlock).await;
    let outcome = match extended {
        Ok(lease) => Outcome::new(ExitCode::SUCCESS, "extended")
            .detail("ttl_ms", as_millis(lease.ttl().get()))
            .detail("validity_ms", as_millis(lease.validity())),
        Err(error @ Error::Lost { .. }) => {
            let nodes = match error.report() {
                Some(report) => format!(": {report}"),
                None => String::new(),
            };
            let name = lease.resource();
            let hint = padding_hint(lease.token());
            let message = format!("{name:?} is not held by this token{hint}{nodes}");
            Outcome::from(error).message(message)
        }
        Err(error) => error.into(),
    };
    Ok(outcome.detail("resource", &*args.name))
}

fn lease(name: &str, token: &OsStr, ttl: Duration) -> Result<Lease, Outcome> {
    let resource = Resource::new(name).map_err(Outcome::usage)?;
    let token = read_token(token, io::stdin()).map_err(Outcome::usage)?;
    let ttl = Ttl::new(ttl).map_err(Outcome::usage)?;
    Ok(Lease::new(resource, token, ttl))
}

/// Parses a token argument. `-` reads standard input without its final line break, and
/// `env:VARIABLE` reads an environment variable. Anything else is the token itself.
fn read_token(argument: &OsStr, stdin: impl Read) -> Result<Token, String> {
    // On Unix, the encoded bytes are the original ones. On Windows, they are UTF-8.
    let mut bytes = argument.as_encoded_bytes().to_vec();
    if argument == "-" {
        bytes.clear();
        stdin
            .take(MAX_TOKEN_BYTES as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| format!("could not read a token from standard input: {error}"))?;
        if bytes.len() > MAX_TOKEN_BYTES {
            return Err("standard input is too long to be a token".to_owned());
        }
        // Other clients' tokens may contain arbitrary bytes, so strip only one trailing newline.
        if bytes.ends_with(NEWLINE) {
            bytes.truncate(bytes.len() - NEWLINE.len());
        }
    } else if let Some(name) = argument.to_str().and_then(|text| text.strip_prefix("env:")) {
        let value = std::env::var_os(name);
        bytes = value
            .ok_or_else(|| format!("environment variable {name} is not set"))?
            .into_encoded_bytes();
    }
    let token = Token::from_bytes(bytes).map_err(|error| error.to_string())?;
    Ok(trim_own_token(&token).unwrap_or(token))
}

/// Returns the token without its padding, if it is in this library's format. In another client's
/// token, any byte may be significant.
fn trim_own_token(token: &Token) -> Option<Token> {
    let text = str::from_utf8(token.as_bytes()).ok()?;
    let trimmed = Token::from_bytes(input::trim(text)).ok()?;
    // Only this library's tokens have this flag.
    trimmed.fingerprint().notifies_waiters().then_some(trimmed)
}

/// Returns a remark for a token that didn't match, if padding is the likely cause.
fn padding_hint(token: &Token) -> String {
    let text = str::from_utf8(token.as_bytes()).unwrap_or_default();
    match input::check_name("the token", text) {
        Ok(()) => String::new(),
        Err(cause) => format!(" ({cause})"),
    }
}

/// Far more than any token needs. It stops `-` from reading an endless stream into memory.
const MAX_TOKEN_BYTES: usize = 64 << 10;

/// The line break that `echo` appends.
const NEWLINE: &[u8] = if cfg!(windows) { b"\r\n" } else { b"\n" };

#[cfg(test)]
mod tests {
    use super::*;

    fn read(argument: &str, stdin: &str) -> Result<Vec<u8>, String> {
        let token = read_token(OsStr::new(argument), stdin.as_bytes())?;
        Ok(token.as_bytes().to_vec())
    }

    #[test]
    fn token_is_read_from_argument_stdin_or_env() {
        assert_eq!(read("abc", "").unwrap(), b"abc");
        assert_eq!(read("-", "abc").unwrap(), b"abc");
        let path = std::env::var("PATH").unwrap();
        assert_eq!(read("env:PATH", "").unwrap(), path.as_bytes());
    }

    #[test]
    fn missing_token_is_an_error() {
        for (argument, stdin, expected) in [
            ("", "", "the token is empty"),
            ("-", "", "the token is empty"),
            (
                "env:REDLOCK_NO_SUCH_THING",
                "",
                "REDLOCK_NO_SUCH_THING is not set",
            ),
        ] {
            let error = read(argument, stdin).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
