//! Conversions from `fred`'s reply and error types.

use fred::{
    error::{Error, ErrorKind},
    types::Resp3Frame,
};
use redlock_core::FailureKind;
use redlock_redis::{ClientError, ServerError, Value};

/// Converts a reply from the server into a value or an error.
pub(crate) fn to_value(frame: Resp3Frame) -> Result<Value, ClientError> {
    let rejected = |text: &str| Err(ClientError::Server(ServerError::new(text)));
    match frame {
        Resp3Frame::SimpleError { data, .. } => rejected(&data),
        Resp3Frame::BlobError { data, .. } => rejected(&String::from_utf8_lossy(&data)),
        Resp3Frame::Null => Ok(Value::Nil),
        Resp3Frame::Number { data, .. } => Ok(Value::Int(data)),
        Resp3Frame::SimpleString { data, .. }
        | Resp3Frame::BlobString { data, .. }
        | Resp3Frame::VerbatimString { data, .. } => Ok(Value::Bytes(data.to_vec())),
        Resp3Frame::Array { data, .. } => Ok(to_array(data)),
        Resp3Frame::Map { data, .. } => Ok(to_array(
            data.into_iter().flat_map(|(key, item)| [key, item]),
        )),
        _ => Ok(Value::Other),
    }
}

/// Converts an error from `fred`. It never counts as the server's reply to this command, because
/// `fred` passes an error that closes the connection to every pending command.
pub(crate) fn client_error(error: &Error) -> ClientError {
    let kind = match error.kind() {
        ErrorKind::Timeout => FailureKind::TimedOut,
        // This is how `fred` reports a disconnect during authentication.
        ErrorKind::Protocol if error.details() == "Expected string." => FailureKind::Closed,
        ErrorKind::Protocol | ErrorKind::Parse | ErrorKind::NotFound => FailureKind::Protocol,
        ErrorKind::Auth => FailureKind::Misconfigured,
        ErrorKind::Cluster | ErrorKind::InvalidCommand => FailureKind::Rejected,
        // `fred` returns `Unknown` when, among other things, its connection task has exited.
        ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Unknown => FailureKind::Closed,
        #[cfg(any(feature = "tls-ring", feature = "tls-aws-lc"))]
        ErrorKind::Tls => FailureKind::Closed,
        _ => FailureKind::Other,
    };
    ClientError::new(kind, describe(error.details()))
}

/// Extracts the server's error reply, if any, which is recognized by its uppercase error code.
pub(crate) fn server_error(error: &Error) -> Option<ClientError> {
    let code = error.details().split(' ').next().unwrap_or_default();
    let is_code = code.len() > 1 && code.bytes().all(|byte| byte.is_ascii_uppercase());
    is_code.then(|| ClientError::Server(ServerError::new(error.details())))
}

/// Converts the error that `fred` returns instead of following a redirection. The error doesn't
/// include the target server.
pub(crate) fn redirection_error(error: &Error) -> Option<ClientError> {
    let is_redirected =
        *error.kind() == ErrorKind::Routing && error.details() == "Too many redirections.";
    is_redirected.then(|| ClientError::Server(ServerError::new("MOVED to another server")))
}

/// Converts the items of an array. An error among them becomes [`Value::Other`].
fn to_array(frames: impl IntoIterator<Item = Resp3Frame>) -> Value {
    let items = frames
        .into_iter()
        .map(|frame| to_value(frame).unwrap_or(Value::Other));
    Value::Array(items.collect())
}

/// Extracts the message of an error. `fred` stores system and TLS errors as `Debug` output.
fn describe(details: &str) -> String {
    if let Some((_, problem)) = details.split_once("InvalidCertificate(") {
        let name: String = problem
            .chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect();
        return format!("invalid peer certificate: {name}");
    }
    if let Some((_, rest)) = details.split_once("message: \"")
        && let Some((message, _)) = rest.split_once('"')
    {
        return message.to_owned();
    }
    details.to_owned()
}

#[cfg(test)]
mod tests {
    use redlock_core::Delivery;

    use super::*;

    #[test]
    fn client_library_errors_have_unknown_delivery() {
        for (error, expected) in [
            (ErrorKind::Timeout, FailureKind::TimedOut),
            (ErrorKind::IO, FailureKind::Closed),
            (ErrorKind::Canceled, FailureKind::Closed),
            (ErrorKind::Unknown, FailureKind::Closed),
            (ErrorKind::Parse, FailureKind::Protocol),
            (ErrorKind::Cluster, FailureKind::Rejected),
            (ErrorKind::Auth, FailureKind::Misconfigured),
            (ErrorKind::Routing, FailureKind::Other),
        ] {
            match client_error(&Error::new(error, "")) {
                ClientError::Failed {
                    kind,
                    delivery: Delivery::Unknown,
                    ..
                } => {
                    assert_eq!(kind, expected);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn server_errors_are_recognized_by_leading_code() {
        let has_code = |text| server_error(&Error::new(ErrorKind::Unknown, text)).is_some();
        for text in ["NOAUTH", "ERR unknown command", "WRONGPASS invalid"] {
            assert!(has_code(text), "{text}");
        }
        for text in ["", "Expected string.", "Os { code: 111 }", "A B"] {
            assert!(!has_code(text), "{text}");
        }
    }

    #[test]
    fn errors_are_described_without_debug_output() {
        let refused = Error::from(std::io::Error::from_raw_os_error(111));
        assert!(!describe(refused.details()).contains('{'), "{refused}");
    }
}
