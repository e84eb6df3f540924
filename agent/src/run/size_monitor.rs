//! Measures the size of the change archive, which the listings of the repository monitor omit.
//!
//! That takes a listing which grows with the archive's age, so it is done only while someone looks
//! at the status page.

use std::sync::Arc;
use std::time::Duration;

use etcdr_upkeep::status::extent::measure_other_size;
use tokio::sync::watch;
use tokio::time::sleep;

use super::SharedState;
use crate::event::Event;

/// The delay before a failed measurement is retried.
const SIZE_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);

/// Measures the size on request until the agent stops.
pub(super) async fn watch_size(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        () = measure_repeatedly(&shared) => {}
        _ = stop.wait_for(|is_stopping| *is_stopping) => {}
    }
}

async fn measure_repeatedly(shared: &SharedState) {
    loop {
        shared.upkeep.size_requested.notified().await;
        let delay = match measure_other_size(&shared.settings()).await {
            Ok(size) => {
                shared.emit_event(&Event::OtherSize(size.bytes));
                size.valid_for
            }
            // The repository monitor reports failures of the storage backend.
            Err(error) => {
                tracing::debug!(%error, "cannot measure the change archive");
                SIZE_RETRY_DELAY
            }
        };
        sleep(delay).await;
    }
}
