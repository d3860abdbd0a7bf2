//! `lock`, `unlock` and `extend`: locks that outlive this process.

use std::{ffi::OsStr, io, time::Duration};

use redlocks::{
    Error, Guard, Lease, Redlock, ReleaseOutcome, Renewal,
    node::{Resource, Token, Ttl},
};

use crate::{
    args::{Common, Extend, Lock, Unlock},
    duration::as_millis,
    nodes::{TIME_FOR_SLOW_NODES, builder, default_ttl, responses_to_json, wait_for_slow_nodes},
    outcome::{ExitCode, Outcome},
    signals::Signals,
};

/// Acquires a lock and prints its token. The caller must print an `Err`, but not an `Ok`.
pub(crate) async fn lock(common: &Common, args: &Lock) -> Result<Outcome, Outcome> {
    let mut builder = builder(common, args.ttl)?.renewal(Renewal::off());
    if let Some(owner) = &args.owner {
        builder = builder.owner(owner.as_str());
    }
    let redlock = builder.build().map_err(Outcome::usage)?;
    let mut signals = Signals::terminating().map_err(Outcome::failed)?;
    let acquiring = async {
        let result = acquire(&redlock, &args.name, args.fencing, args.wait).await;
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
    let mut outcome = Outcome::new(ExitCode::DONE, "acquired")
        .detail("resource", lease.resource().as_str())
        .detail("token", &*token)
        .detail("ttl_ms", as_millis(lease.ttl().get()))
        .detail("validity_ms", as_millis(lease.validity()))
        .output(token);
    if let Some(fence) = lease.fence() {
        outcome = outcome.detail("fencing_token", fence.get());
    }
    if let Err(error) = outcome.print(common) {
        // The user could not release the lock without its token, so release it here.
        guard.release().await;
        wait_for_slow_nodes(&redlock).await;
        let message = format!("could not print the token, so the lock was released: {error}");
        outcome = Outcome::failed(message);
        outcome.print_to_stderr(common);
        return Ok(outcome);
    }
    // Detach the lock from its guard, so that it stays held after this process exits.
    let _lease = guard.into_lease();
    Ok(outcome)
}

/// Acquires a lock. Waits for up to `wait`, or not at all if that is `None`.
pub(crate) async fn acquire(
    redlock: &Redlock,
    name: &str,
    fencing: bool,
    wait: Option<Duration>,
) -> Result<Guard, Outcome> {
    let lock = redlock.lock(name);
    let guard = match (wait, fencing) {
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
    let status = tokio::time::timeout(2 * TIME_FOR_SLOW_NODES, redlock.inspect(name)).await;
    // The holder may have released the lock in the meantime.
    let status = status
        .ok()
        .and_then(Result::ok)
        .filter(|status| status.token().is_some());
    let (message, owner) = match &status {
        Some(status) => (status.to_string(), status.owner()),
        None => (format!("{name:?} is held by another client"), None),
    };
    Err(Outcome::new(ExitCode::NOT_HELD, "not_acquired")
        .message(message)
        .detail("owner", owner))
}

pub(crate) async fn unlock(common: &Common, args: &Unlock) -> Result<Outcome, Outcome> {
    let ttl = default_ttl(common);
    let lease = lease(&args.name, &args.token, ttl)?;
    let redlock = builder(common, ttl)?.build().map_err(Outcome::usage)?;
    let release = redlock.release(&lease).await;
    wait_for_slow_nodes(&redlock).await;
    let (name, report) = (lease.resource(), release.report());
    let outcome = match release.outcome() {
        ReleaseOutcome::Released => Outcome::new(ExitCode::DONE, "released"),
        ReleaseOutcome::Expired => Outcome::new(ExitCode::NOT_HELD, "not_held")
            .message(format!("{name:?} was not held by this token: {report}")),
        ReleaseOutcome::TakenByAnother => Outcome::new(ExitCode::NOT_HELD, "held_by_another")
            .message(format!(
                "{name:?} was held by another client, not by this token: {report}"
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
        Ok(lease) => Outcome::new(ExitCode::DONE, "extended")
            .detail("ttl_ms", as_millis(lease.ttl().get()))
            .detail("validity_ms", as_millis(lease.validity())),
        Err(error @ Error::Lost { .. }) => {
            let nodes = error
                .report()
                .map_or_else(String::new, |report| format!(": {report}"));
            let message = format!("{:?} is not held by this token{nodes}", lease.resource());
            Outcome::from(error).message(message)
        }
        Err(error) => error.into(),
    };
    Ok(outcome.detail("resource", &*args.name))
}

fn lease(name: &str, token: &OsStr, ttl: Duration) -> Result<Lease, Outcome> {
    let resource = Resource::new(name).map_err(Outcome::usage)?;
    let token = read_token(token, io::stdin()).map_err(Outcome::usage)?;
    Ok(Lease::new(
        resource,
        token,
        Ttl::new(ttl).map_err(Outcome::usage)?,
    ))
}

/// Parses a token argument. `-` reads standard input without its final line break, and
/// `env:VARIABLE` reads an environment variable. Anything else is the token itself.
fn read_token(argument: &OsStr, mut stdin: impl io::Read) -> Result<Token, String> {
    // On Unix, the encoded bytes are the original ones. On Windows, they are UTF-8.
    let mut bytes = argument.as_encoded_bytes().to_vec();
    if argument == "-" {
        bytes.clear();
        stdin
            .read_to_end(&mut bytes)
            .map_err(|error| format!("could not read a token from standard input: {error}"))?;
        // Tokens of other clients may contain any bytes, so only one line break is removed.
        if bytes.ends_with(LINE_BREAK) {
            bytes.truncate(bytes.len() - LINE_BREAK.len());
        }
    } else if let Some(name) = argument.to_str().and_then(|text| text.strip_prefix("env:")) {
        let value = std::env::var_os(name);
        bytes = value
            .ok_or_else(|| format!("the variable {name} is not set"))?
            .into_encoded_bytes();
    }
    Token::from_bytes(bytes).map_err(|error| error.to_string())
}

/// The line break that `echo` appends.
const LINE_BREAK: &[u8] = if cfg!(windows) { b"\r\n" } else { b"\n" };

#[cfg(test)]
mod tests {
    use super::*;

    fn read(argument: &str, stdin: &str) -> Result<Vec<u8>, String> {
        let token = read_token(OsStr::new(argument), stdin.as_bytes())?;
        Ok(token.as_bytes().to_vec())
    }

    #[test]
    fn a_token_comes_from_an_argument_standard_input_or_a_variable() {
        assert_eq!(read("abc", "").unwrap(), b"abc");
        assert_eq!(read("-", "abc").unwrap(), b"abc");
        let path = std::env::var("PATH").unwrap();
        assert_eq!(read("env:PATH", "").unwrap(), path.as_bytes());
    }

    #[test]
    fn a_missing_token_is_an_error() {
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
