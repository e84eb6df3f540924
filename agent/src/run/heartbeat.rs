//! Calls the heartbeat URL (a dead man's switch), unless the change archive has fallen behind.

use std::time::Duration;

use etcdr_backup::archive;
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::Manifest;
use etcdr_setup::support::webhook;
use etcdr_upkeep::maintenance::ObservedMember;
use tokio::time::{Instant, timeout};

use super::SharedState;
use crate::event::{Event, cluster_of};

/// The timeout for reading the end of the change archive.
const ARCHIVE_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls the heartbeat URL, if one is configured, and reports the result.
pub(super) async fn send(shared: &SharedState, saved: &Manifest) {
    let url = match shared.settings().heartbeat() {
        Ok(Some(url)) => url,
        Ok(None) => return,
        Err(error) => {
            return shared.emit_event(&Event::Heartbeat { failure: Some(error.to_string()) });
        }
    };

    if let Some(Revision(revision)) = overdue_revision(shared, saved).await {
        tracing::warn!(revision, "heartbeat withheld: a revision has not reached the archive");
        return;
    }

    let start = Instant::now();
    let failure = webhook::call(&url).await.err().map(|error| error.to_string());
    tracing::debug!(took = ?start.elapsed(), "heartbeat sent");
    shared.emit_event(&Event::Heartbeat { failure });
}

/// Records the cluster's revision, which a later heartbeat requires to be archived.
pub(super) fn record_revision(shared: &SharedState, members: &[ObservedMember]) {
    let Some(cluster_id) = cluster_of(members) else { return };
    let states = members.iter().filter_map(|member| member.state.as_ref().ok());
    let states = states.filter(|state| state.cluster_id == cluster_id);
    let revision = states.map(|state| state.revision).max();
    if let (Some(revision), Ok(mut seen)) = (revision, shared.seen_revisions.lock()) {
        seen.record(&shared.settings().config, cluster_id, revision, Instant::now());
    }
}

/// Returns a revision that should be in the change archive, but cannot be found there.
async fn overdue_revision(shared: &SharedState, saved: &Manifest) -> Option<Revision> {
    let settings = shared.settings();
    let seen = shared.seen_revisions.lock().ok()?.due(&settings.config, Instant::now());
    let (cluster_id, revision) = if let Some(seen) = seen {
        seen
    } else {
        let read = Box::pin(archive::due_by_snapshots(&settings, saved));
        match timeout(ARCHIVE_READ_TIMEOUT, read).await {
            Ok(Ok(due)) => due?,
            _ => (saved.cluster_id?, saved.revision),
        }
    };
    let progress = *shared.archive_progress.borrow();
    if progress.is_some_and(|own| own.timeline.cluster_id == cluster_id && own.durable >= revision)
    {
        return None;
    }

    // Another agent may be writing. The repository monitor reports storage failures.
    let read = Box::pin(archive::is_archived(&settings, cluster_id, revision));
    let is_archived = matches!(timeout(ARCHIVE_READ_TIMEOUT, read).await, Ok(Ok(true)));
    (!is_archived).then_some(revision)
}
