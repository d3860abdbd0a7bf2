//! The names of all keys and channels, except for the key of a lock, which is its resource.
//!
//! Clients of different versions must use the same names. The scripts derive the subscriber flag
//! (`release.lua`) and the channels (`queues.lua`) from the name of the queue.

use redlock_core::{Resource, SubscribeRequest, hash_tag};

use crate::adapter::cluster::{hash_slot, in_hash_slot};

/// The key with which a handshake tries commands. It is never created.
pub(crate) const CHECK: &str = "redlocks:check";

/// The state of the quarantine that all clients of a server share by default.
pub(crate) const EPOCH: &str = "redlocks:epoch";

/// Precedes the resource in the key of a lock of python-redis-lock.
pub(crate) const PYTHON_PREFIX: &str = "lock:";

/// Whether redlocks uses a key of this name for something other than a lock.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.starts_with("redlocks:")
}

/// The state of a quarantine that has its own name.
pub(crate) fn named_epoch(name: &str) -> String {
    format!("{EPOCH}:{name}")
}

/// The fencing counter of a resource.
pub(crate) fn fence(resource: &Resource) -> String {
    companion("redlocks:fence", resource.as_str())
}

/// The queue of a resource.
pub(crate) fn queue(resource: &Resource) -> String {
    companion("redlocks:queue", resource.as_str())
}

/// The key that shows that a resource has a subscriber. The permissions for the queue cover it.
pub(crate) fn subscriber_flag(resource: &Resource) -> String {
    queue(resource) + "#redlocks:watched"
}

/// The channel for all waiters of a resource, and then the waiter's own, if it has a ticket.
pub(crate) fn channels(request: &SubscribeRequest) -> impl Iterator<Item = String> {
    let shared = companion("redlocks:released", request.resource.as_str());
    let own = request
        .ticket_id
        .map(|id| format!("{shared}#redlocks:{id:010}"));
    std::iter::once(shared).chain(own)
}

/// A cached value. A hash tag in `key` still selects the hash slot.
pub(crate) fn cached_value(key: &str) -> String {
    format!("redlocks:cache:{key}")
}

/// A lock of python-redis-lock.
pub(crate) fn python_lock(resource: &Resource) -> Resource {
    Resource::new(format!("{PYTHON_PREFIX}{resource}")).expect("the name is not empty")
}

/// The list on which the waiters of python-redis-lock block.
pub(crate) fn python_signal(resource: &Resource) -> String {
    format!("lock-signal:{resource}")
}

/// Returns the name of a key or channel that belongs to a resource and has the same hash slot in a
/// cluster.
///
/// `kind` must consist of letters and colons. Each pair of kind and resource gets a distinct name.
///
/// * A resource with a hash tag keeps it: `{a}b` becomes `kind={a}b`.
/// * A resource without a `}` becomes a hash tag: `ab` becomes `kind:{ab}`.
/// * Any other resource cannot become a hash tag, because of its `}`. It gets a generated tag with
///   the same slot: `a}b` becomes `kind#{BFBI}a}b`.
fn companion(kind: &str, resource: &str) -> String {
    if !resource.contains('}') {
        return [kind, ":{", resource, "}"].concat();
    }
    if hash_tag(resource).is_some() {
        return [kind, "=", resource].concat();
    }
    in_hash_slot(&format!("{kind}#"), hash_slot(resource)) + resource
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn companions_are_in_the_slot_of_the_resource_and_of_no_other() {
        let parts = ["a", "b", "{", "}", "{a}", "=", "#", ":"];
        let mut names = HashSet::new();
        for first in parts {
            for second in parts {
                for third in parts {
                    names.insert([first, second, third].concat());
                }
            }
        }
        let companions: HashSet<_> = names.iter().map(|name| companion("kind", name)).collect();
        assert_eq!(companions.len(), names.len());
        for name in &names {
            assert_eq!(
                hash_slot(&companion("kind", name)),
                hash_slot(name),
                "{name}"
            );
        }
    }

    /// Clients of different versions must use the same counters and channels.
    #[test]
    fn companions_have_the_documented_names() {
        let names = ["ab", "a{b", "{a}b", "a}b"].map(|name| companion("kind", name));
        assert_eq!(
            names,
            ["kind:{ab}", "kind:{a{b}", "kind={a}b", "kind#{BFBI}a}b"]
        );
    }
}
