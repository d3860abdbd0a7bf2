//! Nodes on a client or pool of the program.

use fred::{
    clients::{Client, Pool},
    cmd,
    interfaces::ClientLike,
    types::{
        Builder,
        config::{Config, ServerConfig},
    },
};
use futures::{StreamExt, future::join};
use redlock_core::{Delivery, FailureKind, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{PATIENCE, clients::fred_config, patient},
    server::{Cluster, Options, Server},
};
use tokio::time::timeout;

use super::reconnecting;
use crate::helpers::{HOUR, exists, resource, token, ttl, until, votes};

async fn connect(builder: &Builder) -> Client {
    let client = builder.build().unwrap();
    client.init().await.unwrap();
    client
}

fn borrow(client: &Client) -> FredNode {
    patient(FredNode::new(client.clone()).unwrap())
}

async fn id(client: &Client) -> u64 {
    client.custom(cmd!("CLIENT"), vec!["ID"]).await.unwrap()
}

/// A pool of three clients that do not reconnect, and a node that has used it.
async fn pool(server: &Server) -> (Pool, FredNode) {
    let pool = Builder::from_config(fred_config(server))
        .build_pool(3)
        .unwrap();
    pool.init().await.unwrap();
    // A command that is sent just as the connection closes can wait for the whole timeout.
    let node = patient(FredNode::new(pool.clone()).unwrap()).response_timeout(PATIENCE / 6);
    for _ in 0..10 {
        assert!(votes(&node).await);
    }
    (pool, node)
}

/// The ID of the only connection whose last command was an acquire.
fn used_connection(server: &Server) -> u64 {
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    let used: Vec<_> = clients
        .lines()
        .filter(|line| line.contains(" cmd=set "))
        .collect();
    assert_eq!(used.len(), 1, "{clients}");
    used[0].split(['=', ' ']).nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_client_without_init_is_an_error_until_it_is_connected() {
    let server = Server::start().unwrap();
    let client = Builder::from_config(fred_config(&server)).build().unwrap();
    let node = borrow(&client);
    let error = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Unreachable, Delivery::NotSent)
    );
    assert!(error.to_string().contains("`init`"), "{error}");
    client.init().await.unwrap();
    until(PATIENCE, || votes(&node)).await;
    assert!(!exists(&server, "r"));
}

#[tokio::test]
async fn a_node_leaves_a_client_of_the_pool_that_has_lost_its_connection() {
    let server = Server::start().unwrap();
    let (_pool, node) = pool(&server).await;
    for _ in 0..2 {
        server
            .cmd::<()>(&[
                "CLIENT",
                "KILL",
                "ID",
                &used_connection(&server).to_string(),
            ])
            .unwrap();
        until(PATIENCE, || votes(&node)).await;
    }
    assert_eq!(server.connections().unwrap(), [used_connection(&server)]);
}

#[tokio::test]
async fn a_node_leaves_a_client_of_the_pool_that_has_quit() {
    let server = Server::start().unwrap();
    let (pool, node) = pool(&server).await;
    let used = used_connection(&server);
    for client in pool.clients() {
        if id(client).await == used {
            client.quit().await.unwrap();
        }
    }
    until(PATIENCE, || votes(&node)).await;
    assert_ne!(used_connection(&server), used);
}

#[tokio::test]
async fn a_client_that_reconnects_works_after_a_restart_and_its_server_is_checked_again() {
    let mut server = Server::start().unwrap();
    let client = connect(&reconnecting(fred_config(&server))).await;
    let node = borrow(&client);
    assert!(votes(&node).await);
    let before = node.info().server_id();
    server.restart().unwrap();
    // The program notices the restart, not the node.
    until(PATIENCE, || async { client.ping::<()>(None).await.is_ok() }).await;
    until(PATIENCE, || votes(&node)).await;
    assert_ne!(node.info().server_id(), before);
    assert_eq!(used_connection(&server), id(&client).await);
}

#[tokio::test]
async fn the_error_of_another_command_is_not_taken_for_a_refusal() {
    let server = Options::new().password("secret").start().unwrap();
    let mut builder = Builder::from_config(fred_config(&server));
    builder.with_config(|config| config.password = Some("secret".into()));
    // With this, `fred` passes `WRONGPASS` to every pending command.
    builder.with_connection_config(|settings| settings.reconnect_on_auth_error = true);
    let client = connect(&builder).await;
    let node = borrow(&client);
    node.check().await.unwrap();
    let name = resource("r");
    let mine = token("mine");
    server.stop();
    let login = client.custom::<(), _>(cmd!("AUTH"), vec!["wrong"]);
    let mut both = Box::pin(join(login, node.acquire(&name, &mine, ttl(HOUR))));
    for _ in 0..50 {
        assert!(futures::poll!(&mut both).is_pending());
        tokio::task::yield_now().await;
    }
    server.cont();
    let error = both.await.1.unwrap_err();
    assert!(exists(&server, "r"));
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
}

#[tokio::test]
async fn the_error_of_an_acquire_is_a_refusal() {
    let server = Server::start().unwrap();
    let node = borrow(&connect(&reconnecting(fred_config(&server))).await);
    node.check().await.unwrap();
    server
        .cmd::<()>(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    let error = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Rejected, Delivery::Refused)
    );
}

#[tokio::test]
async fn dropping_the_node_leaves_the_client_connected() {
    let server = Server::start().unwrap();
    let client = connect(&Builder::from_config(fred_config(&server))).await;
    let own = id(&client).await;
    let node = borrow(&client);
    let name = resource("r");
    assert!(votes(&node).await);
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
    drop((node, notifications));
    // Only the connection for notifications is closed.
    until(PATIENCE, || async {
        server.connections().unwrap() == [own]
    })
    .await;
    assert_eq!(id(&client).await, own);
}

#[tokio::test]
#[ignore = "cluster"]
async fn a_clustered_client_locks_and_lists_on_all_masters() {
    let servers = Cluster::start().unwrap();
    let server = ServerConfig::new_clustered(vec![("127.0.0.1", servers[0].port())]);
    let node = borrow(
        &connect(&reconnecting(Config {
            server,
            ..Config::default()
        }))
        .await,
    );
    let mine = token("mine");
    let names: Vec<_> = (10..40)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    for name in &names {
        assert_eq!(
            node.acquire(name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
    }
    assert!(
        servers
            .iter()
            .all(|server| server.calls("set").unwrap() > 0)
    );

    let mut page = node.list("r", None).await.unwrap();
    let mut locks = page.locks;
    while let Some(cursor) = page.next {
        page = node.list("r", Some(&cursor)).await.unwrap();
        locks.extend(page.locks);
    }
    let mut listed: Vec<_> = locks.into_iter().map(|lock| lock.resource).collect();
    listed.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    assert_eq!(listed, names);
    for name in &names {
        assert_eq!(node.release(name, &mine).await.unwrap(), Vote::granted());
    }
}
