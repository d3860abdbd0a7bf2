use std::{collections::HashMap, sync::Mutex};

use crate::{
    runtime::locked,
    types::{Fence, Resource},
};

/// The latest known fencing tokens of recently used resources.
///
/// The highest counter seen is sent as a hint, so that nodes that are behind catch up. The
/// last token issued is used to detect that the nodes have lost their counters.
#[derive(Debug, Default)]
pub(crate) struct FenceCache(Mutex<HashMap<Resource, KnownFence>>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownFence {
    /// The largest counter that a node has reported.
    pub(crate) highest_seen: Fence,
    /// The highest fencing token issued to this process.
    pub(crate) last_issued: Fence,
}

impl FenceCache {
    /// Limits the cache to a few hundred kilobytes.
    const MAX_RESOURCES: usize = 4096;

    pub(crate) fn get(&self, resource: &Resource) -> KnownFence {
        locked(&self.0).get(resource).copied().unwrap_or_default()
    }

    /// Records a counter that a node has reported.
    pub(crate) fn record_seen(&self, resource: &Resource, fence: Fence) {
        self.update(resource, |known| {
            known.highest_seen = known.highest_seen.max(fence)
        });
    }

    /// Records the fencing token of a lock that this process has acquired.
    pub(crate) fn record_issued(&self, resource: &Resource, fence: Fence) {
        self.update(resource, |known| {
            known.last_issued = known.last_issued.max(fence)
        });
    }

    fn update(&self, resource: &Resource, update: impl FnOnce(&mut KnownFence)) {
        let mut fences = locked(&self.0);
        if fences.len() >= Self::MAX_RESOURCES && !fences.contains_key(resource) {
            // The cache is full. The next attempt on each evicted resource has no hint, and cannot
            // detect lost counters.
            fences.clear();
        }
        update(fences.entry(resource.clone()).or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_highest_fences_and_is_bounded() {
        let resource = |number: usize| Resource::try_new(number.to_string()).unwrap();
        let fences = FenceCache::default();
        fences.record_issued(&resource(0), Fence::new(7));
        fences.record_issued(&resource(0), Fence::new(5));
        fences.record_seen(&resource(0), Fence::new(9));
        let known = fences.get(&resource(0));
        assert_eq!(
            (known.highest_seen, known.last_issued),
            (Fence::new(9), Fence::new(7))
        );
        for number in 1..FenceCache::MAX_RESOURCES {
            fences.record_seen(&resource(number), Fence::new(1));
        }
        // Updating a known resource doesn't evict anything from the full cache.
        fences.record_seen(&resource(1), Fence::new(2));
        assert_eq!(fences.get(&resource(0)).last_issued, Fence::new(7));
        fences.record_seen(&resource(FenceCache::MAX_RESOURCES), Fence::new(1));
        assert_eq!(fences.get(&resource(0)).last_issued, Fence::default());
        assert_eq!(locked(&fences.0).len(), 1);
    }
}
