//! Storage that compares fencing tokens rejects late writes. The same storage without the
//! comparison loses updates.

mod file;
mod late_write;
mod sql;
