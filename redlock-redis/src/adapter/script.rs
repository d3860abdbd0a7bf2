//! The Lua scripts in `scripts/`: [`Script`].

use std::sync::OnceLock;

/// A Lua script that a server runs atomically. The top of its file names its keys and arguments.
///
/// * A *refusal* is nil if a key does not exist. If another token has the lock, it is the remaining
///   milliseconds, or -1 without an expiry.
/// * An error ends a script, and `catch_errors.lua` makes it the reply. A script uses `redis.pcall`
///   to ignore or handle an error, and for every command after it has acquired a key.
/// * No script begins with `#!lua`: a server over its memory limit would then reject even a release.
/// * Servers have no `require`, so each call is replaced by the file in `scripts/modules`. A module
///   costs time only in the runs that reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Acquire,
    Check,
    Extend,
    Inspect,
    List,
    PythonRelease,
    QueueLengths,
    RaiseFence,
    Read,
    Release,
}

/// A script as a server receives it.
pub(crate) struct Code {
    pub(crate) source: String,
    /// The digest by which a server knows the script.
    pub(crate) sha1: String,
}

impl Script {
    /// The scripts of plain locks, which are loaded when a connection is made. Others are sent when
    /// first needed.
    pub(crate) const PRELOADED: [Self; 3] = [Self::Inspect, Self::Extend, Self::Release];

    pub(crate) fn code(self) -> &'static Code {
        macro_rules! code {
            ($file:literal) => {{
                static CODE: OnceLock<Code> = OnceLock::new();
                CODE.get_or_init(|| Code::with_modules(include_str!($file)))
            }};
        }
        match self {
            Self::Acquire => code!("../scripts/acquire.lua"),
            Self::Check => code!("../scripts/check.lua"),
            Self::Extend => code!("../scripts/extend.lua"),
            Self::Inspect => code!("../scripts/inspect.lua"),
            Self::List => code!("../scripts/list.lua"),
            Self::PythonRelease => code!("../scripts/python_release.lua"),
            Self::QueueLengths => code!("../scripts/queue_lengths.lua"),
            Self::RaiseFence => code!("../scripts/raise_fence.lua"),
            Self::Read => code!("../scripts/read.lua"),
            Self::Release => code!("../scripts/release.lua"),
        }
    }
}

impl Code {
    fn with_modules(script: &str) -> Self {
        let mut source = include_str!("../scripts/catch_errors.lua").replace("SCRIPT", script);
        for (name, module) in MODULES {
            source = source.replace(
                &format!("require('{name}')"),
                &format!("(function()\n{module}end)()"),
            );
        }
        let sha1 = sha1_smol::Sha1::from(&source).digest().to_string();
        Self { source, sha1 }
    }
}

const MODULES: [(&str, &str); 5] = [
    ("counters", include_str!("../scripts/modules/counters.lua")),
    ("queues", include_str!("../scripts/modules/queues.lua")),
    (
        "read_clock",
        include_str!("../scripts/modules/read_clock.lua"),
    ),
    ("read_key", include_str!("../scripts/modules/read_key.lua")),
    (
        "update_quarantine",
        include_str!("../scripts/modules/update_quarantine.lua"),
    ),
];
