//! The Lua scripts in `scripts/`, with their arguments and replies: [`Script`].

/// A Lua script that a server runs atomically.
///
/// Lock scripts take the resources as keys and the token as their first argument. They return:
///
/// * `OK` if they have acquired or extended the lock
/// * nil if a key does not exist
/// * an integer if another token has the lock: the remaining milliseconds, or -1 if it does not
///   expire
/// * an error. Errors inside a script are returned, not raised, because old servers hide their
///   codes otherwise.
///
/// None of them begins with `#!lua`: a server over its memory limit would then reject even a
/// release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Script {
    /// The Lua code.
    pub(crate) source: &'static str,
    /// The digest by which a server knows the script.
    pub(crate) sha1: &'static str,
}

impl Script {
    /// Returns the value of a key and its remaining milliseconds.
    pub(crate) const READ: Self = Self {
        source: include_str!("scripts/read.lua"),
        sha1: "a8b2e620764e6577139d15687b49f01019106fdd",
    };

    /// Like `READ`, but returns at most 1,025 bytes, enough to detect a value too long to be a
    /// token.
    ///
    /// The scripts that return another client's token truncate it in the same way. If `ARGV[1]`
    /// names the queue, its highest number comes first.
    pub(crate) const INSPECT: Self = Self {
        source: concat!(
            include_str!("scripts/get.lua"),
            include_str!("scripts/queue.lua"),
            include_str!("scripts/claim.lua"),
            include_str!("scripts/inspect.lua")
        ),
        sha1: "23cb1c69669e26e2ae7b2e76f7b026ea29e756d9",
    };

    /// Makes each key exist for at least `ARGV[2]` more milliseconds, if all have this token. Keys
    /// without an expiry stay as they are.
    ///
    /// Like the scripts that acquire, this one always writes, so that a replica answers with an
    /// error instead of a vote.
    pub(crate) const EXTEND: Self = Self {
        source: include_str!("scripts/extend.lua"),
        sha1: "4f159a5741c50524c095e1544ef18577cd4d96ff",
    };

    /// Deletes the keys that contain this token, and returns `OK` if all keys did.
    ///
    /// To pass the lock on and notify waiters, add these arguments. The keys are deleted even if
    /// that is not permitted.
    ///
    /// * `ARGV[2]`: what to do with the queues first: `join` or `leave` with the ticket in
    ///   `ARGV[3]`, `clear` or `keep`
    /// * From `ARGV[4]` on: the channel and the queue of each key
    pub(crate) const RELEASE: Self = Self {
        source: concat!(
            include_str!("scripts/queue.lua"),
            include_str!("scripts/release.lua")
        ),
        sha1: "4d3a21dd15bc80b95589e7ddab43da76021f5897",
    };

    /// Sets all keys to this token for `ARGV[2]` milliseconds, or none of them. If a key contains
    /// another token, returns the highest number in the queues, that token, its remaining
    /// milliseconds, and the first number in its queue.
    ///
    /// `ARGV[3]` is the ticket or empty. The queues of the keys follow.
    pub(crate) const ACQUIRE_ALL: Self = Self {
        source: concat!(
            include_str!("scripts/get.lua"),
            include_str!("scripts/queue.lua"),
            include_str!("scripts/claim.lua"),
            include_str!("scripts/acquire_all.lua")
        ),
        sha1: "2c4a516d552e3ad63a6fe4637d707a8aad7ef67f",
    };

    /// Sets the key to this token for `ARGV[2]` milliseconds, unless it exists.
    ///
    /// * If `ARGV[4]` is not 0, the acquisition is counted in `KEYS[2]`, which exists for `ARGV[4]`
    ///   milliseconds longer than the lock. The new value is one more than the larger of the old
    ///   one and `ARGV[3]`. Without an old value, the server's clock in microseconds is used.
    /// * `ARGV[5]` is the ticket or empty, and `ARGV[6]` the queue.
    /// * If `ARGV[7]` is not 0, the server must have been running for that many microseconds. The
    ///   last key stores its `run_id`, and when it was first seen.
    ///
    /// Returns one of these arrays. A counter of -1 means that there is none.
    ///
    /// * `GRANTED`, counter
    /// * `HELD`, counter, remaining milliseconds, token of the holder, highest and first number in
    ///   the queue
    /// * `QUARANTINED`, 1 if the key already has this token, milliseconds until the quarantine ends
    pub(crate) const ACQUIRE: Self = Self {
        source: concat!(
            include_str!("scripts/epoch.lua"),
            include_str!("scripts/get.lua"),
            include_str!("scripts/queue.lua"),
            include_str!("scripts/claim.lua"),
            include_str!("scripts/acquire.lua")
        ),
        sha1: "6dfd1ee4a0c87cf5d7f3f31f483cb197dbb4b762",
    };

    /// Checks the restart quarantine. Returns `GRANTED` or `QUARANTINED`, as
    /// [`ACQUIRE`](Self::ACQUIRE) does. `KEYS[1]` stores the `run_id`.
    pub(crate) const CHECK: Self = Self {
        source: concat!(
            include_str!("scripts/epoch.lua"),
            include_str!("scripts/check.lua")
        ),
        sha1: "c3f04a29e84675af4d9120740af15e9d92ac9f88",
    };

    /// Raises the counter `KEYS[2]` to at least `ARGV[2]` if the key has this token. Returns
    /// `GRANTED` and the counter. A value more than three days ahead of the clock is ignored.
    pub(crate) const RAISE_FENCE: Self = Self {
        source: include_str!("scripts/raise_fence.lua"),
        sha1: "daa76440b6a1dc84a1f26903c81199d521f2d932",
    };

    /// Runs `SCAN` from the cursor `ARGV[2]` with the pattern `ARGV[1]` and the count `ARGV[3]`.
    ///
    /// Returns the next cursor, and the name, value and remaining milliseconds of each string of at
    /// most `ARGV[4]` bytes. Strings without an expiry are included only if `ARGV[5]` is 1. A
    /// server of a cluster answers an error if it does not have all of the keys.
    pub(crate) const LIST: Self = Self {
        source: include_str!("scripts/list.lua"),
        sha1: "92ae3519e5ed1636df5507b864ff20c00f6967fe",
    };

    /// Returns the length of each queue that an argument names.
    pub(crate) const QUEUE_LENGTHS: Self = Self {
        source: include_str!("scripts/queue_lengths.lua"),
        sha1: "003911f5bfb6a427f1ba93513bddd506d8fd05aa",
    };

    /// Deletes a lock of python-redis-lock if it has this token, and leaves a signal in `KEYS[2]`
    /// for `ARGV[2]` milliseconds. If `ARGV[3]` is `reset`, a lock that is already free gets a
    /// signal too.
    ///
    /// The lock is deleted first, and errors after that are ignored: a server over its memory limit
    /// must still release.
    pub(crate) const PYTHON_RELEASE: Self = Self {
        source: include_str!("scripts/python_release.lua"),
        sha1: "8b727a4c084a59c8d1ba723e85eb71d27e83504f",
    };

    /// The scripts of plain locks, which are loaded when a connection is made. Others are sent when
    /// first needed.
    pub(crate) const PRELOADED: [Self; 3] = [Self::INSPECT, Self::EXTEND, Self::RELEASE];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_belong_to_their_scripts() {
        for script in [
            Script::READ,
            Script::INSPECT,
            Script::EXTEND,
            Script::RELEASE,
            Script::ACQUIRE_ALL,
            Script::ACQUIRE,
            Script::CHECK,
            Script::RAISE_FENCE,
            Script::LIST,
            Script::QUEUE_LENGTHS,
            Script::PYTHON_RELEASE,
        ] {
            let digest = sha1_smol::Sha1::from(script.source).digest().to_string();
            assert_eq!(script.sha1, digest, "{}", script.source);
            assert!(!script.source.starts_with("#!"));
        }
    }
}
