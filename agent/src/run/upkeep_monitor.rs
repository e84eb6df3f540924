//! Reads the cluster's last prune, audit and drill from the repository, periodically and on
//! request.

use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::reports::upkeep::UpkeepReader;
use tokio::sync::watch;
use tokio::time::sleep;

use super::SharedState;

/// The interval between reads. It is long, because the tasks run about once a day and each read
/// costs two listings.
const UPKEEP_READ_INTERVAL: Duration = Duration::from_secs(1800);
/// The delay before a failed read is retried.
const UPKEEP_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Keeps the known upkeep up to date until the agent stops.
pub(super) async fn watch_upkeep(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        () = read_repeatedly(&shared) => {}
        _ = stop.wait_for(|is_stopping| *is_stopping) => {}
    }
}

async fn read_repeatedly(shared: &SharedState) {
    let mut reader = UpkeepReader::default();
    loop {
        let settings = shared.settings();
        // The repository monitor reports failures of the storage backend.
        let upkeep = reader
            .read(&settings, (shared.clock)())
            .await
            .inspect_err(|error| tracing::debug!(%error, "cannot read the upkeep records"))
            .ok();
        shared.upkeep.finish_read(upkeep, settings);

        let delay = if upkeep.is_some() { UPKEEP_READ_INTERVAL } else { UPKEEP_RETRY_DELAY };
        tokio::select! {
            () = sleep(delay) => {}
            () = shared.upkeep.wait_for_request() => {}
        }
    }
}
