//! Keeps a host without a record of the repository from going from encrypted to unencrypted.
//!
//! Anyone with write access can replace `etcdr.json`, or the whole repository. The recipients that
//! this process has used, or else those of the last snapshot, then stand in for the record.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error, Repository};
use etcdr_schemas::manifest::Encryption;

use super::first_use::{LastSnapshot, read_last_snapshot};
use crate::settings::Settings;
use crate::state::Pin;

/// Returns the evidence that `repository` was encrypted, if there is any.
pub(super) async fn find_earlier_encryption(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<Option<Pin>, Error> {
    let url = repository.location().to_string();
    let used = settings.used_recipients.get(&url);
    if used.is_some() {
        return Ok(used);
    }

    let last = read_last_snapshot(repository, &settings.config.cluster, now).await?;
    let LastSnapshot::Found(last) = last else { return Ok(None) };
    let Some(Encryption::Age { recipients }) = last.image.codec.encryption else {
        return Ok(None);
    };
    Ok(Some(Pin {
        url,
        repository_id: repository.info().repository_id.clone(),
        recipients,
        pinned_at: last.finished_at,
        signed_at: None,
        earlier: Vec::new(),
    }))
}
