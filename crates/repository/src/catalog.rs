//! Lists snapshots and loads their manifests.
//!
//! A listing alone provides IDs, times and revisions. Manifests are read only when more is needed.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_schemas::manifest::{MAX_MANIFEST_BYTES, Manifest};
use etcdr_schemas::report::{SignatureState, Unusable};
use etcdr_schemas::{ClusterName, Revision, Sha256Digest, SnapshotId};
use futures_util::StreamExt;
use object_store::ObjectMeta;

use crate::cache::Stamp;
use crate::error::{Error, Result, StoreFault};
use crate::layout;
use crate::lineages::{Lineages, MAX_LOSSES_IN_A_ROW, SnapshotStates};
use crate::newest::{self, Candidate, Clusters, SnapshotTime, VerificationStatus, WINDOW};
use crate::repository::{MAX_SNAPSHOTS, Repository};
use crate::sign::MAX_MINISIGN_FILE_BYTES;
use crate::store::overlap::Work;
use crate::store::retry::with_retries;

/// The maximum number of cluster names listed in an error.
const MAX_CLUSTERS_IN_ERROR: usize = 20;

/// The result of listing a cluster's manifests.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The snapshot IDs, sorted by their timestamps, newest first.
    pub ids: Vec<SnapshotId>,
    /// The time at which each manifest was written, according to the storage backend's clock.
    pub stored_at: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The version stamps of each manifest and its signature, including signatures without a
    /// manifest.
    pub shown: BTreeMap<SnapshotId, ManifestStamps>,
    /// Up to 100 keys that end in `.json` but do not contain a valid snapshot ID.
    pub unknown_keys: Vec<String>,
}

impl Listing {
    /// Returns `id` if it is listed, or else a re-encrypted copy, which has its time and revision.
    #[must_use]
    pub fn find_copy_of(&self, id: &SnapshotId) -> Option<SnapshotId> {
        if self.ids.contains(id) {
            return Some(*id);
        }
        let point = (id.time(), id.revision());
        self.ids.iter().find(|other| (other.time(), other.revision()) == point).copied()
    }
}

/// The version stamps of a manifest and its signature, as they appear in a listing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ManifestStamps {
    /// The stamp of the manifest, or `None` if the manifest is not listed.
    pub manifest: Option<Stamp>,
    /// The stamp of the signature, or `None` if the signature is not listed.
    pub signature: Option<Stamp>,
}

/// A manifest that has been read and checked against its object key. If a public key is configured,
/// its signature has been verified too.
#[derive(Debug, Clone)]
pub struct LoadedManifest {
    /// The parsed manifest.
    pub manifest: Manifest,
    /// The verification status of the manifest's signature.
    pub signature: SignatureState,
    /// The SHA-256 of the stored manifest, by which the next manifest in the chain refers to it.
    pub sha256: Sha256Digest,
}

impl Repository {
    /// Lists a cluster's snapshots without reading their manifests.
    ///
    /// # Errors
    /// Returns [`Error::TooManySnapshots`] or [`Error::Store`].
    pub async fn list(&self, cluster: &ClusterName) -> Result<Listing> {
        with_retries(&self.retry_policy, || list_manifests(self, cluster)).await
    }

    /// Returns the names of the clusters that have objects in this repository.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn clusters(&self) -> Result<Vec<ClusterName>> {
        let listed = self.list_directory(None).await?;
        let names = listed.common_prefixes.iter().filter_map(|prefix| prefix.as_ref().parse().ok());
        Ok(names.collect())
    }

    /// Checks that the repository contains objects for `cluster`. A repository without any clusters
    /// accepts every name, because nothing has been saved yet.
    ///
    /// # Errors
    /// Returns [`Error::UnknownCluster`], which lists the existing clusters, or [`Error::Store`].
    pub async fn require_cluster(&self, cluster: &ClusterName) -> Result<()> {
        let mut existing = self.clusters().await?;
        if existing.is_empty() || existing.contains(cluster) {
            return Ok(());
        }
        existing.truncate(MAX_CLUSTERS_IN_ERROR);
        Err(Error::UnknownCluster { cluster: cluster.clone(), known: existing })
    }

    /// Reads a snapshot's manifest. If a public key is configured, the signature is verified before
    /// any field of the manifest is used.
    ///
    /// # Errors
    /// Returns [`Error::UnknownSnapshot`] if the manifest does not exist. Also returns
    /// [`Error::Unsigned`], [`Error::BadSignature`], [`Error::OtherRepository`],
    /// [`Error::Manifest`], [`Error::Damaged`] and [`Error::Store`].
    pub async fn manifest(&self, cluster: &ClusterName, id: &SnapshotId) -> Result<LoadedManifest> {
        self.read_manifest_cached(cluster, id, None).await
    }

    /// Reads a manifest like [`Repository::manifest`], with fewer requests if `listing` has it.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::manifest`].
    pub async fn listed_manifest(
        &self,
        cluster: &ClusterName,
        listing: &Listing,
        id: &SnapshotId,
    ) -> Result<LoadedManifest> {
        self.read_manifest_cached(cluster, id, listing.shown.get(id).copied()).await
    }

    /// Reads a manifest like [`Repository::manifest`]. The `stamps` from a listing enable the
    /// cache, and save the request that checks whether a signature exists.
    pub(crate) async fn read_manifest_cached(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        stamps: Option<ManifestStamps>,
    ) -> Result<LoadedManifest> {
        let bytes =
            match self.read_manifest_bytes_cached(cluster, id, stamps.unwrap_or_default()).await {
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                    return Err(Error::UnknownSnapshot {
                        cluster: cluster.clone(),
                        name: id.to_string(),
                        nearest: Vec::new(),
                    });
                }
                other => other?,
            };

        let signature = self.check_manifest_signature(cluster, id, &bytes, stamps).await?;
        let mut manifest = parse_manifest(cluster, id, &bytes)?;
        self.check_manifest_origin(cluster, id, &manifest).await?;
        Box::pin(self.checksum_keys.unlock_manifest(&mut manifest)).await;
        Ok(LoadedManifest { manifest, signature, sha256: Sha256Digest::of(&bytes) })
    }

    /// Reads several manifests concurrently, and returns the usable and the unusable ones in the
    /// order of `ids`.
    ///
    /// A snapshot that has been deliberately deleted since it was listed is omitted.
    pub async fn manifests(
        &self,
        cluster: &ClusterName,
        ids: &[SnapshotId],
    ) -> (Vec<LoadedManifest>, Vec<Unusable>) {
        let reads = ids.iter().map(|id| async move { (*id, self.manifest(cluster, id).await) });
        let results: Vec<_> = self.overlap(Work::Request).run(reads).collect().await;

        let mut usable = Vec::new();
        let mut unusable = Vec::new();
        for (id, result) in results {
            match result {
                Ok(loaded) => usable.push(loaded),
                Err(Error::UnknownSnapshot { .. })
                    if self.was_deliberately_deleted(cluster, &id).await.unwrap_or(false) => {}
                Err(error) => unusable.push(Unusable {
                    key: layout::manifest(cluster, &id).to_string(),
                    reason: error.to_string(),
                }),
            }
        }
        (usable, unusable)
    }

    /// Reads the raw bytes of a manifest, without verifying them.
    pub(crate) async fn read_manifest_bytes(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
    ) -> Result<bytes::Bytes> {
        self.read_manifest_bytes_cached(cluster, id, ManifestStamps::default()).await
    }

    /// Reads the raw bytes of a manifest, from the cache if the cached copy matches `stamps`.
    pub(crate) async fn read_manifest_bytes_cached(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        stamps: ManifestStamps,
    ) -> Result<bytes::Bytes> {
        let key = layout::manifest(cluster, id);
        self.read_cached_object(&key, MAX_MANIFEST_BYTES, stamps.manifest).await
    }

    /// Verifies the signature of `manifest`. Without a public key, only checks whether a signature
    /// exists.
    pub(crate) async fn check_manifest_signature(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        manifest: &[u8],
        stamps: Option<ManifestStamps>,
    ) -> Result<SignatureState> {
        let key = layout::signature(cluster, id);
        let Some(public_key) = &self.public_key else {
            let has_signature = match stamps {
                Some(stamps) => stamps.signature.is_some(),
                None => self.head_object(&key).await?.is_some(),
            };
            return Ok(if has_signature {
                SignatureState::NotChecked
            } else {
                SignatureState::Unsigned
            });
        };

        let stamp = stamps.and_then(|stamps| stamps.signature);
        let read = self.read_cached_object(&key, MAX_MINISIGN_FILE_BYTES, stamp).await;
        let signature = match read {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                return Err(Error::Unsigned { id: *id });
            }
            other => other?,
        };
        public_key.verify_manifest(id, manifest, &signature)?;
        Ok(SignatureState::Verified)
    }
}

async fn list_manifests(repository: &Repository, cluster: &ClusterName) -> Result<Listing> {
    let prefix = layout::manifests(cluster);
    let mut entries = repository.list_prefix(&prefix);
    let mut listing = Listing::default();
    while let Some(entry) = entries.next().await {
        add_to_listing(&mut listing, cluster, &entry?);
        if listing.ids.len().max(listing.shown.len()) > MAX_SNAPSHOTS {
            let cluster = cluster.clone();
            return Err(Error::TooManySnapshots { cluster, limit: MAX_SNAPSHOTS });
        }
    }

    listing.ids.sort_unstable_by(|a, b| b.cmp(a));
    Ok(listing)
}

fn add_to_listing(listing: &mut Listing, cluster: &ClusterName, entry: &ObjectMeta) {
    let key = &entry.location;
    if let Some(id) = layout::parse_manifest(cluster, key) {
        listing.ids.push(id);
        listing.stored_at.insert(id, entry.last_modified);
        listing.shown.entry(id).or_default().manifest = Some(Stamp::from_metadata(entry));
    } else if let Some(id) = layout::parse_signature(cluster, key) {
        listing.shown.entry(id).or_default().signature = Some(Stamp::from_metadata(entry));
    } else if key.as_ref().ends_with(".json") && listing.unknown_keys.len() < 100 {
        listing.unknown_keys.push(key.to_string());
    }
}

/// Parses a manifest, and checks that it belongs to the given snapshot and references no object of
/// another cluster and no other snapshot's chunk checksums.
fn parse_manifest(cluster: &ClusterName, id: &SnapshotId, bytes: &[u8]) -> Result<Manifest> {
    let key = layout::manifest(cluster, id);
    let manifest = Manifest::from_json(bytes)
        .map_err(|source| Error::Manifest { key: key.to_string(), source })?;
    if manifest.id != *id || manifest.cluster != *cluster {
        let reason = format!(
            "it contains the manifest of a different snapshot ({} in cluster {})",
            manifest.id, manifest.cluster
        );
        return Err(Error::damaged(&key, reason));
    }

    if layout::parse_image(cluster, &manifest.image.key).is_none() {
        return Err(Error::damaged(
            &key,
            "it refers to snapshot data outside the cluster's data prefix",
        ));
    }
    if !layout::references_own_chunks(&manifest) {
        return Err(Error::damaged(&key, "it refers to the chunk checksums of another snapshot"));
    }
    Ok(manifest)
}

// Incremental loading of a cluster's most recent manifests.

/// The maximum number of snapshots outside the windows that are read because of their revisions.
const MAX_MISDATED_SNAPSHOTS: usize = 16;

/// The maximum number of windows to read in search of a usable manifest.
const MAX_MANIFEST_BATCHES: usize = 64;

/// A cluster's most recent manifests, loaded on demand in the order of their IDs, newest first.
pub struct RecentSnapshots<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    listing: &'a Listing,
    now: DateTime<Utc>,
    /// All snapshot IDs, newest first, except that those dated in the future come last.
    ids_newest_first: Vec<SnapshotId>,
    loaded_snapshots: Vec<RecentSnapshot>,
    /// The number of IDs in `ids_newest_first` that have been processed.
    processed_id_count: usize,
}

/// A snapshot that [`RecentSnapshots`] has tried to load.
#[derive(Debug, Clone)]
pub struct RecentSnapshot {
    /// The snapshot's summary. If the manifest is unusable, it is based on the listing alone.
    pub candidate: Candidate,
    /// The manifest, or `None` if it is unusable.
    pub loaded: Option<LoadedManifest>,
    /// Whether the manifest failed verification with the configured public key, and must be
    /// ignored.
    pub distrusted: bool,
}

impl<'a> RecentSnapshots<'a> {
    /// Creates a loader for the snapshots in `listing`, without reading any manifests yet.
    #[must_use]
    pub fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        listing: &'a Listing,
        now: DateTime<Utc>,
    ) -> Self {
        let mut candidates: Vec<_> =
            listing.ids.iter().map(|id| candidate_from_listing(listing, id, now)).collect();
        newest::sort_by_date(&mut candidates);
        let ids_newest_first = candidates.into_iter().map(|candidate| candidate.id).collect();
        Self {
            repository,
            cluster,
            listing,
            now,
            ids_newest_first,
            loaded_snapshots: Vec::new(),
            processed_id_count: 0,
        }
    }

    /// Reads windows of manifests until one manifest is usable, all have been read, or
    /// `MAX_MANIFEST_BATCHES` is reached.
    ///
    /// This keeps invalid objects from other writers from hiding the real snapshots.
    ///
    /// # Errors
    /// Returns the same errors as [`RecentSnapshots::load_next_window`].
    pub async fn load_until_usable(&mut self) -> Result<()> {
        for _ in 0..MAX_MANIFEST_BATCHES {
            if !self.load_next_window().await?
                || self.loaded_snapshots.iter().any(|snapshot| snapshot.loaded.is_some())
            {
                break;
            }
        }
        self.load(&self.misdated_ids()).await
    }

    /// Returns the unread snapshots that were stored after the one with the latest date, and have a
    /// higher revision. A wrong clock can date the newest data outside every window that is read.
    fn misdated_ids(&self) -> Vec<SnapshotId> {
        let Some(last_dated) = self.manifests().next() else { return Vec::new() };
        let stored_at = |id: &SnapshotId| self.listing.stored_at.get(id);

        let mut misdated = Vec::new();
        for id in self.ids_newest_first.iter().skip(self.processed_id_count) {
            if id.revision() > last_dated.revision && stored_at(id) > stored_at(&last_dated.id) {
                misdated.push(*id);
            }
        }
        let mut misdated = sorted_by_revision(&misdated);
        misdated.truncate(MAX_MISDATED_SNAPSHOTS);
        misdated
    }

    /// Reads the next [`WINDOW`] manifests. Returns `false` if none were left to read.
    ///
    /// # Errors
    /// Returns [`Error::Store`] on a transient storage error. An unusable manifest is not an error.
    pub async fn load_next_window(&mut self) -> Result<bool> {
        let ids: Vec<_> = self
            .ids_newest_first
            .iter()
            .skip(self.processed_id_count)
            .take(WINDOW)
            .copied()
            .collect();
        self.load(&ids).await?;
        self.processed_id_count = self.processed_id_count.saturating_add(ids.len());
        Ok(!ids.is_empty())
    }

    async fn load(&mut self, ids: &[SnapshotId]) -> Result<()> {
        let mut ids = ids.to_vec();
        ids.retain(|id| self.loaded_snapshots.iter().all(|loaded| loaded.candidate.id != *id));

        let this = &*self;
        let reads = ids.into_iter().map(|id| async move { this.load_snapshot(&id).await });
        let results: Vec<_> = this.repository.overlap(Work::Request).run(reads).collect().await;
        for result in results {
            self.loaded_snapshots.extend(result?);
        }
        Ok(())
    }

    /// Returns `true` if a snapshot that has not been read has a revision above `revision`.
    pub(crate) fn has_unread_above(&self, revision: Revision) -> bool {
        let mut unread = self.ids_newest_first.iter().skip(self.processed_id_count);
        unread.any(|id| id.revision() > revision)
    }

    /// Returns one snapshot, reading its manifest if necessary. Returns `None` if the snapshot no
    /// longer exists.
    ///
    /// # Errors
    /// Returns the same errors as [`RecentSnapshots::load_next_window`].
    pub async fn load_snapshot(&self, id: &SnapshotId) -> Result<Option<RecentSnapshot>> {
        if let Some(snapshot) =
            self.loaded_snapshots.iter().find(|snapshot| snapshot.candidate.id == *id)
        {
            return Ok(Some(snapshot.clone()));
        }

        let stored_at = self.listing.stored_at.get(id).copied();
        let stamps = self.listing.shown.get(id).copied();
        match self.repository.read_manifest_cached(self.cluster, id, stamps).await {
            Ok(loaded) => {
                let candidate = Candidate::from_manifest(&loaded.manifest, stored_at, self.now);
                Ok(Some(RecentSnapshot { candidate, loaded: Some(loaded), distrusted: false }))
            }
            Err(Error::UnknownSnapshot { .. }) => Ok(None),
            Err(error) if is_outage(&error) => Err(error),
            Err(error) => {
                let candidate = candidate_from_listing(self.listing, id, self.now);
                // Parsing happens after signature verification, so an unparsable manifest is still
                // authentic. A newer version of etcdr may have written it.
                let is_unparsable = matches!(error, Error::Manifest { .. });
                let is_storage_error = error.store_fault().is_some();
                let distrusted =
                    self.repository.checks_signatures() && !is_unparsable && !is_storage_error;
                Ok(Some(RecentSnapshot { candidate, loaded: None, distrusted }))
            }
        }
    }

    /// Returns the last snapshot before each loss in the row that leads to the newest usable
    /// snapshot. The alarm over an empty start can outlast any window.
    ///
    /// # Errors
    /// Returns the same errors as [`RecentSnapshots::load_next_window`].
    pub async fn read_lost_ends(&self) -> Result<Vec<RecentSnapshot>> {
        let newest = self.manifests().find(|manifest| manifest.lineage().is_some());
        let mut next = newest.and_then(Manifest::last_before_loss);
        let mut ends = Vec::new();
        while ends.len() < MAX_LOSSES_IN_A_ROW
            && let Some(id) = next.and_then(|id| self.listing.find_copy_of(&id))
            && let Some(end) = self.load_snapshot(&id).await?
        {
            next = end.loaded.as_ref().and_then(|loaded| loaded.manifest.last_before_loss());
            ends.push(end);
        }
        Ok(ends)
    }

    /// Returns the snapshots loaded so far, in the order of their IDs, newest first.
    #[must_use]
    pub fn snapshots(&self) -> &[RecentSnapshot] {
        &self.loaded_snapshots
    }

    /// Returns all snapshot IDs, newest first, except that those dated in the future come last.
    #[must_use]
    pub fn order(&self) -> &[SnapshotId] {
        &self.ids_newest_first
    }

    /// Returns `true` if the snapshot has been loaded and failed verification with the public key.
    #[must_use]
    pub(crate) fn is_distrusted(&self, id: &SnapshotId) -> bool {
        self.loaded_snapshots
            .iter()
            .any(|snapshot| snapshot.candidate.id == *id && snapshot.distrusted)
    }

    /// Returns the etcd clusters that appear in the usable manifests loaded so far.
    #[must_use]
    pub fn clusters(&self) -> Clusters {
        let candidates = self.candidates();
        Lineages::new(&candidates, &self.states()).clusters(&candidates)
    }

    /// Like [`Self::clusters`], with the evidence of the change archive.
    ///
    /// # Errors
    /// Returns the errors of [`Repository::live_clusters`].
    pub async fn live_clusters(&self) -> Result<Clusters> {
        let candidates = self.candidates();
        let lineages = Lineages::new(&candidates, &self.states());
        self.repository.live_clusters(self.cluster, self.listing, &lineages, &candidates).await
    }

    /// Returns the usable manifests loaded so far, in the order of their IDs, newest first.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.loaded_snapshots
            .iter()
            .filter_map(|snapshot| Some(&snapshot.loaded.as_ref()?.manifest))
    }

    /// Returns the evidence about the lineages in the usable manifests loaded so far.
    #[must_use]
    pub fn states(&self) -> SnapshotStates {
        self.manifests().collect()
    }

    /// Returns the snapshots loaded so far whose manifests are usable.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        let usable = self.loaded_snapshots.iter().filter(|snapshot| snapshot.loaded.is_some());
        usable.map(|snapshot| snapshot.candidate).collect()
    }
}

/// Returns `true` if an error says nothing about the manifest that was requested. A disk error that
/// outlasts the retries affects one file, and must not prevent the use of other snapshots.
fn is_outage(error: &Error) -> bool {
    error.store_fault().is_some_and(|fault| fault.is_transient() && !fault.is_file_failure())
}

/// Builds a candidate from the listing alone, for a snapshot without a loaded manifest.
fn candidate_from_listing(listing: &Listing, id: &SnapshotId, now: DateTime<Utc>) -> Candidate {
    Candidate {
        id: *id,
        taken: SnapshotTime::saved(id, listing.stored_at.get(id).copied(), now),
        cluster_id: None,
        imported: false,
        stored_size: 0,
        proof: VerificationStatus::Suspect,
        lineage: None,
    }
}

// Search for a cluster's highest trusted revision. A restored cluster must start above it.

/// The maximum number of manifests to read in search of the highest revision. An attacker with
/// write access can create any number of keys with fake revisions.
const MAX_REVISION_SEARCH_READS: usize = 512;

/// The result of [`Repository::highest_revision`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HighestRevision {
    /// The highest revision of a snapshot whose manifest is usable, and signed if a public key is
    /// configured. `None` if no such snapshot was found.
    pub revision: Option<Revision>,
    /// The number of snapshots with higher revisions that were skipped because their manifests are
    /// unusable.
    pub passed_over: usize,
    /// Whether the search reached its read limit before it found a usable manifest.
    pub cut_short: bool,
}

impl Repository {
    /// Returns the highest revision in `listing` that a valid manifest confirms.
    ///
    /// An object key alone is not trusted, because an attacker with write access can create any
    /// key.
    ///
    /// # Errors
    /// Returns [`Error::Store`] on a transient storage error.
    pub async fn highest_revision(
        &self,
        cluster: &ClusterName,
        listing: &Listing,
    ) -> Result<HighestRevision> {
        let mut highest = HighestRevision::default();
        let ids = sorted_by_revision(&listing.ids);
        let over_limit = ids.len().saturating_sub(MAX_REVISION_SEARCH_READS);
        let read = |id| async move { (id, self.listed_manifest(cluster, listing, &id).await) };
        // The first manifest is nearly always valid, so no other is requested with it.
        let ids = ids.into_iter().take(MAX_REVISION_SEARCH_READS);
        let mut reads = self.overlap(Work::Request).run_first_alone(ids.map(read));

        while let Some((id, read)) = reads.next().await {
            match read {
                // Loading has checked that the manifest's revision matches its ID.
                Ok(_) => return Ok(HighestRevision { revision: Some(id.revision()), ..highest }),
                Err(Error::UnknownSnapshot { .. }) => {}
                Err(error) if is_outage(&error) => {
                    return Err(error);
                }
                Err(_) => highest.passed_over = highest.passed_over.saturating_add(1),
            }
        }
        Ok(HighestRevision { cut_short: over_limit > 0, ..highest })
    }
}

/// Returns a copy of `ids` sorted by revision, highest first.
fn sorted_by_revision(ids: &[SnapshotId]) -> Vec<SnapshotId> {
    let mut ids = ids.to_vec();
    ids.sort_unstable_by_key(|id| std::cmp::Reverse(id.revision()));
    ids
}
