//! Names of auxiliary keys and channels. A lock's own key is simply its resource name.
//!
//! These names must stay the same across versions so that clients can interoperate. The scripts
//! derive the subscriber flag (`release.lua`) and the channels (`queues.lua`) from the queue name.

use redlock_core::{Resource, SubscribeRequest, hash_tag};

use crate::adapter::cluster::{hash_slot, with_slot_tag};

/// The key that the handshake uses to probe commands. It is never created.
pub(crate) const PROBE: &str = "redlocks:check";

/// The default key for quarantine state, shared by all of a server's clients.
pub(crate) const EPOCH: &str = "redlocks:epoch";

/// The prefix of python-redis-lock's lock keys.
pub(crate) const PYTHON_PREFIX: &str = "lock:";

/// Returns `true` if `name` is reserved for internal use.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.starts_with("redlocks:")
}

/// Returns the state key for a named quarantine.
pub(crate) fn named_epoch(name: &str) -> String {
    format!("{EPOCH}:{name}")
}

/// Returns the key for a resource's fencing counter.
pub(crate) fn fence(resource: &Resource) -> String {
    colocated_name("redlocks:fence", resource.as_str())
}

/// Returns the key for a resource's wait queue.
pub(crate) fn queue(resource: &Resource) -> String {
    colocated_name("redlocks:queue", resource.as_str())
}

/// Returns the key that marks a resource as having subscribers. The queue's ACL pattern covers it.
pub(crate) fn subscriber_flag(resource: &Resource) -> String {
    queue(resource) + "#redlocks:watched"
}

/// Returns the resource's shared channel, followed by the waiter's own channel if it has a ticket.
pub(crate) fn channels(request: &SubscribeRequest) -> impl Iterator<Item = String> {
    let shared = colocated_name("redlocks:released", request.resource.as_str());
    let own = request
        .ticket_id
        .map(|id| format!("{shared}#redlocks:{id:010}"));
    std::iter::once(shared).chain(own)
}

/// Returns the key for a cached value. A hash tag in `key` still determines the hash slot.
pub(crate) fn cached_value(key: &str) -> String {
    format!("redlocks:cache:{key}")
}

/// Returns the key that python-redis-lock uses for a lock.
pub(crate) fn python_lock(resource: &Resource) -> Resource {
    Resource::new(format!("{PYTHON_PREFIX}{resource}")).expect("the name is not empty")
}

/// Returns the key of the list that python-redis-lock waiters block on.
pub(crate) fn python_signal(resource: &Resource) -> String {
    format!("lock-signal:{resource}")
}

/// Derives a key or channel name that maps to the same hash slot as `resource`.
///
/// `kind` must consist of letters and colons. Each pair of kind and resource gets a distinct name.
///
/// * A resource with a hash tag keeps it: `{a}b` becomes `kind={a}b`.
/// * A resource without a `}` becomes a hash tag: `ab` becomes `kind:{ab}`.
/// * Any other resource cannot become a hash tag, because of its `}`. It gets a generated tag with
///   the same slot: `a}b` becomes `kind#{BFBI}a}b`.
fn colocated_name(kind: &str, resource: &str) -> String {
    if !resource.contains('}') {
        return [kind, ":{", resource, "}"].concat();
    }
    if hash_tag(resource).is_some() {
        return [kind, "=", resource].concat();
    }
    with_slot_tag(&format!("{kind}#"), hash_slot(resource)) + resource
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn colocated_names_are_unique_and_share_the_resource_slot() {
        let parts = ["a", "b", "{", "}", "{a}", "=", "#", ":"];
        let mut names = HashSet::new();
        for first in parts {
            for second in parts {
                for third in parts {
                    names.insert([first, second, third].concat());
                }
            }
        }
        let colocated: HashSet<_> = names
            .iter()
            .map(|name| colocated_name("kind", name))
            .collect();
        assert_eq!(colocated.len(), names.len());
        for name in &names {
            assert_eq!(
                hash_slot(&colocated_name("kind", name)),
                hash_slot(name),
                "{name}"
            );
        }
    }

    /// Clients running different versions must agree on counter and channel names.
    #[test]
    fn colocated_names_have_the_documented_format() {
        let names = ["ab", "a{b", "{a}b", "a}b"].map(|name| colocated_name("kind", name));
        assert_eq!(
            names,
            ["kind:{ab}", "kind:{a{b}", "kind={a}b", "kind#{BFBI}a}b"]
        );
    }
}
