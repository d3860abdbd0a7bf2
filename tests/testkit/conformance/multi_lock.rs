//! Multi-resource locks for [`Node`], with injectable defects.

use redlock_core::{NodeError, Resource, ResourceSet, Token, Ttl, Vote};
use redlock_testkit::NodeExt;

use crate::conformance::{
    defect::Defect::*,
    node::{DelayedAcquire, Node},
};

impl Node {
    pub(crate) async fn acquire_all(
        &self,
        resources: &ResourceSet,
        token: &Token,
        ttl: Ttl,
    ) -> Result<Vote, NodeError> {
        let delayed = DelayedAcquire::new(
            self,
            DroppedMultiAcquiresArriveLate,
            resources.first(),
            token,
            ttl,
        );
        let reached = self.reach_all(resources).await;
        delayed.cancel();
        let Some(resources) = &reached? else {
            return Ok(Vote::held_by_another(None));
        };
        let locks = &self.store.locks;
        match self.defect {
            Some(RefusesMultiLocks) => return Ok(Vote::held_by_another(None)),
            Some(MultiAcquireIsPartial) => {
                for resource in resources {
                    let vote = locks.acquire(resource, token, ttl).await?;
                    if vote != Vote::granted() {
                        return Ok(vote);
                    }
                }
            }
            Some(AcquiresOnlyTheFirstResource) => {
                return locks.acquire(resources.first(), token, ttl).await;
            }
            Some(AcquireExtendsOwnResources) => {
                for resource in resources {
                    locks.extend(resource, token, ttl).await?;
                }
            }
            Some(MultiAcquireIsNotAtomic) => {
                let mut free = true;
                for resource in resources {
                    free &= self
                        .holder(resource)
                        .await?
                        .is_none_or(|holder| holder == *token);
                }
                tokio::task::yield_now().await;
                if free {
                    resources.iter().for_each(|resource| locks.evict(resource));
                }
            }
            _ => {}
        }
        locks.acquire(resources, token, ttl).await
    }

    pub(crate) async fn extend_all(
        &self,
        resources: &ResourceSet,
        token: &Token,
        ttl: Ttl,
    ) -> Result<Vote, NodeError> {
        let reached = self.reach_all(resources).await?;
        let Some(resources) = &reached else {
            return Ok(Vote::not_held());
        };
        let locks = &self.store.locks;
        match self.defect {
            Some(ExtendsOnlyTheFirstResource) => {
                return locks.extend(resources.first(), token, ttl).await;
            }
            Some(ExtendsTheRemainingResources) => {
                for resource in resources {
                    locks.extend(resource, token, ttl).await?;
                }
            }
            Some(ExtendAcquiresMissingResources) => {
                locks.acquire(resources, token, ttl).await?;
            }
            _ => {}
        }
        locks.extend(resources, token, ttl).await
    }

    pub(crate) async fn release_all(
        &self,
        resources: &ResourceSet,
        token: &Token,
        notify: bool,
    ) -> Result<Vote, NodeError> {
        let (vote, released) = self.release_owned(resources, token).await?;
        if !notify && !self.has(MultiReleaseAlwaysNotifies) {
            return Ok(vote);
        }
        let notified = match self.defect {
            Some(MultiReleaseNeverNotifies) => &[],
            Some(MultiReleaseNotifiesTheFirst) => &released[..released.len().min(1)],
            Some(MultiReleaseNotifiesAll) => resources.as_slice(),
            _ => &released,
        };
        for resource in notified {
            self.store.notify(resource).await?;
        }
        Ok(vote)
    }

    async fn reach_all(&self, resources: &ResourceSet) -> Result<Option<ResourceSet>, NodeError> {
        let mut reached = Vec::new();
        for resource in resources {
            match self.reach(resource).await {
                Ok(Some(resource)) => reached.push(resource),
                Ok(None) => return Ok(None),
                Err(_) if self.has(IgnoresPerResourceErrors) => {}
                Err(error) => return Err(error),
            }
        }
        if self.has(ConcatenatesResourceNames) {
            let name: String = reached.iter().map(Resource::as_str).collect();
            reached = vec![Resource::new(name.replace("{s}", "")).expect("the name is not empty")];
        }
        if reached.is_empty() {
            return Ok(None);
        }
        Ok(Some(
            ResourceSet::new(reached).expect("the set is not empty"),
        ))
    }

    /// Releases the resources that `token` holds, and returns them along with the vote.
    async fn release_owned(
        &self,
        resources: &ResourceSet,
        token: &Token,
    ) -> Result<(Vote, Vec<Resource>), NodeError> {
        let locks = &self.store.locks;
        // A key that is not a lock causes an error, but the other keys are still released.
        let mut reached = Vec::new();
        let mut failed = None;
        for resource in resources {
            match self.reach_all(&resource.clone().into()).await {
                Ok(Some(found)) => reached.extend(found.iter().cloned()),
                Ok(None) => return Ok((Vote::not_held(), Vec::new())),
                Err(error) => failed = Some(error),
            }
        }
        if self.has(ConcatenatesResourceNames) && failed.is_none() {
            reached = self
                .reach_all(resources)
                .await?
                .iter()
                .flatten()
                .cloned()
                .collect();
        }
        let mut owned = Vec::new();
        for resource in &reached {
            match self.holder(resource).await? {
                Some(holder) if holder == *token => owned.push(resource.clone()),
                Some(_) if self.has(MultiReleaseIgnoresTheToken) => locks.evict(resource),
                _ => {}
            }
        }
        if self.has(ReleasesAllResourcesOrNone) && owned.len() < reached.len() {
            return Ok((Vote::held_by_another(None), Vec::new()));
        }
        let vote = match ResourceSet::new(reached) {
            Ok(set) => locks.release(&set, token).await?,
            Err(_) => Vote::not_held(),
        };
        failed.map_or(Ok((vote, owned)), Err)
    }
}
