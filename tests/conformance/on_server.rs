//! A Redis server for any adapter.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{
    conformance::{Lacking, Subject},
    server::{Options, Server},
};
use redlocks::{
    node::{LockNode, Resource, Token, Ttl, async_trait},
    runtime::{Runtime, TokioRuntime},
    settings::RestartPolicy,
};

/// A server with a password, and the adapter that connects to it.
pub(crate) struct OnServer {
    server: Mutex<Server>,
    other: OnceLock<Server>,
    open: Open,
    /// If the node does not support a quarantine, the reason why.
    no_quarantine: Option<&'static str>,
    /// The prefix of the keys.
    prefix: &'static str,
    /// Why the node sends notifications without a request, if that is so.
    extra_notifications: Option<&'static str>,
}

/// Creates a node for the server at this URL.
type Open = fn(String, RestartPolicy) -> BoxFuture<'static, Arc<dyn LockNode>>;

impl OnServer {
    pub(crate) fn start(open: Open) -> Self {
        let server = Mutex::new(started());
        Self {
            server,
            other: OnceLock::new(),
            open,
            no_quarantine: None,
            prefix: "",
            extra_notifications: None,
        }
    }

    /// For nodes without a restart policy.
    pub(crate) fn without_quarantine(mut self, why: &'static str) -> Self {
        self.no_quarantine = Some(why);
        self
    }

    /// For nodes that add a prefix to the keys.
    pub(crate) fn with_prefix(mut self, prefix: &'static str) -> Self {
        self.prefix = prefix;
        self
    }

    /// For nodes that notify subscribers when they find their lock free.
    pub(crate) fn with_extra_notifications(mut self, why: &'static str) -> Self {
        self.extra_notifications = Some(why);
        self
    }

    fn key(&self, resource: &Resource) -> String {
        format!("{}{resource}", self.prefix)
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }

    fn cmd(&self, words: &[&str]) {
        self.server().cmd::<redlocks::redis_rs::redis::Value>(words).unwrap();
    }
}

#[async_trait]
impl Subject for OnServer {
    async fn open(&self) -> Arc<dyn LockNode> {
        let url = self.server().url();
        (self.open)(url, RestartPolicy::Trust).await
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    async fn open_another_store(&self) -> Result<Arc<dyn LockNode>, Lacking> {
        let url = self.other.get_or_init(started).url();
        Ok((self.open)(url, RestartPolicy::Trust).await)
    }

    fn notifies_only_on_request(&self) -> Result<(), Lacking> {
        self.extra_notifications.map_or(Ok(()), |why| Err(Lacking::because(why)))
    }

    fn secrets(&self) -> Result<Vec<String>, Lacking> {
        Ok(vec![PASSWORD.into()])
    }

    async fn put_foreign(&self, resource: &Resource) -> Result<(), Lacking> {
        self.cmd(&["RPUSH", &self.key(resource), "mine"]);
        Ok(())
    }

    async fn read_foreign(&self, resource: &Resource) -> Result<Vec<u8>, Lacking> {
        let server = self.server();
        let mut found: Vec<u8> = server.cmd(&["DUMP", &self.key(resource)]).unwrap();
        let left: i64 = server.cmd(&["PTTL", &self.key(resource)]).unwrap();
        found.extend(left.to_be_bytes());
        Ok(found)
    }

    async fn put_endless(&self, resource: &Resource, token: &Token) -> Result<(), Lacking> {
        let token = std::str::from_utf8(token.as_bytes()).unwrap();
        self.cmd(&["SET", &self.key(resource), token]);
        Ok(())
    }

    async fn forget_prepared(&self) -> Result<(), Lacking> {
        self.cmd(&["SCRIPT", "FLUSH"]);
        Ok(())
    }

    async fn cut_connections(&self) -> Result<(), Lacking> {
        self.cmd(&["CLIENT", "KILL", "TYPE", "normal"]);
        // Redis treats subscribers as a separate client type.
        self.cmd(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        Ok(())
    }

    async fn open_in_quarantine(&self, max_ttl: Ttl) -> Result<Arc<dyn LockNode>, Lacking> {
        if let Some(why) = self.no_quarantine {
            return Err(Lacking::because(why));
        }
        let url = {
            let mut server = self.server();
            server.restart().unwrap();
            server.url()
        };
        Ok((self.open)(url, RestartPolicy::Quarantine { max_ttl }).await)
    }

    async fn take_away(&self) -> Result<(), Lacking> {
        self.server().kill();
        Ok(())
    }
}

/// Gives a node timeouts that are long enough for a busy machine.
macro_rules! patient {
    ($node:expr) => {{
        let timeout = std::time::Duration::from_secs(60);
        $node.connect_timeout(timeout).response_timeout(timeout)
    }};
}
pub(crate) use patient;

/// Boxes the future of a node.
pub(crate) fn node<N: LockNode>(
    node: impl Future<Output = N> + Send + 'static,
) -> BoxFuture<'static, Arc<dyn LockNode>> {
    node.map(|node| Arc::new(node) as Arc<dyn LockNode>).boxed()
}

fn started() -> Server {
    Options::new().password(PASSWORD).start().unwrap()
}

const PASSWORD: &str = "s3same-0pen";
