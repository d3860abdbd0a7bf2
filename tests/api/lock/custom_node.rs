//! Provides a node whose responses a test can intercept.

use std::fmt;

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{MemoryNode, RequestKind};
use redlocks::node::{KeyState, LockNode, NodeError, Operation, Reply, Request, Resource, Vote};

pub(crate) type ResponseFuture = BoxFuture<'static, Result<Vote, NodeError>>;

/// Passes each response from `inner` through a closure that can delay, replace or drop it.
pub(crate) struct CustomNode<F> {
    label: &'static str,
    inner: MemoryNode,
    intercept: F,
}

impl<F: Fn(RequestKind, ResponseFuture) -> ResponseFuture> CustomNode<F> {
    pub(crate) fn new(label: &'static str, inner: MemoryNode, intercept: F) -> Self {
        Self {
            label,
            inner,
            intercept,
        }
    }
}

impl<F> fmt::Debug for CustomNode<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label)
    }
}

#[async_trait]
impl<F: Fn(RequestKind, ResponseFuture) -> ResponseFuture + Send + Sync + 'static> LockNode
    for CustomNode<F>
{
    fn label(&self) -> &str {
        self.label
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let kind = match request.operation {
            Operation::Acquire { .. } => RequestKind::Acquire,
            Operation::Extend { .. } => RequestKind::Extend,
            _ => RequestKind::Release,
        };
        let node = self.inner.clone();
        let request = request.clone();
        let response = async move { Ok(node.call(&request).await?.vote) };
        (self.intercept)(kind, response.boxed())
            .await
            .map(Into::into)
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.inner.inspect(resource).await
    }
}
