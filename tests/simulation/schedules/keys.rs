//! Direct access to the keys that store a schedule's record.

use redlock_core::{LockNode, Operation, Request, Resource, Token, Ttl};
use redlock_testkit::{Key, MemoryNode};

use super::fleet::{Fleet, HOUR, secs};

/// Calls `action` the first time that the node has only one record.
pub(super) fn on_deleted_record(
    fleet: &Fleet,
    node: &MemoryNode,
    action: impl FnOnce(MemoryNode) + Send + 'static,
) {
    assert_eq!(records(node).len(), 2, "the previous record is gone");
    let node = node.clone();
    let mut action = Some(action);
    fleet.sim.after_each_step(move || {
        if let Some(action) = action.take_if(|_| records(&node).len() < 2) {
            action(node.clone());
        }
    });
}

pub(super) fn records(node: &MemoryNode) -> Vec<Key> {
    let mut keys = node.keys();
    keys.retain(|key| key.resource.as_str().contains("schedule:"));
    keys
}

/// Starts a host, and cuts it off between setting the 1:00 tick's mark and recording its success.
pub(super) fn cut_runner_off_after_mark(fleet: &mut Fleet) {
    fleet.start(1);
    let mut links = fleet.hosts[0].links.clone();
    let nodes = fleet.cluster.nodes().to_vec();
    let has_mark = |node: &MemoryNode| node.keys().iter().any(|key| key.resource.is_mark());
    // The host only rereads the record, before it writes, once the mark is confirmed.
    let inspections = |nodes: &[MemoryNode]| nodes.iter().map(|it| it.calls().inspect).sum::<u64>();
    let mut before_mark = 0;
    fleet.sim.after_each_step(move || {
        if !nodes.iter().any(has_mark) {
            before_mark = inspections(&nodes);
        } else if inspections(&nodes) > before_mark {
            links.drain(..).for_each(|link| link.partition());
        }
    });
    fleet.go_to(HOUR + 800);
    let has_no_success = |key: Key| key.token.owner().unwrap().ends_with(',');
    assert!(
        fleet
            .cluster
            .nodes()
            .iter()
            .flat_map(records)
            .all(has_no_success)
    );
}

/// Stores a key for nine hours.
pub(super) fn plant(fleet: &Fleet, node: &MemoryNode, resource: &Resource, token: &Token) {
    let ttl = Ttl::new(secs(9 * HOUR)).unwrap();
    let operation = Operation::Acquire { ttl, fence: None };
    let request = Request::new(resource.clone(), token.clone(), operation);
    fleet.sim.block_on(node.call(&request)).unwrap();
}

pub(super) fn token_with_label(label: &str) -> Token {
    Token::from_random([7; 20]).with_owner(&label.try_into().unwrap())
}
