//! Starts Redis servers ahead of time, so that tests don't have to wait out a new server's pause.

use std::{
    process::{Child, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{Options, Server, ServerError, wait};

impl Server {
    /// Like [`Options::start_settled`], with no password or persistence.
    pub fn start_settled() -> Result<Self, ServerError> {
        Options::new().start_settled()
    }
}

impl Options {
    /// Returns an unused server that has been running for long enough that the default restart
    /// policy doesn't pause its grants.
    ///
    /// Each call also starts servers for later calls, so only use this with options that many tests
    /// share. The first calls in a process take up to two seconds.
    pub fn start_settled(self) -> Result<Server, ServerError> {
        let is_match = |spare: &Spare| *spare.server.options() == self;
        // Start one more than is taken, so that the supply grows with the number of tests.
        for _ in 0..2 {
            if spares().iter().filter(|spare| is_match(spare)).count() < MAX_SPARES {
                let spare = Spare::start(self.clone())?;
                spares().push(spare);
            }
        }
        let oldest = spares().extract_if(.., |spare| is_match(spare)).next();
        let server = match oldest {
            Some(spare) => spare.take()?,
            None => self.start()?,
        };
        wait::until([&server], "the uptime", || {
            let info: String = server.cmd(&["INFO", "server"]).ok()?;
            let (_, rest) = info.split_once("uptime_in_seconds:")?;
            // The reported uptime can be almost a second too high, which nodes allow for.
            (rest.lines().next()?.parse::<u64>().ok()? >= 2).then_some(())
        })?;
        Ok(server)
    }
}

/// A server that no test has used yet.
struct Spare {
    server: Server,
    /// Statics are never dropped, so this shell cleans up when our exit closes its stdin.
    watchdog: Child,
}

impl Spare {
    fn start(options: Options) -> Result<Self, ServerError> {
        let server = options.start()?;
        let watchdog = Command::new("sh")
            .args(["-c", r#"read -r _; kill -KILL "$1"; rm -r "$2""#, "sh"])
            .arg(server.pid().to_string())
            .arg(server.dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Self { server, watchdog })
    }

    fn take(mut self) -> Result<Server, ServerError> {
        self.watchdog.kill()?;
        self.watchdog.wait()?;
        Ok(self.server)
    }
}

/// Returns the spare servers, oldest first.
fn spares() -> MutexGuard<'static, Vec<Spare>> {
    static SPARES: Mutex<Vec<Spare>> = Mutex::new(Vec::new());
    SPARES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// For each set of options. About this many tests finish while a server settles.
const MAX_SPARES: usize = 32;
