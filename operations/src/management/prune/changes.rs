//! Deletes archived changes that are too old, without a retention of snapshots.

use chrono::{DateTime, Utc};
use etcdr_schemas::config::Config;

use crate::archive::{self, KnownSnapshots};
use crate::management::audit;
use crate::setup::settings::{Error, Settings};

/// Deletes what is too old by the configuration, as whoever archives asks for it. What fails is in
/// the log.
pub async fn old_changes(settings: &Settings, now: DateTime<Utc>) {
    if let Err(error) = delete(settings, now).await {
        tracing::debug!(%error, "cannot delete expired changes");
    }
}

async fn delete(settings: &Settings, now: DateTime<Utc>) -> Result<(), Error> {
    let (Config { cluster, stream, .. }, repository) = (&settings.config, settings.open().await?);
    let inventory = repository.inventory(cluster).await?;
    let proofs = audit::proofs(&repository, cluster, &inventory.objects, now).await?;
    let candidates = inventory.candidates(&proofs, now);
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    archive::prune(&repository, cluster, known, stream.keep, now, false).await?;
    Ok(())
}
