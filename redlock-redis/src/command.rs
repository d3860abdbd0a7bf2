use std::time::Duration;

use redlock_core::{Token, Ttl};
use smallvec::SmallVec;

use crate::{ClientError, script::Script};

/// The size limit for most replies, in bytes. It fits a page of 100 locks with long names.
pub(crate) const LARGEST_REPLY: u64 = 1 << 20;

/// The size limit for replies about one lock. It fits the longest token, or an error that repeats it.
pub(crate) const LARGEST_LOCK_REPLY: u64 = 8 << 10;

/// A command for a server: its name and its arguments. `Debug` omits the arguments, because one may be a token.
#[derive(Clone, derive_more::Debug)]
#[debug("{name} with {} arguments", args.len())]
pub struct Command<'a> {
    name: &'static str,
    key: &'a str,
    server: Option<(&'a str, u16)>,
    args: SmallVec<[Arg<'a>; 5]>,
    script: Option<Script>,
    token: Option<&'a Token>,
    timeout: Option<Duration>,
}

/// An argument of a [`Command`].
#[derive(Clone, Copy, PartialEq, Eq, derive_more::From)]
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
        let args = SmallVec::new();
        Self { name, key: "", server: None, args, script: None, token: None, timeout: None }
    }

    /// `SET key token NX PX ttl`. It is built in one step, because each call of the builder moves the whole command.
    #[inline]
    pub(crate) fn acquire(key: &'a str, token: &'a Token, ttl: Ttl) -> Self {
        let args = [key.into(), token.into(), "NX".into(), "PX".into(), ttl.as_millis().into()];
        Self { key, args: args.into(), token: Some(token), ..Self::new("SET") }
    }

    /// Runs [`Script::RELEASE_ONE`].
    #[inline]
    pub(crate) fn release(key: &'a str, token: &'a Token) -> Self {
        let script = Script::RELEASE_ONE;
        // The fifth element only fills the buffer.
        let args = [script.sha1.into(), 1.into(), key.into(), token.into(), 0.into()];
        let args = SmallVec::from_buf_and_len(args, 4);
        Self { key, args, script: Some(script), token: Some(token), ..Self::new("EVALSHA") }
    }

    /// Runs a script by its digest (`EVALSHA`), which works if the server already knows the script.
    pub(crate) fn script(script: Script, keys: impl IntoIterator<Item = &'a str>) -> Self {
        let command = Self { script: Some(script), ..Self::new("EVALSHA") };
        let mut command = command.arg(script.sha1).arg(0);
        for key in keys {
            // All keys of a script are on the same server.
            command.key = key;
            command.args.push(key.into());
        }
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

    /// Sets the [timeout](Self::timeout).
    #[must_use]
    #[inline]
    pub const fn within(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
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
    pub(crate) fn token(mut self, token: &'a Token) -> Self {
        self.token = Some(token);
        self.arg(token)
    }

    /// Removes the token from an error of this command.
    pub(crate) fn redact(&self, error: ClientError) -> ClientError {
        error.without(self.token.map(Token::as_bytes))
    }

    /// Adds several arguments.
    #[inline]
    pub(crate) fn args<T: Into<Arg<'a>>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        args.into_iter().for_each(|arg| self.args.push(arg.into()));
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

    /// How long the answer may take. All commands of a connection that have a timeout have the same one.
    #[must_use]
    pub const fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// The size limit for the reply, in bytes. The connection should end when a larger reply begins. Otherwise, a faulty
    /// server can use up the memory.
    #[must_use]
    pub fn largest_reply(&self) -> u64 {
        match self.script {
            _ if self.token.is_some() => LARGEST_LOCK_REPLY,
            Some(Script::INSPECT) => LARGEST_LOCK_REPLY,
            // Cached values have any size.
            Some(Script::READ) => u64::MAX,
            _ => LARGEST_REPLY,
        }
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

impl<'a> From<&'a Token> for Arg<'a> {
    fn from(token: &'a Token) -> Self {
        Self::Bytes(token.as_bytes())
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
        assert_eq!(format!("{:?}", Value::Bytes(b"secret".to_vec())), "Bytes(..)");
    }
}
