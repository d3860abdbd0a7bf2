//! Startup options for a Redis test server.

use std::{env, fmt, path::PathBuf};

use super::{Server, ServerError};

/// Options for starting a [`Server`].
#[derive(Clone, PartialEq, Eq)]
pub struct Options {
    pub(super) binary: String,
    pub(super) password: Option<String>,
    pub(super) persistent: bool,
    pub(super) unix_socket: bool,
    /// A configuration file. The other options override it.
    pub(super) config_file: Option<PathBuf>,
    pub(super) tls: bool,
    pub(super) users: Vec<AclUser>,
    pub(super) args: Vec<String>,
}

/// An ACL user other than the default user.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct AclUser {
    pub(super) name: String,
    pub(super) password: String,
    pub(super) rules: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            binary: env::var("REDLOCKS_SERVER").unwrap_or_else(|_| "redis-server".into()),
            password: None,
            persistent: false,
            unix_socket: false,
            config_file: None,
            tls: false,
            users: Vec::new(),
            args: Vec::new(),
        }
    }
}

impl Options {
    /// Returns the defaults: a loopback port, no password and no persistence.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the binary to run instead of `redis-server`.
    #[must_use]
    pub fn binary(mut self, binary: impl Into<String>) -> Self {
        self.binary = binary.into();
        self
    }

    /// Sets the default user's password.
    #[must_use]
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Syncs every write to disk before replying, so that no data is lost in a restart.
    #[must_use]
    pub const fn persistent(mut self) -> Self {
        self.persistent = true;
        self
    }

    /// Makes the server also listen on a [Unix socket](Server::unix_socket).
    #[must_use]
    pub const fn unix_socket(mut self) -> Self {
        self.unix_socket = true;
        self
    }

    /// Requires TLS. Clients must trust the [certificate](Server::certificate) generated for this
    /// server.
    ///
    /// This needs `openssl` and a server built with TLS support, such as Debian's.
    #[must_use]
    pub const fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Adds a user with `ACL SETUSER` rules such as `["~lock:*", "+@all", "-set"]`.
    ///
    /// Use [`Server::url_for`] to connect as this user.
    #[must_use]
    pub fn user<R: Into<String>>(
        mut self,
        name: impl Into<String>,
        password: impl Into<String>,
        rules: impl IntoIterator<Item = R>,
    ) -> Self {
        let rules = rules.into_iter().map(Into::into).collect();
        self.users.push(AclUser {
            name: name.into(),
            password: password.into(),
            rules,
        });
        self
    }

    /// Adds arguments to the command line, such as `["--maxmemory", "1mb"]`.
    #[must_use]
    pub fn args<S: Into<String>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Starts the server and waits until it responds.
    pub fn start(self) -> Result<Server, ServerError> {
        Server::with(self)
    }
}

/// Omits the passwords.
impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("binary", &self.binary)
            .field("persistent", &self.persistent)
            .field("unix_socket", &self.unix_socket)
            .field("tls", &self.tls)
            .field("users", &self.users)
            .finish_non_exhaustive()
    }
}

/// Omits the password.
impl fmt::Debug for AclUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclUser")
            .field("name", &self.name)
            .field("rules", &self.rules)
            .finish_non_exhaustive()
    }
}
