//! Keeps the deletion log of a signed repository signed.
//!
//! Hosts that verify signatures cannot tell an unsigned deletion from an attack. A deletion
//! therefore requires the signing key, and only an operator signs a page that lacks a signature.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use etcdr_schemas::ledger::MAX_PAGE_BYTES;
use etcdr_schemas::report::{UnsignedPage, Unusable};
use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::StreamExt as _;
use object_store::path::Path;

use super::{DeletionLogPageRead, ListedDeletionLogPage};
use crate::catalog::ManifestStamps;
use crate::error::{Error, Result};
use crate::layout;
use crate::repository::Repository;
use crate::sign::{SignatureSubject, SigningKey};
use crate::store::overlap::Work;
use crate::store::retry::with_retries;

/// The number of newest snapshots of which one signature marks a cluster as signed. A few saves
/// without the key do not end the protection, but giving up signatures does.
const RECENT_SNAPSHOTS: usize = 10;

/// The pages of a deletion log that have no valid signature.
#[derive(Debug, Default)]
pub struct UnsignedDeletions {
    /// The valid pages, oldest first.
    pub pages: Vec<UnsignedPage>,
    /// The pages that are unreadable or invalid, and are never signed.
    pub unusable: Vec<Unusable>,
    /// The key and the bytes of each valid page, so that a signature covers what was listed.
    stored: Vec<(Path, Bytes)>,
}

impl Repository {
    /// Checks that a deletion would be signed as the cluster's readers require. `listed` has the
    /// cluster's manifests and signatures.
    ///
    /// Logging a deletion repeats this check. Call it earlier to refuse before any other change.
    ///
    /// # Errors
    /// Returns [`Error::UnsignedDeletion`].
    pub fn require_deletion_key(
        &self,
        listed: &BTreeMap<SnapshotId, ManifestStamps>,
    ) -> Result<()> {
        let reason = match self.signer() {
            Some(signer) if self.check_signer(signer).is_err() => {
                "the public key does not verify the signing key"
            }
            None if self.expects_signatures(listed) => "no signing key was given",
            _ => return Ok(()),
        };
        Err(Error::UnsignedDeletion { reason })
    }

    /// Returns `true` if a public key is configured, or one of the newest snapshots is signed.
    #[must_use]
    pub fn expects_signatures(&self, listed: &BTreeMap<SnapshotId, ManifestStamps>) -> bool {
        let snapshots = listed.values().rev().filter(|stamps| stamps.manifest.is_some());
        self.checks_signatures()
            || snapshots.take(RECENT_SNAPSHOTS).any(|stamps| stamps.signature.is_some())
    }

    /// Returns this repository as the hosts that verify its signer's pages see it.
    pub(crate) fn as_verified(&self) -> Result<Cow<'_, Self>> {
        Ok(match (&self.public_key, self.signer()) {
            (None, Some(signer)) => Cow::Owned(self.clone().with_public_key(signer.public_key()?)),
            _ => Cow::Borrowed(self),
        })
    }

    /// Finds the pages of a cluster's deletion log that have no valid signature. Without any key,
    /// it finds only those that have no signature at all.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend fails.
    pub async fn unsigned_deletions(&self, cluster: &ClusterName) -> Result<UnsignedDeletions> {
        let list = || self.list_deletion_log_pages(cluster);
        let listing = with_retries(&self.retry_policy, list).await?;
        // The keys beside the signing key include those from before its rotation.
        let verifier = match self.verifying(cluster).await {
            Some(found) => Cow::Owned(found.repository),
            None => self.as_verified()?,
        };

        let verifier = &*verifier;
        let reads = listing.pages.into_iter().rev().map(|(key, listed)| {
            let read = async move {
                let unsigned = self.read_if_unsigned(verifier, cluster, &key, listed).await;
                (key, listed, unsigned)
            };
            (listed.object.size, read)
        });
        let mut reads = self.overlap(Work::Request).run_sized(reads);

        let mut found = UnsignedDeletions::default();
        while let Some((key, listed, unsigned)) = reads.next().await {
            let (page, bytes) = match unsigned {
                Ok(None) => continue,
                Ok(Some(unsigned)) => unsigned,
                Err(error) => (DeletionLogPageRead::from_error(error)?, Bytes::new()),
            };
            match page {
                DeletionLogPageRead::Usable(contents) => {
                    let bad_signature = listed.signature.is_some();
                    found.pages.push(UnsignedPage {
                        key: key.to_string(),
                        bad_signature,
                        contents,
                    });
                    found.stored.push((key, bytes));
                }
                DeletionLogPageRead::Unusable(reason) => {
                    found.unusable.push(Unusable { key: key.to_string(), reason });
                }
                DeletionLogPageRead::Gone => {}
            }
        }
        Ok(found)
    }

    /// Returns a page with its bytes, or `None` if `verifier` accepts its signature.
    async fn read_if_unsigned(
        &self,
        verifier: &Self,
        cluster: &ClusterName,
        key: &Path,
        listed: ListedDeletionLogPage,
    ) -> Result<Option<(DeletionLogPageRead, Bytes)>> {
        let bytes = self.read_small_object(key, MAX_PAGE_BYTES).await?;
        if listed.signature.is_some() {
            let subject = SignatureSubject::deletion_log_page(key);
            match verifier.verify_object_signature(key, &subject, &bytes).await {
                Ok(()) => return Ok(None),
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some((self.parse_deletion_log_page(cluster, &bytes).await?, bytes)))
    }

    /// Signs the pages that an operator has accepted.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the public key does not verify `signer`, or [`Error::Store`].
    pub async fn sign_deletions(
        &self,
        unsigned: &UnsignedDeletions,
        signer: &SigningKey,
    ) -> Result<()> {
        self.check_signer(signer)?;
        let writes = unsigned.stored.iter().map(|(key, bytes)| async move {
            let text = signer.sign(&SignatureSubject::deletion_log_page(key), bytes)?;
            self.put_object(&layout::signature_of(key), &Bytes::from(text)).await
        });
        self.overlap(Work::Request).complete(writes).await.1
    }
}
