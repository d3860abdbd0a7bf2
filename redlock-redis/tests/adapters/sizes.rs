//! Checks that a request's future stays small, because every call allocates one.

use redlock_core::{LockNode, Operation, Request};

use crate::common::{Node, resource, token, ttl};

#[test]
fn the_future_of_a_request_is_small() {
    let node = Node::open("redis://127.0.0.1/0").unwrap();
    let operation = Operation::Acquire { ttl: ttl(1_000), fence: None };
    let request = Request { resources: resource("r").into(), token: token("t"), operation };
    let size = size_of_val(&*node.call(&request));
    assert!(size <= 1024, "{size}");
}
