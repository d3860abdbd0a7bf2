//! Verifies how `MemoryNode` models crashes, hangs, clock changes and quarantine, on simulated
//! time.

use std::{pin::pin, time::Duration};

use futures::FutureExt;
use redlock_core::{
    Capability, Delivery, FailureKind, Fence, KeyState, ResourceSet, RestartPolicy, Token, Ttl,
    Vote,
};

use super::*;
use crate::{NodeExt, SimRuntime};

const MS: Duration = Duration::from_millis(1);

struct MemoryNodeTest {
    sim: SimRuntime,
    node: MemoryNode,
    resource: Resource,
}

fn fixture() -> MemoryNodeTest {
    let sim = SimRuntime::new(0);
    let node = MemoryNode::new("a", sim.to_runtime());
    let resource = Resource::new("r").unwrap();
    MemoryNodeTest {
        sim,
        node,
        resource,
    }
}

fn token(name: &str) -> Token {
    Token::from_bytes(name.as_bytes()).unwrap()
}

fn ttl(millis: u32) -> Ttl {
    Ttl::new(millis * MS).unwrap()
}

/// Returns the result of a call that must complete immediately.
fn assert_ready<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never()
        .expect("node should respond immediately")
}

impl MemoryNodeTest {
    fn acquire(&self, name: &str) -> Result<Vote, NodeError> {
        assert_ready(self.node.acquire(&self.resource, &token(name), ttl(100)))
    }

    fn acquire_fenced(&self, name: &str) -> Result<Vote, NodeError> {
        let fence = Fence::default();
        assert_ready(
            self.node
                .acquire_fenced(&self.resource, &token(name), ttl(100), fence),
        )
    }

    fn assert_granted(&self, name: &str) {
        assert_eq!(self.acquire(name).unwrap(), Vote::granted());
    }
}

#[test]
fn crashed_node_is_unreachable_and_restarts_with_its_data() {
    let fixture = fixture();
    fixture.node.restart_policy(RestartPolicy::Trust);
    fixture.assert_granted("t");
    let before = fixture.node.info().server_id();
    fixture.node.crash();
    let error = fixture.acquire("u").unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable);
    assert_eq!(error.delivery(), Delivery::NotSent);
    fixture.node.restart();
    assert_ne!(fixture.node.info().server_id(), before);
    let vote = fixture.acquire("u").unwrap();
    assert_eq!(
        vote,
        Vote::held_by(token("t").fingerprint(), Some(100 * MS))
    );
}

#[test]
fn node_restarts_empty_after_data_loss() {
    let fixture = fixture();
    fixture.assert_granted("t");
    fixture.node.crash_with_data_loss();
    fixture.node.restart();
    assert!(fixture.node.keys().is_empty());
    fixture.sim.advance(RestartPolicy::HEAD_START);
    fixture.assert_granted("u");
}

/// Crashes a node the next time that the clock is read, as another thread could.
#[derive(Debug, Default)]
struct CrashingClock(Mutex<Option<MemoryNode>>);

impl Runtime for CrashingClock {
    fn now(&self) -> Moment {
        let node = self.0.lock().unwrap().take();
        if let Some(node) = node {
            node.crash_with_data_loss();
        }
        Moment::ORIGIN
    }

    fn sleep_until(&self, _: Moment) -> BoxFuture<'static, ()> {
        future::pending().boxed()
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) -> Result<(), redlock_core::NoRuntime> {
        unreachable!("a node spawns no tasks")
    }
}

#[test]
fn node_that_crashes_before_executing_a_request_stores_nothing() {
    for is_hung in [false, true] {
        let clock = Arc::new(CrashingClock::default());
        let node = MemoryNode::new("a", Arc::<CrashingClock>::clone(&clock));
        let (resource, token) = (Resource::new("r").unwrap(), token("t"));
        let mut acquire = pin!(node.acquire(&resource, &token, ttl(100)));
        if is_hung {
            node.hang();
            assert!(acquire.as_mut().now_or_never().is_none());
        }
        *clock.0.lock().unwrap() = Some(node.clone());
        node.resume();
        let error = assert_ready(acquire).unwrap_err();
        assert_eq!(error.kind(), FailureKind::Unreachable);
        assert!(node.keys().is_empty());
    }
}

#[test]
fn every_restart_holds_back_acquires_but_nothing_else() {
    for crash in [MemoryNode::crash, MemoryNode::crash_with_data_loss] {
        let MemoryNodeTest {
            sim,
            node,
            resource,
        } = fixture();
        let token = token("t");
        crash(&node);
        node.restart();
        assert_eq!(
            node.connect().unwrap().now_or_never().map(|it| it.is_ok()),
            Some(true)
        );
        assert_ready(node.inspect(&resource)).unwrap();
        assert_ready(node.extend(&resource, &token, ttl(100))).unwrap();
        let mut acquire = pin!(node.acquire(&resource, &token, ttl(5_000)));
        assert!(acquire.as_mut().now_or_never().is_none());
        sim.advance(RestartPolicy::HEAD_START.saturating_sub(MS));
        assert!(acquire.as_mut().now_or_never().is_none());
        assert!(node.keys().is_empty(), "the acquire was sent too early");
        sim.advance(MS);
        assert_eq!(assert_ready(acquire).unwrap(), Vote::granted());
    }
}

#[test]
fn hung_node_executes_cancelled_requests_on_resume() {
    let fixture = fixture();
    fixture.node.hang();
    let token = token("t");
    let call = fixture.node.acquire(&fixture.resource, &token, ttl(100));
    assert!(call.now_or_never().is_none());
    assert!(fixture.node.keys().is_empty());
    fixture.sim.advance(10 * MS);
    fixture.node.resume();
    let keys = fixture.node.keys();
    assert_eq!(keys[0].token, token);
    assert!(
        keys[0].remaining >= 100 * MS,
        "the TTL starts when the request is executed"
    );
}

#[test]
fn call_to_hung_node_completes_on_resume() {
    let fixture = fixture();
    fixture.node.hang();
    let call = fixture.node.inspect(&fixture.resource);
    let resume = async {
        fixture.sim.sleep(5 * MS).await;
        fixture.node.resume();
    };
    let (state, ()) = fixture.sim.block_on(async { futures::join!(call, resume) });
    assert_eq!(state.unwrap(), KeyState::Free);
}

#[test]
fn crash_fails_pending_calls_and_drops_their_requests() {
    let fixture = fixture();
    fixture.node.hang();
    let token = token("t");
    let mut call = pin!(fixture.node.acquire(&fixture.resource, &token, ttl(100)));
    assert!(call.as_mut().now_or_never().is_none());
    fixture.node.crash();
    let error = assert_ready(call).unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Closed, Delivery::Unknown)
    );
    fixture.node.restart();
    assert!(fixture.node.keys().is_empty());
}

#[test]
fn clock_steps_and_rates_change_when_keys_expire() {
    let fixture = fixture();
    fixture.assert_granted("t");
    fixture.node.step_clock_forward(60 * MS);
    let remaining = fixture.node.keys()[0].remaining;
    assert!(remaining > 40 * MS && remaining <= 41 * MS, "{remaining:?}");
    fixture.node.set_clock_rate(2.0);
    let remaining = fixture.node.keys()[0].remaining;
    assert!(remaining > 20 * MS && remaining <= 21 * MS, "{remaining:?}");
    fixture.node.step_clock_back(1000 * MS);
    fixture.sim.advance(500 * MS);
    assert_eq!(fixture.node.keys().len(), 1);
    fixture.sim.advance(21 * MS);
    assert!(fixture.node.keys().is_empty());
}

#[test]
fn calls_are_counted_until_they_are_reset() {
    let fixture = fixture();
    fixture.assert_granted("t");
    fixture.assert_granted("t");
    assert_ready(fixture.node.release(&fixture.resource, &token("t"))).unwrap();
    let calls = fixture.node.calls();
    assert_eq!((calls.acquire, calls.release, calls.total()), (2, 1, 3));
    fixture.node.reset_calls();
    assert_eq!(fixture.node.calls(), CallCounts::default());
}

#[test]
fn eviction_frees_lock() {
    let fixture = fixture();
    fixture.assert_granted("t");
    fixture.node.evict(&fixture.resource);
    fixture.assert_granted("u");
}

#[test]
fn fence_counter_survives_eviction_and_crash_but_not_data_loss() {
    let fixture = fixture();
    let node = &fixture.node;
    let resource = &fixture.resource;
    let fence = || match fixture.acquire_fenced("t").unwrap() {
        Vote::Granted { counter, .. } => counter.unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(node.counter(resource), None);
    let first = fence();
    assert!(
        first > Fence::new(1_700_000_000_000_000),
        "fence should start from the Unix time in microseconds"
    );
    node.evict(resource);
    assert_eq!(node.counter(resource), Some(first));
    assert_eq!(fence().before(), first);
    fixture.sim.advance(200 * MS);
    node.crash();
    node.restart();
    assert_eq!(node.counter(resource), Some(Fence::new(first.get() + 1)));
    node.crash_with_data_loss();
    assert_eq!(node.counter(resource), None);
    node.restart();
    fixture.sim.advance(RestartPolicy::HEAD_START);
    assert_eq!(
        fence(),
        Fence::new(first.get() + 1_200_000),
        "counter should restart from the clock"
    );
    let raised = assert_ready(node.raise_fence(resource, &token("t"), Fence::default()));
    assert_eq!(raised.unwrap(), Vote::granted().with_fence(fence()));
    assert_eq!(node.calls().raise_fence, 1);
    node.clear_counter(resource);
    assert_eq!(node.counter(resource), None);
    node.counter_retention(Duration::ZERO);
    node.evict(resource);
    fence();
    fixture.sim.advance(200 * MS);
    assert_eq!(node.counter(resource), None, "counter should have expired");
}

#[test]
fn disabled_capability_rejects_requests() {
    let MemoryNodeTest { node, resource, .. } = fixture();
    let token = token("t");
    let ttl = ttl(100);
    let fence = Fence::default();
    let both = ResourceSet::new([resource.clone(), Resource::new("s").unwrap()]).unwrap();
    let is_unsupported = |capability| {
        let errors = match capability {
            Capability::MultiLock => vec![assert_ready(node.acquire(&both, &token, ttl)).err()],
            Capability::Fencing => vec![
                assert_ready(node.acquire_fenced(&resource, &token, ttl, fence)).err(),
                assert_ready(node.raise_fence(&resource, &token, fence)).err(),
            ],
            Capability::Notifications => {
                vec![assert_ready(node.subscribe_to(&resource, None)).err()]
            }
            Capability::Admin => {
                vec![
                    assert_ready(node.list("", None)).err(),
                    assert_ready(node.reset(&resource)).err(),
                ]
            }
            other => panic!("{other:?}"),
        };
        let unsupported = |error: &Option<NodeError>| matches!(error, Some(error) if error.kind() == FailureKind::Unsupported);
        assert!(
            errors.iter().all(unsupported) || errors.iter().all(Option::is_none),
            "{errors:?}"
        );
        errors.iter().all(unsupported)
    };
    for capability in [
        Capability::MultiLock,
        Capability::Fencing,
        Capability::Notifications,
        Capability::Admin,
    ] {
        assert!(
            node.info().supports(capability) && !is_unsupported(capability),
            "{capability:?}"
        );
        node.disable(capability);
        assert!(
            !node.info().supports(capability) && is_unsupported(capability),
            "{capability:?}"
        );
    }
    assert_eq!(
        assert_ready(node.acquire(&resource, &token, ttl)).unwrap(),
        Vote::granted()
    );
}

#[test]
fn quarantined_node_grants_nothing_until_lost_locks_expire() {
    for loses_data in [false, true] {
        let fixture = fixture();
        fixture
            .node
            .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(1000) });
        fixture.assert_granted("t");
        if loses_data {
            fixture.node.crash_with_data_loss();
        } else {
            fixture.node.crash();
        }
        fixture.sim.advance(500 * MS);
        fixture.node.restart();
        // The quarantine lasts for the maximum TTL, plus the drift allowance, plus one second.
        fixture.sim.advance(2011 * MS);
        let error = fixture.acquire("u").unwrap_err();
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Quarantined, Delivery::Refused)
        );
        assert_eq!(error.quarantine(), Some(MS));
        assert_eq!(
            fixture.acquire_fenced("u").unwrap_err().quarantine(),
            Some(MS)
        );
        fixture.sim.advance(MS);
        fixture.assert_granted("u");
    }
}

#[test]
fn locks_can_be_extended_and_released_in_quarantine() {
    let fixture = fixture();
    let max_ttl = ttl(1000);
    fixture
        .node
        .restart_policy(RestartPolicy::Quarantine { max_ttl });
    fixture.assert_granted("t");
    fixture.node.crash();
    fixture.node.restart();
    let node = &fixture.node;
    let token = token("t");
    assert_eq!(
        assert_ready(node.extend(&fixture.resource, &token, max_ttl)).unwrap(),
        Vote::granted()
    );
    assert_eq!(
        assert_ready(node.release(&fixture.resource, &token)).unwrap(),
        Vote::granted()
    );
}

#[test]
fn ttl_above_quarantine_max_is_rejected_even_before_restart() {
    let fixture = fixture();
    let max_ttl = ttl(50);
    fixture.assert_granted("t");
    fixture
        .node
        .restart_policy(RestartPolicy::Quarantine { max_ttl });
    assert_eq!(
        fixture.acquire("u").unwrap_err().to_string(),
        "a cannot be used: the TTL of 100ms exceeds the quarantine's `max_ttl` of 50ms"
    );
    let node = &fixture.node;
    let token = token("t");
    let error = assert_ready(node.extend(&fixture.resource, &token, ttl(51))).unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert_eq!(
        assert_ready(node.extend(&fixture.resource, &token, max_ttl)).unwrap(),
        Vote::granted()
    );
}

#[test]
fn server_id_is_unique_per_node_and_shared_by_clones() {
    let a = fixture().node;
    let b = fixture().node;
    assert_ne!(a.info().server_id(), b.info().server_id());
    assert_eq!(a.info().server_id(), a.clone().info().server_id());
}

#[test]
fn debug_shows_label_and_health() {
    let fixture = fixture();
    fixture.node.hang();
    assert_eq!(
        format!("{:?}", fixture.node),
        r#"MemoryNode { label: "a", health: Hung, .. }"#
    );
}
