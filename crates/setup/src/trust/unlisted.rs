//! Refuses configured recipients that share none with the repository.
//!
//! No key of the repository could decrypt such a backup. The usual cause is a recipient that was
//! copied from another configuration. Recipients that are already in use are never refused.

use etcdr_repository::Repository;
use etcdr_schemas::manifest::Encryption;
use etcdr_schemas::{ClusterName, Diagnose as _};

use crate::Error;

/// The maximum number of snapshots to search for one that was encrypted to the recipients.
const MAX_SEARCHED_SNAPSHOTS: usize = 1000;

/// Checks that one of the `configured` recipients is `listed`, or was used by an earlier save. An
/// unencrypted repository has no list to compare with.
///
/// # Errors
/// Returns [`Error::UnlistedRecipients`] if neither is the case, and any transient storage error.
pub(super) async fn check(
    repository: &Repository,
    cluster: &ClusterName,
    configured: &[String],
    listed: &[String],
) -> Result<(), Error> {
    if listed.is_empty()
        || share_recipient(configured, listed)
        || may_have_used(repository, cluster, configured).await?
    {
        return Ok(());
    }
    Err(Error::UnlistedRecipients { configured: configured.to_vec(), listed: listed.to_vec() })
}

/// Returns `false` only if every snapshot was read, and none is encrypted to any of `recipients`.
async fn may_have_used(
    repository: &Repository,
    cluster: &ClusterName,
    recipients: &[String],
) -> Result<bool, Error> {
    let ids = repository.list(cluster).await?.ids;
    if ids.len() > MAX_SEARCHED_SNAPSHOTS {
        return Ok(true);
    }

    for id in &ids {
        let manifest = match repository.manifest(cluster, id).await {
            Ok(loaded) => loaded.manifest,
            Err(error) if !error.is_permanent() => return Err(error.into()),
            Err(_) => return Ok(true),
        };
        if let Some(Encryption::Age { recipients: used }) = &manifest.image.codec.encryption
            && share_recipient(recipients, used)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn share_recipient(first: &[String], second: &[String]) -> bool {
    first.iter().any(|recipient| second.contains(recipient))
}
