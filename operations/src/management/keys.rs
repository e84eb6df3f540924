//! Whom snapshots are encrypted to, and whether the identities at hand open them: a backup is worth
//! as much as the key that somebody still has. [`KeyChange`] changes whom new ones are encrypted
//! to, and [`RotateRequest`] encrypts what is there to others.

mod change;
mod changes;
mod rotate;
mod survey;
mod warnings;

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, Inventory, Repository, SnapshotName};
use etcdr_schemas::manifest::{Encryption, Image};
use etcdr_schemas::report::{KeyListReport, KeyTestReport, RecipientUse, TriedKey};
use etcdr_schemas::{Diagnose as _, ExitCode, SnapshotId};

pub use crate::Error;

pub use change::KeyChange;
pub use rotate::{RotateRequest, Rotated};
pub use warnings::change_warning;

/// Reads the manifests of all clusters. `current` are those to whom new snapshots are encrypted.
///
/// # Errors
/// When the store does not answer. A manifest that cannot be used counts for nobody.
pub async fn list(
    repository: &Repository,
    current: &[String],
) -> Result<KeyListReport, RepositoryError> {
    let mut uses: BTreeMap<String, (u64, Option<SnapshotId>)> =
        current.iter().map(|recipient| (recipient.clone(), (0, None))).collect();
    let mut plain = 0;
    for cluster in repository.clusters().await? {
        Inventory::read(repository, &cluster, |id, examined| {
            let Some(manifest) = survey::usable(examined) else { return };
            let recipients = recipients(&manifest.image);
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

fn recipients(image: &Image) -> &[String] {
    match &image.codec.encryption {
        Some(Encryption::Age { recipients }) => recipients,
        None => &[],
    }
}

/// Tries each identity file with the newest snapshot of each cluster. Of an image, only its
/// beginning is fetched.
///
/// # Errors
/// When an identity cannot be read, or the store does not answer.
pub async fn test(
    repository: &Repository,
    files: &[String],
    now: DateTime<Utc>,
) -> Result<KeyTestReport, RepositoryError> {
    let (mut tried, mut ok) = (Vec::new(), true);
    for cluster in repository.clusters().await? {
        let newest = repository.resolve(&cluster, &SnapshotName::latest(), now).await;
        let snapshot = match newest {
            // Nothing was saved under this name yet.
            Err(RepositoryError::UnknownSnapshot { .. }) => continue,
            newest => newest?,
        };
        let image = repository.manifest(&cluster, &snapshot).await?.manifest.image;
        let mut any = image.codec.encryption.is_none();
        for file in files {
            let identity = Identities::read(&[file])?;
            let opens = match repository.open_image(&image, &identity).await {
                Ok(_) => true,
                Err(error) if error.exit_code() == ExitCode::Key => false,
                Err(error) => return Err(error),
            };
            any |= opens;
            let (cluster, identity) = (cluster.clone(), file.clone());
            tried.push(TriedKey { cluster, snapshot, identity, opens });
        }
        ok &= any;
    }
    Ok(KeyTestReport { repository: repository.location().to_string(), ok, tried })
}
