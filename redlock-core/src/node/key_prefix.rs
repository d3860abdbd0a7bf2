use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{future::BoxFuture, stream::BoxStream};

use super::{
    Capability, Cursor, LockEntry, LockNode, LockPage, NodeError, Reply, Request, ServerId,
};
use crate::proto::{ConfigError, KeyState, Notification, Resource, Token, Ttl};

/// A prefix for the names of all resources.
#[derive(Clone, Debug)]
pub(crate) struct KeyPrefix(Arc<str>);

/// A node that adds a prefix to each name, and removes it from the names in its answers.
#[derive(Debug)]
struct PrefixedNode {
    prefix: KeyPrefix,
    node: Arc<dyn LockNode>,
}

impl KeyPrefix {
    /// Checks the prefix. `None` if it is empty.
    pub(crate) fn new(prefix: Arc<str>) -> Result<Option<Self>, ConfigError> {
        // A hash tag is the text between the first `{` and the next `}`. If the prefix opened one without closing
        // it, the tags of the resources would have no effect.
        let tag = prefix.split_once('{').map(|(_, rest)| rest.split_once('}'));
        match tag {
            Some(None | Some(("", _))) => Err(ConfigError::new(format!(
                "the key prefix {prefix:?} has an opening brace, but no hash tag like {{app}}"
            ))),
            _ if prefix.is_empty() => Ok(None),
            _ => Ok(Some(Self(prefix))),
        }
    }

    /// Wraps a node, so that it adds this prefix.
    pub(crate) fn wrap(&self, node: Arc<dyn LockNode>) -> Arc<dyn LockNode> {
        Arc::new(PrefixedNode { prefix: self.clone(), node })
    }

    fn add(&self, resource: &Resource) -> Resource {
        resource.with_prefix(&self.0)
    }

    fn strip(&self, resource: &Resource) -> Option<Resource> {
        Resource::new(resource.as_str().strip_prefix(&*self.0)?).ok()
    }
}

// The lint ensures that every trait method is forwarded, including those with a default.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl LockNode for PrefixedNode {
    fn label(&self) -> &str {
        self.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let resources = request.resources.with_prefix(&self.prefix.0);
        self.node.call(&Request { resources, ..request.clone() }).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.node.inspect(&self.prefix.add(resource)).await
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        self.node.connect()
    }

    fn supports(&self, capability: Capability) -> bool {
        self.node.supports(capability)
    }

    fn server_id(&self) -> Option<ServerId> {
        self.node.server_id()
    }

    fn max_ttl(&self) -> Option<Ttl> {
        self.node.max_ttl()
    }

    fn volatile_uptime(&self) -> Option<Duration> {
        self.node.volatile_uptime()
    }

    async fn subscribe(
        &self,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.node.subscribe(&self.prefix.add(resource)).await
    }

    async fn notify(&self, resource: &Resource) -> Result<(), NodeError> {
        self.node.notify(&self.prefix.add(resource)).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        let prefix = format!("{}{prefix}", self.prefix.0);
        let LockPage { locks, next } = self.node.list(&prefix, from).await?;
        let stripped = |lock: LockEntry| {
            let resource = self.prefix.strip(&lock.resource)?;
            Some(LockEntry { resource, ..lock })
        };
        Ok(LockPage { locks: locks.into_iter().filter_map(stripped).collect(), next })
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.node.reset(&self.prefix.add(resource)).await
    }

    async fn shared_config(&self, name: &Resource, config: &str) -> Result<String, NodeError> {
        self.node.shared_config(&self.prefix.add(name), config).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_cannot_disable_the_hash_tags_of_resources() {
        for valid in ["app:", "{app}:", "a}", "{a}{b}", "{a}{b", " "] {
            assert!(KeyPrefix::new(valid.into()).unwrap().is_some(), "{valid}");
        }
        assert!(KeyPrefix::new("".into()).unwrap().is_none());
        for open in ["{", "app{", "}{", "{}", "a{}{b}"] {
            assert!(KeyPrefix::new(open.into()).is_err(), "{open}");
        }
    }

    #[test]
    fn the_prefix_is_removed_once() {
        let prefix = KeyPrefix::new("app:".into()).unwrap().unwrap();
        let name = |name: &str| Resource::new(name).unwrap();
        assert_eq!(prefix.add(&name("r")), name("app:r"));
        assert_eq!(prefix.strip(&name("app:r")), Some(name("r")));
        assert_eq!(prefix.strip(&name("app:app:r")), Some(name("app:r")));
        assert_eq!(prefix.strip(&name("ap:r")), None);
        assert_eq!(prefix.strip(&name("app:")), None);
    }
}
