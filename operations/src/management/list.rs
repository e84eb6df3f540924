//! Lists the snapshots of a cluster with what is known of each: what an audit found, whose it is,
//! and whether its time can be believed.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Clusters, Error, HoldState, Inventory, Proof, PublicKey, Repository, Taken, newest,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::report::{SnapshotList, SnapshotSummary, Unusable};
use etcdr_schemas::{
    ClusterName, HasNotices as _, Notice, NoticeKind, RaftIndex, Revision, SnapshotId,
};

use crate::management::{audit, drill_reports};
use crate::setup::trust::memory::{Memory, Missing};

/// What an audit says of a damaged snapshot.
const FOUND_DAMAGED: &str = "the snapshot failed an audit";
/// Most images that are asked for beside the listing, the newest first: more are not committed
/// while it is made.
const MAX_ASKED: usize = 32;
/// Newest drills whose reports are read for a list: with one each night, those of three weeks.
const DRILLS: usize = 20;
const NO_IMAGE: &str = "the snapshot data is missing or has the wrong size";

/// A list, and what could not be read for it.
#[derive(Debug)]
pub struct Listed {
    /// The list.
    pub list: SnapshotList,
    /// Why something is not in it: holds, or what audits found.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// Snapshots that this machine has seen, and that are gone.
    pub missing: Vec<Missing>,
}

/// Lists the snapshots of a cluster, the newest first. Every manifest is read. `memory` is what
/// this machine has seen; `drill_keys` may vouch for reports of drills.
///
/// # Errors
/// [`Error::UnknownCluster`] where the repository has other clusters and not this one; what the
/// store says. A manifest that cannot be used is in the list.
pub async fn snapshots(
    repository: &Repository,
    cluster: &ClusterName,
    memory: &Memory,
    drill_keys: &[PublicKey],
    now: DateTime<Utc>,
) -> Result<Listed, Error> {
    let mut manifests: BTreeMap<SnapshotId, Row> = BTreeMap::new();
    let inventory = Inventory::read(repository, cluster, |id, examined| {
        if let Ok(examined) = examined
            && let Ok(manifest) = &examined.manifest
        {
            manifests.insert(*id, Row::of(manifest));
        }
    });
    let inventory = inventory.await?;
    if inventory.objects.count == 0 {
        repository.require_cluster(cluster).await?;
    }
    let mut notes = Vec::new();
    let proofs = audit::proofs(repository, cluster, &inventory.objects, now).await;
    let proofs = or_note(proofs, "audit reports", &mut notes);
    let drills = proven(repository, cluster, &inventory, drill_keys, now).await;
    let drills = or_note(drills, "drill reports", &mut notes);
    // A list without holds is better than no list.
    let holds = or_note(repository.holds(cluster, now).await, "holds", &mut notes);
    let all = inventory.candidates(&proofs, now);
    let clusters = Clusters::of(newest::window(&all));
    let (mut snapshots, mut asked) = (Vec::new(), 0);
    for (place, one) in all.iter().enumerate() {
        let Some(row) = manifests.remove(&one.id) else { continue };
        let audited = proofs.get(&one.id);
        let listed = inventory.objects.images.get(row.image.as_str());
        let mut there = listed.is_some_and(|image| image.size == row.stored_size);
        // The image of a snapshot that was committed while this was listed is not in the listing.
        if !there && asked < MAX_ASKED {
            asked += 1;
            there = row.has_image(repository, cluster).await?;
        }
        let damaged = if !there {
            Some(NO_IMAGE)
        } else {
            (audited == Some(&Proof::Damaged)).then_some(FOUND_DAMAGED)
        };
        let held = holds.get(&one.id).and_then(HoldState::holding);
        let earlier = all.get(place + 1..).unwrap_or_default();
        let went_back_from = newest::went_back(earlier, one).map(|earlier| earlier.id);
        let proven_at = drills.get(&one.id).copied();
        let verified = audited == Some(&Proof::Audited) || proven_at.is_some();
        let summary = row.summary(one, damaged, &clusters, held);
        snapshots.push(SnapshotSummary { went_back_from, verified, proven_at, ..summary });
    }
    let list = SnapshotList {
        cluster: cluster.clone(),
        repository: Some(repository.location().to_string()),
        cluster_id: clusters.current,
        live_clusters: clusters.interleaved.iter().copied().collect(),
        snapshots,
        unusable: inventory.unusable.iter().cloned().chain(strange(&inventory, cluster)).collect(),
    };
    let listing = inventory.objects.listing();
    let missing = memory.missing(repository, cluster, &listing, now).await?;
    Ok(Listed { list, notes: Vec::new(), notices: Vec::new(), missing }.with_notices(notes))
}

/// What was read; nothing, and a note, where it cannot be.
fn or_note<T: Default>(read: Result<T, Error>, what: &str, notes: &mut Vec<Notice>) -> T {
    read.unwrap_or_else(|error| {
        notes.push(NoticeKind::MetadataUnreadable.with(format!("cannot read {what}: {error}")));
        T::default()
    })
}

/// The snapshots that the newest drills restored, and when.
async fn proven(
    repository: &Repository,
    cluster: &ClusterName,
    inventory: &Inventory,
    keys: &[PublicKey],
    now: DateTime<Utc>,
) -> Result<BTreeMap<SnapshotId, DateTime<Utc>>, Error> {
    let listed = inventory.objects.drills.iter().rev().map(|(drill, at)| (*drill, *at));
    let listed: Vec<_> = listed.collect();
    let read = drill_reports::read(repository, cluster, &listed, keys, DRILLS, now).await?;
    // The newest drill of a snapshot is the last to be put in.
    let drills = read.history.drills.into_iter().rev();
    Ok(drills.filter_map(|drill| Some((drill.proven?.snapshot.id, drill.ended_at))).collect())
}

/// What lies among the manifests and is none.
fn strange(inventory: &Inventory, cluster: &ClusterName) -> Vec<Unusable> {
    let among = |key: &str| {
        let rest = key.strip_prefix(cluster.as_str());
        rest.is_some_and(|rest| rest.starts_with("/manifests/") && rest.ends_with(".json"))
    };
    let keys = inventory.objects.unknown_keys.iter().map(|(key, _)| key);
    let reason = "not a valid manifest file name";
    keys.filter(|key| among(key))
        .map(|key| Unusable { key: key.clone(), reason: reason.to_owned() })
        .collect()
}

/// What a line of the list takes from a manifest.
struct Row {
    compact_revision: Option<Revision>,
    raft_index: Option<RaftIndex>,
    plain_size: u64,
    stored_size: u64,
    image: String,
    server_version: Option<String>,
    encrypted: bool,
    suspect: bool,
    imported: bool,
}

impl Row {
    fn of(manifest: &Manifest) -> Self {
        Self {
            compact_revision: manifest.compact_revision,
            raft_index: manifest.raft_index,
            plain_size: manifest.image.plain_size,
            stored_size: manifest.image.stored_size,
            image: manifest.image.key.clone(),
            server_version: manifest.source.server_version.clone(),
            encrypted: manifest.image.codec.encryption.is_some(),
            suspect: !manifest.suspect.is_empty(),
            imported: manifest.kind == ImageKind::Imported,
        }
    }

    async fn has_image(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<bool, Error> {
        let stored = repository.stored_image(cluster, &self.image).await?;
        Ok(stored.is_some_and(|image| image.size == self.stored_size))
    }

    fn summary(
        self,
        one: &Candidate,
        damaged: Option<&str>,
        clusters: &Clusters,
        held: Option<String>,
    ) -> SnapshotSummary {
        let other = one.cluster_id != clusters.current || clusters.ambiguous().is_some();
        SnapshotSummary {
            id: one.id,
            time: one.id.time(),
            revision: one.id.revision(),
            compact_revision: self.compact_revision,
            raft_index: self.raft_index,
            plain_size: self.plain_size,
            stored_size: self.stored_size,
            server_version: self.server_version,
            encrypted: self.encrypted,
            suspect: self.suspect,
            held,
            taken_at: one.taken.time(),
            dated_ahead: matches!(one.taken, Taken::Ahead { .. }),
            imported: self.imported,
            damaged: damaged.map(str::to_owned),
            went_back_from: None,
            verified: false,
            proven_at: None,
            cluster_id: one.cluster_id,
            other_cluster: other,
        }
    }
}

etcdr_schemas::has_notices!(Listed { notes: Note });
