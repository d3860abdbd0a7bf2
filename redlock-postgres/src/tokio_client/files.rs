//! Support for libpq's certificate and password files.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use redlock_core::ConfigError;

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
            false => Self::File(value.into()),
        }
    }

    /// The file with this name in `~/.postgresql`, if it exists.
    pub(super) fn default_file(name: &str) -> Option<Self> {
        let path = user_file(&format!(".postgresql/{name}"), name)?;
        path.exists().then_some(Self::File(path))
    }

    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only TLS needs it"))]
    pub(super) fn read(&self, description: &str) -> Result<Vec<u8>, ConfigError> {
        match self {
            Self::Inline(text) => Ok(text.clone()),
            Self::File(path) => fs::read(path).map_err(|error| {
                let path = path.display();
                ConfigError::new(format!("the {description} {path} cannot be read: {error}"))
            }),
        }
    }
}

/// Lines of the form `host:port:database:user:password`.
#[derive(Clone, Default)]
pub(super) struct PasswordFile(String);

impl PasswordFile {
    /// Reads the given file, defaulting to `~/.pgpass`. As in libpq, the file is ignored if it's
    /// missing or accessible to other users.
    pub(super) fn read(path: Option<&str>) -> Self {
        let path = path.map(PathBuf::from);
        let path = path.or_else(|| user_file(".pgpass", "pgpass.conf"));
        let path = path.filter(|path| is_private_file(path));
        let bytes = path.and_then(|path| fs::read(path).ok());
        Self(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
    }

    /// Returns the password from the first line matching the host, port, database and user.
    pub(super) fn find(&self, target: [&str; 4]) -> Option<String> {
        let lines = self.0.lines().filter(|line| !line.starts_with('#'));
        lines.map(fields).find_map(|fields| {
            let mut pairs = fields.iter().zip(target);
            let is_match = pairs.all(|(field, target)| field == "*" || field == target);
            fields.into_iter().nth(4).filter(|_| is_match)
        })
    }
}

/// Splits a line on colons, honoring backslash escapes.
fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            _ => field.push(character),
        }
    }
    fields.push(field);
    fields
}

fn user_file(unix_path: &str, windows_path: &str) -> Option<PathBuf> {
    if cfg!(windows) {
        let dir = PathBuf::from(env::var_os("APPDATA")?);
        Some(dir.join("postgresql").join(windows_path))
    } else {
        Some(env::home_dir()?.join(unix_path))
    }
}

fn is_private_file(path: &Path) -> bool {
    let Ok(metadata) = path.metadata() else {
        return false;
    };
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::mode(&metadata) & 0o077 != 0 {
        return false;
    }
    metadata.is_file()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pgpass_lookup_uses_first_matching_line() {
        let lines =
            "#h:*:*:*:comment\nh:1:db\nh:2:*:*:other\n\\:\\:1:*:*:u:a\\:b\\\\\r\n*:*:db:u:last";
        let file = PasswordFile(lines.to_owned());
        assert_eq!(file.find(["::1", "1", "db", "u"]).unwrap(), r"a:b\");
        assert_eq!(file.find(["h", "1", "db", "u"]).unwrap(), "last");
        assert_eq!(file.find(["#h", "1", "db", "v"]), None);
    }
}
