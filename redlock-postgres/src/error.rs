//! Translates the errors of `tokio-postgres`.

use std::{error::Error, io, iter};

use redlock_core::{Delivery, FailureKind, NodeError};

/// The error for a connection that could not be opened.
pub(crate) fn of_connecting(label: &str, error: &tokio_postgres::Error) -> NodeError {
    let kind = match error.code() {
        Some(code) => kind(code.code()),
        None if is_network_error(error) => FailureKind::Unreachable,
        // For example, a password is missing, or the certificate of the server is rejected.
        None => FailureKind::Misconfigured,
    };
    not_sent(label, kind, describe(error))
}

/// The error for a request. Even an error of the server can follow the commit, so the request may
/// have been carried out.
pub(crate) fn of_request(label: &str, error: &tokio_postgres::Error) -> NodeError {
    let kind = match error.code() {
        Some(code) => kind(code.code()),
        None if is_network_error(error) => FailureKind::Closed,
        None => FailureKind::Protocol,
    };
    NodeError::new(label, kind).with_source(describe(error))
}

pub(crate) fn not_sent(label: &str, kind: FailureKind, reason: impl Into<String>) -> NodeError {
    NodeError::new(label, kind)
        .with_delivery(Delivery::NotSent)
        .with_source(reason.into())
}

/// The text of an error and its causes. It leaves out the details of the server, which can contain
/// a token.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return error.message().to_owned();
    }
    let texts: Vec<_> = causes(error).map(ToString::to_string).collect();
    texts.join(": ")
}

/// Classifies an SQLSTATE. The first two characters are its class.
fn kind(code: &str) -> FailureKind {
    match code.get(..2) {
        // Login, database, schema, permissions or missing objects, and a token that is too long.
        Some("28" | "3D" | "3F" | "42" | "54") => FailureKind::Misconfigured,
        // For example, the server is a standby, is starting, or has too many connections.
        _ => FailureKind::Rejected,
    }
}

fn is_network_error(error: &tokio_postgres::Error) -> bool {
    // rustls reports a rejected certificate as invalid data.
    let is_transient = |error: &io::Error| error.kind() != io::ErrorKind::InvalidData;
    error.is_closed()
        || causes(error)
            .filter_map(|cause| cause.downcast_ref())
            .any(is_transient)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}
