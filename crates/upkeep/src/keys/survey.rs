//! Classifies a cluster's snapshots by their recipients, before a key rotation.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::{Error, ExaminedManifest, Inventory, ListingScope, Recipients, Repository};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterName, SnapshotId};

use super::snapshot_data_recipients;

/// The snapshots of a cluster, grouped by whether they are encrypted to the new recipients.
#[derive(Debug, Default)]
pub(super) struct KeyRotationPlan {
    pub(super) inventory: Inventory,
    /// The snapshots that need to be re-encrypted, oldest first.
    pub(super) to_reencrypt: Vec<SnapshotId>,
    /// The unencrypted snapshots.
    pub(super) unencrypted: Vec<SnapshotId>,
    /// The number of snapshots that are already encrypted to the new recipients.
    pub(super) up_to_date_count: u64,
    /// The newest snapshot, and whether it was copied from another repository and has other
    /// recipients.
    newest_snapshot: Option<(SnapshotId, bool)>,
    /// The re-encrypted snapshots that an earlier run wrote, by the ID of the snapshot they
    /// replace.
    pub(super) existing_replacements: BTreeMap<SnapshotId, SnapshotId>,
}

impl KeyRotationPlan {
    /// Reads all manifests of a cluster. Unusable manifests appear only in the inventory.
    pub(super) async fn read(
        repository: &Repository,
        cluster: &ClusterName,
        wanted: &Recipients,
    ) -> Result<Self, Error> {
        let wanted = recipient_set(wanted.texts());
        let own_id = &repository.info().repository_id;

        let mut survey = Self::default();
        let inventory =
            Inventory::read(repository, cluster, ListingScope::WithoutArchive, |id, examined| {
                let Some(manifest) = trusted_manifest(examined) else { return };
                let recipients = snapshot_data_recipients(&manifest.image);
                let is_copy =
                    manifest.repository_id.as_ref().is_some_and(|origin| origin != own_id);
                let is_foreign_copy =
                    is_copy && !recipients.is_empty() && recipient_set(recipients) != wanted;
                survey.newest_snapshot = survey.newest_snapshot.max(Some((*id, is_foreign_copy)));

                match recipients {
                    [] => survey.unencrypted.push(*id),
                    recipients if recipient_set(recipients) == wanted => {
                        survey.up_to_date_count = survey.up_to_date_count.saturating_add(1);
                        survey
                            .existing_replacements
                            .extend(manifest.replaces.map(|old| (old, *id)));
                    }
                    _ => survey.to_reencrypt.push(*id),
                }
            });
        survey.inventory = inventory.await?;

        let entries = &survey.inventory.entries;
        survey.to_reencrypt.retain(|id| entries.contains_key(id));
        survey.to_reencrypt.reverse();
        Ok(survey)
    }

    /// Returns the newest snapshot if it was copied from another repository and has other
    /// recipients. In that case, the recipients of the source repository may have changed.
    pub(super) fn newest_if_foreign_copy(&self) -> Option<SnapshotId> {
        self.newest_snapshot.filter(|(_, is_foreign_copy)| *is_foreign_copy).map(|(id, _)| id)
    }

    /// Returns the stored size of a snapshot's data in bytes, or 0 for an unknown snapshot.
    pub(super) fn stored_size(&self, id: &SnapshotId) -> u64 {
        self.inventory.entries.get(id).map_or(0, |entry| entry.stored_size)
    }
}

/// Returns the manifest if it is valid and passed the signature check.
fn trusted_manifest(examined: &Result<ExaminedManifest, Error>) -> Option<&Manifest> {
    let examined = examined.as_ref().ok().filter(|examined| examined.signature.is_ok())?;
    examined.manifest.as_ref().ok()
}

/// Returns the recipients as a set, because their order is irrelevant.
pub(super) fn recipient_set(texts: &[String]) -> BTreeSet<&str> {
    texts.iter().map(String::as_str).collect()
}
