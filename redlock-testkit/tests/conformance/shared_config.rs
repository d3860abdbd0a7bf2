//! The part of [`Node`] that stores shared configurations, and its defects.

use redlock_core::{LockNode, NodeError, Resource, Runtime, Token, TokioRuntime, Ttl};
use redlock_testkit::NodeExt;

use crate::{defect::Defect::*, node::Node};

impl Node {
    pub(crate) async fn store_config(
        &self,
        name: &Resource,
        config: &str,
    ) -> Result<String, NodeError> {
        // Use a dummy resource, so that defects in handling resource names do not affect
        // configurations.
        let nothing = Resource::new("\u{1}nothing").expect("it is not empty");
        let locks = &self.store.locks;
        let shared = Resource::new("shared").expect("it is not empty");
        let name = if self.has(ConfigsIgnoreTheirNames) { &shared } else { name };
        match self.reach(&nothing).await {
            Ok(Some(_)) => {}
            Err(_) if self.has(ConfigsNeedNoStore) => return Ok(config.to_owned()),
            Err(error) => return Err(error),
            Ok(None) => return Ok(config.to_owned()),
        }
        let stored = locks.stored_config(name);
        match self.defect {
            Some(ConfigsAreOverwritten) => locks.delete_config(name),
            Some(ConfigsAreNotAtomic) if stored.is_none() => {
                tokio::task::yield_now().await;
                locks.delete_config(name);
            }
            Some(ConfigsExpire) => {
                let mut extras = self.store.extras();
                let now = TokioRuntime::new().now();
                let since = *extras.configs.entry(name.clone()).or_insert(now);
                if now.since(since).as_millis() > 100 {
                    extras.configs.insert(name.clone(), now);
                    drop(extras);
                    locks.delete_config(name);
                }
            }
            Some(ConfigsAreLocks) if stored.is_none() => {
                let holder = Token::from_bytes(*b"config").expect("it is not empty");
                locks.acquire(name, &holder, Ttl::MAX).await?;
            }
            Some(ConfigsAreListed) => {
                let now = TokioRuntime::new().now();
                self.store.extras().configs.insert(name.clone(), now);
            }
            _ => {}
        }
        let config = if self.has(ConfigsAreTrimmed) { config.trim() } else { config };
        let stored = locks.shared_config(name, config).await?;
        Ok(if self.has(ConfigsAreEchoed) { config.to_owned() } else { stored })
    }
}
