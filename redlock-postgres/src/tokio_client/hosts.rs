//! Splits the settings by host, so that each host can have its own timeout and password.

use std::path::Path;

use redlock_core::ConfigError;
use tokio_postgres::{
    Config,
    config::{Host, TargetSessionAttrs},
};

use super::files::{LastGood, PasswordFile};

/// One of a node's hosts.
pub(super) struct Endpoint {
    /// The host and port, for use in messages.
    pub(super) address: String,
    pub(super) config: Config,
    pub(super) is_socket: bool,
    /// `None` if `config` has its own password or there is no password file to search.
    pub(super) password: Option<FilePassword>,
}

/// An endpoint's entry in the password file.
pub(super) struct FilePassword {
    file: PasswordFile,
    /// The host, port, database and user.
    target: [String; 4],
    /// `None` until the file has had an entry.
    pub(super) current: LastGood<Option<Vec<u8>>>,
}

impl Endpoint {
    /// Returns at least one endpoint.
    pub(super) fn all(
        config: &Config,
        passwords: Option<&PasswordFile>,
    ) -> Result<Vec<Self>, ConfigError> {
        let hosts = config.get_hosts().len();
        let addresses = config.get_hostaddrs().len();
        let ports = config.get_ports().len();
        let count = hosts.max(addresses);
        let reason = if count == 0 {
            "no host: add one"
        } else if hosts != addresses && hosts.min(addresses) > 0 {
            "different numbers of `host` and `hostaddr`: give one address for each host"
        } else if ports > 1 && ports != count {
            "different numbers of hosts and ports: give one port, or one for each host"
        } else {
            let mut shared = without_hosts(config);
            // Multiple hosts are assumed to be a primary and its standbys.
            if count > 1 {
                shared.target_session_attrs(TargetSessionAttrs::ReadWrite);
            }
            let endpoint = |index| Self::new(shared.clone(), config, index, passwords);
            return Ok((0..count).map(endpoint).collect());
        };
        Err(ConfigError::new(format!(
            "the PostgreSQL settings have {reason}"
        )))
    }

    fn new(
        mut config: Config,
        all: &Config,
        index: usize,
        passwords: Option<&PasswordFile>,
    ) -> Self {
        let ip_address = all.get_hostaddrs().get(index);
        let name = match (all.get_hosts().get(index), ip_address) {
            (Some(Host::Tcp(name)), _) if !name.is_empty() => name.clone(),
            // TLS needs a name, even if it is not verified.
            (_, Some(ip_address)) => ip_address.to_string(),
            #[cfg(unix)]
            (Some(Host::Unix(dir)), None) => dir.display().to_string(),
            _ => default_host().to_owned(),
        };
        let ports = all.get_ports();
        let port = *ports.get(index).or(ports.first()).unwrap_or(&5432);
        config.host(&name).port(port);
        if let Some(ip_address) = ip_address {
            config.hostaddr(*ip_address);
        }
        let password = passwords
            .filter(|_| config.get_password().is_none())
            .and_then(|file| FilePassword::new(file, &config, &name, port));
        Self {
            address: match name.contains(':') {
                true => format!("[{name}]:{port}"),
                false => format!("{name}:{port}"),
            },
            is_socket: !matches!(config.get_hosts(), [Host::Tcp(_)]),
            config,
            password,
        }
    }
}

impl FilePassword {
    fn new(file: &PasswordFile, config: &Config, host: &str, port: u16) -> Option<Self> {
        let host = if host == default_host() {
            "localhost"
        } else {
            host
        };
        let user = config.get_user().map(str::to_owned);
        let user = user.or_else(|| whoami::username().ok())?;
        let database = config.get_dbname().unwrap_or(&user).to_owned();
        let password = Self {
            file: file.clone(),
            target: [host.to_owned(), port.to_string(), database, user],
            current: LastGood::new(None),
        };
        password.reload();
        Some(password)
    }

    /// Rereads the file, and returns its password or else the last one that it contained.
    pub(super) fn reload(&self) -> Option<Vec<u8>> {
        let target = self.target.each_ref().map(String::as_str);
        self.current.reload(|last| match self.file.read(target) {
            // Most applications don't use the file at all.
            Err(_) if last.is_none() => Ok(None),
            result => result.map(Some),
        });
        self.current.get()
    }

    /// Describes the file's part in a missing or rejected password.
    pub(super) fn explain(&self) -> String {
        let file = &self.file;
        match file.read(self.target.each_ref().map(String::as_str)) {
            Err(error) => error.to_string(),
            Ok(password) if password.trim_ascii() != password => {
                format!("the password in {file} has whitespace around it: remove it")
            }
            Ok(_) => format!("the password is from {file}"),
        }
    }
}

/// Returns the host to use if the URL omits one. libpq's default is set at compile time, and Linux
/// distributions override it.
fn default_host() -> &'static str {
    const DISTRO_SOCKET_DIR: &str = "/var/run/postgresql";
    if !cfg!(unix) {
        "localhost"
    } else if Path::new(DISTRO_SOCKET_DIR).is_dir() {
        DISTRO_SOCKET_DIR
    } else {
        "/tmp"
    }
}

/// Copies everything except the hosts, since `Config` has no way to remove them. The TLS mode is
/// set separately for each attempt.
fn without_hosts(from: &Config) -> Config {
    let mut config = Config::new();
    config
        .ssl_negotiation(from.get_ssl_negotiation())
        .channel_binding(from.get_channel_binding())
        .target_session_attrs(from.get_target_session_attrs())
        .keepalives(from.get_keepalives())
        .keepalives_idle(from.get_keepalives_idle());
    macro_rules! copy {
        ($($setter:ident: $value:expr,)*) => {
            $(if let Some(value) = $value {
                config.$setter(value);
            })*
        };
    }
    copy! {
        user: from.get_user(),
        password: from.get_password(),
        dbname: from.get_dbname(),
        options: from.get_options(),
        application_name: from.get_application_name(),
        tcp_user_timeout: from.get_tcp_user_timeout().copied(),
        keepalives_interval: from.get_keepalives_interval(),
        keepalives_retries: from.get_keepalives_retries(),
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pgpass_lookup_treats_only_the_default_socket_as_localhost() {
        let passwords = PasswordFile::new(Some("missing.pgpass"));
        for (host, expected) in [
            ("", "localhost"),
            (default_host(), "localhost"),
            ("/other/sockets", "/other/sockets"),
        ] {
            let mut config = Config::new();
            config.host(host).user("app").dbname("shop");
            let mut endpoints = Endpoint::all(&config, passwords.as_ref()).unwrap();
            let password = endpoints.remove(0).password.unwrap();
            assert_eq!(password.target, [expected, "5432", "shop", "app"]);
        }
    }
}
