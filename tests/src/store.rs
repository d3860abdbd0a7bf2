//! A server of either kind, for tests that run on both.

use std::cell::RefCell;

use crate::{
    postgres::Postgres,
    server::{Options, Server, ServerError},
};

/// A Redis or PostgreSQL server.
#[derive(Debug)]
pub struct Store(RefCell<Kind>);

#[derive(Debug)]
enum Kind {
    Redis(Box<Server>),
    Postgres(Postgres),
}

/// Calls the method that both kinds of server have.
macro_rules! on_server {
    ($store:ident.$method:ident()) => {
        match &mut *$store.0.borrow_mut() {
            Kind::Redis(server) => server.$method(),
            Kind::Postgres(server) => server.$method(),
        }
    };
}

impl Store {
    /// Starts one server of each kind.
    pub fn both() -> Result<[Self; 2], ServerError> {
        Self::both_with(Options::new())
    }

    /// The same, with these options for Redis.
    pub fn both_with(redis: Options) -> Result<[Self; 2], ServerError> {
        let kinds = [
            Kind::Redis(Box::new(redis.start()?)),
            Kind::Postgres(Postgres::start()?),
        ];
        Ok(kinds.map(|kind| Self(kind.into())))
    }

    /// The URL for clients.
    pub fn url(&self) -> String {
        on_server!(self.url())
    }

    /// How many clients are connected.
    pub fn connections(&self) -> Result<usize, ServerError> {
        match &*self.0.borrow() {
            Kind::Redis(server) => Ok(server.connections()?.len()),
            Kind::Postgres(server) => server.connections(),
        }
    }

    /// Suspends the server.
    pub fn stop(&self) {
        on_server!(self.stop());
    }

    /// Continues a suspended server.
    pub fn cont(&self) {
        on_server!(self.cont());
    }

    /// Kills the server.
    pub fn kill(&self) {
        on_server!(self.kill());
    }

    /// Starts the server again, on the same port.
    pub fn restart(&self) -> Result<(), ServerError> {
        on_server!(self.restart())
    }
}
