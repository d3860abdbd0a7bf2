//! The conformance suite of `redlock-testkit`, for all nodes on Redis. For the main nodes, each
//! rule is a test. A new adapter needs a `Kind`, and a test in `connections`.

mod connections;
mod fred;
mod on_server;
mod python_lock;
mod redis_rs;
mod report;
