//! Manages the recipients that snapshots are encrypted to.
//!
//! A backup is useless without its decryption key, so [`list()`] reports the recipients in use and
//! [`test()`] checks the available keys. [`KeyChange`] changes the recipients of new snapshots, and
//! [`RotateRequest`] re-encrypts existing backups.

mod change;
mod changes;
mod list;
mod rotate;
mod signing;
mod survey;
mod warnings;

pub use change::KeyChange;
use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName};
use etcdr_schemas::manifest::{Encryption, Image};
use etcdr_schemas::report::{KeyTestReport, TriedKey};
use etcdr_schemas::secrets::IdentitySource;
use etcdr_schemas::{Diagnose as _, ExitCode};
pub use list::list;
pub use rotate::{RotateRequest, Rotated};
pub use signing::{drop_earlier_key, replace_signing_key};
pub use warnings::change_warning;

use crate::Error;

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
    files: &[IdentitySource],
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
            let identity = Identities::read(&[file.expose()])?;
            let opens = match repository.open_image(&image, &identity).await {
                Ok(_) => true,
                Err(error) if error.exit_code() == ExitCode::Key => false,
                Err(error) => return Err(error),
            };
            is_readable |= opens;
            tried.push(TriedKey {
                cluster: cluster.clone(),
                snapshot,
                identity: file.to_string(),
                opens,
            });
        }
        ok &= is_readable;
    }

    Ok(KeyTestReport { repository: repository.location().to_string(), ok, tried })
}
