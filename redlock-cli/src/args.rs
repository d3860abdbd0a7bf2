//! The command line.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{
    Args, Parser, Subcommand,
    builder::{FalseyValueParser, UnknownArgumentValueParser},
};
use clap_complete::Shell;

use crate::{duration, finding::Kind, outcome::Format};

/// Acquire, release and inspect distributed locks on Redis, Valkey, PostgreSQL, MySQL or Kubernetes.
///
/// A lock is held while a majority of the nodes stores it, and ends when its TTL has passed.
/// Durations need a unit: 500ms, 10s, "1m 30s".
#[derive(Debug, Parser)]
#[command(name = "redlock", version, max_term_width = 100, after_long_help = EXAMPLES_AND_EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The options of every command.
#[derive(Args, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Common {
    /// A node: `redis://[[user]:password@]host[:port][/database]`, rediss://… for TLS,
    /// unix:///path, `postgres://user[:password]@host[:port]/database`, or the same with mysql://.
    /// Repeat the option for each node, or list all nodes in REDLOCK_NODES, separated by spaces or
    /// commas
    ///
    /// A cluster is one node: `redis-cluster://host:port?node=other:port`. So is the master that
    /// sentinels name: `redis-sentinel://host:port?sentinelServiceName=main&node=other:port`.
    ///
    /// A PostgreSQL URL and variables such as PGPASSWORD work as in psql. Add
    /// `sslmode=verify-full` for TLS. The URL can also have the parameters `schema=NAME`,
    /// `table=NAME`, and `pgbouncer=true` behind a pooler.
    ///
    /// A URL of MySQL or MariaDB begins with mysql:// or mariadb://. Add `ssl-mode=verify_identity`
    /// for TLS, and `table=NAME` for another table.
    ///
    /// In a pod, kubernetes:// means the Leases of its namespace. Outside the cluster, start `kubectl
    /// proxy`, and use `kubernetes://NAMESPACE?server=http://127.0.0.1:8001`.
    ///
    /// Other users of this machine can see the command line. A URL with a password belongs in
    /// REDLOCK_NODES. There, write a space in a password as %20. A comma separates nodes only
    /// before a scheme, so `postgres://a,b/shop` is one node.
    #[arg(long = "node", value_name = "URL", global = true)]
    pub(crate) nodes: Vec<String>,
    /// How long a node may take to answer. The default is a quarter of the TTL, but at most 2s, or
    /// 7.5s on Kubernetes. Connecting may take another 3s, or this long if that is more. MySQL and
    /// Kubernetes have at most 5s to connect, and for each read or write
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, global = true)]
    pub(crate) node_timeout: Option<Duration>,
    /// Always an error, because it could mean either of two options.
    #[arg(long = "timeout", hide = true, global = true, num_args = 0..=1, default_missing_value = "")]
    #[arg(value_parser = UnknownArgumentValueParser::suggest(WAIT_TIP).and_suggest(NODE_TIMEOUT_TIP))]
    _timeout: Option<String>,
    /// A prefix for all keys, such as app:. Programs that share the locks need the same one
    #[arg(long, value_name = "TEXT", env = "REDLOCK_KEY_PREFIX", global = true)]
    pub(crate) key_prefix: Option<String>,
    /// Reject nodes that can lose held locks: by eviction when their memory is full, or in a
    /// restart. On MySQL, also reject one of several writable members. For `doctor`, exit with 1 if
    /// there is any risk
    #[arg(long, env = "REDLOCK_STRICT", value_parser = FalseyValueParser::new(), global = true)]
    pub(crate) strict: bool,
    /// After a Redis node has restarted, do not use it until all locks that it may have forgotten
    /// have expired. Give the longest TTL of any client. All clients must use the same value
    #[arg(long, value_name = "MAX_TTL", env = "REDLOCK_QUARANTINE", value_parser = duration::parse, global = true)]
    pub(crate) quarantine: Option<Duration>,
    /// For TLS, trust the certificate authorities in this PEM file instead of those of the system.
    /// For MySQL, public authorities are still trusted
    #[arg(long, value_name = "FILE", env = "REDLOCK_CACERT", global = true)]
    pub(crate) cacert: Option<PathBuf>,
    /// For TLS, send the client certificate in this PEM file. Needs --key
    #[arg(long, value_name = "FILE", env = "REDLOCK_CERT", global = true)]
    pub(crate) cert: Option<PathBuf>,
    /// The PEM file with the private key of the client certificate
    #[arg(long, value_name = "FILE", env = "REDLOCK_KEY", global = true)]
    pub(crate) key: Option<PathBuf>,
    /// Print the result as one JSON object, on standard output (`run`: as the last line on standard
    /// error)
    #[arg(long, global = true)]
    json: bool,
}

impl Common {
    pub(crate) const fn format(&self) -> Format {
        if self.json {
            Format::Json
        } else {
            Format::Text
        }
    }
}

/// The command to execute.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Lock(Lock),
    Unlock(Unlock),
    Extend(Extend),
    #[cfg(unix)]
    Run(Run),
    Status(Status),
    List(List),
    Reset(Reset),
    Doctor(Doctor),
    /// Print the SQL that creates the objects of a PostgreSQL or MySQL node, without connecting
    ///
    /// The schema and the table are those of the first URL of such a node.
    #[command(after_long_help = "\
Examples:
  $ redlock sql --node postgres://app@db/shop
  $ redlock sql --node mysql://app@db/shop

Exit codes: 0 done, 2 usage.")]
    Sql,
    Completions(Completions),
    Manual(Manual),
}

/// Acquire a lock and print its token, which is needed to extend and to release it
///
/// Nothing renews the lock: it ends when its TTL has passed, unless you extend it.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 30s)
  $ redlock unlock nightly-report \"$token\"

Exit codes: 0 acquired, 1 another client holds the lock, 2 usage, 3 too few nodes answered.")]
pub(crate) struct Lock {
    /// The name of the lock: any text
    pub(crate) name: String,
    /// How long the nodes keep the lock
    #[arg(value_parser = duration::parse)]
    pub(crate) ttl: Duration,
    /// Wait for the lock, at most this long
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) wait: Option<Duration>,
    /// A label that shows the holder of the lock: up to 128 visible ASCII characters. It is part of
    /// the token. The default is host/pid
    #[arg(long, value_name = "TEXT", env = "REDLOCK_OWNER")]
    pub(crate) owner: Option<String>,
    /// Add a fencing token, which is shown with --json: a number that is larger than that of every
    /// earlier holder, so that a storage can reject their writes
    #[arg(long)]
    pub(crate) fencing: bool,
}

/// Release a lock
///
/// Fails if the lock was not held by this token.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 30s)
  $ redlock unlock nightly-report \"$token\"
  $ export JOB_TOKEN=$(redlock lock nightly-report 30s)
  $ redlock unlock nightly-report env:JOB_TOKEN

Exit codes: 0 released, 1 not held by this token, 2 usage, 3 too few nodes answered.")]
pub(crate) struct Unlock {
    /// The name of the lock
    pub(crate) name: String,
    /// The token that `lock` printed; `-` reads it from standard input, without the last line
    /// break, and `env:VARIABLE` from a variable
    pub(crate) token: OsString,
}

/// Extend a lock to at least this long from now. It never becomes shorter
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 10s)
  $ redlock extend nightly-report \"$token\" 30s
  $ echo \"$token\" | redlock unlock nightly-report -

Exit codes: 0 extended, 1 not held by this token, 2 usage, 3 too few nodes answered.")]
pub(crate) struct Extend {
    /// The name of the lock
    pub(crate) name: String,
    /// The token that `lock` printed; `-` reads it from standard input, without the last line
    /// break, and `env:VARIABLE` from a variable
    pub(crate) token: OsString,
    /// How long the nodes keep the lock from now
    #[arg(value_parser = duration::parse)]
    pub(crate) ttl: Duration,
}

/// Run a command while holding a lock, and stop it if the lock is lost
///
/// The command starts when the lock is held, in its own process group, and the lock is renewed
/// while it runs. The signals HUP, INT, QUIT, TERM, USR1, USR2, ALRM, WINCH, TSTP and CONT are
/// passed on to the group. If the lock is lost, the group gets SIGTERM, and SIGKILL before the lock
/// expires on the nodes. After a normal end, background processes in the group may run for the
/// time of --grace. They are then stopped in the same way, before the lock is released.
/// If `redlock` itself is killed, the group gets SIGKILL at once.
///
/// On Linux, descendants in other process groups and sessions are stopped too, such as those of
/// `timeout` and `su -c`. The exception is a daemon that has left its parent. Of the signals that
/// are passed on, other groups get only TSTP and CONT, and other sessions get none. If `redlock` is
/// killed, orphans in other groups can survive.
///
/// The command gets these environment variables: REDLOCK_RESOURCE, the name of the lock;
/// REDLOCK_TOKEN; REDLOCK_DEADLINE, when the lock ends if it is not renewed, as it was at the
/// start, in seconds since 1970 with three decimals; with --fencing REDLOCK_FENCING_TOKEN. It gets
/// REDLOCK_NODES only with --pass-nodes.
///
/// The lock is held as long as the command runs. The command can read from the terminal. Ctrl-Z
/// suspends the command and `redlock`, so the lock is no longer renewed. If you continue them after
/// the lock has ended, the command is stopped.
#[cfg(unix)]
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ redlock run nightly-report -- echo \"the report\"
  $ redlock run nightly-report --ttl 10s --wait 5s -- sh -c 'echo \"until $REDLOCK_DEADLINE\"'
  $ redlock run hourly-report --once-per 1h -- echo \"the report\"

Exit codes: that of the command, or 128 + n if signal n ended it. Others: 2 usage, 69 too few nodes \
answered, 75 another client holds the lock, 76 the lock was lost, or is kept because processes of the \
command could not be killed, 126 the command cannot be started, 127 it does not exist, 128 + n signal \
n arrived before the command was started.")]
pub(crate) struct Run {
    /// The name of the lock: any text
    pub(crate) name: String,
    /// How long the nodes keep the lock if it is not renewed. The command is stopped before this
    /// ends. The default is 30s. With --once-per, it is half of the interval, from 30s to 1m. Both
    /// defaults are at most --max-hold
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) ttl: Option<Duration>,
    /// Wait for the lock, at most this long. With --once-per, the default is the interval plus the
    /// TTL
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) wait: Option<Duration>,
    /// The part of the TTL that is reserved for stopping the command: the time between SIGTERM and
    /// SIGKILL, and a margin. Background processes also have this long to finish after a normal
    /// end. The default is 5s, or a third of the TTL if that is less
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) grace: Option<Duration>,
    /// Hold the lock at least this long. If the command ends earlier, `redlock` waits before it
    /// releases the lock. Otherwise, hosts whose clocks differ may run the same short job one after
    /// the other
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) hold_at_least: Option<Duration>,
    /// Stop the command if it still runs after this time, as if the lock was lost. At least
    /// --ttl, if you give that. By default, a command that hangs keeps the lock
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) max_hold: Option<Duration>,
    /// Run the command on one host only, although cron starts it on several. Give the shortest
    /// interval of the schedule. The other hosts wait, and skip the command if a start less than
    /// half of this time from their own has succeeded. A command that fails is run again by the
    /// next host
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "hold_at_least")]
    pub(crate) once_per: Option<Duration>,
    /// Keep REDLOCK_NODES in the environment of the command. By default, it is removed, because it
    /// may contain passwords
    #[arg(long)]
    pub(crate) pass_nodes: bool,
    /// A label that shows the holder of the lock: up to 128 visible ASCII characters. It is part of
    /// the token. The default is host/pid
    #[arg(long, value_name = "TEXT", env = "REDLOCK_OWNER")]
    pub(crate) owner: Option<String>,
    /// Add a fencing token: a number that is larger than that of every earlier holder, so that a
    /// storage can reject their writes
    #[arg(long)]
    pub(crate) fencing: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

/// Show which process holds a lock and since when, according to a majority of the nodes
///
/// NAME can also be a semaphore, a reader-writer lock or a scheduled job.
///
/// The answer may be outdated when you read it. To be sure that you have the lock, acquire it.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 30s --owner build-7)
  $ redlock status nightly-report

Exit codes: 0 held, 1 not held, 2 usage, 3 unknown, because too few nodes answered.")]
pub(crate) struct Status {
    /// The name of the lock
    pub(crate) name: String,
}

/// List the locks, semaphores and scheduled jobs that are in use, with their holders
///
/// Locks that are acquired or released during the listing may be missing.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 30s)
  $ redlock list nightly-
  $ redlock list --all --json

Exit codes: 0 listed, 2 usage, 3 too few nodes answered.")]
pub(crate) struct List {
    /// Only names that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// Also show keys on less than a majority of the nodes, which are not held locks
    #[arg(long)]
    pub(crate) all: bool,
    /// Show the keys of semaphores, reader-writer locks, scheduled jobs and computations: the names
    /// with #redlocks:
    #[arg(long)]
    pub(crate) parts: bool,
    /// Also show locks of other libraries, and those whose token names no holder. On Redis, that is
    /// every short string with a TTL
    #[arg(long)]
    pub(crate) foreign: bool,
}

/// Take a lock away from its holder, and notify waiters
///
/// For a semaphore or a reader-writer lock, this removes the locks of all holders.
///
/// This breaks mutual exclusion if the holder is still running: it continues to work until its next
/// renewal. If you can, stop the holder instead, and let its lock expire. A reset after that would
/// remove the lock of the next holder.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ token=$(redlock lock nightly-report 30s)
  $ redlock reset nightly-report

Exit codes: 0 removed, and free on a majority of the nodes, 1 not held, 2 usage, 3 too few nodes \
answered.")]
pub(crate) struct Reset {
    /// The name, as `status` and `list` show it
    pub(crate) name: String,
    /// Forget the last successful run of this scheduled job. Its lock stays. To repeat a job, use
    /// `run` without --once-per instead: a repeat with it can cancel the next scheduled run
    #[arg(long, conflicts_with = "foreign")]
    pub(crate) last_run: bool,
    /// Also remove a lock of another library, or one whose token names no holder. On Redis, that can
    /// be any short string with a TTL
    #[arg(long)]
    pub(crate) foreign: bool,
}

/// Check each node, and report problems and risks
///
/// Reads the settings of each node and the clock of each Redis server, and acquires and releases a
/// lock with a random name. On MySQL and Kubernetes, it only reads. With a problem, a node cannot
/// vote, or its votes are worthless. With a risk, two clients may hold the same lock, or locks are
/// slower than necessary. A note is for your information.
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ redlock doctor
  $ redlock doctor --strict --ttl 30s --accept single-node --json

Exit codes: 0 locks work on all nodes, 1 a node has a problem, or with --strict a risk that is not \
accepted, 2 usage.")]
pub(crate) struct Doctor {
    /// The TTL of your locks, which some checks depend on
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// The prefix of the test lock's name, if the user may only access some keys
    #[arg(long, value_name = "TEXT", default_value = "redlock-doctor:")]
    pub(crate) prefix: String,
    /// Accept a risk, by its name in brackets. It is still shown, but passes with --strict
    #[arg(long, value_name = "NAME", value_parser = Kind::parse_risk)]
    pub(crate) accept: Vec<Kind>,
}

/// Print a script that completes the arguments of `redlock` in a shell
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ redlock completions bash

Exit codes: 0 printed, 2 usage.")]
pub(crate) struct Completions {
    /// The shell
    pub(crate) shell: Shell,
}

/// Print the manual page of `redlock`, or write the pages of all its commands
#[derive(Args, Debug)]
#[command(after_long_help = "\
Examples:
  $ redlock manual

Exit codes: 0 done, 2 usage, 70 the pages could not be written.")]
pub(crate) struct Manual {
    /// Write one page for each command into this folder, such as /usr/local/share/man/man1
    pub(crate) folder: Option<PathBuf>,
}

const WAIT_TIP: &str = "to let `run` or `lock` wait for the lock, use '--wait'";
const NODE_TIMEOUT_TIP: &str = "to set how long a node may take to answer, use '--node-timeout'";

const EXAMPLES_AND_EXIT_CODES: &str = "\
Examples, after `export REDLOCK_NODES=redis://127.0.0.1:6379`:
  Wait up to a minute for a lock, and run a program while holding it:
  $ redlock run report --wait 1m -- ./report.sh

  Run a daily cron job on only one of the hosts that start it:
  $ redlock run report --once-per 1d -- ./report.sh

  Show the locks and their holders:
  $ redlock list

Exit codes:
  0   done
  1   not acquired, or not held (doctor: found a problem)
  2   invalid command line, REDLOCK_NODES or settings
  3   too few nodes answered
  70  a local error, such as a full disk
  128 + n  ended by signal n
  `redlock run --help` lists those of `run` (Unix only).

Environment:
  REDLOCK_NODES  the nodes, if there is no --node";
