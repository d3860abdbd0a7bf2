//! An in-memory node that supports every feature, optionally with one injected [`Defect`].

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::{future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Capability, Cursor, FailureKind, Fence, KeyState, LockNode, LockPage, NodeError, NodeInfo,
    Notification, Operation, Refusal, Reply, Request, Resource, ResourceSet, ServerId,
    SubscribeRequest, Ticket, Token, Ttl, Vote, async_trait,
};
use redlock_testkit::{MemoryNode, NodeExt};

use crate::conformance::{
    defect::Defect::{self, *},
    store::{PASSWORD, Store},
};

pub(crate) struct Node {
    pub(crate) store: Arc<Store>,
    pub(crate) defect: Option<Defect>,
    /// The last fencing counter this node stored for each resource.
    pub(crate) counters: Mutex<BTreeMap<Resource, Fence>>,
    /// The [`Store::connection`] generation that this node last connected in.
    connection: AtomicU64,
    /// Whether a cancelled call has left the node unusable.
    broken: AtomicBool,
    has_acquired: AtomicBool,
    calls: AtomicU32,
    id: u64,
}

impl Node {
    pub(crate) fn new(store: Arc<Store>, defect: Option<Defect>, id: u64) -> Self {
        Self {
            connection: AtomicU64::new(store.connection.load(SeqCst)),
            broken: AtomicBool::new(false),
            has_acquired: AtomicBool::new(false),
            calls: AtomicU32::new(0),
            counters: Mutex::default(),
            store,
            defect,
            id,
        }
    }

    pub(crate) fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    fn error(&self, kind: FailureKind) -> NodeError {
        NodeError::new(
            if self.has(ErrorsHaveWrongLabel) {
                "another node"
            } else {
                "full"
            },
            kind,
        )
    }

    /// Simulates sending a request to the store. Returns the resource's stored name, or `None` if
    /// the node's defect turns a failure into a refusal.
    pub(crate) async fn reach(&self, resource: &Resource) -> Result<Option<Resource>, NodeError> {
        self.calls.fetch_add(1, SeqCst);
        let mut detector = DropDetector {
            node: self,
            done: false,
        };
        tokio::task::yield_now().await;
        detector.done = true;
        if self.has(NeverResponds) {
            std::future::pending::<()>().await;
        }
        if self.broken.load(SeqCst) {
            return Err(self.error(FailureKind::Closed));
        }
        let refuse_or_fail = |refuses, kind| {
            if refuses {
                Ok(None)
            } else {
                Err(self.error(kind))
            }
        };
        if self.store.unreachable.load(SeqCst) {
            return refuse_or_fail(
                self.has(UnreachableStoreCausesRefusals),
                FailureKind::Unreachable,
            );
        }
        let current = self.store.connection.load(SeqCst);
        if self.connection.load(SeqCst) != current {
            if !self.has(NeverReconnects) {
                self.connection.store(current, SeqCst);
            }
            return Err(self.error(FailureKind::Closed));
        }
        if self.has(NeedsPreparedScripts) && !self.store.prepared.load(SeqCst) {
            return Err(self.error(FailureKind::Rejected));
        }
        if let Some(value) = self.store.extras().foreign.get_mut(resource) {
            if self.has(OverwritesForeignKeys) {
                value.clear();
            }
            return refuse_or_fail(self.has(ForeignKeysCauseRefusals), FailureKind::Rejected);
        }
        let name = resource.as_str();
        if self.has(ResourceNamesAreNotEscaped) && name.contains('\'') {
            return Err(self.error(FailureKind::Rejected));
        }
        let stored_name = if self.has(ResourceNamesIgnoreCase) {
            name.to_lowercase()
        } else {
            name.into()
        };
        Ok(Some(
            Resource::new(stored_name).expect("the name is not empty"),
        ))
    }

    fn stored_token(&self, token: &Token) -> Token {
        if self.has(TokensMustBeUtf8) {
            let text = String::from_utf8_lossy(token.as_bytes()).into_owned();
            return Token::from_bytes(text.into_bytes()).expect("the token is not empty");
        }
        token.clone()
    }

    fn non_expiring(&self, resource: &Resource) -> Option<Token> {
        self.store.extras().non_expiring.get(resource).cloned()
    }

    fn is_last_holder(&self, resource: &Resource, token: &Token) -> bool {
        self.store.extras().last.get(resource) == Some(token)
    }

    /// Returns the token that holds `resource`, if any.
    pub(crate) async fn holder(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        Ok(match self.store.locks.inspect(resource).await? {
            KeyState::Held { token, .. } => Some(token),
            _ => None,
        })
    }

    pub(crate) fn effective_ttl(&self, ttl: Ttl) -> Ttl {
        let changed = match self.defect {
            Some(ShortensTtls) => ttl.get().saturating_sub(Duration::from_millis(3)),
            Some(RoundsTtlsDown) => Duration::from_secs(ttl.get().as_secs().max(2)),
            Some(WholeSecondTimersOutliveReleases) => {
                let now = self.store.created.elapsed();
                Duration::from_secs((now + ttl.get()).as_secs() + 1) - now
            }
            Some(LengthensTtls) => ttl.get() + Duration::from_secs(60),
            Some(ShortensTtlsToTheQuarantine) => {
                let max_ttl = self.store.extras().max_ttl;
                return max_ttl.map_or(ttl, |max_ttl| ttl.min(max_ttl));
            }
            Some(TruncatesTtlsTo32Bits) => Duration::from_millis(ttl.as_millis() & 0xffff_ffff),
            _ => return ttl,
        };
        Ttl::new(changed).unwrap_or(if changed > ttl.get() {
            Ttl::MAX
        } else {
            Ttl::MIN
        })
    }
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl LockNode for Node {
    fn label(&self) -> &str {
        match self.has(ChangesItsLabel) && self.calls.load(SeqCst) > 0 {
            true => "full and called",
            false => "full",
        }
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let Request {
            resources,
            token,
            operation,
            ticket,
            ..
        } = request;
        if ticket.is_some() {
            return self.call_with_ticket(request).await;
        }
        let vote = match (*operation, resources.only()) {
            (Operation::Acquire { ttl, fence: None }, Some(resource)) => {
                self.has_acquired.store(true, SeqCst);
                self.acquire_one(resource, token, ttl).await?
            }
            (Operation::Acquire { ttl, fence: None }, None) => {
                self.acquire_all(resources, token, ttl).await?
            }
            (
                Operation::Acquire {
                    ttl,
                    fence: Some(fence),
                },
                Some(resource),
            ) => self.acquire_with_fence(resource, token, ttl, fence).await?,
            (Operation::RaiseFence(fence), Some(resource)) => {
                self.raise(resource, token, fence).await?
            }
            (Operation::Extend { ttl }, Some(resource)) => {
                self.extend_one(resource, token, ttl).await?
            }
            (Operation::Extend { ttl }, None) => self.extend_all(resources, token, ttl).await?,
            (Operation::Release { notify: false }, Some(resource)) => {
                self.release_one(resource, token).await?
            }
            (Operation::Release { notify: true }, Some(resource)) => {
                self.release_one_and_notify(resource, token).await?
            }
            (Operation::Release { notify }, None) => {
                self.release_all(resources, token, notify).await?
            }
            _ => return Err(NodeError::unsupported(self.label())),
        };
        Ok(self.with_last_ticket(request, vote))
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        let Some(resource) = &self.reach(resource).await? else {
            return Ok(KeyState::Free);
        };
        if let Some(token) = self.non_expiring(resource) {
            return Ok(KeyState::held(token, None));
        }
        let found = self.store.locks.inspect(resource).await?;
        if found == KeyState::Free && self.has(OnlyInspectRemovesExpiredLocks) {
            self.store.extras().unreleased.remove(resource);
        }
        Ok(match (self.defect, found) {
            (Some(ReservationsLookHeld), KeyState::Reserved(ticket)) => {
                let token = Token::from_bytes(ticket.to_string()).expect("the token is not empty");
                KeyState::held(token, None)
            }
            (Some(InspectReturnsAFalseHolder), KeyState::Free)
                if !self.store.extras().last.contains_key(resource) =>
            {
                let token = Token::from_bytes(*b"?").expect("the token is not empty");
                KeyState::held(token, None)
            }
            (
                Some(InspectReturnsTheWholeTtl),
                KeyState::Held {
                    token, remaining, ..
                },
            ) => {
                let remaining = remaining.map(|_| Duration::from_secs(60));
                KeyState::held(token, remaining)
            }
            (
                Some(InspectExtends),
                KeyState::Held {
                    token, remaining, ..
                },
            ) => {
                let ttl = Ttl::new(Duration::from_secs(1)).expect("one second is a valid TTL");
                self.store.locks.extend(resource, &token, ttl).await?;
                KeyState::held(token, remaining)
            }
            (_, found) => found,
        })
    }

    async fn inspect_all(&self, resources: &ResourceSet) -> Result<Vec<KeyState>, NodeError> {
        let mut keys =
            futures::future::try_join_all(resources.iter().map(|resource| self.inspect(resource)))
                .await?;
        if self.has(InspectAllReverses) {
            keys.reverse();
        }
        Ok(keys)
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        None
    }

    fn restarts(&self) -> Option<BoxStream<'static, Duration>> {
        None
    }

    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        None
    }

    fn info(&self) -> NodeInfo {
        let server_id = match self.defect {
            Some(ServerIdIsPerConnection) => Some(ServerId::new(self.id.into())),
            Some(ServerIdIsConstant) => Some(ServerId::new(0)),
            _ => self.store.locks.info().server_id(),
        };
        let info = NodeInfo::new()
            .with_server_id(server_id)
            .with(Capability::MultiLock);
        if self.has(ExecutesUnsupportedRequests) {
            return info;
        }
        info.with(Capability::Fencing)
            .with(Capability::Notifications)
            .with(Capability::Admin)
            .with(Capability::Queue)
    }

    async fn subscribe(
        &self,
        request: &SubscribeRequest,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.open_stream(&request.resource, request.ticket_id).await
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        self.reach(resources.first()).await?;
        if self.has(LeaveQueueDoesNothing) {
            return Ok(());
        }
        self.store.locks.leave_queue(resources, ticket).await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        self.reach(resource).await?;
        self.store.locks.queue_length(resource).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        self.list_locks(prefix, from).await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.reset_lock(resource).await
    }
}

/// Unfenced, single-resource requests.
impl Node {
    pub(crate) async fn acquire_one(
        &self,
        resource: &Resource,
        token: &Token,
        ttl: Ttl,
    ) -> Result<Vote, NodeError> {
        let locks = &self.store.locks;
        let delayed = DelayedAcquire::new(self, DroppedAcquiresArriveLate, resource, token, ttl);
        let reached = self.reach(resource).await;
        delayed.cancel();
        let Some(resource) = reached? else {
            return Ok(Vote::held_by_another(None));
        };
        let resource = &resource;
        let token = &self.stored_token(token);
        let effective_ttl = self.effective_ttl(ttl);
        if let Some(holder) = self.non_expiring(resource) {
            let is_holder = holder == *token;
            return Ok(if is_holder {
                Vote::granted()
            } else {
                Vote::held_by_another(None)
            });
        }
        let holder = self.holder(resource).await?;
        let has_expired = holder.is_none() && self.store.extras().unreleased.contains(resource);
        match self.defect {
            Some(GrantsNothing) => return Ok(Vote::held_by_another(None)),
            Some(RefusesRetriedAcquires) if holder.as_ref() == Some(token) => {
                return Ok(Vote::held_by_another(None));
            }
            Some(RetriedAcquireExtends) if holder.as_ref() == Some(token) => {
                return locks.extend(resource, token, ttl).await;
            }
            Some(ComparesTokenPrefixes) => {
                let is_similar = |held: &Token| held.as_bytes().starts_with(token.as_bytes());
                if holder.as_ref().is_some_and(is_similar) {
                    return Ok(Vote::granted());
                }
            }
            Some(RefusesAfterExpiry | OnlyInspectRemovesExpiredLocks) if has_expired => {
                return Ok(Vote::held_by_another(None));
            }
            Some(OverwritesExpiredLocks) if has_expired => {
                tokio::task::yield_now().await;
                locks.evict(resource);
            }
            Some(BlocksBetweenReadAndWrite) if holder.is_none() => {
                // Simulate a synchronous client's round trip.
                std::thread::sleep(Duration::from_millis(20));
                locks.evict(resource);
            }
            Some(AcquireIsNotAtomic) if holder.is_none() => {
                tokio::task::yield_now().await;
                locks.evict(resource);
            }
            _ => {}
        }
        let vote = match locks.acquire(resource, token, effective_ttl).await {
            Err(error)
                if error.kind() == FailureKind::Quarantined
                    && self.has(QuarantineCausesRefusals) =>
            {
                Vote::held_by_another(None)
            }
            result => result?,
        };
        if vote == Vote::granted() {
            let mut extras = self.store.extras();
            extras.last.insert(resource.clone(), token.clone());
            extras.unreleased.insert(resource.clone());
        }
        Ok(match vote {
            Vote::Refused(Refusal::HeldByAnother { .. })
                if self.has(RefusalContainsTheRequestedTtl) =>
            {
                Vote::held_by_another(Some(ttl.get()))
            }
            vote => vote,
        })
    }

    async fn extend_one(
        &self,
        resource: &Resource,
        token: &Token,
        ttl: Ttl,
    ) -> Result<Vote, NodeError> {
        let locks = &self.store.locks;
        let Some(resource) = self.reach(resource).await? else {
            return Ok(Vote::not_held());
        };
        let resource = &resource;
        let token = &self.stored_token(token);
        let effective_ttl = self.effective_ttl(ttl);
        if let Some(holder) = self.non_expiring(resource) {
            if holder != *token {
                return Ok(Vote::held_by_another(None));
            }
            if !self.has(ExtendAddsAnExpiry) {
                return Ok(Vote::granted());
            }
            self.store.extras().non_expiring.remove(resource);
            return locks.acquire(resource, token, ttl).await;
        }
        let holder = self.holder(resource).await?;
        let is_holder = holder.as_ref() == Some(token);
        match self.defect {
            Some(ExtendDoesNothing) if is_holder => return Ok(Vote::granted()),
            Some(ExtendSkipsOtherSessions) if is_holder && !self.has_acquired.load(SeqCst) => {
                return Ok(Vote::granted());
            }
            Some(ExtendReplacesTheExpiry) if is_holder => {
                locks.evict(resource);
                return locks.acquire(resource, token, ttl).await;
            }
            Some(ExtendCreatesKeys) if holder.is_none() => {
                return locks.acquire(resource, token, ttl).await;
            }
            Some(ExtendIgnoresTheToken) => {
                if let Some(holder) = holder {
                    return locks.extend(resource, &holder, ttl).await;
                }
            }
            Some(ExtendGrantsExpiredLocks) if self.is_last_holder(resource, token) => {
                locks.extend(resource, token, ttl).await?;
                return Ok(Vote::granted());
            }
            Some(ExtendIsNotAtomic) if is_holder => {
                for _ in 0..3 {
                    tokio::task::yield_now().await;
                }
                if self.holder(resource).await?.as_ref() != Some(token) {
                    locks.evict(resource);
                    return locks.acquire(resource, token, ttl).await;
                }
            }
            _ => {}
        }
        locks.extend(resource, token, effective_ttl).await
    }

    pub(crate) async fn release_one(
        &self,
        resource: &Resource,
        token: &Token,
    ) -> Result<Vote, NodeError> {
        let locks = &self.store.locks;
        let Some(resource) = self.reach(resource).await? else {
            return Ok(Vote::not_held());
        };
        let resource = &resource;
        let token = &self.stored_token(token);
        let holder = self.holder(resource).await?;
        match self.defect {
            Some(ReleaseDoesNothing) if holder.as_ref() == Some(token) => {
                return Ok(Vote::granted());
            }
            Some(ReleaseIgnoresTheToken) if holder.is_some() => {
                locks.evict(resource);
                return Ok(Vote::granted());
            }
            Some(ReleaseFailsForFreeResources) if holder.is_none() => {
                return Err(self.error(FailureKind::Other));
            }
            Some(RepeatedReleaseIsGranted)
                if holder.is_none() && self.is_last_holder(resource, token) =>
            {
                return Ok(Vote::granted());
            }
            Some(TimersOutliveReleases | WholeSecondTimersOutliveReleases) => {
                if let KeyState::Held {
                    remaining: Some(remaining),
                    ..
                } = locks.inspect(resource).await?
                {
                    let locks = locks.clone();
                    let resource = resource.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(remaining).await;
                        locks.evict(&resource);
                    });
                }
            }
            Some(ReleaseIsNotAtomic) if holder.as_ref() == Some(token) => {
                for _ in 0..3 {
                    tokio::task::yield_now().await;
                }
                locks.evict(resource);
                return Ok(Vote::granted());
            }
            _ => {}
        }
        let vote = locks.release(resource, token).await?;
        if vote == Vote::granted() {
            self.store.extras().unreleased.remove(resource);
        }
        if vote == Vote::granted() && self.has(ReleasesAlwaysNotify) {
            self.store.notify(resource).await?;
        }
        Ok(vote)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Node");
        if self.has(LeaksThePassword) {
            debug.field("password", &PASSWORD);
        }
        debug.finish_non_exhaustive()
    }
}

/// Detects that a call was dropped before it reached the store.
struct DropDetector<'a> {
    node: &'a Node,
    done: bool,
}

impl Drop for DropDetector<'_> {
    fn drop(&mut self) {
        if !self.done && self.node.has(DroppedCallsBreakTheNode) {
            self.node.broken.store(true, SeqCst);
        }
    }
}

/// Executes an acquire request shortly after being dropped, unless `cancel` is called first.
pub(crate) struct DelayedAcquire(Option<(MemoryNode, Resource, Token, Ttl)>);

impl DelayedAcquire {
    pub(crate) fn new(
        node: &Node,
        defect: Defect,
        resource: &Resource,
        token: &Token,
        ttl: Ttl,
    ) -> Self {
        let delayed = node.has(defect);
        Self(delayed.then(|| {
            (
                node.store.locks.clone(),
                resource.clone(),
                token.clone(),
                ttl,
            )
        }))
    }

    pub(crate) fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for DelayedAcquire {
    fn drop(&mut self) {
        if let Some((locks, resource, token, ttl)) = self.0.take() {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                locks.acquire(&resource, &token, ttl).await
            });
        }
    }
}
