//! Lists and classifies the objects under a cluster's prefix, and examines their manifests.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_schemas::manifest::{Encryption, ImageKind, Manifest, ManifestError, SaveId};
use etcdr_schemas::report::{SignatureState, Unusable};
use etcdr_schemas::{AuditId, ClusterId, ClusterName, DrillId, Sha256Digest, SnapshotId};
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::cache::Stamp;
use crate::catalog::{Listing, ManifestStamps};
use crate::error::{Error, Result, StoreFault};
use crate::layout::{self, AuditReportName, KeyKind};
use crate::newest::SnapshotTime;
use crate::repository::{MAX_SNAPSHOTS, Repository};
use crate::scan::KeyPosition;
use crate::store::retry::with_retries;

/// The maximum number of objects of each kind in a listing, such as manifests or reports. At about
/// 300 bytes per object, 100,000 snapshots need less than 100 MiB of memory.
pub const MAX_OBJECTS: usize = MAX_SNAPSHOTS;

/// The maximum number of unrecognized keys that are listed individually.
pub const MAX_UNKNOWN_KEYS: usize = 1_000;

/// The size and modification time of a stored object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredObject {
    /// The size of the object, in bytes.
    pub size: u64,
    /// The time at which the object was last written.
    pub modified: DateTime<Utc>,
}

/// The objects under a cluster's prefix, grouped by kind.
#[derive(Debug, Clone, Default)]
pub struct ClusterObjects {
    /// The IDs of the snapshots that have a manifest, newest first.
    pub ids: Vec<SnapshotId>,
    /// The time at which each manifest was written, according to the storage backend's clock.
    pub stored_at: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The version stamps of each manifest and its signature.
    pub shown: BTreeMap<SnapshotId, ManifestStamps>,
    /// The manifest signatures.
    pub signatures: BTreeMap<SnapshotId, StoredObject>,
    /// The snapshot data objects by key, including those under a staging key.
    pub images: BTreeMap<Box<str>, StoredObject>,
    /// The chunk checksum lists.
    pub chunk_list: BTreeMap<SnapshotId, StoredObject>,
    /// The host file tarballs.
    pub host_files: BTreeMap<SnapshotId, StoredObject>,
    /// The manifest copies of deleted snapshots, which are kept until the snapshot data is deleted.
    pub tombstones: BTreeMap<SnapshotId, StoredObject>,
    /// The signatures of deleted manifests.
    pub tombstone_signatures: BTreeMap<SnapshotId, StoredObject>,
    /// Whether the cluster has a record of backups copied from another repository.
    pub has_copies: bool,
    /// The names of the audit reports.
    pub reports: BTreeSet<AuditReportName>,
    /// The drill reports, with the time at which each was written according to the storage
    /// backend's clock.
    pub drills: BTreeMap<DrillId, DateTime<Utc>>,
    /// Up to [`MAX_UNKNOWN_KEYS`] objects whose keys are not part of the repository format.
    pub unknown_keys: Vec<(String, StoredObject)>,
    /// The total number of keys that are not part of the repository format.
    pub unknown_keys_count: u64,
    /// The total number of objects.
    pub count: u64,
    /// The total size of all objects, in bytes.
    pub bytes: u64,
    /// The time at which the newest object was written, according to the storage backend's clock.
    pub newest: Option<DateTime<Utc>>,
}

/// The part of a cluster's objects to list. Segments and locks can far outnumber all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListingScope {
    /// All objects.
    Everything,
    /// All objects except those of the change archive.
    WithoutArchive,
    /// The snapshot data and the manifests, with whatever sorts between them and the reports.
    Snapshots,
    /// The same, and the reports.
    SnapshotsAndReports,
}

impl ListingScope {
    /// Returns `true` if the scope includes `name`, which is directly under a cluster's prefix.
    fn includes(self, name: &str) -> bool {
        match self {
            Self::Everything => true,
            Self::WithoutArchive => name != layout::ARCHIVE_DIRECTORY,
            Self::Snapshots => {
                (layout::IMAGES_DIRECTORY..layout::REPORTS_DIRECTORY).contains(&name)
            }
            Self::SnapshotsAndReports => name >= layout::IMAGES_DIRECTORY,
        }
    }
}

/// The total size of a cluster's snapshot data, split by whether the data has a manifest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImageBytes {
    /// The size in bytes of the data that belongs to existing snapshots.
    pub listed: u64,
    /// The number of objects without a manifest: deleted snapshots within their grace period, and
    /// running or abandoned uploads.
    pub unlisted_count: u64,
    /// The size in bytes of the objects without a manifest.
    pub unlisted: u64,
}

impl ClusterObjects {
    /// Returns a [`Listing`] of only the manifests and their signatures.
    #[must_use]
    pub fn listing(&self) -> Listing {
        Listing {
            ids: self.ids.clone(),
            stored_at: self.stored_at.clone(),
            shown: self.shown.clone(),
            ..Listing::default()
        }
    }

    /// Sums the sizes of all snapshot data. Data under a staging key belongs to the snapshot with
    /// the same time and nonce.
    #[must_use]
    pub fn image_bytes(&self) -> ImageBytes {
        let ids: BTreeSet<_> = self.ids.iter().copied().collect();
        let staging_ids: BTreeSet<_> =
            self.ids.iter().map(|id| AuditId::new(id.time(), id.nonce())).collect();

        let mut bytes = ImageBytes::default();
        for (key, image) in &self.images {
            let has_manifest = match layout::parse_image_id(key) {
                Some(id) => ids.contains(&id),
                None => layout::parse_staging_id(key)
                    .is_some_and(|staging_id| staging_ids.contains(&staging_id)),
            };
            if has_manifest {
                bytes.listed = bytes.listed.saturating_add(image.size);
            } else {
                bytes.unlisted_count = bytes.unlisted_count.saturating_add(1);
                bytes.unlisted = bytes.unlisted.saturating_add(image.size);
            }
        }
        bytes
    }
}

impl Repository {
    /// Lists and classifies the objects of a cluster that are in `scope`. The totals cover only
    /// those objects.
    ///
    /// # Errors
    /// Returns [`Error::TooManySnapshots`] or [`Error::Store`].
    pub async fn list_objects(
        &self,
        cluster: &ClusterName,
        scope: ListingScope,
    ) -> Result<ClusterObjects> {
        with_retries(&self.retry_policy, || list_cluster_objects(self, cluster, scope)).await
    }

    /// Returns up to [`MAX_UNKNOWN_KEYS`] unexpected objects in the repository root, and
    /// directories there that are not valid cluster names.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn unknown_root_keys(&self) -> Result<Vec<String>> {
        let listed = self.list_directory(None).await?;
        let objects = listed.objects.into_iter().map(|object| object.location.to_string());
        let prefixes = listed.common_prefixes.into_iter().map(|prefix| prefix.to_string());
        let objects =
            objects.filter(|key| key != layout::REPOSITORY && key != layout::REPOSITORY_SIGNATURE);
        let prefixes = prefixes.filter(|name| name.parse::<ClusterName>().is_err());
        Ok(objects.chain(prefixes).take(MAX_UNKNOWN_KEYS).collect())
    }

    /// Returns `true` if the snapshot's manifest currently exists.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn has_manifest(&self, cluster: &ClusterName, id: &SnapshotId) -> Result<bool> {
        Ok(self.stat_object(&layout::manifest(cluster, id)).await?.is_some())
    }

    /// Returns the current size and modification time of the snapshot data at `key`, or `None` if
    /// it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if `key` is outside the cluster's data prefix, or
    /// [`Error::Store`].
    pub async fn stored_image(
        &self,
        cluster: &ClusterName,
        key: &str,
    ) -> Result<Option<StoredObject>> {
        let invalid_key =
            || Error::damaged(key, "the object key is outside the cluster's data prefix");
        self.stat_object(&layout::parse_image(cluster, key).ok_or_else(invalid_key)?).await
    }

    /// Returns the current size and modification time of a snapshot's chunk checksum list, or
    /// `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn stored_chunk_list(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
    ) -> Result<Option<StoredObject>> {
        self.stat_object(&layout::chunk_list(cluster, id)).await
    }

    /// Calls `visit` with each of a cluster's objects in `scope`. The caller must retry a failure.
    pub(crate) async fn scan_cluster(
        &self,
        cluster: &ClusterName,
        scope: ListingScope,
        mut visit: impl FnMut(ObjectMeta) -> Result<()>,
    ) -> Result<()> {
        let prefix = layout::cluster(cluster);
        let is_included = |key: &Path| {
            scope == ListingScope::Everything
                || key.parts().nth(1).is_none_or(|it| scope.includes(it.as_ref()))
        };
        let mut visit = |entry: ObjectMeta| {
            if !is_included(&entry.location) {
                return Ok(KeyPosition::Beyond);
            }
            visit(entry).map(|()| KeyPosition::Within)
        };

        if scope != ListingScope::Everything && self.location.is_local() {
            // A file system cannot start at an offset, but it can leave out directories.
            let top = self.list_directory(Some(&prefix)).await?;
            top.objects.into_iter().try_for_each(|entry| visit(entry).map(drop))?;
            for directory in top.common_prefixes.iter().filter(|directory| is_included(directory)) {
                self.scan(directory, None, &mut visit).await?;
            }
            return Ok(());
        }

        let start = matches!(scope, ListingScope::Snapshots | ListingScope::SnapshotsAndReports)
            .then(|| layout::start_of(layout::images(cluster)));
        let has_stopped_early = self.scan(&prefix, start, &mut visit).await?;
        if has_stopped_early && scope == ListingScope::WithoutArchive {
            self.scan(&prefix, Some(layout::end_of_archive(cluster)), &mut visit).await?;
        }
        Ok(())
    }

    async fn stat_object(&self, key: &Path) -> Result<Option<StoredObject>> {
        Ok(self.head_object(key).await?.as_ref().map(to_stored_object))
    }
}

const fn to_stored_object(meta: &ObjectMeta) -> StoredObject {
    StoredObject { size: meta.size, modified: meta.last_modified }
}

async fn list_cluster_objects(
    repository: &Repository,
    cluster: &ClusterName,
    scope: ListingScope,
) -> Result<ClusterObjects> {
    let mut objects = ClusterObjects::default();
    let visit = |entry: ObjectMeta| {
        add_object(&mut objects, cluster, &entry);
        check_object_counts(&objects, cluster)
    };
    repository.scan_cluster(cluster, scope, visit).await?;

    objects.ids.sort_unstable_by(|a, b| b.cmp(a));
    Ok(objects)
}

/// Fails if there are too many objects of one kind, so that a huge listing cannot exhaust memory.
fn check_object_counts(objects: &ClusterObjects, cluster: &ClusterName) -> Result<()> {
    let counts = [
        objects.ids.len(),
        objects.signatures.len(),
        objects.images.len(),
        objects.chunk_list.len(),
        objects.host_files.len(),
        objects.tombstones.len(),
        objects.tombstone_signatures.len(),
    ];
    if counts.iter().any(|&count| count > MAX_OBJECTS) {
        return Err(Error::TooManySnapshots { cluster: cluster.clone(), limit: MAX_OBJECTS });
    }
    Ok(())
}

pub(super) fn remove_image(objects: &mut ClusterObjects, key: &str) {
    if let Some(image) = objects.images.remove(key) {
        objects.count = objects.count.saturating_sub(1);
        objects.bytes = objects.bytes.saturating_sub(image.size);
    }
}

pub(super) fn add_object(objects: &mut ClusterObjects, cluster: &ClusterName, entry: &ObjectMeta) {
    let object = to_stored_object(entry);
    objects.count = objects.count.saturating_add(1);
    objects.bytes = objects.bytes.saturating_add(object.size);
    objects.newest = objects.newest.max(Some(object.modified));

    match layout::classify(cluster, &entry.location) {
        KeyKind::Manifest(id) => {
            objects.ids.push(id);
            objects.stored_at.insert(id, object.modified);
            objects.shown.entry(id).or_default().manifest = Some(Stamp::from_metadata(entry));
        }
        KeyKind::Signature(id) => {
            objects.signatures.insert(id, object);
            objects.shown.entry(id).or_default().signature = Some(Stamp::from_metadata(entry));
        }
        KeyKind::Image => drop(objects.images.insert(entry.location.as_ref().into(), object)),
        KeyKind::ChunkList(id) => drop(objects.chunk_list.insert(id, object)),
        KeyKind::HostFiles(id) => drop(objects.host_files.insert(id, object)),
        KeyKind::CopyRecord => objects.has_copies = true,
        // Nothing deletes reports, and only the newest ones are needed.
        KeyKind::AuditReport(name) => {
            objects.reports.insert(name);
            if objects.reports.len() > MAX_OBJECTS {
                objects.reports.pop_first();
            }
        }
        KeyKind::DrillReport(drill) => {
            objects.drills.insert(drill, object.modified);
            if objects.drills.len() > MAX_OBJECTS {
                objects.drills.pop_first();
            }
        }
        KeyKind::Tombstone(id) => drop(objects.tombstones.insert(id, object)),
        KeyKind::TombstoneSignature(id) => drop(objects.tombstone_signatures.insert(id, object)),
        // The deletion log is listed separately, after the manifests, so that it includes every
        // snapshot that was deleted by then.
        KeyKind::LedgerPage
        | KeyKind::ReportSignature
        | KeyKind::Hold(_)
        | KeyKind::Claim
        | KeyKind::Reserved => {}
        KeyKind::Unknown => {
            objects.unknown_keys_count = objects.unknown_keys_count.saturating_add(1);
            if objects.unknown_keys.len() < MAX_UNKNOWN_KEYS {
                objects.unknown_keys.push((entry.location.to_string(), object));
            }
        }
    }
}

// Examination and summary of a single manifest.

/// The results of verifying and parsing a stored manifest, which may be unusable.
#[derive(Debug)]
pub struct ExaminedManifest {
    /// The SHA-256 of the stored manifest, by which the next manifest in the chain refers to it.
    pub sha256: Sha256Digest,
    /// The verification status of the signature. Fails with [`Error::Unsigned`] or
    /// [`Error::BadSignature`] if a public key is configured and does not verify the manifest, and
    /// with [`Error::OtherRepository`] if the manifest was replayed from another repository.
    pub signature: Result<SignatureState>,
    /// The parsed manifest. Do not trust it if `signature` is an error.
    pub manifest: Result<Manifest, ManifestError>,
}

/// The fields of a manifest that an inventory keeps in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestEntry {
    /// The object key of the snapshot data.
    pub image: Box<str>,
    /// The stored size of the snapshot data, in bytes.
    pub stored_size: u64,
    /// The ID of the repository that the manifest was originally written to, if recorded.
    pub home: Option<Box<str>>,
    /// Whether the manifest lists reasons why the snapshot may be outdated or inconsistent.
    pub suspect: bool,
    /// The ID of the etcd cluster that the snapshot came from, if known.
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot was taken by etcdr or imported from a file.
    pub kind: ImageKind,
    /// The time at which an imported snapshot was taken, if known.
    pub taken_at: Option<DateTime<Utc>>,
    /// The SHA-256 of the stored manifest.
    pub sha256: Sha256Digest,
    /// The SHA-256 of the previous manifest in the chain.
    pub previous: Option<Sha256Digest>,
    /// The snapshot that this snapshot replaces, if any.
    pub replaces: Option<SnapshotId>,
    /// What the snapshot shares with its re-encrypted copies.
    pub save: SaveId,
    /// The SHA-256 of the sorted recipients, or `None` if the data is not encrypted.
    pub recipients: Option<Sha256Digest>,
    /// Whether the manifest passed the signature and origin checks. An untrusted manifest still
    /// protects its snapshot data from garbage collection.
    pub trusted: bool,
}

/// The contribution of one manifest to an inventory.
#[derive(Debug, Default)]
pub(super) struct ManifestSummary {
    /// The manifest's fields, or `None` if it could not be read or is invalid.
    pub(super) entry: Option<ManifestEntry>,
    /// The reason that the manifest is unusable, if it is.
    pub(super) unusable_reason: Option<Unusable>,
    /// Whether it is unknown which snapshot data the manifest references.
    pub(super) has_unknown_references: bool,
    /// Whether a storage error prevented reading the manifest.
    pub(super) read_failed: bool,
}

/// Validates an examined manifest, and extracts the fields that an inventory needs.
pub(super) fn summarize_manifest(
    cluster: &ClusterName,
    id: &SnapshotId,
    examined: &Result<ExaminedManifest>,
) -> ManifestSummary {
    let unusable =
        |reason: String| Some(Unusable { key: layout::manifest(cluster, id).to_string(), reason });
    let incomplete_summary = |reason: String| ManifestSummary {
        unusable_reason: unusable(reason),
        has_unknown_references: true,
        ..ManifestSummary::default()
    };

    let examined = match examined {
        Ok(examined) => examined,
        Err(error) => {
            // An oversized object is an invalid manifest rather than a storage error.
            let read_failed = !matches!(error, Error::Damaged { .. });
            return ManifestSummary { read_failed, ..incomplete_summary(error.to_string()) };
        }
    };
    let manifest = match &examined.manifest {
        Ok(manifest) => manifest,
        Err(error) => return incomplete_summary(error.to_string()),
    };

    if manifest.id != *id || manifest.cluster != *cluster {
        let other = manifest.id;
        let other_cluster = &manifest.cluster;
        return incomplete_summary(format!(
            "it contains the manifest of a different snapshot ({other} in cluster {other_cluster})"
        ));
    }
    if layout::parse_image(cluster, &manifest.image.key).is_none() {
        return incomplete_summary(
            "it refers to snapshot data outside the cluster's data prefix".to_owned(),
        );
    }

    let entry = ManifestEntry {
        image: manifest.image.key.as_str().into(),
        stored_size: manifest.image.stored_size,
        home: manifest.repository_id.as_deref().map(Into::into),
        suspect: !manifest.suspect.is_empty(),
        cluster_id: manifest.cluster_id,
        kind: manifest.kind,
        taken_at: manifest.taken_at,
        sha256: examined.sha256,
        previous: manifest.previous_manifest_sha256,
        replaces: manifest.replaces,
        save: manifest.save_id(),
        recipients: manifest.image.codec.encryption.as_ref().map(hash_recipients),
        trusted: examined.signature.is_ok(),
    };
    let unusable = examined.signature.as_ref().err().and_then(|error| unusable(error.to_string()));
    ManifestSummary { entry: Some(entry), unusable_reason: unusable, ..ManifestSummary::default() }
}

fn hash_recipients(Encryption::Age { recipients }: &Encryption) -> Sha256Digest {
    let mut sorted = recipients.clone();
    sorted.sort_unstable();
    Sha256Digest::of(sorted.join("\n").as_bytes())
}

impl ManifestEntry {
    /// Determines when the snapshot was taken. `stored_at` is the time at which its manifest was
    /// written.
    pub(super) fn snapshot_time(
        &self,
        id: &SnapshotId,
        stored_at: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> SnapshotTime {
        match self.kind {
            ImageKind::Full => SnapshotTime::saved(id, stored_at, now),
            ImageKind::Imported => SnapshotTime::imported(self.taken_at, now),
        }
    }
}

impl Repository {
    /// Reads, verifies and parses a manifest without rejecting an invalid one. Returns `None` if
    /// the manifest no longer exists. `stamps` comes from the listing.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if the object is too large to be a manifest.
    pub async fn examine(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        stamps: ManifestStamps,
    ) -> Result<Option<ExaminedManifest>> {
        let bytes = match self.read_manifest_bytes_cached(cluster, id, stamps).await {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => return Ok(None),
            other => other?,
        };
        let signature = match self.check_manifest_signature(cluster, id, &bytes, Some(stamps)).await
        {
            Err(error) if error.store_fault().is_some() => return Err(error),
            other => other,
        };

        let sha256 = Sha256Digest::of(&bytes);
        let manifest = Manifest::from_json(&bytes);
        let signature = match (signature, &manifest) {
            (Ok(state), Ok(manifest)) => {
                match self.check_manifest_origin(cluster, id, manifest).await {
                    Err(error) if error.store_fault().is_some() => return Err(error),
                    origin_check => origin_check.map(|()| state),
                }
            }
            (signature, _) => signature,
        };
        Ok(Some(ExaminedManifest { sha256, signature, manifest }))
    }
}
