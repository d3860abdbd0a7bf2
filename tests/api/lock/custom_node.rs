//! A node with answers that a test can change.

use std::fmt;

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{MemoryNode, RequestKind};
use redlocks::node::{KeyState, LockNode, NodeError, Operation, Reply, Request, Resource, Vote};

pub(crate) type Answer = BoxFuture<'static, Result<Vote, NodeError>>;

/// Passes the answers of `inner` through a closure, which may delay, change or drop them.
pub(crate) struct CustomNode<F> {
    label: &'static str,
    inner: MemoryNode,
    answer: F,
}

impl<F: Fn(RequestKind, Answer) -> Answer> CustomNode<F> {
    pub(crate) fn new(label: &'static str, inner: MemoryNode, answer: F) -> Self {
        Self {
            label,
            inner,
            answer,
        }
    }
}

impl<F> fmt::Debug for CustomNode<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label)
    }
}

#[async_trait]
impl<F: Fn(RequestKind, Answer) -> Answer + Send + Sync + 'static> LockNode for CustomNode<F> {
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
        let answer = async move { Ok(node.call(&request).await?.vote) };
        (self.answer)(kind, answer.boxed()).await.map(Into::into)
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.inner.inspect(resource).await
    }
}
