//! A link wrapper that lets tests intercept a client's requests.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Capability, Cursor, KeyState, LockNode, LockPage, NodeError, NodeInfo, Notification, Reply,
    Request, Resource, ResourceSet, SubscribeRequest, Ticket, Token,
};
use redlock_testkit::SimLink;

/// Observes or modifies a client's requests before they're sent over the link.
pub(crate) trait Interceptor: Send + Sync + 'static {
    fn call(
        &self,
        link: &SimLink,
        request: &Request,
    ) -> impl Future<Output = Result<Reply, NodeError>> + Send;

    /// Called before a key is read.
    fn before_read(&self) {}

    /// Called before a resource is subscribed to.
    fn before_subscribe(&self, _resource: &Resource) {}

    fn info(&self, link: &SimLink) -> NodeInfo {
        link.info()
    }
}

/// A connection that cannot subscribe, like a `ConnectionManager` or a connection pooler.
pub(crate) struct WithoutNotifications;

impl WithoutNotifications {
    pub(crate) const fn on(link: SimLink) -> Intercepted<Self> {
        Intercepted {
            link,
            interceptor: Self,
        }
    }
}

impl Interceptor for WithoutNotifications {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        link.call(request).await
    }

    fn info(&self, _: &SimLink) -> NodeInfo {
        NodeInfo::new()
            .with(Capability::Queue)
            .with(Capability::MultiLock)
    }
}

/// A client-to-node link that routes requests through an interceptor and forwards other calls.
pub(crate) struct Intercepted<I> {
    pub(crate) link: SimLink,
    pub(crate) interceptor: I,
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl<I: Interceptor> LockNode for Intercepted<I> {
    fn label(&self) -> &str {
        self.link.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        self.interceptor.call(&self.link, request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.interceptor.before_read();
        self.link.inspect(resource).await
    }

    async fn inspect_all(&self, resources: &ResourceSet) -> Result<Vec<KeyState>, NodeError> {
        self.interceptor.before_read();
        self.link.inspect_all(resources).await
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        self.link.connect()
    }

    fn restarts(&self) -> Option<BoxStream<'static, Duration>> {
        self.link.restarts()
    }

    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        None
    }

    fn info(&self) -> NodeInfo {
        self.interceptor.info(&self.link)
    }

    async fn subscribe(
        &self,
        request: &SubscribeRequest,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.interceptor.before_subscribe(&request.resource);
        self.link.subscribe(request).await
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        self.link.leave_queue(resources, ticket).await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        self.link.queue_length(resource).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        self.link.list(prefix, from).await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.link.reset(resource).await
    }
}

impl<I> fmt::Debug for Intercepted<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.link.fmt(f)
    }
}
