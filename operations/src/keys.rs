//! Manages the recipients that snapshots are encrypted to.
//!
//! A backup is useless without its decryption key, so [`list`] reports the recipients in use and
//! [`test()`] checks the available keys. [`KeyChange`] changes the recipients of new snapshots, and
//! [`RotateRequest`] re-encrypts existing backups.

mod change;
mod changes;
mod rotate;
mod signing;
mod survey;
mod warnings;

use std::collections::BTreeMap;

pub use change::KeyChange;
use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Identities, Inventory, ListingScope, Repository, SnapshotName,
};
use etcdr_schemas::manifest::{Encryption, Image};
use etcdr_schemas::report::{KeyListReport, KeyTestReport, RecipientUse, TriedKey};
use etcdr_schemas::{Diagnose as _, ExitCode, SnapshotId};
pub use rotate::{RotateRequest, Rotated};
pub use signing::{drop_earlier_key, replace_signing_key};
pub use warnings::change_warning;

use crate::Error;

/// Counts the snapshots that are encrypted to each recipient, across all clusters. `current`
/// contains the recipients of new snapshots.
///
/// # Errors
/// Fails if the storage backend fails. Unusable manifests are skipped.
pub async fn list(
    repository: &Repository,
    current: &[String],
) -> Result<KeyListReport, RepositoryError> {
    let mut uses: BTreeMap<String, (u64, Option<SnapshotId>)> =
        current.iter().map(|recipient| (recipient.clone(), (0, None))).collect();
    let mut plain = 0;
    for cluster in repository.clusters().await? {
        Inventory::read(repository, &cluster, ListingScope::WithoutArchive, |id, examined| {
            let Some(manifest) = survey::trusted_manifest(examined) else { return };
            let recipients = snapshot_data_recipients(&manifest.image);
            plain += u64::from(recipients.is_empty());
            for recipient in recipients {
                let (count, newest) = uses.entry(recipient.clone()).or_default();
                *count += 1;
                *newest = (*newest).max(Some(*id));
            }
        })
        .await?;
    }

    let recipients = uses.into_iter().map(|(recipient, (snapshots, newest))| RecipientUse {
        current: current.contains(&recipient),
        recipient,
        snapshots,
        newest,
    });
    let repository = repository.location().to_string();
    Ok(KeyListReport { repository, recipients: recipients.collect(), plain })
}

/// Returns the recipients of a snapshot's data, or an empty slice if the data is not encrypted.
fn snapshot_data_recipients(image: &Image) -> &[String] {
    match &image.codec.encryption {
        Some(Encryption::Age { recipients }) => recipients,
        None => &[],
    }
}

/// Tests each decryption key file against the newest snapshot of each cluster. Only the start of
/// the snapshot data is downloaded.
///
/// # Errors
/// Fails if a decryption key cannot be read or the storage backend fails.
pub async fn test(
    repository: &Repository,
    files: &[String],
    now: DateTime<Utc>,
) -> Result<KeyTestReport, RepositoryError> {
    let mut tried = Vec::new();
    let mut ok = true;
    for cluster in repository.clusters().await? {
        let newest = repository.resolve(&cluster, &SnapshotName::latest(), now).await;
        let snapshot = match newest {
            // This cluster has no snapshots yet.
            Err(RepositoryError::UnknownSnapshot { .. }) => continue,
            newest => newest?,
        };

        let image = repository.manifest(&cluster, &snapshot).await?.manifest.image;
        let mut is_readable = image.codec.encryption.is_none();
        for file in files {
            let identity = Identities::read(&[file])?;
            let opens = match repository.open_image(&image, &identity).await {
                Ok(_) => true,
                Err(error) if error.exit_code() == ExitCode::Key => false,
                Err(error) => return Err(error),
            };
            is_readable |= opens;
            tried.push(TriedKey {
                cluster: cluster.clone(),
                snapshot,
                identity: file.clone(),
                opens,
            });
        }
        ok &= is_readable;
    }

    Ok(KeyTestReport { repository: repository.location().to_string(), ok, tried })
}
