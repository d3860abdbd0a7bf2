//! Converts between records and Leases.
//!
//! The record's data is stored in an annotation, which alone determines who holds the lock. The
//! spec only mirrors the holder so that it shows up in `kubectl get lease`. A label marks the Lease
//! as ours and lets a single request select multiple Leases by name.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use redlock_records::{Record, RecordHolder, RecordKey, StoreTime, VersionedRecord};
use serde::Deserialize;
use serde_json::{Value, json};

/// The label that holds the Lease's own name.
pub(crate) const KEY_LABEL: &str = "redlocks/key";
const DATA_ANNOTATION: &str = "redlocks/record";
const KEEP_UNTIL_ANNOTATION: &str = "redlocks/keep-until";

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
    /// The continuation token for the next page, or an empty string on the last page.
    #[serde(default, rename = "continue")]
    pub(crate) continue_token: String,
}

impl Lease {
    /// Returns the record's key, or `None` if the Lease belongs to another application.
    pub(crate) fn key(&self) -> Option<RecordKey> {
        let Metadata { name, labels, .. } = &self.metadata;
        RecordKey::parse(labels.get(KEY_LABEL).filter(|key| *key == name)?)
    }

    /// Returns the record's key, data and version, or `None` if the Lease belongs to another
    /// application.
    pub(crate) fn into_record(mut self) -> Option<(RecordKey, Vec<u8>, String)> {
        let key = self.key()?;
        let data = self
            .metadata
            .annotations
            .remove(DATA_ANNOTATION)
            .unwrap_or_default();
        let version = format!("{} {}", self.metadata.uid, self.metadata.resource_version);
        Some((key, data.into_bytes(), version))
    }

    /// Returns `true` if a sweep may delete this Lease.
    pub(crate) fn is_expired(&self, now: StoreTime) -> bool {
        let keep_until = self.metadata.annotations.get(KEEP_UNTIL_ANNOTATION);
        let keep_until = keep_until.and_then(|micros| micros.parse().ok());
        keep_until.is_some_and(|micros| StoreTime::from_micros(micros) < now)
    }

    /// Builds a request body that deletes this Lease only if it is unchanged.
    pub(crate) fn delete_options(&self) -> Value {
        let Metadata {
            uid,
            resource_version,
            ..
        } = &self.metadata;
        json!({ "preconditions": { "uid": uid, "resourceVersion": resource_version } })
    }
}

/// Builds a request body that creates a Lease for `new`, or replaces the one holding `old`.
///
/// Updates include the UID because, given only a stale `resourceVersion`, the server would recreate
/// a Lease that has since been deleted.
pub(crate) fn manifest(old: Option<&VersionedRecord>, new: &Record, now: StoreTime) -> Value {
    let version = old.and_then(|old| old.version()?.split_once(' '));
    let (uid, resource_version) = version.unzip();
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": new.key.as_str(),
            "uid": uid,
            "resourceVersion": resource_version,
            "labels": { KEY_LABEL: new.key.as_str() },
            "annotations": {
                DATA_ANNOTATION: String::from_utf8_lossy(&new.data),
                KEEP_UNTIL_ANNOTATION: new.keep_until.as_micros().to_string(),
            },
        },
        "spec": new.holder.as_ref().map(|holder| spec(holder, now)),
    })
}

/// Builds a request body that creates a Lease with our label but no record.
pub(crate) fn empty_manifest(name: &str) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": { "name": name, "labels": { KEY_LABEL: name } },
    })
}

fn spec(holder: &RecordHolder, now: StoreTime) -> Value {
    let seconds = (holder.expires_at.as_micros() - now.as_micros()) / 1_000_000;
    let now = UNIX_EPOCH + Duration::from_micros(now.as_micros().unsigned_abs());
    json!({
        "holderIdentity": holder.name,
        // The server rejects values outside this range.
        "leaseDurationSeconds": seconds.clamp(1, i32::MAX.into()),
        "renewTime": humantime::format_rfc3339_micros(now).to_string(),
    })
}
