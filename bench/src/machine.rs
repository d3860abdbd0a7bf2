//! Describes the benchmark environment for report headers.

use std::{fs, thread, time::Instant};

use redlocks_tests::server::Server;

use crate::{Failure, series::Series};

/// Returns a summary of the CPU, the server and client versions, and the load average.
pub(crate) fn describe(server: &Server) -> Result<String, Failure> {
    let info: String = server.cmd(&["INFO", "server"])?;
    let field = |name: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::trim))
    };
    let server = match (field("valkey_version"), field("redis_version")) {
        (Some(version), _) => format!("Valkey {version}"),
        (None, version) => format!("Redis {}", version.unwrap_or("(unknown version)")),
    };
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("unknown CPU", |rest| rest.trim_matches([' ', '\t', ':']));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let versions: Vec<_> = CLIENTS
        .iter()
        .flat_map(|name| versions(LOCKFILE, name).map(move |version| format!("{name} {version}")))
        .collect();
    let warning = if cfg!(debug_assertions) {
        " **This is a debug build. Rerun with `--release`.**"
    } else {
        ""
    };
    let load_average = load_average();
    let versions = versions.join(", ");
    Ok(format!(
        "{model} ({cores} cores); {server}; {versions}; \
         initial load average: {load_average}.{warning}"
    ))
}

/// Measures `PING` round-trip times to `server`, in microseconds.
pub(crate) fn round_trips(server: &Server) -> redis::RedisResult<Series> {
    let mut connection = redis::Client::open(server.url())?.get_connection()?;
    let ping = |_| {
        let sent = Instant::now();
        redis::cmd("PING").exec(&mut connection)?;
        Ok(sent.elapsed().as_secs_f64() * 1e6)
    };
    (0..500).map(ping).collect()
}

/// Returns the one-minute load average.
fn load_average() -> String {
    let load_average = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load_average
        .split(' ')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Returns every version of the package `name` listed in a `Cargo.lockfile`.
fn versions<'a>(lockfile: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    lockfile.split("[[package]]").filter_map(move |package| {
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

const LOCKFILE: &str = include_str!("../Cargo.lock");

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
            assert!(versions(LOCKFILE, client).count() > 0, "{client} not found");
        }
    }
}
