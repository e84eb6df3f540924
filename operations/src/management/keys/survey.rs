//! What of a cluster is encrypted to whom, before anything is encrypted to others.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::{Error, ExaminedManifest, Inventory, Recipients, Repository};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterName, SnapshotId};

use super::recipients;

/// The snapshots of a cluster, by whether they are encrypted to the recipients that are wanted.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) inventory: Inventory,
    /// Encrypted to others, the oldest first.
    pub(super) due: Vec<SnapshotId>,
    /// Not encrypted.
    pub(super) plain: Vec<SnapshotId>,
    /// How many are as they should be.
    pub(super) current: u64,
    /// The newest one, and whether it is a copy that is encrypted to others.
    newest: Option<(SnapshotId, bool)>,
    /// What an earlier run has written in the place of one that is still there.
    pub(super) written: BTreeMap<SnapshotId, SnapshotId>,
}

impl Survey {
    /// Reads all manifests. One that cannot be used is in the inventory only.
    pub(super) async fn take(
        repository: &Repository,
        cluster: &ClusterName,
        wanted: &Recipients,
    ) -> Result<Self, Error> {
        let (wanted, own) = (set(wanted.texts()), &repository.info().repository_id);
        let mut survey = Self::default();
        let inventory = Inventory::read(repository, cluster, |id, examined| {
            let Some(manifest) = usable(examined) else { return };
            let readers = recipients(&manifest.image);
            let copied = manifest.repository_id.as_ref().is_some_and(|home| home != own);
            let copied = copied && !readers.is_empty() && set(readers) != wanted;
            survey.newest = survey.newest.max(Some((*id, copied)));
            match readers {
                [] => survey.plain.push(*id),
                readers if set(readers) == wanted => {
                    survey.current = survey.current.saturating_add(1);
                    survey.written.extend(manifest.replaces.map(|old| (old, *id)));
                }
                _ => survey.due.push(*id),
            }
        });
        survey.inventory = inventory.await?;
        let there = &survey.inventory.entries;
        survey.due.retain(|id| there.contains_key(id));
        survey.due.reverse();
        Ok(survey)
    }

    /// The newest snapshot, where it is a copy that is encrypted to others: in its own repository,
    /// the recipients may be others by now.
    pub(super) fn newest_copy(&self) -> Option<SnapshotId> {
        self.newest.filter(|(_, copied)| *copied).map(|(id, _)| id)
    }

    /// Bytes of the image of a snapshot.
    pub(super) fn size(&self, id: &SnapshotId) -> u64 {
        self.inventory.entries.get(id).map_or(0, |entry| entry.stored_size)
    }
}

/// What a manifest says that may be believed.
pub(super) fn usable(examined: &Result<ExaminedManifest, Error>) -> Option<&Manifest> {
    let examined = examined.as_ref().ok().filter(|examined| examined.signature.is_ok())?;
    examined.manifest.as_ref().ok()
}

/// The order in which recipients are listed says nothing.
pub(super) fn set(texts: &[String]) -> BTreeSet<&str> {
    texts.iter().map(String::as_str).collect()
}
