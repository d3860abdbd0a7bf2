//! A program that ends while it holds a lock.

use std::process::Command;

use redlocks_tests::postgres::Postgres;

use crate::support::open;

#[test]
fn a_lock_is_released_when_main_returns() {
    let server = Postgres::start().unwrap();
    server.sql(&open(&server.url()).setup_sql()).unwrap();
    for how in ["return", "one-thread", "error", "panic", "blocking"] {
        server.sql("DELETE FROM redlocks.locks").unwrap();
        let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
        let output = program.arg(how).arg(server.url()).output().unwrap();
        assert_eq!(output.stdout, b"locked\n", "{output:?}");
        let expiry = server.sql("SELECT expires_at FROM redlocks.locks").unwrap();
        assert_eq!(expiry, "-infinity", "{how} left the lock behind");
    }
}
