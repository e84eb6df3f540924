//! Deletes expired changes from the change archive, without pruning snapshots.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::{self, KnownSnapshots};
use etcdr_backup::reports::audits;
use etcdr_repository::sweep::SweepOptions;
use etcdr_schemas::config::Config;
use etcdr_schemas::stream::SegmentKind;
use etcdr_schemas::{Diagnose as _, ExitCode};
use etcdr_setup::settings::Settings;

use crate::Error;

/// The age that a page of the deletion log must have before it is merged with others.
const LOG_PAGE_GRACE_PERIOD: TimeDelta = TimeDelta::days(1);

/// Deletes the archived changes that are older than `stream.keep`. The process that writes the
/// archive calls this function. Failures are only logged.
pub async fn delete_expired_changes(settings: &Settings, now: DateTime<Utc>) {
    if let Some(period) = settings.config.stream.keep.ambiguity() {
        let problem = period.to_problem("stream.keep");
        tracing::warn!(%problem, "cannot delete expired changes");
        return;
    }
    match try_delete_expired_changes(settings, now).await {
        Ok(()) => {}
        Err(error) if error.exit_code() == ExitCode::Key => {
            tracing::warn!(%error, "cannot delete expired changes");
        }
        Err(error) => tracing::debug!(%error, "cannot delete expired changes"),
    }
}

async fn try_delete_expired_changes(settings: &Settings, now: DateTime<Utc>) -> Result<(), Error> {
    let Config { cluster, stream, .. } = &settings.config;
    let repository =
        settings.open().await?.with_signer(settings.signing_key()?).with_confirmed_listings();

    // An agent's policy often denies deletions, and deciding what to delete takes many requests.
    if !repository.may_delete_segments(cluster, SegmentKind::Pack).await? {
        return Ok(());
    }

    let mut inventory = repository.inventory(cluster).await?;
    inventory.add_unlisted(&repository, cluster, |_, _| ()).await?;
    repository.require_deletion_key(&inventory.objects.shown)?;
    let proofs =
        audits::read_snapshot_results(&repository, cluster, &inventory.objects, now).await?;
    let candidates = inventory.candidates(&proofs, now);

    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    archive::prune(&repository, cluster, known, stream.keep.span(), now, false).await?;

    // Each run can add a page, and nothing else merges them where snapshots are never pruned.
    let options = SweepOptions { now, age: LOG_PAGE_GRACE_PERIOD, dry_run: false };
    repository.sweep_deletion_log(cluster, &inventory, options).await?;
    Ok(())
}
