//! Compares the listing with the manifests, without I/O. The caller rechecks each difference before
//! reporting it, because saves and prunes may run concurrently.

use std::collections::BTreeSet;

use etcdr_repository::inventory::{Certainty, MAX_UNKNOWN_KEYS, OrphanImage, Orphans};
use etcdr_repository::{ClusterObjects, Grace, Inventory, Ledger, StoredObject, layout};
use etcdr_schemas::report::Finding;
use etcdr_schemas::{ClusterName, SnapshotId};

use super::kinds;
use super::manifest_facts::AuditedSnapshots;

/// A snapshot whose data, according to the listing, is missing or has the wrong size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotDataMismatch {
    pub(super) id: SnapshotId,
    /// The object key of the snapshot data.
    pub(super) object_key: Box<str>,
    /// The size in the manifest, in bytes.
    pub(super) expected_size: u64,
}

/// Returns the snapshots whose data is missing from the listing or has the wrong size.
pub(super) fn snapshot_data_mismatches(
    objects: &ClusterObjects,
    facts: &AuditedSnapshots,
) -> Vec<SnapshotDataMismatch> {
    let usable = facts.manifests.iter().filter_map(|fact| Some((fact.id, fact.details()?)));
    usable
        .filter(|(_, details)| {
            objects.images.get(&details.data_object_key).map(|image| image.size)
                != Some(details.stored_size)
        })
        .map(|(id, details)| SnapshotDataMismatch {
            id,
            object_key: details.data_object_key.clone(),
            expected_size: details.stored_size,
        })
        .collect()
}

/// Returns the snapshots whose chunk list is missing from the listing or has the wrong size, each
/// with the expected size.
pub(super) fn chunk_list_mismatches(
    objects: &ClusterObjects,
    facts: &AuditedSnapshots,
) -> Vec<(SnapshotId, u64)> {
    let expected =
        facts.manifests.iter().filter_map(|fact| Some((fact.id, fact.details()?.chunk_list_size?)));
    expected
        .filter(|(id, size)| objects.chunk_list.get(id).map(|list| list.size) != Some(*size))
        .collect()
}

/// Returns a finding if a second lookup confirms `mismatch`. `stored` is the snapshot data that the
/// lookup found, and `has_manifest` is whether the manifest still exists.
pub(super) fn confirm_mismatch(
    mismatch: &SnapshotDataMismatch,
    stored: Option<StoredObject>,
    has_manifest: bool,
) -> Option<Finding> {
    let place = mismatch.object_key.to_string();
    let expected_size = mismatch.expected_size;
    match stored {
        _ if !has_manifest => None,
        None => Some(
            kinds::IMAGE_MISSING
                .at(place, format!("the data of snapshot {} is missing", mismatch.id)),
        ),
        Some(object) if object.size != expected_size => {
            let message = format!(
                "the snapshot data is {} bytes long, but should be {expected_size}",
                object.size
            );
            Some(kinds::IMAGE_SIZE.at(place, message))
        }
        Some(_) => None,
    }
}

/// Returns the snapshot data that no manifest refers to and that is older than the grace period.
/// Data that may belong to an unusable manifest is excluded.
pub(super) fn orphaned_snapshot_data(orphans: Orphans) -> Vec<OrphanImage> {
    let images = orphans.images.into_iter();
    images.filter(|image| image.old && image.certainty != Certainty::Unknown).collect()
}

/// Returns the listed snapshots that another command deleted before their manifests could be read.
pub(super) fn deleted_during_audit(
    listed: &[SnapshotId],
    facts: &AuditedSnapshots,
    ledger: Option<&Ledger>,
) -> BTreeSet<SnapshotId> {
    let Some(ledger) = ledger else { return BTreeSet::new() };
    let unread = listed.iter().filter(|id| facts.get(id).is_none());
    unread.filter(|id| ledger.contains_snapshot(id)).copied().collect()
}

/// Returns the finding for a snapshot that was deliberately deleted during the audit.
pub(super) fn deleted_snapshot_finding(id: &SnapshotId) -> Finding {
    kinds::GONE.at(id.to_string(), "the snapshot was deliberately deleted during the audit")
}

/// Returns the finding for orphaned snapshot data or an uncommitted upload.
pub(super) fn orphaned_data_finding(orphan: &OrphanImage) -> Finding {
    let size = orphan.size;
    match orphan.snapshot {
        Some(_) => kinds::IMAGE_ORPHAN
            .at(&*orphan.key, format!("the snapshot data ({size} bytes) has no manifest")),
        None => {
            kinds::IMAGE_PART.at(&*orphan.key, format!("the upload ({size} bytes) has no manifest"))
        }
    }
}

/// Returns the findings for signatures and chunk lists without a manifest, and for unknown objects.
pub(super) fn leftover_object_findings(
    cluster: &ClusterName,
    inventory: &Inventory,
    grace: Grace,
) -> Vec<Finding> {
    let orphans = inventory.orphans(grace);
    let mut findings = Vec::new();
    for (id, _) in orphans.signatures {
        let key = layout::signature(cluster, &id).to_string();
        findings.push(kinds::SIGNATURE_ORPHAN.at(key, "the signature has no matching manifest"));
    }
    for (id, _) in orphans.chunk_list {
        let key = layout::chunk_list(cluster, &id).to_string();
        findings.push(kinds::CHUNKS_ORPHAN.at(key, "the chunk list has no matching manifest"));
    }
    for (key, stored) in &inventory.objects.unknown_keys {
        let message =
            format!("the object ({} bytes) is not part of the repository format", stored.size);
        findings.push(kinds::OBJECT_UNKNOWN.at(key, message));
    }
    findings
}

/// Returns the number of unknown objects that exceed the listing's limit.
pub(super) const fn unlisted_unknown_key_count(objects: &ClusterObjects) -> u64 {
    objects.unknown_keys_count.saturating_sub(MAX_UNKNOWN_KEYS as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use chrono::{DateTime, Duration, Utc};
    use etcdr_repository::inventory::ManifestEntry;
    use etcdr_schemas::{Revision, Sha256Digest};
    use proptest::prelude::*;

    use super::super::manifest_facts::{AuditedManifest, ManifestDetails, ManifestState};
    use super::*;

    fn minute(minutes: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(1_700_000_000 + minutes * 60, 0).unwrap()
    }

    fn id(n: u32) -> SnapshotId {
        SnapshotId::new(minute(n.into()), Revision(n.into()), n)
    }

    fn key(n: u32) -> Box<str> {
        let cluster = ClusterName::default();
        layout::image(&cluster, &id(n), &etcdr_schemas::manifest::Codec::default()).as_ref().into()
    }

    fn facts(sizes: &BTreeMap<u32, u64>) -> AuditedSnapshots {
        let manifests = sizes.iter().rev().map(|(n, size)| AuditedManifest {
            id: id(*n),
            sha256: None,
            stored_at: None,
            state: ManifestState::Usable(ManifestDetails {
                data_object_key: key(*n),
                stored_size: *size,
                plain_size: *size,
                chunk_list_size: None,
                previous_manifest_sha256: None,
                replaced_snapshot: None,
                state: None,
                repository_id: None,
                is_taken_by_etcdr: true,
                taken_at: None,
                saving: std::ops::Range::default(),
                is_suspect: false,
                revision: Revision((*n).into()),
                cluster_id: None,
                recipients: Box::default(),
            }),
        });
        AuditedSnapshots { manifests: manifests.collect(), ..AuditedSnapshots::default() }
    }

    /// Builds an inventory from the sizes in the manifests and in the listing. All objects are
    /// written at minute 0.
    fn inventory(
        manifest_sizes: &BTreeMap<u32, u64>,
        listed_sizes: &BTreeMap<u32, u64>,
    ) -> Inventory {
        let image =
            |(n, size): (&u32, &u64)| (key(*n), StoredObject { size: *size, modified: minute(0) });
        let entry = |(n, size): (&u32, &u64)| {
            let entry = ManifestEntry {
                cluster_id: None,
                kind: etcdr_schemas::manifest::ImageKind::Full,
                taken_at: None,
                image: key(*n),
                stored_size: *size,
                home: None,
                suspect: false,
                sha256: Sha256Digest::of(&n.to_le_bytes()),
                previous: None,
                replaces: None,
                save: etcdr_schemas::manifest::SaveId::default(),
                recipients: None,
                trusted: true,
            };
            (id(*n), entry)
        };
        let objects = ClusterObjects {
            ids: manifest_sizes.keys().rev().map(|n| id(*n)).collect(),
            images: listed_sizes.iter().map(image).collect(),
            ..ClusterObjects::default()
        };
        Inventory {
            objects,
            entries: manifest_sizes.iter().map(entry).collect(),
            ..Inventory::default()
        }
    }

    /// Returns a grace period of 30 minutes, evaluated at the given minute.
    fn grace(minutes: i64) -> Grace {
        Grace { now: minute(minutes), age: Duration::minutes(30) }
    }

    proptest! {
        /// Compared with a model of two maps: a missing or different size is a mismatch, and data
        /// that is only in the listing is an orphan.
        #[test]
        fn mismatches_and_orphans_match_the_model(
            expected in prop::collection::btree_map(0u32..40, 1u64..3, 0..40),
            listed in prop::collection::btree_map(0u32..40, 1u64..3, 0..40),
        ) {
            let inventory = inventory(&expected, &listed);
            let facts = facts(&expected);

            let mismatches = snapshot_data_mismatches(&inventory.objects, &facts);
            let mismatched: BTreeSet<SnapshotId> =
                mismatches.iter().map(|mismatch| mismatch.id).collect();
            let differing = expected.iter().filter(|(n, size)| listed.get(n) != Some(size));
            prop_assert_eq!(mismatched, differing.map(|(n, _)| id(*n)).collect::<BTreeSet<_>>());

            let orphans = orphaned_snapshot_data(inventory.orphans(grace(60)));
            let orphaned: BTreeSet<_> = orphans.into_iter().map(|orphan| orphan.snapshot).collect();
            let extra = listed.keys().filter(|n| !expected.contains_key(n));
            prop_assert_eq!(orphaned, extra.map(|n| Some(id(*n))).collect::<BTreeSet<_>>());
            prop_assert!(orphaned_snapshot_data(inventory.orphans(grace(20))).is_empty());
        }
    }

    #[test]
    fn data_of_an_unusable_manifest_is_not_an_orphan() {
        let sizes = BTreeMap::from([(1, 1), (2, 1), (3, 1)]);
        let mut inventory = inventory(&sizes, &sizes);
        inventory.entries.remove(&id(2));
        inventory.incomplete = true;
        assert_eq!(orphaned_snapshot_data(inventory.orphans(grace(60))), []);

        // The data of another snapshot that has no manifest at all is still an orphan.
        inventory.entries.remove(&id(1));
        inventory.objects.ids.retain(|listed| *listed != id(1));
        assert_eq!(orphaned_snapshot_data(inventory.orphans(grace(60))).len(), 1);

        // A manifest that could not be read might refer to any data, so nothing is an orphan.
        inventory.unread = true;
        assert_eq!(orphaned_snapshot_data(inventory.orphans(grace(60))), []);
    }

    #[test]
    fn grace_period_must_pass_on_both_clocks() {
        let listed_sizes = BTreeMap::from([(1, 1)]);
        let mut inventory = inventory(&BTreeMap::new(), &listed_sizes);
        let signature = StoredObject { size: 1, modified: minute(0) };
        inventory.objects.signatures.insert(id(2), signature);
        let counts_after = |inventory: &Inventory, minutes| {
            let leftovers =
                leftover_object_findings(&ClusterName::default(), inventory, grace(minutes)).len();
            (orphaned_snapshot_data(inventory.orphans(grace(minutes))).len(), leftovers)
        };

        // A year has passed on the local clock, but only ten minutes on the storage backend's
        // clock.
        inventory.objects.newest = Some(minute(10));
        assert_eq!(counts_after(&inventory, 365 * 24 * 60), (0, 0));

        // The grace period has passed on the storage backend's clock too.
        inventory.objects.newest = Some(minute(31));
        assert_eq!(counts_after(&inventory, 365 * 24 * 60), (1, 1));

        // The local clock is behind.
        assert_eq!(counts_after(&inventory, 10), (0, 0));
    }

    #[test]
    fn mismatch_is_reported_only_if_the_recheck_confirms_it() {
        let mismatch = SnapshotDataMismatch { id: id(1), object_key: key(1), expected_size: 5 };
        let stored = |size| Some(StoredObject { size, modified: minute(0) });
        let code = |stored, has_manifest| {
            confirm_mismatch(&mismatch, stored, has_manifest).map(|finding| finding.code)
        };

        assert_eq!(code(None, true).as_deref(), Some("image.missing"));
        assert_eq!(code(stored(4), true).as_deref(), Some("image.size"));
        assert_eq!(code(stored(5), true), None);
        // A concurrent prune deleted the manifest and then the data.
        assert_eq!(code(None, false), None);
    }
}
