//! Convenience methods for sending requests directly to a node: [`NodeExt`].

use std::time::Duration;

use futures::{future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Fence, LockNode, NodeError, Notification, Operation, Request, Resource, ResourceSet,
    SubscribeRequest, Token, Ttl, Vote,
};

/// An extension trait for sending individual requests directly to a node.
///
/// It is implemented for every [`LockNode`], and is useful for testing node implementations.
pub trait NodeExt: LockNode {
    /// Sends [`Operation::Acquire`] without fencing.
    fn acquire(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
        ttl: Ttl,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        let operation = Operation::Acquire { ttl, fence: None };
        vote(self, resources, token, operation)
    }

    /// Sends [`Operation::Acquire`] with fencing.
    fn acquire_fenced(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
        ttl: Ttl,
        fence: Fence,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        let operation = Operation::Acquire {
            ttl,
            fence: Some(fence),
        };
        vote(self, resources, token, operation)
    }

    /// Sends a [`SubscribeRequest`].
    fn subscribe_to(
        &self,
        resource: &Resource,
        ticket_id: Option<u32>,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Notification>, NodeError>> {
        let request = SubscribeRequest::new(resource.clone(), ticket_id);
        Box::pin(async move { self.subscribe(&request).await })
    }

    /// Sends [`Operation::RaiseFence`].
    fn raise_fence(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
        fence: Fence,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        vote(self, resources, token, Operation::RaiseFence(fence))
    }

    /// Sends [`Operation::Extend`].
    fn extend(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
        ttl: Ttl,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        vote(self, resources, token, Operation::Extend { ttl })
    }

    /// Sends [`Operation::Release`] without notifying subscribers.
    fn release(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        vote(self, resources, token, Operation::Release { notify: false })
    }

    /// Sends [`Operation::Release`] and asks the node to notify subscribers.
    fn release_and_notify(
        &self,
        resources: impl Into<ResourceSet>,
        token: &Token,
    ) -> impl Future<Output = Result<Vote, NodeError>> + Send {
        vote(self, resources, token, Operation::Release { notify: true })
    }

    /// Triggers a notification for a free resource by acquiring and releasing it.
    fn notify(&self, resource: &Resource) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move {
            let token = Token::from_random([0; Token::RANDOM_BYTES]);
            let ttl = Ttl::new(Duration::from_secs(10)).expect("this is a valid TTL");
            self.acquire(resource, &token, ttl).await?;
            self.release_and_notify(resource, &token).await.map(drop)
        }
    }
}

impl<N: LockNode + ?Sized> NodeExt for N {}

fn vote<N: LockNode + ?Sized>(
    node: &N,
    resources: impl Into<ResourceSet>,
    token: &Token,
    operation: Operation,
) -> impl Future<Output = Result<Vote, NodeError>> + Send {
    let request = Request::new(resources, token.clone(), operation);
    async move { Ok(node.call(&request).await?.vote) }
}
