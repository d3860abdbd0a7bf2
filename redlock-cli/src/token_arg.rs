//! Tokens on the command line.

use std::{ffi::OsStr, io::Read};

use redlocks::node::Token;

/// Parses a token argument. `-` reads standard input without its final line break, and `env:VARIABLE` reads an
/// environment variable. Anything else is the token itself.
pub(crate) fn read_token(argument: &OsStr, mut stdin: impl Read) -> Result<Token, String> {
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
        bytes =
            value.ok_or_else(|| format!("the variable {name} is not set"))?.into_encoded_bytes();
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
            ("env:REDLOCK_NO_SUCH_THING", "", "REDLOCK_NO_SUCH_THING is not set"),
        ] {
            let error = read(argument, stdin).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
