//! Verifies that the conformance suite catches unsafe TTL rounding. The in-memory backend mimics
//! etcd: TTLs are whole seconds with a minimum of two, and keys are indexed.

use std::time::Duration;

use redlock_testkit::{
    MemoryNode,
    conformance::{Outcome, Report},
};
use redlocks::node::{
    Capability, Cursor, KeyState, LockNode, LockPage, NodeError, NodeInfo, Operation, Refusal,
    Reply, Request, Resource, Token, Ttl, Vote, async_trait,
};

use super::minimal::Store;

type Rounding = fn(f64) -> f64;

#[derive(Clone, Debug)]
struct WholeSeconds {
    store: MemoryNode,
    roundings: Roundings,
}

#[derive(Clone, Copy, Debug)]
struct Roundings {
    acquire: Rounding,
    extend: Rounding,
    /// Applied to the remaining TTL when deciding whether an extension is needed.
    remaining: Rounding,
}

const CORRECT: Roundings = Roundings {
    acquire: f64::ceil,
    extend: f64::ceil,
    remaining: f64::floor,
};

fn round(ttl: Ttl, rounding: Rounding) -> Ttl {
    Ttl::new(Duration::from_secs_f64(
        rounding(ttl.get().as_secs_f64()).max(2.0),
    ))
    .unwrap()
}

fn truncate(remaining: &mut Option<Duration>) {
    *remaining = remaining.map(|time| Duration::from_secs(time.as_secs()));
}

#[async_trait]
impl LockNode for WholeSeconds {
    fn label(&self) -> &str {
        self.store.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let key = self.store.inspect(request.resource()).await;
        let mut request = request.clone();
        match &mut request.operation {
            Operation::Acquire { ttl, .. } => *ttl = round(*ttl, self.roundings.acquire),
            Operation::Extend { ttl } => {
                *ttl = round(*ttl, self.roundings.extend);
                if let Ok(KeyState::Held {
                    remaining: Some(remaining),
                    ..
                }) = key
                    && (self.roundings.remaining)(remaining.as_secs_f64())
                        >= ttl.get().as_secs_f64()
                    && request.resources.len() == 1
                {
                    *ttl = Ttl::MIN;
                }
            }
            _ => {}
        }
        let mut reply = self.store.call(&request).await?;
        if let Vote::Refused(Refusal::HeldByAnother { remaining, .. }) = &mut reply.vote {
            truncate(remaining);
        }
        Ok(reply)
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        let mut key = self.store.inspect(resource).await?;
        if let KeyState::Held { remaining, .. } = &mut key {
            truncate(remaining);
        }
        Ok(key)
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new()
            .with(Capability::Admin)
            .with(Capability::Fencing)
            .with(Capability::MultiLock)
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        if !self
            .store
            .keys()
            .iter()
            .any(|key| key.resource.as_str().starts_with(prefix))
        {
            return Ok(LockPage::default());
        }
        let mut page = self.store.list(prefix, from).await?;
        page.locks
            .iter_mut()
            .for_each(|lock| truncate(&mut lock.remaining));
        Ok(page)
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.store.reset(resource).await
    }
}

async fn failed_rules(roundings: Roundings) -> Vec<&'static str> {
    let subject = async || {
        Store(WholeSeconds {
            store: MemoryNode::named("a"),
            roundings,
        })
    };
    let report = Report::run("seconds", subject).await;
    let failed = report
        .outcomes()
        .filter(|(.., outcome)| matches!(outcome, Outcome::Failed(_)));
    failed.map(|(_, rule, _)| rule.name()).collect()
}

#[tokio::test(start_paused = true)]
async fn rounding_ttl_up_passes() {
    assert_eq!(failed_rules(CORRECT).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn rounding_ttl_down_is_caught() {
    for rounding in [f64::floor, f64::round] {
        for roundings in [
            Roundings {
                acquire: rounding,
                ..CORRECT
            },
            Roundings {
                extend: rounding,
                ..CORRECT
            },
        ] {
            assert_eq!(failed_rules(roundings).await, ["ttl_is_never_rounded_down"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overestimating_remaining_ttl_is_caught() {
    for remaining in [f64::ceil, f64::round] {
        let roundings = Roundings {
            remaining,
            ..CORRECT
        };
        assert_eq!(
            failed_rules(roundings).await,
            ["subsecond_extension_takes_effect"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn shortening_ttl_by_20_ms_is_caught() {
    let roundings = Roundings {
        acquire: |seconds| seconds - 0.02,
        ..CORRECT
    };
    assert_eq!(failed_rules(roundings).await, ["ttl_is_never_rounded_down"]);
}
