use std::{
    future::{Future, poll_fn},
    sync::{Arc, LazyLock},
    task::Poll,
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, future::BoxFuture};
use redlock_core::{
    KeyState, LockNode, Moment, NodeError, Refusal, Resource, Runtime, Token, Ttl, Vote,
};

use super::{Subject, Unsupported};
use crate::NodeExt;

/// The subject, node and helpers that a rule's check uses.
pub(super) struct Context<'a> {
    pub(super) subject: &'a dyn Subject,
    pub(super) node: Arc<dyn LockNode>,
    runtime: Arc<dyn Runtime>,
}

pub(super) type RuleResult<T = ()> = Result<T, RuleFailure>;

/// Why a rule did not pass.
pub(super) enum RuleFailure {
    /// A sentence that describes what the node did wrong.
    Violated(String),
    /// Why the rule cannot be checked.
    Skipped(String),
}

/// Returns early with a violation and the given message if the condition is false.
macro_rules! ensure {
    ($condition:expr, $($violation:tt)*) => {
        if !$condition {
            return Err($crate::conformance::context::RuleFailure::Violated(format!($($violation)*)));
        }
    };
}
pub(super) use ensure;

impl<'a> Context<'a> {
    pub(super) async fn new(subject: &'a dyn Subject) -> Self {
        Self {
            subject,
            node: subject.open().await,
            runtime: subject.runtime(),
        }
    }

    pub(super) fn now(&self) -> Moment {
        self.runtime.now()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.runtime
            .sleep_until(self.now().saturating_add(duration))
            .await;
    }

    /// Acquires a free resource for a minute.
    pub(super) async fn acquire(&self, resource: &Resource, token: &Token) -> RuleResult {
        self.acquire_for(resource, token, *MINUTE).await
    }

    pub(super) async fn acquire_for(
        &self,
        resource: &Resource,
        token: &Token,
        ttl: Ttl,
    ) -> RuleResult {
        expect_granted(
            "an acquire of a free resource",
            self.node.acquire(resource, token, ttl).await?,
        )
    }

    /// Checks that `token` holds the resource, and returns the remaining TTL if the node knows it.
    pub(super) async fn expect_held(
        &self,
        resource: &Resource,
        token: &Token,
    ) -> RuleResult<Option<Duration>> {
        let violation = match self.node.inspect(resource).await? {
            KeyState::Held {
                token: found,
                remaining,
                ..
            } if found == *token => return Ok(remaining),
            KeyState::Held { .. } => "another token holds the resource.",
            KeyState::Free => "the resource is free.",
            _ => "the resource is neither free nor held.",
        };
        Err(RuleFailure::Violated(violation.into()))
    }

    pub(super) async fn expect_free(&self, resource: &Resource) -> RuleResult {
        let found = self.node.inspect(resource).await?;
        ensure!(found == KeyState::Free, "the resource is not free.");
        Ok(())
    }

    /// Waits a limited time for the resource to become free. Returns when it was first seen free.
    pub(super) async fn wait_until_free(&self, resource: &Resource) -> RuleResult<Moment> {
        let start = self.now();
        loop {
            let free = self.node.inspect(resource).await? == KeyState::Free;
            let now = self.now();
            if free {
                return Ok(now);
            }
            ensure!(
                now < start.saturating_add(RESPONSE_TIMEOUT),
                "the lock still exists after {RESPONSE_TIMEOUT:?}."
            );
            self.back_off(start).await;
        }
    }

    /// Sleeps between the iterations of a polling loop that began at `start`. The delay is one
    /// millisecond for the first second and increases after that.
    pub(super) async fn back_off(&self, start: Moment) {
        let waited = self.now().duration_since(start);
        let is_short = waited < Duration::from_secs(1);
        self.sleep(if is_short {
            Duration::from_millis(1)
        } else {
            waited / 50
        })
        .await;
    }

    /// Runs the calls concurrently, each in its own task.
    pub(super) async fn join_all<T: Send + 'static>(
        &self,
        calls: impl IntoIterator<Item = BoxFuture<'static, T>>,
    ) -> RuleResult<Vec<T>> {
        let mut results = Vec::new();
        for call in calls {
            let (sender, result) = oneshot::channel();
            let task = call.map(move |result| drop(sender.send(result)));
            let spawned = self.runtime.spawn(task.boxed());
            spawned.map_err(|error| RuleFailure::Violated(error.to_string()))?;
            results.push(result);
        }
        let all = futures::future::try_join_all(results).await;
        all.map_err(|_| RuleFailure::Violated("a task exited without a result.".into()))
    }
}

impl From<NodeError> for RuleFailure {
    fn from(error: NodeError) -> Self {
        Self::Violated(format!("a call failed: {error}."))
    }
}

impl From<Unsupported> for RuleFailure {
    fn from(unsupported: Unsupported) -> Self {
        Self::Skipped(unsupported.to_string())
    }
}

/// Checks that a request was granted.
pub(super) fn expect_granted(request: &str, vote: Vote) -> RuleResult {
    ensure!(
        vote == Vote::granted(),
        "the response to {request} was {vote:?}."
    );
    Ok(())
}

/// Checks that a request was refused because another token holds the resource, and returns the
/// remaining TTL if the node knows it.
pub(super) fn expect_refused(vote: Vote) -> RuleResult<Option<Duration>> {
    match vote {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => Ok(remaining),
        other => {
            let violation = format!("a request for another token's lock returned {other:?}.");
            Err(RuleFailure::Violated(violation))
        }
    }
}

/// Checks that a request fails, and that the error names the node.
pub(super) fn expect_error<T>(
    node: &dyn LockNode,
    request: &str,
    result: Result<T, NodeError>,
) -> RuleResult {
    let Err(error) = result else {
        return Err(RuleFailure::Violated(format!(
            "{request} did not return an error."
        )));
    };
    let label = node.label();
    let found = error.label();
    ensure!(
        found == label,
        "the error from {request} is labeled {found:?} instead of {label:?}."
    );
    Ok(())
}

/// Checks that `remaining` is plausible for a key whose TTL was set at most `elapsed` ago.
pub(super) fn expect_plausible_ttl(remaining: Duration, ttl: Ttl, elapsed: Duration) -> RuleResult {
    let ttl = ttl.get();
    let min = ttl.saturating_sub(elapsed + TTL_TOLERANCE);
    let max = ttl + TTL_TOLERANCE;
    ensure!(
        (min..=max).contains(&remaining),
        "at most {elapsed:?} after the TTL was set to {ttl:?}, {remaining:?} remained."
    );
    Ok(())
}

/// Skips a rule because the node doesn't report remaining TTLs.
pub(super) fn unknown_ttl() -> RuleFailure {
    RuleFailure::Skipped("the node does not report remaining TTLs".into())
}

pub(super) async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Polls a future at most `polls` times, waiting for a wake-up between polls, and then drops it.
pub(super) async fn poll_at_most<F: Future>(future: F, mut polls: u32) -> Option<F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |context| {
        if polls == 0 {
            return Poll::Ready(None);
        }
        polls -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polls == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

pub(super) fn resource(name: impl AsRef<str>) -> Resource {
    Resource::new(name).expect("the names in this suite are not empty")
}

pub(super) fn token(bytes: impl AsRef<[u8]>) -> Token {
    Token::from_bytes(bytes.as_ref()).expect("the tokens in this suite are not empty")
}

pub(super) fn ttl(duration: Duration) -> Ttl {
    Ttl::new(duration).expect("the TTLs in this suite are valid")
}

pub(super) fn millis(millis: u64) -> Ttl {
    ttl(Duration::from_millis(millis))
}

pub(super) static MINUTE: LazyLock<Ttl> = LazyLock::new(|| millis(60_000));

pub(super) static HOUR: LazyLock<Ttl> = LazyLock::new(|| millis(3_600_000));

/// An upper bound on a healthy node's response time, even on a heavily loaded machine.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The tolerance for comparing remaining TTLs. Backends may round to whole seconds, and their
/// clocks may be adjusted.
pub(super) const TTL_TOLERANCE: Duration = Duration::from_millis(1_003);

/// How many times to try a check that can also fail because the machine is busy.
pub(super) const MAX_ATTEMPTS: u32 = 10;

/// A call that is still pending after this many polls is considered stuck.
pub(super) const MAX_POLLS: u32 = 1_000;
