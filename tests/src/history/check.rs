//! Searches the recorded events for anomalies.

use std::{collections::BTreeMap, sync::Arc};

use redlock_core::Resource;

use super::{
    anomaly::Anomaly,
    record::{Events, Grant, Hold, Outcome, Update, Write},
};

pub(super) fn check(events: &Events) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for holds in by_resource(&events.holds, |hold| &hold.resource).values() {
        check_overlaps(holds, &mut anomalies);
        check_hold_fences(holds, &mut anomalies);
    }
    for grants in by_resource(&events.grants, |grant| &grant.resource).values() {
        check_grants(grants, &mut anomalies);
    }
    for updates in by_resource(&events.updates, |update| &update.resource).values() {
        check_updates(updates, &mut anomalies);
    }
    for writes in by_resource(&events.writes, |write| &write.resource).values() {
        check_writes(writes, &mut anomalies);
    }
    for (node, resource) in &events.orphans {
        anomalies.push(Anomaly::Orphan {
            node: Arc::clone(node),
            resource: resource.clone(),
        });
    }
    anomalies
}

fn by_resource<T>(events: &[T], key: fn(&T) -> &Resource) -> BTreeMap<&Resource, Vec<&T>> {
    let mut groups: BTreeMap<&Resource, Vec<&T>> = BTreeMap::new();
    for event in events {
        groups.entry(key(event)).or_default().push(event);
    }
    groups
}

/// Reports overlapping holds. Intervals are inclusive, so sharing a single instant counts.
fn check_overlaps(holds: &[&Hold], anomalies: &mut Vec<Anomaly>) {
    let mut holds = holds.to_vec();
    holds.sort_by_key(|hold| hold.from);
    let mut last: Option<&Hold> = None;
    for hold in holds {
        if let Some(earlier) = last
            && hold.from <= earlier.to
        {
            anomalies.push(Anomaly::Overlap {
                resource: hold.resource.clone(),
                first: Arc::clone(&earlier.client),
                second: Arc::clone(&hold.client),
                at: hold.from,
            });
        }
        if last.is_none_or(|earlier| hold.to > earlier.to) {
            last = Some(hold);
        }
    }
}

/// Reports holds whose fence isn't higher than every fence from a hold that had already finished.
/// Overlapping holds are unordered.
fn check_hold_fences(holds: &[&Hold], anomalies: &mut Vec<Anomaly>) {
    let mut fenced: Vec<(&Hold, u64)> = holds
        .iter()
        .filter_map(|hold| Some((*hold, hold.fence?)))
        .collect();
    fenced.sort_by_key(|(hold, _)| hold.from);
    let mut ended: Vec<(&Hold, u64)> = fenced.clone();
    ended.sort_by_key(|(hold, _)| hold.to);
    let mut ended = ended.into_iter().peekable();
    let mut largest: Option<u64> = None;
    for (hold, later) in fenced {
        while let Some((_, fence)) = ended.next_if(|(earlier, _)| earlier.to < hold.from) {
            largest = largest.max(Some(fence));
        }
        if let Some(earlier) = largest
            && later <= earlier
        {
            anomalies.push(Anomaly::FenceOrder {
                resource: hold.resource.clone(),
                earlier,
                later,
            });
        }
    }
}

/// Reports duplicate and out-of-order fences. A lock requested after another was granted must have
/// the higher fence, even if the holds overlap.
fn check_grants(grants: &[&Grant], anomalies: &mut Vec<Anomaly>) {
    let mut holders: BTreeMap<u64, &Grant> = BTreeMap::new();
    for grant in grants {
        if let Some(other) = holders.insert(grant.fence, grant) {
            anomalies.push(Anomaly::DuplicateFence {
                resource: grant.resource.clone(),
                fence: grant.fence,
                clients: [Arc::clone(&other.client), Arc::clone(&grant.client)],
            });
        }
    }
    let mut by_request = grants.to_vec();
    by_request.sort_by_key(|grant| grant.requested);
    let mut by_grant = grants.to_vec();
    by_grant.sort_by_key(|grant| grant.granted);
    let mut by_grant = by_grant.into_iter().peekable();
    let mut largest: Option<u64> = None;
    for grant in by_request {
        while let Some(earlier) = by_grant.next_if(|earlier| earlier.granted < grant.requested) {
            largest = largest.max(Some(earlier.fence));
        }
        // Equal fences are reported above.
        if let Some(earlier) = largest
            && grant.fence < earlier
        {
            anomalies.push(Anomaly::FenceOrder {
                resource: grant.resource.clone(),
                earlier,
                later: grant.fence,
            });
        }
    }
}

/// Reports successful updates that read the same value.
fn check_updates(updates: &[&Update], anomalies: &mut Vec<Anomaly>) {
    let mut readers: BTreeMap<u64, &Update> = BTreeMap::new();
    for update in updates
        .iter()
        .filter(|update| update.outcome == Outcome::Done)
    {
        if let Some(other) = readers.insert(update.read, update) {
            anomalies.push(Anomaly::LostUpdate {
                resource: update.resource.clone(),
                read: update.read,
                clients: [Arc::clone(&other.client), Arc::clone(&update.client)],
            });
        }
    }
}

/// Reports wrongly accepted and wrongly rejected writes. Accepted fences must never decrease, and a
/// write may only be rejected if one with a higher fence may already have succeeded.
fn check_writes(writes: &[&Write], anomalies: &mut Vec<Anomaly>) {
    // Lower and upper bounds on the highest fence the resource has seen.
    let mut certain: Option<u64> = None;
    let mut possible: Option<u64> = None;
    for write in writes {
        let client = Arc::clone(&write.client);
        let resource = write.resource.clone();
        let fence = write.fence;
        match write.outcome {
            Outcome::Done => {
                if let Some(seen) = certain
                    && seen > fence
                {
                    anomalies.push(Anomaly::StaleWrite {
                        client,
                        resource,
                        seen,
                        fence,
                    });
                }
                certain = certain.max(Some(fence));
                possible = possible.max(Some(fence));
            }
            Outcome::Refused if possible.is_none_or(|possible| possible <= fence) => {
                anomalies.push(Anomaly::WronglyRefused {
                    client,
                    resource,
                    fence,
                });
            }
            Outcome::Refused => {}
            Outcome::Unknown => possible = possible.max(Some(fence)),
        }
    }
}
