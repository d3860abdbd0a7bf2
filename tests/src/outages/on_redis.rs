//! Redis support for the outage tests.

use std::{mem, time::Instant};

use futures::StreamExt;
use redlock_core::{Capability, FailureKind, LockNode, Operation, Resource};
use redlock_testkit::NodeExt;
use tokio::time::sleep;

use super::{
    BoxError, Outage,
    harness::{
        ACQUIRE, EXTEND, Execution, Harness, InstrumentedServer, PASSWORD, POLL_INTERVAL, TIMEOUT,
        ensure, until, with_timeout,
    },
};
use crate::{
    backend::BackendServer,
    server::{FakeReply, FakeServer, Options, Proxy, Server},
};

pub(super) struct Redis {
    process: Server,
    fake: FakeServer,
}

pub(super) fn prepare(outage: Outage) -> Result<Harness<Redis>, BoxError> {
    let mut options = Options::new();
    if outage == Outage::WrongPassword {
        options = options.password(PASSWORD);
    }
    let mut process = options.start()?;
    let proxy = Proxy::start(&process)?;
    let fake = FakeServer::start(&process)?;
    if outage == Outage::WrongPassword {
        // The proxy's URL still contains the old password.
        process.set_password("another")?;
    }
    let url = match outage {
        Outage::RejectedSubscriptions => fake.url(),
        // The node can't read the eviction policy without `INFO`.
        Outage::RejectedQueries => fake.url() + "?allow_eviction=true",
        _ => proxy.url(),
    };
    Ok(Harness::new(outage, Redis { process, fake }, proxy, url))
}

impl InstrumentedServer for Redis {
    fn process(&mut self) -> &mut dyn BackendServer {
        &mut self.process
    }

    fn executions(&self, operation: Operation) -> Result<u64, BoxError> {
        Ok(self.process.calls(match operation {
            ACQUIRE => "set",
            EXTEND => "pexpire",
            _ => "del",
        })?)
    }

    fn keys(&self) -> Result<Vec<String>, BoxError> {
        Ok(self.process.keys()?)
    }

    fn connections(&self) -> Result<usize, BoxError> {
        Ok(self.process.connections()?.len())
    }

    async fn run_backend_outage(
        outage: Outage,
        harness: &mut Harness<Self>,
        node: &dyn LockNode,
    ) -> Result<(), BoxError> {
        match outage {
            Outage::WrongPassword => wrong_password(harness, node).await,
            Outage::Replica => replica(harness, node).await,
            Outage::Failover => failover(harness, node).await,
            Outage::RejectedSubscriptions => rejected_subscriptions(harness, node).await,
            Outage::RejectedQueries => rejected_queries(harness, node).await,
            _ => Err("this outage is not defined for Redis".into()),
        }
    }
}

async fn wrong_password(harness: &mut Harness<Redis>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    harness.server.process.set_password(PASSWORD)?;
    harness.check_recovery(node).await
}

async fn replica(harness: &mut Harness<Redis>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    let master = Server::start()?;
    harness.server.process.replicate(&master)?;
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    harness.server.process.promote()?;
    harness.check_recovery(node).await
}

async fn failover(harness: &mut Harness<Redis>, node: &dyn LockNode) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    let mut other = Server::start()?;
    harness.proxy.redirect_to(&other);
    harness.server.process.make_read_only()?;
    harness
        .check_request_fails(node, ACQUIRE, Execution::NotExecuted)
        .await?;
    mem::swap(&mut harness.server.process, &mut other);
    harness.check_recovery(node).await
}

async fn rejected_subscriptions(
    harness: &mut Harness<Redis>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    harness.warm_up(node).await?;
    if node.info().supports(Capability::Notifications) {
        let name = Resource::new("r")?;
        let connections = harness.server.connections()?;
        let loading = FakeReply::Bytes(b"-LOADING Redis is loading the dataset in memory\r\n");
        harness.server.fake.set_reply("SUBSCRIBE", loading);
        let rejected = with_timeout(node.subscribe_to(&name, None)).await?.is_err();
        ensure(rejected, || {
            "a rejected subscription was reported as confirmed".to_owned()
        })?;
        harness.server.fake.forward_all();
        let start = Instant::now();
        let mut notifications = loop {
            match with_timeout(node.subscribe_to(&name, None)).await? {
                Ok(notifications) => break notifications,
                Err(error) => ensure(start.elapsed() < TIMEOUT, || error.to_string())?,
            }
            sleep(POLL_INTERVAL).await;
        };
        while let Err(error) = with_timeout(node.notify(&name)).await? {
            let is_slow = error.kind() == FailureKind::TimedOut && start.elapsed() < TIMEOUT;
            ensure(is_slow, || error.to_string())?;
        }
        let notification = with_timeout(notifications.next()).await?;
        ensure(notification.is_some(), || {
            "the subscription closed early".to_owned()
        })?;
        drop(notifications);
        let server = &harness.server;
        until("the subscription to close", || {
            Ok(server.connections()? <= connections)
        })
        .await?;
    }
    harness.check_recovery(node).await
}

async fn rejected_queries(
    harness: &mut Harness<Redis>,
    node: &dyn LockNode,
) -> Result<(), BoxError> {
    for command in ["CLIENT", "INFO", "SCRIPT"] {
        harness
            .server
            .fake
            .set_reply(command, FakeReply::QuotedArguments);
    }
    harness.warm_up(node).await?;
    harness.check_recovery(node).await
}
