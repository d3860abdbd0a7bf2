//! A node whose calls a test expects and answers one by one: [`MockLockNode`].

// The generated code is not linted.
#![allow(missing_docs, clippy::all, unnameable_types, unreachable_pub)]

use std::sync::Arc;

use async_trait::async_trait;
use futures::{future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Cursor, KeyState, LockNode, LockPage, NodeError, NodeInfo, Notification, Reply, Request,
    Resource, ResourceSet, SubscribeRequest, Ticket, Token,
};

mockall::mock! {
    /// A mock of [`LockNode`], by [`mockall`]. Each method needs an expectation before it is
    /// called.
    ///
    /// **Keep the mock in an `Arc`, and call `checkpoint` at the end of the test.** Otherwise, the
    /// client's background task drops the mock, and an unmet expectation does not fail the test.
    ///
    /// ```
    /// use std::{sync::Arc, time::Duration};
    ///
    /// use redlocks::node::{NodeInfo, Vote};
    /// use redlocks::{Redlock, testkit::MockLockNode};
    ///
    /// #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// async fn main() -> Result<(), redlocks::Error> {
    ///     let mut node = MockLockNode::new();
    ///     node.expect_label().return_const("a".to_owned());
    ///     node.expect_info().return_const(NodeInfo::new());
    ///     node.expect_call().times(2).returning(|_| Ok(Vote::granted().into()));
    ///     let node = Arc::new(node);
    ///
    ///     let redlock = Redlock::builder().node(Arc::clone(&node)).build()?;
    ///     redlock.lock("orders").await?.release().await;
    ///
    ///     drop(redlock);
    ///     tokio::time::sleep(Duration::from_secs(60)).await; // lets the background task end
    ///     Arc::into_inner(node).expect("no client or guard is left").checkpoint();
    ///     Ok(())
    /// }
    /// ```
    #[derive(Debug)]
    pub LockNode {
        pub fn label(&self) -> &str;
        pub async fn call(&self, request: &Request) -> Result<Reply, NodeError>;
        pub async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError>;
        pub fn info(&self) -> NodeInfo;
        pub async fn subscribe(
            &self,
            request: &SubscribeRequest,
        ) -> Result<BoxStream<'static, Notification>, NodeError>;
        pub async fn leave_queue(
            &self,
            resources: &ResourceSet,
            ticket: Ticket,
        ) -> Result<(), NodeError>;
        pub async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError>;
        pub async fn list(&self, prefix: &str, from: Option<Cursor>) -> Result<LockPage, NodeError>;
        pub async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError>;
    }
}

// Not generated, because `mockall` cannot mock the `from` parameter of `list`.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl LockNode for MockLockNode {
    fn label(&self) -> &str {
        Self::label(self)
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        Self::call(self, request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        Self::inspect(self, resource).await
    }

    /// Calls `inspect` for each resource.
    async fn inspect_all(&self, resources: &ResourceSet) -> Result<Vec<KeyState>, NodeError> {
        futures::future::try_join_all(resources.iter().map(|resource| self.inspect(resource))).await
    }

    /// A mock has no connection.
    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        None
    }

    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        None
    }

    fn info(&self) -> NodeInfo {
        Self::info(self)
    }

    async fn subscribe(
        &self,
        request: &SubscribeRequest,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        Self::subscribe(self, request).await
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        Self::leave_queue(self, resources, ticket).await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        Self::queue_length(self, resource).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        Self::list(self, prefix, from.cloned()).await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        Self::reset(self, resource).await
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use futures::{FutureExt, StreamExt};
    use redlock_core::{Fence, Redlock, Vote};

    use super::*;
    use crate::NodeExt;

    fn resource() -> Resource {
        Resource::new("r").unwrap()
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "fewer than expected")]
    async fn an_unmet_expectation_fails_a_test_of_the_documented_form() {
        let mut node = MockLockNode::new();
        node.expect_label().return_const("a".to_owned());
        node.expect_info().return_const(NodeInfo::new());
        node.expect_call()
            .times(3)
            .returning(|_| Ok(Vote::granted().into()));
        let node = Arc::new(node);
        let redlock = Redlock::builder().node(Arc::clone(&node)).build().unwrap();
        redlock.lock("orders").await.unwrap().release().await;

        drop(redlock);
        tokio::time::sleep(Duration::from_secs(60)).await;
        Arc::into_inner(node).unwrap().checkpoint();
    }

    #[test]
    fn requests_get_the_expected_reply() {
        let mut mock = MockLockNode::new();
        let vote = Vote::granted().with_fence(Fence::new(7));
        mock.expect_call()
            .times(1)
            .returning(move |_| Ok(vote.into()));
        let node: Arc<dyn LockNode> = Arc::new(mock);
        let token = Token::from_bytes(*b"t").unwrap();
        let raised = node
            .raise_fence(&resource(), &token, Fence::new(7))
            .now_or_never();
        assert_eq!(raised.unwrap().unwrap(), vote);
    }

    #[test]
    fn subscriptions_get_the_expected_stream() {
        let mut mock = MockLockNode::new();
        mock.expect_subscribe().times(1).returning(|_| {
            let notification = Notification::default();
            Ok(futures::stream::iter([notification]).boxed())
        });
        let node: Arc<dyn LockNode> = Arc::new(mock);
        let stream = node
            .subscribe_to(&resource(), None)
            .now_or_never()
            .unwrap()
            .unwrap();
        assert_eq!(stream.count().now_or_never(), Some(1));
    }

    #[test]
    fn listings_get_the_expected_page() {
        let mut mock = MockLockNode::new();
        let from = Cursor::new(*b"7");
        let page = LockPage::new(Vec::new(), Some(Cursor::new(*b"8")));
        let expected = from.clone();
        let reply = page.clone();
        mock.expect_list()
            .withf(move |prefix, from| prefix == "a" && *from == Some(expected.clone()))
            .times(1)
            .returning(move |_, _| Ok(reply.clone()));
        let node: Arc<dyn LockNode> = Arc::new(mock);
        let listed = node.list("a", Some(&from)).now_or_never().unwrap();
        assert_eq!(listed.unwrap(), page);
    }
}
