//! The only server stalls or restarts. The clients have default settings.

use std::time::Duration;

use futures::future::join_all;
use redlocks::Redlock;
use redlocks_tests::{postgres::Postgres, server::Server};
use tokio::{join, time::sleep};

use crate::support::MS;

#[tokio::test]
#[ignore = "slow"]
async fn one_of_three_tries_succeeds_after_a_stall() {
    for mut store in Store::both() {
        let hosts = store.hosts().await;
        for stall in [300 * MS, 1_200 * MS] {
            let try_lock =
                async |host: &Redlock| host.lock(format!("{stall:?}")).try_acquire().await.unwrap();
            let ((), guards) = join!(store.stall(stall), join_all(hosts.iter().map(try_lock)));
            assert_eq!(guards.iter().flatten().count(), 1);
        }
    }
}

enum Store {
    Redis(Box<Server>),
    Postgres(Postgres),
}

impl Store {
    fn both() -> [Self; 2] {
        [
            Self::Redis(Box::new(Server::start().unwrap())),
            Self::Postgres(Postgres::start().unwrap()),
        ]
    }

    /// Three clients that have already used the server.
    async fn hosts(&self) -> [Redlock; 3] {
        let url = match self {
            Self::Redis(server) => server.url(),
            Self::Postgres(server) => server.url(),
        };
        let hosts = [(); 3].map(|()| redlocks::open(&url).unwrap());
        for host in &hosts {
            host.lock("first").await.unwrap().release().await;
        }
        hosts
    }

    async fn stall(&mut self, time: Duration) {
        match self {
            Self::Redis(server) => server.stop(),
            Self::Postgres(server) => server.stop(),
        }
        sleep(time).await;
        match self {
            Self::Redis(server) => server.cont(),
            Self::Postgres(server) => server.cont(),
        }
    }
}
