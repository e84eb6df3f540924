//! The rules for vouching for `etcdr.json` to other hosts, with a signature or a copy record.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SigningKey};
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::{ClusterName, Notice, NoticeKind};

use super::recipients::Change;
use super::{assess_recipients, check_operator};
use crate::Error;
use crate::settings::Settings;

/// Checks that `key` may sign `etcdr.json`, and returns the change that must be accepted first.
///
/// The signer vouches for the content, so the content must match this host's local state.
///
/// # Errors
/// Those of [`check_operator`] and [`assess_recipients`]. An invalid signature is not an error,
/// because the new signature replaces it.
pub async fn check_before_signing(
    settings: &Settings,
    repository: &Repository,
    key: &SigningKey,
    now: DateTime<Utc>,
) -> Result<Option<Change>, Error> {
    check_operator(settings, Some(key))?;
    match assess_recipients(settings, repository, now).await {
        Ok(weighed) => Ok(weighed.decision.change.filter(Change::is_content_change)),
        Err(Error::Repository(RepositoryError::UntrustedRecipients { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Records that the snapshots saved under a former repository ID belong to this repository.
///
/// `repository` must have been opened after its new ID was accepted. Returns a warning if the
/// record cannot be written.
///
/// # Errors
/// Fails if the signing key cannot be read.
pub async fn record_former_id(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    former: &str,
    now: DateTime<Utc>,
) -> Result<Option<Notice>, Error> {
    let record = CopyRecord {
        copy_of: former.to_owned(),
        repository_id: repository.id().to_owned(),
        cluster: cluster.clone(),
        written_at: now,
    };
    let key = settings.signing_key()?;

    let recorded = repository.record_copy(&record, key.as_ref()).await;
    Ok(recorded.err().map(|error| {
        NoticeKind::RepositoryFormerIdNotRecorded.with(format!(
            "snapshots saved under the former repository ID {former} will be rejected, because \
             that ID cannot be recorded in the repository: {error}"
        ))
    }))
}
