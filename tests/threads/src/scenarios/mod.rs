//! The scenarios. Each runs a few tasks, and draws the rest of its input from the seed.

mod holding;
mod recipes;
mod restarts;
mod steps;
mod waiting;

use futures::FutureExt;

use self::steps::LockKind::{self, Fenced, Plain, ReaderWriter, Semaphore};
use crate::runtime::Scenario;

pub const SCENARIOS: &[(&str, Scenario)] = &[
    ("locks", || waiting::contention(LOCKS).boxed_local()),
    ("permits", || waiting::contention(PERMITS).boxed_local()),
    ("parking", || waiting::parking().boxed_local()),
    ("tries", || waiting::tries().boxed_local()),
    ("shutdown", || waiting::shutdown().boxed_local()),
    ("expiry", || holding::expiry().boxed_local()),
    ("reset", || holding::reset().boxed_local()),
    ("restart", || restarts::restart().boxed_local()),
    ("reentrant", || recipes::reentrant().boxed_local()),
    ("leader", || recipes::leader().boxed_local()),
    ("cache", || recipes::cache().boxed_local()),
];

const LOCKS: &[LockKind] = &[Plain, Fenced];
const PERMITS: &[LockKind] = &[Semaphore(1), Semaphore(2), ReaderWriter];
