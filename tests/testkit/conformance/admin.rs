//! Listing and resetting locks on [`Node`], with injectable defects.

use redlock_core::{
    Cursor, FailureKind, LockEntry, LockNode, LockPage, NodeError, Resource, Token,
};
use redlock_testkit::NodeExt;

use crate::conformance::{defect::Defect::*, node::Node};

impl Node {
    pub(crate) async fn list_locks(
        &self,
        prefix: &str,
        from: Option<&Cursor>,
    ) -> Result<LockPage, NodeError> {
        let placeholder = Resource::new("\u{1}nothing").expect("the name is not empty");
        if self.reach(&placeholder).await?.is_none() {
            return Ok(LockPage::default());
        }
        let locks = &self.store.locks;
        let from = if self.has(ListRepeatsTheFirstPage) {
            None
        } else {
            from
        };
        let search_prefix = if self.has(ListTreatsPrefixesAsPatterns) {
            prefix.trim_end_matches('*')
        } else {
            prefix
        };
        let mut page = match self.has(ListPaginatesByOffset) {
            true => self.page_by_offset(search_prefix, from).await?,
            false => locks.list(search_prefix, from).await?,
        };
        while self.has(ListHasOnePage)
            && let Some(next) = page.next.take()
        {
            let more = locks.list(search_prefix, Some(&next)).await?;
            page.locks.extend(more.locks);
            page.next = more.next;
        }
        if self.has(ListAssumesByteOrder) && prefix == "c" {
            // Czech sorts `ch` after `h`, so a range scan ends before it.
            page.locks
                .retain(|lock| !lock.resource.as_str().starts_with("ch"));
        }
        if from.is_none() {
            page.locks.extend(self.spurious_entries(prefix));
        }
        Ok(page)
    }

    pub(crate) async fn reset_lock(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        let Some(resource) = &self.reach(resource).await? else {
            return Ok(None);
        };
        let locks = &self.store.locks;
        let holder = self.holder(resource).await?;
        match self.defect {
            Some(ResetDoesNothing) => return Ok(holder),
            Some(ResetReturnsWrongToken) => {
                locks.reset(resource).await?;
                return Ok(Some(
                    Token::from_bytes(*b"operator").expect("the token is not empty"),
                ));
            }
            Some(ResetDeletesAllLocks) => {
                for key in locks.keys() {
                    locks.evict(&key.resource);
                }
                locks.notify(resource).await?;
                return Ok(holder);
            }
            Some(ResetNeverNotifies) => {
                locks.evict(resource);
                return Ok(holder);
            }
            _ => {}
        }
        let token = locks.reset(resource).await?;
        self.store.extras().last.remove(resource);
        Ok(token)
    }

    /// Paginates by offset, which is a defect because deleting earlier locks shifts the later ones.
    async fn page_by_offset(
        &self,
        prefix: &str,
        from: Option<&Cursor>,
    ) -> Result<LockPage, NodeError> {
        let start = from.map_or(0, |cursor| cursor.as_bytes().len());
        let store = &self.store.locks;
        let keys = store.keys();
        let matching = keys
            .iter()
            .skip(start)
            .take(PAGE_SIZE)
            .filter(|key| key.resource.as_str().starts_with(prefix));
        let locks = matching.map(|key| {
            LockEntry::new(
                key.resource.clone(),
                Some(key.token.clone()),
                Some(key.remaining),
            )
            .with_waiting(self.store.locks.queue(&key.resource).len())
        });
        let next =
            (start + PAGE_SIZE < keys.len()).then(|| Cursor::new(vec![0; start + PAGE_SIZE]));
        match store.list("", None).await {
            Err(error) if error.kind() == FailureKind::Unreachable => Err(error),
            _ => Ok(LockPage::new(locks.collect(), next)),
        }
    }

    /// Returns the entries that a defective node lists even though they aren't held locks.
    fn spurious_entries(&self, prefix: &str) -> Vec<LockEntry> {
        let extras = self.store.extras();
        let spurious: Vec<Resource> = match self.defect {
            Some(ListIncludesCounters) if extras.max_fence > Default::default() => {
                vec![Resource::new("counters").expect("the name is not empty")]
            }
            Some(ListIncludesForeignKeys) => extras.foreign.keys().cloned().collect(),
            Some(ListIncludesExpiredLocks) => extras.last.keys().cloned().collect(),
            _ => Vec::new(),
        };
        let token = Token::from_bytes(*b"?").expect("the token is not empty");
        spurious
            .into_iter()
            .filter(|resource| resource.as_str().starts_with(prefix))
            .map(|resource| LockEntry::new(resource, Some(token.clone()), None))
            .collect()
    }
}

/// The number of keys scanned per page.
const PAGE_SIZE: usize = 10;
