//! The parts of the blocking API that the shared scenarios do not cover.

mod admin;
mod compute;
