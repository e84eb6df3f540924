//! Public keys that nobody configured, but that lie beside a command's key files.
//!
//! Such a key may be stale or unrelated. It therefore rejects nothing by itself, and counts only if
//! it verifies something in the repository.

use std::path::PathBuf;

use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::StreamExt as _;

use crate::repository::{InfoSignature, Repository};
use crate::sign::{FoundKeys, PublicKey};
use crate::store::overlap::Work;

/// The view of a repository that a host with the found keys as its configured keys would have.
#[derive(Debug, Clone)]
pub struct VerifyingRepository {
    /// The repository, which rejects whatever the keys do not verify.
    pub repository: Repository,
    /// The first key that has verified something.
    pub key_file: PathBuf,
    /// The ID of that key.
    pub key_id: String,
}

impl Repository {
    /// Attaches keys for [`Self::verifying`]. They do not affect what this repository accepts.
    #[must_use]
    pub fn with_found_keys(mut self, keys: FoundKeys) -> Self {
        self.found_keys = keys;
        self
    }

    /// Returns the found keys that may have signed a drill report, unless a key is configured.
    #[must_use]
    pub fn found_report_keys(&self) -> Vec<PublicKey> {
        if self.checks_signatures() {
            return Vec::new();
        }
        let signing = self.found_keys.signing.iter().map(|(_, key)| key);
        signing.chain(&self.found_keys.drill).cloned().collect()
    }

    /// Returns the view under the found keys, if no key is configured, and one of them verifies
    /// `etcdr.json` or a snapshot of `cluster`.
    pub async fn verifying(&self, cluster: &ClusterName) -> Option<VerifyingRepository> {
        if self.checks_signatures() {
            return None;
        }
        for (file, key) in &self.found_keys.signing {
            if self.has_signature_of(key, cluster).await {
                let others = self.found_keys.signing.iter().filter(|(other, _)| other != file);
                let keys = others.fold(key.clone(), |keys, (_, it)| keys.or(it.clone(), None));
                return Some(VerifyingRepository {
                    repository: self.clone().with_public_key(keys),
                    key_file: file.clone(),
                    key_id: key.id(),
                });
            }
        }
        None
    }

    async fn has_signature_of(&self, key: &PublicKey, cluster: &ClusterName) -> bool {
        let repository = self.clone().with_public_key(key.clone());
        let (info, listing) = tokio::join!(repository.info_signature(None), self.list(cluster));
        if matches!(info, Ok(InfoSignature::Good { .. })) {
            return true;
        }

        let Ok(listing) = listing else { return false };
        let mut signed: Vec<SnapshotId> = listing.ids.clone();
        signed.retain(|id| listing.shown.get(id).is_some_and(|it| it.signature.is_some()));
        let (repository, listing) = (&repository, &listing);
        let verify =
            |id| async move { repository.listed_manifest(cluster, listing, &id).await.is_ok() };
        let results = self.overlap(Work::Request).run(signed.into_iter().map(verify));
        results.any(std::future::ready).await
    }
}
