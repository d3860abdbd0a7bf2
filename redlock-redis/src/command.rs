use std::fmt;

use redlock_core::Token;
use smallvec::SmallVec;

use crate::{ClientError, script::Script};

/// A command for a server: its name and its arguments.
#[derive(Clone)]
pub struct Command<'a> {
    name: &'static str,
    key: &'a str,
    server: Option<(&'a str, u16)>,
    args: SmallVec<[Arg<'a>; 10]>,
    script: Option<Script>,
    token: Option<&'a Token>,
}

/// An argument of a [`Command`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Arg<'a> {
    /// Any bytes.
    Bytes(&'a [u8]),
    /// A number, sent as decimal digits.
    Number(u64),
}

impl<'a> Command<'a> {
    /// A command without arguments.
    #[must_use]
    #[inline]
    pub fn new(name: &'static str) -> Self {
        Self { name, key: "", server: None, args: SmallVec::new(), script: None, token: None }
    }

    /// Runs a script by its digest (`EVALSHA`), which works if the server already knows the script.
    pub(crate) fn script(script: Script, keys: impl IntoIterator<Item = &'a str>) -> Self {
        let mut command = Self { script: Some(script), ..Self::new("EVALSHA") };
        command.args.extend([script.sha1.into(), Arg::Number(0)]);
        // All keys of a script are on the same server.
        command.args.extend(keys.into_iter().inspect(|key| command.key = key).map(Arg::from));
        command.args[1] = Arg::Number(command.args.len() as u64 - 2);
        command
    }

    /// Adds a key as an argument. In a cluster, the command is sent to the server that has this key.
    #[must_use]
    #[inline]
    pub fn key(self, key: &'a str) -> Self {
        self.to_server_of(key).arg(key)
    }

    /// In a cluster, sends the command to the server that has this key.
    #[must_use]
    #[inline]
    pub fn to_server_of(mut self, key: &'a str) -> Self {
        self.key = key;
        self
    }

    /// In a cluster, sends the command to this server.
    pub(crate) fn for_server(self, host: &'a str, port: u16) -> Self {
        Self { server: Some((host, port)), ..self }
    }

    /// Adds an argument.
    #[must_use]
    #[inline]
    pub fn arg(mut self, arg: impl Into<Arg<'a>>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Adds the token of a lock. It is removed from errors.
    #[inline]
    pub(crate) fn token(self, token: &'a Token) -> Self {
        Self { token: Some(token), ..self.arg(token) }
    }

    /// Removes the token from an error of this command.
    pub(crate) fn redact(&self, error: ClientError) -> ClientError {
        error.without(self.token.map(Token::as_bytes))
    }

    /// Adds several arguments.
    pub(crate) fn args<T: Into<Arg<'a>>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// The same script, with its source instead of its digest (`EVAL`).
    pub(crate) fn with_source(mut self) -> Self {
        if let Some(script) = self.script {
            self.name = "EVAL";
            self.args[0] = script.source.into();
        }
        self
    }

    /// The name of the command.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The key that decides which server of a cluster gets the command. Empty if any server can run it.
    #[must_use]
    pub const fn routing_key(&self) -> &'a str {
        self.key
    }

    /// The host and port of the server that gets the command, if it is for one server of a cluster.
    #[must_use]
    pub const fn server(&self) -> Option<(&'a str, u16)> {
        self.server
    }

    /// The arguments.
    #[must_use]
    pub fn arguments(&self) -> &[Arg<'a>] {
        &self.args
    }
}

impl<'a> From<&'a str> for Arg<'a> {
    fn from(text: &'a str) -> Self {
        Self::Bytes(text.as_bytes())
    }
}

impl<'a> From<&'a [u8]> for Arg<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Bytes(bytes)
    }
}

impl<'a> From<&'a Token> for Arg<'a> {
    fn from(token: &'a Token) -> Self {
        Self::Bytes(token.as_bytes())
    }
}

impl From<u64> for Arg<'_> {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

/// Omits the arguments, because they may contain a token.
impl fmt::Debug for Command<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with {} arguments", self.name, self.args.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Value;

    #[test]
    fn debug_output_omits_arguments_and_replies() {
        let command = Command::new("SET").key("r").arg("secret");
        assert_eq!(format!("{command:?}"), "SET with 2 arguments");
        assert_eq!(format!("{:?}", Value::Bytes(b"secret".to_vec())), "Value");
    }
}
