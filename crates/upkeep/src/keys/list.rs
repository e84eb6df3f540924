//! Lists the recipients that backups are encrypted to.
//!
//! Operators discard keys by this list, so every backup is either counted or named in a warning.

use std::collections::BTreeMap;

use etcdr_repository::{Error, ExaminedManifest, Inventory, ListingScope, Repository};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{KeyListReport, RecipientUse};
use etcdr_schemas::{ClusterName, HasNotices as _, Notice, NoticeKind};

use super::changes::EncryptedSegments;
use super::snapshot_data_recipients;

/// Counts the snapshots and segments that are encrypted to each recipient, across all clusters.
/// `current` contains the recipients of new backups.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn list(repository: &Repository, current: &[String]) -> Result<KeyListReport, Error> {
    let mut tally = Tally::default();
    for recipient in current {
        tally.use_of(recipient).current = true;
    }
    for cluster in repository.clusters().await? {
        tally.add_snapshots(repository, &cluster).await?;
        tally.add_segments(repository, &cluster).await?;
    }

    let report = KeyListReport {
        repository: repository.location().to_string(),
        recipients: tally.uses.into_values().collect(),
        plain: tally.plain,
        warnings: Vec::new(),
        notices: Vec::new(),
    };
    Ok(report.with_notices(tally.warnings))
}

#[derive(Default)]
struct Tally {
    uses: BTreeMap<String, RecipientUse>,
    plain: u64,
    warnings: Vec<Notice>,
}

impl Tally {
    fn use_of(&mut self, recipient: &str) -> &mut RecipientUse {
        let unused = || RecipientUse { recipient: recipient.to_owned(), ..RecipientUse::default() };
        self.uses.entry(recipient.to_owned()).or_insert_with(unused)
    }

    async fn add_snapshots(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<(), Error> {
        let inventory =
            Inventory::read(repository, cluster, ListingScope::WithoutArchive, |id, examined| {
                // A snapshot without a valid signature needs its decryption key too.
                let Ok(ExaminedManifest { manifest: Ok(manifest), .. }) = examined else { return };
                let recipients = snapshot_data_recipients(&manifest.image);
                self.plain += u64::from(recipients.is_empty());
                for recipient in recipients {
                    let used = self.use_of(recipient);
                    used.snapshots += 1;
                    used.newest = used.newest.max(Some(*id));
                }
            });

        for manifest in inventory.await?.unusable {
            self.warnings.push(NoticeKind::ManifestUnusable.with(format!(
                "cannot tell which key {} needs, so discard no key yet: {}",
                manifest.key, manifest.reason
            )));
        }
        Ok(())
    }

    async fn add_segments(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
    ) -> Result<(), Error> {
        let mut unknown_count = 0_u64;
        let mut first_unknown = None;
        let mut segments = EncryptedSegments::new(repository, cluster).await?;
        while let Some(part) = segments.next().await? {
            for (segment, recipients) in part {
                if recipients.is_empty() {
                    unknown_count += 1;
                    first_unknown.get_or_insert_with(|| segment.key().to_owned());
                }
                for recipient in &recipients {
                    self.use_of(recipient).segments += 1;
                }
            }
        }

        if let Some(key) = first_unknown {
            self.warnings.push(NoticeKind::ArchiveSegmentSkipped.with(format!(
                "cannot read the recipients of {}, such as {key}, so discard no key yet",
                counted(unknown_count, "segment")
            )));
        }
        Ok(())
    }
}
