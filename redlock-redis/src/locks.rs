//! Translates lock requests into commands: acquire, extend, release and inspect.

use std::{
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use redlock_core::{
    Delivery, Drift, FailureKind, Fence, Fingerprint, KeyState, NodeError, Operation, Reply,
    Request, Resource, ResourceSet, Token, Ttl, Vote,
};

use crate::{
    Client, ClientError, Command, Node, Value,
    cluster::{companion, slot},
    node::Call,
    script::Script,
    subscriptions,
};

impl<C: Client> Node<C> {
    /// Implements [`LockNode::call`](redlock_core::LockNode::call).
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the server did not answer, or could not carry out the request.
    pub async fn carry_out(&self, request: &Request) -> Result<Reply, NodeError> {
        let call = self.call().await?;
        let Request { resources, token, operation } = request;
        if token.as_bytes().len() > LONGEST_TOKEN {
            let reason = "the token is longer than 1,024 bytes";
            return Err(call.not_sent(FailureKind::Rejected, reason));
        }
        if resources.only().is_none() {
            call.check_resources(resources)?;
        }
        if let Some(name) = resources.iter().map(Resource::as_str).find(|name| is_reserved(name)) {
            let reason =
                format!("the name {name:?} is reserved, because redlocks uses such keys itself");
            return Err(call.not_sent(FailureKind::Misconfigured, reason));
        }
        let is_release = matches!(operation, Operation::Release { .. });
        if call.is_cluster() && self.config.durability.is_some() && !is_release {
            let reason = "the replicas of a cluster cannot be asked whether they have a lock";
            return Err(call.not_sent(FailureKind::Unsupported, reason));
        }
        let vote = match (*operation, resources.only()) {
            (Operation::Acquire { ttl, fence: None }, Some(resource)) if !self.has_quarantine() => {
                call.acquire(resource.as_str(), token, ttl).await?
            }
            // Rare requests are boxed, so that the future of the common ones stays small.
            (Operation::Acquire { ttl, fence }, Some(_)) => {
                Box::pin(call.acquire_with_script(request, ttl, fence)).await?
            }
            (Operation::Acquire { ttl, fence: None }, None) => {
                Box::pin(call.acquire_all(request, ttl)).await?
            }
            (Operation::Extend { ttl }, _) => Box::pin(call.extend(request, ttl)).await?,
            (Operation::Release { notify }, _) => return call.release(request, notify).await,
            (Operation::RaiseFence(fence), Some(_)) => {
                Box::pin(call.raise_fence(request, fence)).await?
            }
            _ => return Err(NodeError::unsupported(Arc::clone(call.label()))),
        };
        if let (Vote::Granted { .. }, Some(_)) = (vote, self.config.durability) {
            Box::pin(call.wait_until_durable()).await?;
        }
        Ok(vote.into())
    }

    /// Implements [`LockNode::inspect`](redlock_core::LockNode::inspect).
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the server did not answer.
    pub async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        let call = self.call().await?;
        let stored = call.read(Script::INSPECT, resource.as_str()).await;
        let stored = stored.map_err(|error| call.error(error))?;
        let Some((value, remaining)) = stored else { return Ok(KeyState::Free) };
        call.check_lock(&value, remaining)?;
        let token = Token::from_bytes(value).map_err(|_| call.unexpected_answer())?;
        Ok(KeyState::Held { token, remaining: lifetime(remaining) })
    }

    /// Implements [`LockNode::notify`](redlock_core::LockNode::notify).
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the server did not answer.
    pub async fn notify(&self, resource: &Resource) -> Result<(), NodeError> {
        let call = self.call().await?;
        let channel = subscriptions::channel(resource.as_str());
        let command = Command::new("PUBLISH").to_server_of(resource.as_str());
        let command = command.arg(&*channel).arg(subscriptions::MAY_BE_FREE);
        call.send(command).await.map(drop).map_err(|error| call.error(error))
    }

    /// Connects, and checks that the server can be used for locks. Under a quarantine, this starts the waiting time
    /// of a server that was never used.
    ///
    /// # Errors
    ///
    /// [`NodeError`] for the same reasons as when a lock is acquired.
    pub async fn check(&self) -> Result<(), NodeError> {
        let call = self.call().await?;
        if !self.has_quarantine() {
            return Ok(());
        }
        call.check_quarantine(None)?;
        let command =
            Command::script(Script::CHECK, [&*self.config.epoch_key]).arg(self.quarantine_micros());
        call.vote_of_script(&command).await.map(drop)
    }

    /// How long a server does not vote after a restart; 0 without a quarantine.
    fn quarantine_micros(&self) -> u64 {
        let micros = self.config.restart_policy.quarantine(Drift::default()).as_micros();
        u64::try_from(micros).unwrap_or(u64::MAX).min(LONGEST_MICROS)
    }

    fn retention_millis(&self) -> u64 {
        let millis = self.config.counter_retention.as_millis();
        u64::try_from(millis).unwrap_or(u64::MAX).clamp(1, LONGEST_RETENTION)
    }
}

impl<C: Client> Call<'_, C> {
    /// Acquires with `SET NX`. If the key exists, reads it to identify the holder. The key can
    /// contain our own token if the client library sent the command twice.
    async fn acquire(&self, key: &str, token: &Token, ttl: Ttl) -> Result<Vote, NodeError> {
        match self.send(Command::acquire(key, token, ttl)).await {
            Ok(Value::Okay) => return Ok(Vote::granted()),
            Ok(Value::Nil) => {}
            Ok(_) => return Err(self.unexpected_answer()),
            Err(error) => return Err(self.error(error.without(Some(token.as_bytes())))),
        }
        match Box::pin(self.read(Script::INSPECT, key)).await {
            Ok(Some((holder, _))) if holder == token.as_bytes() => Ok(Vote::granted()),
            Ok(Some((holder, remaining))) => self.held_by(&holder, remaining),
            // The key expired or was released between the `SET` and the read.
            Ok(None) => Ok(Vote::held_by_another(Some(Duration::ZERO))),
            Err(error) => {
                let is_other_type = error.code() == Some("WRONGTYPE");
                let error = self.error(error);
                // Unless the key is not a string, it may contain our token and need a release.
                Err(if is_other_type { error } else { error.with_delivery(Delivery::Unknown) })
            }
        }
    }

    async fn acquire_all(&self, request: &Request, ttl: Ttl) -> Result<Vote, NodeError> {
        let command = lock_script(Script::ACQUIRE_ALL, request).arg(ttl.as_millis());
        let answer = self.eval(&command).await?;
        if answer == Value::Okay {
            return Ok(Vote::granted());
        }
        let (holder, remaining) = value_and_ttl(answer).ok_or_else(|| self.unexpected_answer())?;
        self.held_by(&holder, remaining)
    }

    /// Acquires with the script that issues fencing tokens and checks the quarantine.
    async fn acquire_with_script(
        &self,
        request: &Request,
        ttl: Ttl,
        fence: Option<Fence>,
    ) -> Result<Vote, NodeError> {
        self.check_quarantine(Some(ttl))?;
        let resource = request.resource();
        let counter = fence.map(|_| fence_key(resource));
        let epoch = self.node.has_quarantine().then_some(&*self.node.config.epoch_key);
        let keys = [Some(resource.as_str()), counter.as_deref(), epoch].into_iter().flatten();
        let command = Command::script(Script::ACQUIRE, keys)
            .token(&request.token)
            .arg(ttl.as_millis())
            .arg(fence.map_or(0, Fence::get))
            .arg(fence.map_or(0, |_| self.node.retention_millis()))
            .arg(self.node.quarantine_micros());
        self.vote_of_script(&command).await
    }

    async fn raise_fence(&self, request: &Request, fence: Fence) -> Result<Vote, NodeError> {
        let counter = fence_key(request.resource());
        let command = Command::script(Script::RAISE_FENCE, [request.resource().as_str(), &counter])
            .token(&request.token)
            .arg(fence.get())
            .arg(self.node.retention_millis());
        self.vote_of_script(&command).await
    }

    async fn extend(&self, request: &Request, ttl: Ttl) -> Result<Vote, NodeError> {
        self.check_ttl(ttl)?;
        match self.run(|| lock_script(Script::EXTEND, request).arg(ttl.as_millis())).await {
            Ok(Value::Okay) => Ok(Vote::granted()),
            answer => self.refusal(answer),
        }
    }

    async fn release(&self, request: &Request, notify: bool) -> Result<Reply, NodeError> {
        let Request { resources, token, .. } = request;
        let key = resources.only().map(Resource::as_str);
        // `RELEASE_ONE` builds the name of the channel itself, but only for keys without a closing brace.
        let answer = if let Some(key) = key.filter(|key| !key.contains('}'))
            && notify
            && !self.is_cluster()
        {
            self.run(|| Command::release(key, token)).await
        } else if !notify && self.delete_if_equal(request).await? {
            return Ok(Vote::granted().into());
        } else {
            let arguments = if notify { self.notification(request) } else { Vec::new() };
            let arguments = || arguments.iter().map(String::as_str);
            self.run(|| lock_script(Script::RELEASE, request).args(arguments())).await
        };
        match answer {
            Ok(Value::Int(code @ ..=-2)) => {
                let subscribers = u32::try_from(-2 - code).map_err(|_| self.unexpected_answer())?;
                Ok(Reply { vote: Vote::granted(), subscribers })
            }
            answer => self.refusal(answer).map(Into::into),
        }
    }

    /// The arguments with which [`Script::RELEASE`] notifies waiters.
    fn notification(&self, request: &Request) -> Vec<String> {
        let holder = format!("{:016x}", request.token.fingerprint().bits());
        // In a cluster, `PUBLISH` counts only the subscribers of one server, so skip the counting message.
        let message =
            if self.is_cluster() { format!("{holder} 1") } else { subscriptions::COUNT.to_owned() };
        let channels = request.resources.iter().map(Resource::as_str).map(subscriptions::channel);
        [holder, message].into_iter().chain(channels).collect()
    }

    /// Deletes the key without a script if the server has a command for that, which takes a third of the time. Returns
    /// whether it was deleted. If not, the script finds out why.
    async fn delete_if_equal(&self, request: &Request) -> Result<bool, NodeError> {
        let server = || self.node.server.lock().unwrap_or_else(PoisonError::into_inner);
        let known = server().delete_if_equal.zip(request.resources.only());
        let Some(((name, option), resource)) = known else { return Ok(false) };
        let command = Command::new(name).key(resource.as_str()).args(option).token(&request.token);
        match self.send(command).await {
            Ok(answer) => Ok(answer == Value::Int(1)),
            // The user may have no permission for the command, or a proxy may not know it.
            Err(error) if error.code().is_some() && !error.ends_connection() => {
                server().delete_if_equal = None;
                Ok(false)
            }
            Err(error) => Err(self.error(error.without(Some(request.token.as_bytes())))),
        }
    }

    /// The vote if another client has the key. An error if the key is not a lock.
    fn held_by(&self, holder: &[u8], remaining: i64) -> Result<Vote, NodeError> {
        self.check_lock(holder, remaining)?;
        Ok(Vote::held_by(Fingerprint::of(holder), lifetime(remaining)))
    }

    fn check_lock(&self, value: &[u8], remaining: i64) -> Result<(), NodeError> {
        let is_lasting = remaining == -1 && !self.node.config.has_lasting_locks;
        let is_lock = (1..=LONGEST_TOKEN).contains(&value.len()) && !is_lasting;
        if is_lock { Ok(()) } else { Err(self.error(ClientError::not_a_lock())) }
    }

    /// Converts the reply of a script that did not succeed into a refusal or an error.
    pub(crate) fn refusal(&self, answer: Result<Value, ClientError>) -> Result<Vote, NodeError> {
        match answer {
            Ok(Value::Nil) => Ok(Vote::not_held()),
            Ok(Value::Int(remaining)) => Ok(Vote::held_by_another(lifetime(remaining))),
            Ok(_) => Err(self.unexpected_answer()),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Runs a script whose errors need no special handling.
    pub(crate) async fn eval(&self, command: &Command<'_>) -> Result<Value, NodeError> {
        self.run(|| command.clone()).await.map_err(|error| self.error(error))
    }

    /// The value of a key, and its remaining milliseconds.
    pub(crate) async fn read(
        &self,
        script: Script,
        key: &str,
    ) -> Result<Option<(Vec<u8>, i64)>, ClientError> {
        match self.run(|| Command::script(script, [key])).await? {
            Value::Nil => Ok(None),
            answer => value_and_ttl(answer).map(Some).ok_or_else(ClientError::unexpected_answer),
        }
    }

    /// Runs a script that answers `GRANTED`, `HELD` or `QUARANTINED`.
    async fn vote_of_script(&self, command: &Command<'_>) -> Result<Vote, NodeError> {
        let values = match self.run(|| command.clone()).await {
            Ok(Value::Array(values)) => values,
            answer => return self.refusal(answer),
        };
        match values.as_slice() {
            [Value::Bytes(word), Value::Int(count)] if word == b"GRANTED" => {
                Ok(with_fence(Vote::granted(), *count))
            }
            [
                Value::Bytes(word),
                Value::Int(count),
                Value::Int(remaining),
                Value::Bytes(holder),
            ] if word == b"HELD" => Ok(with_fence(self.held_by(holder, *remaining)?, *count)),
            [Value::Bytes(word), Value::Int(has_key), Value::Int(remaining)]
                if word == b"QUARANTINED" =>
            {
                let remaining = Duration::from_millis(u64::try_from(*remaining).unwrap_or(0));
                *self.node.quarantined_until.lock().unwrap_or_else(PoisonError::into_inner) =
                    Instant::now().checked_add(remaining);
                let error = NodeError::quarantined(Arc::clone(self.label()), remaining);
                // A key with this token may still exist, and must be released.
                Err(if *has_key == 1 { error.with_delivery(Delivery::Unknown) } else { error })
            }
            _ => Err(self.unexpected_answer()),
        }
    }

    /// Fails without contacting the server if it is known to be in quarantine, or if the request is
    /// incompatible with a quarantine.
    fn check_quarantine(&self, ttl: Option<Ttl>) -> Result<(), NodeError> {
        if !self.node.has_quarantine() {
            return Ok(());
        }
        if self.is_cluster() {
            let reason =
                "a cluster cannot be kept in quarantine, because each slot moves by itself";
            return Err(self.not_sent(FailureKind::Unsupported, reason));
        }
        ttl.map_or(Ok(()), |ttl| self.check_ttl(ttl))?;
        let until = *self.node.quarantined_until.lock().unwrap_or_else(PoisonError::into_inner);
        let remaining = until.map(|until| until.saturating_duration_since(Instant::now()));
        match remaining.filter(|remaining| !remaining.is_zero()) {
            Some(remaining) => Err(NodeError::quarantined(Arc::clone(self.label()), remaining)
                .with_delivery(Delivery::NotSent)),
            None => Ok(()),
        }
    }

    /// Rejects a TTL that is longer than the quarantine allows.
    fn check_ttl(&self, ttl: Ttl) -> Result<(), NodeError> {
        let exceeded = self.node.config.restart_policy.max_ttl().filter(|longest| ttl > *longest);
        let Some(longest) = exceeded else { return Ok(()) };
        let (ttl, longest) = (ttl.get(), longest.get());
        let reason = format!("a TTL of {ttl:?} is longer than the quarantine allows, {longest:?}");
        Err(self.not_sent(FailureKind::Rejected, reason))
    }

    /// Several resources can be locked together only on one server, and not under a quarantine.
    fn check_resources(&self, resources: &ResourceSet) -> Result<(), NodeError> {
        if self.node.has_quarantine() {
            let reason = "under a quarantine, several resources cannot be locked together";
            return Err(self.not_sent(FailureKind::Unsupported, reason));
        }
        let first = resources.first();
        let is_elsewhere = |other: &&Resource| slot(other.as_str()) != slot(first.as_str());
        let other = resources.iter().find(is_elsewhere).filter(|_| self.is_cluster());
        let Some(other) = other else { return Ok(()) };
        let reason = format!(
            "{first:?} and {other:?} lie in different slots of the cluster, so they cannot be locked together: \
             names with the same part in braces, as in \"{{shop}}:a\" and \"{{shop}}:b\", share a slot"
        );
        Err(self.not_sent(FailureKind::Rejected, reason))
    }
}

/// Whether redlocks uses a key of this name for something other than a lock.
pub(crate) fn is_reserved(name: &str) -> bool {
    // Names that start with `redlocks:compute:` are real locks, used by `get_or_compute`.
    name.strip_prefix("redlocks:").is_some_and(|rest| !rest.starts_with("compute:"))
}

/// A script with the resources of a request as its keys, and the token as its first argument.
fn lock_script(script: Script, request: &Request) -> Command<'_> {
    Command::script(script, request.resources.iter().map(Resource::as_str)).token(&request.token)
}

/// Reads the value of a key and its remaining milliseconds from the reply of a script.
fn value_and_ttl(answer: Value) -> Option<(Vec<u8>, i64)> {
    match <[Value; 2]>::try_from(answer.into_array()?) {
        Ok([Value::Bytes(value), Value::Int(remaining)]) => Some((value, remaining)),
        _ => None,
    }
}

/// Adds the fencing counter to a vote, unless it is -1, which means that there is no counter.
fn with_fence(vote: Vote, count: i64) -> Vote {
    u64::try_from(count).map_or(vote, |count| vote.with_fence(Fence::new(count)))
}

fn fence_key(resource: &Resource) -> String {
    companion("redlocks:fence", resource.as_str())
}

/// The maximum length of a token in bytes. A key with a longer value is not a lock.
pub(crate) const LONGEST_TOKEN: usize = 1024;

/// Converts a `PTTL` reply: -1 (no expiry) becomes `None`, and -2 (no such key) becomes zero.
fn lifetime(millis: i64) -> Option<Duration> {
    (millis != -1).then(|| Duration::from_millis(u64::try_from(millis).unwrap_or(0)))
}

/// Lua calculates with floating-point numbers. Sums of values up to this limit are exact.
const LONGEST_MICROS: u64 = 1 << 52;

/// A hundred years in milliseconds, which is small enough for exact arithmetic in Lua.
const LONGEST_RETENTION: u64 = 100 * 366 * 24 * 3600 * 1000;
