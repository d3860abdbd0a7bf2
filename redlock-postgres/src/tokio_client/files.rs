//! Support for libpq's certificate and password files, which are reread for each connection.
//!
//! The reads are synchronous. These files are small and usually local, whereas a backlog in Tokio's
//! blocking pool could delay a reconnect until the locks have expired.

use std::{
    env, fs, io,
    path::{self, Path, PathBuf},
    sync::Mutex,
};

use redlock_core::{ConfigError, input, locked};

/// A value loaded from files that may be replaced, or damaged, while the node is in use.
pub(super) struct LastGood<T>(Mutex<State<T>>);

struct State<T> {
    value: T,
    /// Why the most recent reload failed, if it did.
    error: Option<ConfigError>,
}

impl<T: Clone> LastGood<T> {
    pub(super) const fn new(value: T) -> Self {
        Self(Mutex::new(State { value, error: None }))
    }

    pub(super) fn get(&self) -> T {
        locked(&self.0).value.clone()
    }

    pub(super) fn error(&self) -> Option<ConfigError> {
        locked(&self.0).error.clone()
    }

    /// Replaces the value unless `load` fails. `load` receives the current value.
    pub(super) fn reload(&self, load: impl FnOnce(&T) -> Result<T, ConfigError>) {
        // Don't hold the mutex during I/O, since every response checks for an error.
        let loaded = load(&self.get());
        let mut state = locked(&self.0);
        state.error = loaded.as_ref().err().cloned();
        if let Ok(value) = loaded {
            state.value = value;
        }
    }
}

/// The source of a PEM-encoded certificate or key.
#[derive(Clone)]
pub(super) enum Pem {
    Inline(Vec<u8>),
    File(PathBuf),
}

impl Pem {
    /// Interprets a parameter as either a path or, as in SQLx, inline PEM.
    pub(super) fn new(value: &str) -> Self {
        match value.contains("-----BEGIN") {
            true => Self::Inline(value.into()),
            false => Self::File(absolute(value)),
        }
    }

    /// Returns the file with this name in `~/.postgresql`, if it exists.
    pub(super) fn default_file(name: &str) -> Option<Self> {
        let path = user_file(&format!(".postgresql/{name}"), name)?;
        path.exists().then_some(Self::File(path))
    }

    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only TLS needs it"))]
    pub(super) fn read(&self, description: &str) -> Result<Vec<u8>, ConfigError> {
        match self {
            Self::Inline(text) => input::pem(format_args!("the {description}"), text),
            Self::File(path) => {
                let subject = format!("the {description} {}", path.display());
                let unreadable =
                    |error| ConfigError::new(format!("{subject} cannot be read: {error}"));
                input::pem(&subject, &read_regular_file(path).map_err(unreadable)?)
            }
        }
    }
}

/// A file with lines of the form `host:port:database:user:password`.
#[derive(Clone, derive_more::Display)]
#[display("{}", _0.display())]
pub(super) struct PasswordFile(PathBuf);

impl PasswordFile {
    /// Uses the given path, defaulting to `~/.pgpass`. The file doesn't have to exist.
    pub(super) fn new(path: Option<&str>) -> Option<Self> {
        let path = path.map(absolute);
        path.or_else(|| user_file(".pgpass", "pgpass.conf"))
            .map(Self)
    }

    /// Reads the password for a host, port, database and user. As in libpq, the file must not be
    /// accessible to other users.
    pub(super) fn read(&self, target: [&str; 4]) -> Result<Vec<u8>, ConfigError> {
        let reason = match read_regular_file(&self.0) {
            Err(error) => format!("cannot be read: {error}"),
            Ok(_) if is_shared(&self.0) => {
                "is accessible to other users: set its permissions to 0600".to_owned()
            }
            Ok(bytes) => match find_password(&bytes, target) {
                Some(password) if !password.is_empty() => return Ok(password),
                // UTF-16 has a zero byte in every ASCII character.
                _ if bytes.contains(&0) => "is not UTF-8: save it in that encoding".to_owned(),
                _ => "has no entry for this connection: add one".to_owned(),
            },
        };
        Err(ConfigError::new(format!("{self} {reason}")))
    }
}

/// Returns the password from the first line matching the host, port, database and user. As in
/// libpq, a password can be any bytes.
fn find_password(file: &[u8], target: [&str; 4]) -> Option<Vec<u8>> {
    let file = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    let lines = file.split(|byte| matches!(byte, b'\r' | b'\n'));
    let mut entries = lines.filter(|line| !line.starts_with(b"#"));
    entries.find_map(|mut rest| {
        for expected in target {
            // An escaped asterisk is not a wildcard.
            let is_wildcard = rest.starts_with(b"*:");
            let (field, after) = split_field(rest);
            rest = after.filter(|_| is_wildcard || field == expected.as_bytes())?;
        }
        Some(split_field(rest).0)
    })
}

/// Returns the first field without its backslash escapes, and the text after its colon, if any.
fn split_field(line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut field = Vec::new();
    let mut bytes = line.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b':' => return (field, Some(bytes.as_slice())),
            b'\\' => field.push(*bytes.next().unwrap_or(byte)),
            _ => field.push(*byte),
        }
    }
    (field, None)
}

fn user_file(unix_path: &str, windows_path: &str) -> Option<PathBuf> {
    if cfg!(windows) {
        let dir = PathBuf::from(env::var_os("APPDATA")?);
        Some(dir.join("postgresql").join(windows_path))
    } else {
        Some(env::home_dir()?.join(unix_path))
    }
}

/// Resolves a path now, so that changing the working directory can't select a different file.
fn absolute(path: &str) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.into())
}

/// Reads a file, rejecting pipes and devices because they could block forever.
fn read_regular_file(path: &Path) -> io::Result<Vec<u8>> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("expected a regular file"));
    }
    fs::read(path)
}

#[cfg(unix)]
fn is_shared(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    !path.metadata().is_ok_and(|file| file.mode() & 0o077 == 0)
}

#[cfg(not(unix))]
const fn is_shared(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pgpass_lookup_uses_first_matching_line() {
        let lines =
            "#h:*:*:*:comment\nh:1:db\nh:2:*:*:other\n\\:\\:1:*:*:u:a\\:b\\\\\r\n*:*:db:u:last";
        let find = |target| find_password(lines.as_bytes(), target);
        assert_eq!(find(["::1", "1", "db", "u"]).unwrap(), br"a:b\");
        assert_eq!(find(["h", "1", "db", "u"]).unwrap(), b"last");
        assert_eq!(find(["#h", "1", "db", "v"]), None);
    }

    #[test]
    fn pgpass_password_is_sent_as_it_was_typed() {
        for (file, password) in [
            (&b"*:*:*:*:a\r"[..], &b"a"[..]),
            (b"*:*:*:*:a\r\r\n", b"a"),
            (b"\xef\xbb\xbfh:*:*:*:a\n*:*:*:*:b", b"a"),
            (b"\\*:*:*:*:a\n*:*:*:*:b", b"b"),
            (b"*:*:*:*: caf\xe9 :ignored", b" caf\xe9 "),
        ] {
            let found = find_password(file, ["h", "1", "db", "u"]);
            assert_eq!(found.as_deref(), Some(password), "{}", file.escape_ascii());
        }
    }
}
