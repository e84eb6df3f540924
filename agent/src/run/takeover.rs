//! Holds back the backups of a restored copy whose ancestor is running, until an operator decides.

use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::Error as BackupError;
use etcdr_backup::save::ancestor::{AncestorCheck, Initiator, LivingAncestor};
use tokio::sync::watch;
use tokio::time::sleep;

use super::SharedState;
use crate::Error;

/// The interval at which a waiting agent looks for a snapshot that an operator saved elsewhere.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_secs(10);

impl SharedState {
    /// Returns the ancestor because of which this agent takes no snapshots by itself.
    pub(super) fn living_ancestor(&self) -> Option<LivingAncestor> {
        self.upkeep.living_ancestor.borrow().clone()
    }
}

/// Runs `save` unless the agent is waiting, and starts or ends the wait according to the result.
pub(super) async fn save_unless_waiting<T, E: Into<Error>>(
    shared: &SharedState,
    initiator: Initiator,
    save: impl Future<Output = Result<T, E>>,
) -> Result<T, Error> {
    if let Some(found) = shared.living_ancestor().filter(|_| initiator == Initiator::Automatic) {
        return Err(BackupError::AncestorRunning(Box::new(found)).into());
    }

    let result = save.await.map_err(Into::into);
    let found = match &result {
        Ok(_) => None,
        Err(Error::Backup(BackupError::AncestorRunning(found))) => Some((**found).clone()),
        Err(_) => return result,
    };
    shared.upkeep.living_ancestor.send_replace(found);
    result
}

/// Ends the wait once the copy has a snapshot, or the member belongs to another cluster.
pub(super) async fn watch_for_takeover(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    while !*stop.borrow() {
        let poll = async {
            sleep(TAKEOVER_POLL_INTERVAL).await;
            // The repository monitor reports storage failures.
            if try_end_wait(&shared).await.unwrap_or(false) {
                shared.upkeep.living_ancestor.send_replace(None);
                shared.repository_changed.notify_one();
            }
        };
        tokio::select! {
            () = poll => {}
            _ = stop.changed() => return,
        }
    }
}

/// Returns `true` if the wait is over. Deletes its record if the copy has a snapshot.
async fn try_end_wait(shared: &SharedState) -> Result<bool, Error> {
    let Some(found) = shared.living_ancestor() else { return Ok(false) };
    let own = shared.cluster_identity();
    if own.name != found.cluster || own.cluster_id.is_some_and(|id| id != found.copy) {
        return Ok(true);
    }

    let settings = shared.settings();
    let repository = settings.open().await?;
    let is_taken_over = found.is_taken_over(&repository, (shared.clock)()).await?;
    if is_taken_over {
        AncestorCheck::new(&settings, Initiator::Automatic).end_wait(found.copy);
    }
    Ok(is_taken_over)
}
