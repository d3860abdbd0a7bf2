//! Verifies, with SQLite and the simulator, that storage rejects late writes if it checks fencing
//! tokens, and loses updates if it doesn't.

mod late_write;
mod sql;
