use std::{fs, thread, time::Instant};

use redlocks_tests::server::Server;

use crate::{Failure, series::Series};

/// Describes the machine, the server, the clients and the current load.
pub(crate) fn describe(server: &Server) -> Result<String, Failure> {
    let info: String = server.cmd(&["INFO", "server"])?;
    let field = |name: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::trim))
    };
    let server = match (field("valkey_version"), field("redis_version")) {
        (Some(version), _) => format!("Valkey {version}"),
        (None, version) => format!("Redis {}", version.unwrap_or("of an unknown version")),
    };
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("an unknown processor", |rest| {
        rest.trim_matches([' ', '\t', ':'])
    });
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let versions: Vec<_> = CLIENTS
        .iter()
        .flat_map(|name| versions(LOCK, name).map(move |version| format!("{name} {version}")))
        .collect();
    let warning = if cfg!(debug_assertions) {
        " **Run it with `--release`.**"
    } else {
        ""
    };
    let load = load();
    let versions = versions.join(", ");
    Ok(format!(
        "{cores} cores of {model}; {server}; {versions}; load before: {load}.{warning}"
    ))
}

/// Measures the round trips of `PING` to a server, in microseconds.
pub(crate) fn round_trips(server: &Server) -> redis::RedisResult<Series> {
    let mut connection = redis::Client::open(server.url())?.get_connection()?;
    let ping = |_| {
        let sent = Instant::now();
        redis::cmd("PING").exec(&mut connection)?;
        Ok(sent.elapsed().as_secs_f64() * 1e6)
    };
    (0..500).map(ping).collect()
}

/// The load average of the last minute.
fn load() -> String {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split(' ').next().unwrap_or_default().to_owned()
}

/// All versions of a package in a `Cargo.lock`.
fn versions<'a>(lock: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    lock.split("[[package]]").filter_map(move |package| {
        let mut lines = package.lines().skip(1);
        let mut field = |field| {
            lines
                .next()?
                .strip_prefix(field)
                .map(|value| value.trim_matches('"'))
        };
        if field("name = ")? == name {
            field("version = ")
        } else {
            None
        }
    })
}

const LOCK: &str = include_str!("../Cargo.lock");

const CLIENTS: &[&str] = &[
    "redlocks",
    "tokio",
    "redis",
    "fred",
    "deadpool-redis",
    #[cfg(feature = "peers")]
    "rslock",
    #[cfg(feature = "peers")]
    "distributed-lock-redis",
    #[cfg(feature = "peers")]
    "redis-lock",
    #[cfg(feature = "peers")]
    "redlock",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_has_a_version() {
        for client in CLIENTS {
            assert!(versions(LOCK, client).count() > 0, "{client}");
        }
    }
}
