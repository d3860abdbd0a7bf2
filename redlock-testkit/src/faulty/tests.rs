//! Verifies the faults that `FaultyNode` injects, against an in-memory node on simulated time.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use redlock_core::{Capability, Fence, Ttl};

use super::*;
use crate::{MemoryNode, NodeExt, SimRuntime};

const MS: Duration = Duration::from_millis(1);

struct FaultyNodeTest {
    sim: SimRuntime,
    memory: MemoryNode,
    node: FaultyNode<MemoryNode>,
    resource: Resource,
    token: Token,
}

fn fixture() -> FaultyNodeTest {
    let sim = SimRuntime::new(0);
    let memory = MemoryNode::new("a", sim.to_runtime());
    FaultyNodeTest {
        node: FaultyNode::with_runtime(memory.clone(), sim.to_runtime()),
        memory,
        sim,
        resource: Resource::new("r").unwrap(),
        token: Token::from_bytes(*b"t").unwrap(),
    }
}

impl FaultyNodeTest {
    fn acquire(&self) -> Result<Vote, NodeError> {
        let ttl = Ttl::new(1000 * MS).unwrap();
        self.sim
            .block_on(self.node.acquire(&self.resource, &self.token, ttl))
    }

    fn acquires(&self) -> u64 {
        self.memory.calls().acquire
    }
}

#[test]
fn dropped_reply_takes_effect_but_dropped_request_does_not() {
    let fixture = fixture();
    fixture
        .node
        .script(RequestKind::Acquire, [Fault::DropRequest, Fault::DropReply]);
    for executed in [0, 1] {
        let error = fixture.acquire().unwrap_err();
        assert_eq!(error.kind(), FailureKind::Closed);
        assert_eq!(error.delivery(), Delivery::Unknown);
        assert_eq!(fixture.acquires(), executed);
    }
    assert_eq!(fixture.acquire().unwrap(), Vote::granted());
}

#[test]
fn duplicated_request_executes_twice() {
    let fixture = fixture();
    fixture
        .node
        .script(RequestKind::Release, [Fault::Duplicate]);
    fixture.acquire().unwrap();
    let release = fixture.node.release(&fixture.resource, &fixture.token);
    assert_eq!(fixture.sim.block_on(release).unwrap(), Vote::granted());
    assert_eq!(fixture.memory.calls().release, 2);
}

#[test]
fn hang_faults_leave_call_pending() {
    let fixture = fixture();
    fixture
        .node
        .script(RequestKind::Inspect, [Fault::Hang, Fault::HangAfter]);
    for executed in [0, 1] {
        let call = fixture.node.inspect(&fixture.resource);
        assert!(call.now_or_never().is_none());
        assert_eq!(fixture.memory.calls().inspect, executed);
    }
}

#[test]
fn delay_faults_apply_before_or_after_call() {
    let fixture = fixture();
    let script = [Fault::DelayRequest(5 * MS), Fault::DelayReply(7 * MS)];
    fixture.node.script(RequestKind::Acquire, script);
    let start = fixture.sim.now();
    fixture.acquire().unwrap();
    assert!(fixture.memory.keys()[0].remaining >= 1000 * MS);
    assert_eq!(fixture.sim.now().duration_since(start), 5 * MS);
    fixture.acquire().unwrap();
    assert_eq!(fixture.sim.now().duration_since(start), 12 * MS);
}

#[test]
fn refusals_and_errors_do_not_reach_the_node() {
    let fixture = fixture();
    let fail = Fault::Fail {
        kind: FailureKind::Rejected,
        delivery: Delivery::Refused,
    };
    fixture.node.set_rule(move |kind, resource| {
        assert_eq!((kind, resource.as_str()), (RequestKind::Acquire, "r"));
        fail
    });
    fixture.node.script(RequestKind::Acquire, [Fault::Refuse]);
    assert_eq!(fixture.acquire().unwrap(), Vote::held_by_another(None));
    let error = fixture.acquire().unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected);
    assert_eq!(error.delivery(), Delivery::Refused);
    assert_eq!(fixture.memory.calls().total(), 0);
    fixture.node.heal();
    assert_eq!(fixture.acquire().unwrap(), Vote::granted());
}

#[test]
fn faults_apply_to_subscribe_queue_and_release_requests() {
    let FaultyNodeTest {
        sim,
        memory,
        node,
        resource,
        token,
    } = fixture();
    let script = [Fault::Refuse, Fault::DropReply, Fault::Duplicate];
    node.script(RequestKind::Subscribe, script);
    let subscribe = || sim.block_on(node.subscribe_to(&resource, None));
    assert_eq!(subscribe().err().unwrap().kind(), FailureKind::Rejected);
    assert_eq!(subscribe().err().unwrap().kind(), FailureKind::Closed);
    let mut stream = subscribe().unwrap();
    assert_eq!(memory.calls().subscribe, 3);
    assert_eq!(
        memory.subscription_count(&resource),
        1,
        "only one stream exists"
    );

    node.script(RequestKind::LeaveQueue, [Fault::DropRequest]);
    node.script(RequestKind::QueueLength, [Fault::Refuse]);
    let ticket = Ticket::after(0, 0, MS);
    let left = sim.block_on(node.leave_queue(&(&resource).into(), ticket));
    assert_eq!(left.unwrap_err().kind(), FailureKind::Closed);
    let length = sim.block_on(node.queue_length(&resource));
    assert_eq!(length.unwrap_err().kind(), FailureKind::Rejected);

    node.script(RequestKind::Release, [Fault::Refuse, Fault::DropReply]);
    let ttl = Ttl::new(1000 * MS).unwrap();
    sim.block_on(node.acquire(&resource, &token, ttl)).unwrap();
    let release = || sim.block_on(node.release_and_notify(&resource, &token));
    assert_eq!(release().unwrap(), Vote::not_held());
    assert_eq!(release().unwrap_err().kind(), FailureKind::Closed);
    assert!(memory.keys().is_empty());
    assert!(stream.next().now_or_never().is_some());
}

#[test]
fn faults_apply_to_fenced_acquire_and_raise_fence() {
    let FaultyNodeTest {
        sim,
        memory,
        node,
        resource,
        token,
    } = fixture();
    let ttl = Ttl::new(1000 * MS).unwrap();
    node.script(RequestKind::Acquire, [Fault::DropReply, Fault::Refuse]);
    node.script(RequestKind::RaiseFence, [Fault::DropRequest, Fault::Refuse]);
    let acquire = || sim.block_on(node.acquire_fenced(&resource, &token, ttl, Fence::default()));
    assert_eq!(acquire().unwrap_err().kind(), FailureKind::Closed);
    assert_eq!(acquire().unwrap(), Vote::held_by_another(None));
    let counter = memory.counter(&resource).unwrap();
    assert_eq!(acquire().unwrap(), Vote::granted().with_fence(counter));
    let higher = Fence::new(counter.get() + 1);
    let raise = || sim.block_on(node.raise_fence(&resource, &token, higher));
    assert_eq!(raise().unwrap_err().kind(), FailureKind::Closed);
    assert_eq!(raise().unwrap(), Vote::not_held());
    assert_eq!(memory.counter(&resource), Some(counter));
    assert_eq!(raise().unwrap(), Vote::granted().with_fence(higher));
}

#[test]
fn faults_apply_to_list_and_reset() {
    let fixture = fixture();
    let FaultyNodeTest {
        sim,
        node,
        resource,
        ..
    } = &fixture;
    fixture.acquire().unwrap();

    node.script(RequestKind::List, [Fault::DropRequest, Fault::Refuse]);
    let list = || sim.block_on(node.list("", None));
    assert_eq!(list().unwrap_err().kind(), FailureKind::Closed);
    assert_eq!(list().unwrap_err().kind(), FailureKind::Rejected);
    assert_eq!(list().unwrap().locks.len(), 1);

    node.script(RequestKind::Reset, [Fault::DropReply]);
    let reset = || sim.block_on(node.reset(resource));
    assert_eq!(reset().unwrap_err().kind(), FailureKind::Closed);
    assert_eq!(
        reset().unwrap(),
        None,
        "the first reset should have taken effect"
    );
}

#[test]
fn wrapped_node_determines_capabilities() {
    let fixture = fixture();
    assert!(fixture.node.info().supports(Capability::Fencing));
    fixture.memory.disable(Capability::Fencing);
    assert!(!fixture.node.info().supports(Capability::Fencing));
}
