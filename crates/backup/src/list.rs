//! Lists a cluster's snapshots with their audit and drill results, holds, etcd cluster IDs and
//! clock anomalies.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_platform::saved_search::{FileSaver, FileSavers};
use etcdr_repository::{
    Candidate, Clusters, Error, HoldState, Inventory, Lineages, ListingScope, Loss, PublicKey,
    Repository, SnapshotTime, VerificationStatus, newest,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::report::{SnapshotList, SnapshotSummary, Unusable};
use etcdr_schemas::{ClusterName, Notice, NoticeKind, RaftIndex, Revision, SnapshotId};
use etcdr_setup::trust::memory::{Memory, Missing};
use futures_util::future::join4;

use crate::archive;
use crate::reports::{audits, drills};

pub mod timeline;

/// The reason shown for a snapshot that an audit found corrupt.
const FAILED_AUDIT_REASON: &str = "the snapshot failed an audit";
/// The maximum number of extra lookups for snapshot data that the listing lacks, newest first. It
/// exceeds the number of snapshots that can be committed while one listing runs.
const MAX_SNAPSHOT_DATA_LOOKUPS: usize = 32;
/// The maximum number of drill reports to read. With nightly drills, this covers about three weeks.
const MAX_DRILL_REPORTS: usize = 20;
/// The reason shown for a snapshot whose data does not match its manifest.
const DATA_MISSING_REASON: &str = "the snapshot data is missing or has the wrong size";

/// A snapshot list, with the problems that were found while reading it.
#[derive(Debug)]
pub struct Listed {
    /// The snapshots of the cluster.
    pub list: SnapshotList,
    /// The lineages of the snapshots.
    pub lineages: Lineages,
    /// Notes about metadata that could not be read: holds, audit reports or drill reports.
    pub notices: Vec<Notice>,
    /// The snapshots that are recorded in this host's local state but have disappeared.
    pub missing: Vec<Missing>,
    /// The host that has saved each snapshot's files.
    pub(crate) savers: FileSavers,
}

/// Lists the snapshots of a cluster, newest first. This reads every manifest.
///
/// `memory` is this host's local state, and `drill_keys` are additional public keys for drill
/// reports.
///
/// # Errors
/// Returns [`Error::UnknownCluster`] if the repository contains only other clusters, or an error
/// from the storage backend. An unusable manifest is not an error; it appears in the list.
pub async fn snapshots(
    repository: &Repository,
    cluster: &ClusterName,
    memory: &Memory,
    drill_keys: &[PublicKey],
    now: DateTime<Utc>,
) -> Result<Listed, Error> {
    let (inventory, mut manifests) = read_inventory(repository, cluster).await?;

    let listing = inventory.objects.listing();
    let (proofs, drills, holds, (timelines, missing_changes)) = Box::pin(join4(
        audits::read_snapshot_results(repository, cluster, &inventory.objects, now),
        read_drill_times(repository, cluster, &inventory, drill_keys, now),
        repository.holds(cluster, now),
        archive::read_timelines_and_missing_changes(repository, cluster, &listing, memory, now),
    ))
    .await;

    let mut notes = Vec::new();
    let proofs = default_on_error(proofs, "audit reports", &mut notes);
    let drills = default_on_error(drills, "drill reports", &mut notes);
    // The list is still useful if the holds cannot be read.
    let holds = default_on_error(holds, "holds", &mut notes);

    let candidates = inventory.candidates(&proofs, now);
    let lineages = Lineages::with_timelines(&candidates, &inventory.states, &timelines);
    let lineages = Box::pin(repository.with_accepted_losses(cluster, lineages)).await;
    let recent = newest::window(&candidates);
    let live = repository.live_clusters(cluster, &listing, &lineages, recent).await;
    let clusters = default_on_error(live.map(Some), "the change archive", &mut notes)
        .unwrap_or_else(|| lineages.clusters(recent));

    let mut snapshots = Vec::new();
    let mut savers = FileSavers::new();
    let mut image_lookups = 0;
    for candidate in &candidates {
        let Some(manifest) = manifests.remove(&candidate.id) else { continue };
        savers.insert(candidate.id, manifest.saver.clone());
        let proof = proofs.get(&candidate.id);
        let listed = inventory.objects.images.get(manifest.data_object_key.as_str());
        let mut has_image = listed.is_some_and(|image| image.size == manifest.stored_size);
        // The listing lacks the data of a snapshot that was committed while the listing ran.
        if !has_image && image_lookups < MAX_SNAPSHOT_DATA_LOOKUPS {
            image_lookups += 1;
            // One file that cannot be examined must not hide the other snapshots.
            let lookup = manifest.has_snapshot_data(repository, cluster).await.map(Some);
            has_image = default_on_error(lookup, "snapshot data", &mut notes) != Some(false);
        }

        let damaged = damage_reason(has_image, proof.copied());
        let held = holds.get(&candidate.id).and_then(HoldState::hold_description);
        let loss = lineages.loss_before(&candidate.id, now).filter(Loss::is_reported);
        let went_back_from =
            loss.filter(|it| it.cluster_id == candidate.cluster_id).map(|it| it.last);
        let proven_at = drills.get(&candidate.id).copied();
        let verified = proof == Some(&VerificationStatus::Audited) || proven_at.is_some();
        let entry = manifest.into_list_entry(candidate, damaged, &clusters, held);
        snapshots.push(SnapshotSummary { went_back_from, verified, proven_at, ..entry });
    }

    let misnamed = misnamed_manifests(&inventory, cluster);
    let list = SnapshotList {
        cluster: cluster.clone(),
        repository: Some(repository.location().to_string()),
        cluster_id: clusters.current,
        live_clusters: clusters.interleaved.iter().copied().collect(),
        snapshots,
        unusable: inventory.unusable.iter().cloned().chain(misnamed).collect(),
        breaks: lineages.breaks(),
    };

    let mut missing = memory.missing_snapshots(repository, cluster, &listing, now).await?;
    missing.extend(missing_changes.into_iter().map(Missing::from));
    Ok(Listed { list, lineages, notices: notes, missing, savers })
}

/// Lists the objects of a cluster, and summarizes its usable manifests.
async fn read_inventory(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<(Inventory, BTreeMap<SnapshotId, ManifestSummary>), Error> {
    let mut manifests = BTreeMap::new();
    let inventory =
        Inventory::read(repository, cluster, ListingScope::WithoutArchive, |id, examined| {
            if let Ok(examined) = examined
                && let Ok(manifest) = &examined.manifest
            {
                manifests.insert(*id, ManifestSummary::from_manifest(manifest));
            }
        });
    let inventory = inventory.await?;
    if inventory.objects.count == 0 {
        repository.require_cluster(cluster).await?;
    }
    Ok((inventory, manifests))
}

fn damage_reason(has_image: bool, proof: Option<VerificationStatus>) -> Option<&'static str> {
    let failed_audit = (proof == Some(VerificationStatus::Damaged)).then_some(FAILED_AUDIT_REASON);
    if has_image { failed_audit } else { Some(DATA_MISSING_REASON) }
}

/// Returns the value in `result`. On error, adds a note about `subject` and returns the default.
fn default_on_error<T: Default>(
    result: Result<T, Error>,
    subject: &str,
    notes: &mut Vec<Notice>,
) -> T {
    result.unwrap_or_else(|error| {
        notes.push(NoticeKind::MetadataUnreadable.with(format!("cannot read {subject}: {error}")));
        T::default()
    })
}

/// Returns the time of the last successful drill of each snapshot, according to recent drill
/// reports.
async fn read_drill_times(
    repository: &Repository,
    cluster: &ClusterName,
    inventory: &Inventory,
    keys: &[PublicKey],
    now: DateTime<Utc>,
) -> Result<BTreeMap<SnapshotId, DateTime<Utc>>, Error> {
    let listed =
        inventory.objects.drills.iter().rev().map(|(drill, stored_at)| (*drill, *stored_at));
    let listed: Vec<_> = listed.collect();
    let reports = drills::read(repository, cluster, &listed, keys, MAX_DRILL_REPORTS, now).await?;

    // Iterate oldest first, so that a snapshot's newest drill overwrites the earlier ones.
    let drills = reports.history.drills.into_iter().rev();
    Ok(drills.filter_map(|drill| Some((drill.proven?.snapshot.id, drill.ended_at))).collect())
}

/// Returns the JSON objects under `manifests/` whose names are not valid snapshot IDs.
fn misnamed_manifests(inventory: &Inventory, cluster: &ClusterName) -> Vec<Unusable> {
    let is_under_manifests = |key: &str| {
        let rest = key.strip_prefix(cluster.as_str());
        rest.is_some_and(|rest| rest.starts_with("/manifests/") && rest.ends_with(".json"))
    };

    let keys = inventory.objects.unknown_keys.iter().map(|(key, _)| key);
    let reason = "not a valid manifest file name";
    keys.filter(|key| is_under_manifests(key))
        .map(|key| Unusable { key: key.clone(), reason: reason.to_owned() })
        .collect()
}

/// The fields of a manifest that appear in the snapshot list.
struct ManifestSummary {
    compact_revision: Option<Revision>,
    raft_index: Option<RaftIndex>,
    uncompressed_size: u64,
    stored_size: u64,
    data_object_key: String,
    server_version: Option<String>,
    encrypted: bool,
    suspect: bool,
    imported: bool,
    saver: Option<FileSaver>,
}

impl ManifestSummary {
    fn from_manifest(manifest: &Manifest) -> Self {
        Self {
            compact_revision: manifest.compact_revision,
            raft_index: manifest.raft_index,
            uncompressed_size: manifest.image.plain_size,
            stored_size: manifest.image.stored_size,
            data_object_key: manifest.image.key.clone(),
            server_version: manifest.source.server_version.clone(),
            encrypted: manifest.image.codec.encryption.is_some(),
            suspect: !manifest.suspect.is_empty(),
            imported: manifest.kind == ImageKind::Imported,
            saver: FileSaver::of(manifest),
        }
    }

    /// Returns `true` if the snapshot data exists and has the expected size.
    async fn has_snapshot_data(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<bool, Error> {
        let stored = repository.stored_image(cluster, &self.data_object_key).await?;
        Ok(stored.is_some_and(|image| image.size == self.stored_size))
    }

    fn into_list_entry(
        self,
        candidate: &Candidate,
        damaged: Option<&str>,
        clusters: &Clusters,
        held: Option<String>,
    ) -> SnapshotSummary {
        let is_other_cluster =
            candidate.cluster_id != clusters.current || clusters.ambiguous().is_some();
        SnapshotSummary {
            id: candidate.id,
            time: candidate.id.time(),
            revision: candidate.id.revision(),
            compact_revision: self.compact_revision,
            raft_index: self.raft_index,
            plain_size: self.uncompressed_size,
            stored_size: self.stored_size,
            server_version: self.server_version,
            encrypted: self.encrypted,
            suspect: self.suspect,
            held,
            taken_at: candidate.taken.time(),
            dated_ahead: matches!(candidate.taken, SnapshotTime::Ahead { .. }),
            imported: self.imported,
            damaged: damaged.map(str::to_owned),
            went_back_from: None,
            verified: false,
            proven_at: None,
            cluster_id: candidate.cluster_id,
            other_cluster: is_other_cluster,
        }
    }
}
