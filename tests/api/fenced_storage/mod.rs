//! Storage that compares fencing tokens rejects late writes. The same storage without the
//! comparison loses updates.

mod late_write;
mod sql;
