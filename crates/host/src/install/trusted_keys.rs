//! Checks a change of the keys that a host trusts, and finishes a rotation of the signing key.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, InfoSignature, PublicKey, Repository};
use etcdr_schemas::config::Config;
use etcdr_schemas::plural::counted;
use etcdr_schemas::{NoticeKind, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::wait::Event;
use etcdr_setup::trust::check_before_signing;

use super::Context;
use crate::Error;

const MAX_LISTED_SNAPSHOTS: usize = 200;

/// Warns about the snapshots that the `installed` configuration trusts, and `planned` does not.
pub(super) async fn report_distrusted(
    repository: &Repository,
    installed: &Config,
    planned: &PublicKey,
    context: &Context<'_>,
) -> Result<(), Error> {
    // A host whose keys are unusable trusts nothing, and needs this update.
    let current = Settings { config: installed.clone(), ..Settings::default() }.public_key();
    let Ok(Some(current)) = current else { return Ok(()) };
    if planned.includes(&current, (context.clock)()) {
        return Ok(());
    }

    let cluster = &installed.cluster;
    let [before, after] =
        [current, planned.clone()].map(|keys| repository.clone().with_public_key(keys));
    let is_trusted = async |reader: &Repository, id| match reader.manifest(cluster, &id).await {
        Err(error @ RepositoryError::Store { .. }) => Err(error),
        result => Ok(result.is_ok()),
    };
    let mut distrusted = Vec::new();
    for id in repository.list(cluster).await?.ids {
        if !is_trusted(&after, id).await? && is_trusted(&before, id).await? {
            distrusted.push(id);
        }
    }
    if !distrusted.is_empty() {
        let text = format!(
            "these keys no longer verify {}, or the changes that were archived with the same key",
            counted(distrusted.len(), "snapshot")
        );
        warn_about_snapshots(context, &text, &distrusted);
    }
    Ok(())
}

/// Reports a warning, followed by one line for each snapshot.
pub(super) fn warn_about_snapshots(context: &Context<'_>, text: &str, snapshots: &[SnapshotId]) {
    (context.on_event)(Event::Notice(&NoticeKind::AgentInstallCheck.with(format!("{text}:"))));
    for id in snapshots.iter().take(MAX_LISTED_SNAPSHOTS) {
        (context.on_event)(Event::Info(&format!("  {id}")));
    }
    if snapshots.len() > MAX_LISTED_SNAPSHOTS {
        (context.on_event)(Event::Info("  and older ones"));
    }
}

/// Signs `etcdr.json` with the host's signing key, if only another key that it trusts has done so.
pub(super) async fn sign_again(settings: &Settings, now: DateTime<Utc>) -> Result<(), Error> {
    let key = settings.signing_key()?.filter(|_| settings.config.repository.operator_key.is_none());
    let Some(key) = key else { return Ok(()) };
    let repository = settings.open().await?;
    let is_good = |signature| matches!(signature, InfoSignature::Good { .. });
    if is_good(repository.info_signature(None).await?)
        && !is_good(repository.info_signature_of(&[key.public_key()?]).await?)
        && check_before_signing(settings, &repository, &key, now).await?.is_none()
    {
        repository.sign_info(&key, now).await?;
    }
    Ok(())
}
