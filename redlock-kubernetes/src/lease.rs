//! A record as a Lease.
//!
//! An annotation has the data of the record, and only they decide which client holds a lock. The spec
//! repeats the holder for `kubectl get lease`. A label marks the Lease as ours, and lets one request
//! select several Leases by their names.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use redlock_records::{OldRecord, Record, RecordHolder, RecordKey, StoreTime};
use serde::Deserialize;
use serde_json::{Value, json};

/// The label whose value is the name of the Lease.
pub(crate) const KEY: &str = "redlocks/key";
const DATA: &str = "redlocks/record";
const KEEP_UNTIL: &str = "redlocks/keep-until";

/// The parts of a Lease that we read.
#[derive(Deserialize)]
pub(crate) struct Lease {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// One page of a list.
#[derive(Deserialize)]
pub(crate) struct LeaseList {
    pub(crate) items: Vec<Lease>,
    pub(crate) metadata: ListMetadata,
}

#[derive(Deserialize)]
pub(crate) struct ListMetadata {
    /// Selects the next page. It is empty on the last one.
    #[serde(default, rename = "continue")]
    pub(crate) next_page: String,
}

impl Lease {
    /// The key of its record. `None` if the Lease belongs to another program.
    pub(crate) fn key(&self) -> Option<RecordKey> {
        let Metadata { name, labels, .. } = &self.metadata;
        RecordKey::parse(labels.get(KEY).filter(|key| *key == name)?)
    }

    /// Returns the key, the data and the version of its record, unless it belongs to another program.
    pub(crate) fn into_record(mut self) -> Option<(RecordKey, Vec<u8>, String)> {
        let key = self.key()?;
        let data = self.metadata.annotations.remove(DATA).unwrap_or_default();
        let version = format!("{} {}", self.metadata.uid, self.metadata.resource_version);
        Some((key, data.into_bytes(), version))
    }

    /// Whether the sweep may delete it.
    pub(crate) fn is_due(&self, now: StoreTime) -> bool {
        let keep_until = self.metadata.annotations.get(KEEP_UNTIL);
        let keep_until = keep_until.and_then(|micros| micros.parse().ok());
        keep_until.is_some_and(|micros| StoreTime::from_micros(micros) < now)
    }

    /// The body of a request that deletes it only if it has not changed.
    pub(crate) fn deletion(&self) -> Value {
        let Metadata {
            uid,
            resource_version,
            ..
        } = &self.metadata;
        json!({ "preconditions": { "uid": uid, "resourceVersion": resource_version } })
    }
}

/// The body of a request that creates the Lease of a record, or replaces that of the `old` one.
///
/// With only a stale `resourceVersion`, the server would create a Lease that has been deleted since.
/// So an update also sends the UID.
pub(crate) fn replacement(old: Option<&OldRecord>, new: &Record, now: StoreTime) -> Value {
    let version = old.and_then(|old| old.version()?.split_once(' '));
    let (uid, resource_version) = version.unzip();
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": new.key.as_str(),
            "uid": uid,
            "resourceVersion": resource_version,
            "labels": { KEY: new.key.as_str() },
            "annotations": {
                DATA: String::from_utf8_lossy(&new.data),
                KEEP_UNTIL: new.keep_until.as_micros().to_string(),
            },
        },
        "spec": new.holder.as_ref().map(|holder| spec(holder, now)),
    })
}

fn spec(holder: &RecordHolder, now: StoreTime) -> Value {
    let seconds = (holder.until.as_micros() - now.as_micros()) / 1_000_000;
    let now = UNIX_EPOCH + Duration::from_micros(now.as_micros().unsigned_abs());
    json!({
        "holderIdentity": holder.name,
        // The server accepts only these values.
        "leaseDurationSeconds": seconds.clamp(1, i32::MAX.into()),
        "renewTime": humantime::format_rfc3339_micros(now).to_string(),
    })
}
