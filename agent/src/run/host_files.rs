//! Takes a snapshot when no retained snapshot contains this host's current host files. Scheduled
//! snapshots are not enough, because the same agent usually takes all of them.

use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::save::host_files::coverage::Coverage;
use etcdr_backup::save::host_files::find_problems;
use etcdr_platform::collection::FileSelection;
use etcdr_schemas::{NoProgress, Progress};
use etcdr_upkeep::maintenance::quorum_of;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{SharedState, saving, trust};
use crate::{Error, claims};

// Delays are measured in steps. A step is 10 s with the default `agent.takeover`.
const DELAY_UNITS_PER_TAKEOVER: u32 = 6;
const CHECK_INTERVAL_UNITS: u32 = 3;
const MIN_SNAPSHOT_INTERVAL_UNITS: u32 = 12;
const MAX_RANK_DELAY_UNITS: u32 = 8;
const MIN_DELAY_UNIT: Duration = Duration::from_millis(100);

/// Periodically checks that the host files are backed up, for as long as any are configured.
pub(super) async fn watch_host_files(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut coverage = Coverage::default();
    // The initial delay lets an overdue scheduled snapshot run first.
    let mut steps = 1;
    while !*stop.borrow() && !shared.settings().config.files.is_empty() {
        let check = async {
            publish_problems(&shared).await;
            sleep(delay_unit(&shared).saturating_mul(steps)).await;
            is_snapshot_due(&shared, &mut coverage).await
        };
        let is_due = tokio::select! {
            is_due = check => is_due,
            _ = stop.changed() => return,
        };

        match is_due {
            Ok(true) => take_snapshot(&shared).await,
            Ok(false) => {}
            // The repository monitor reports storage failures.
            Err(error) => tracing::debug!(%error, "cannot check whether the host files are saved"),
        }
        steps = CHECK_INTERVAL_UNITS;
    }
    shared.upkeep.host_file_problems.send_modify(|(problems, _)| problems.clear());
}

/// Keeps the files that cannot be read in the status, whichever agent saves the snapshots.
async fn publish_problems(shared: &SharedState) {
    let files = FileSelection::of(&shared.settings());
    let found = find_problems(files).await;
    if found != shared.upkeep.host_file_problems.borrow().0 {
        shared.upkeep.host_file_problems.send_replace((found, (shared.clock)()));
    }
}

fn delay_unit(shared: &SharedState) -> Duration {
    (shared.settings().config.agent.takeover.0 / DELAY_UNITS_PER_TAKEOVER).max(MIN_DELAY_UNIT)
}

async fn is_snapshot_due(shared: &SharedState, coverage: &mut Coverage) -> Result<bool, Error> {
    // Stagger the agents, so that they do not all stream snapshots at once after a common start.
    sleep(delay_unit(shared).saturating_mul(rank_delay_units(shared))).await;
    if !can_take_snapshot(shared) {
        return Ok(false);
    }

    let settings = shared.settings();
    let repository = settings.open().await?;
    // Host files are never saved to an unencrypted repository.
    if trust::resolve_recipients(shared, &settings, &repository).await?.recipients.is_none() {
        return Ok(false);
    }

    let files = FileSelection::of(&settings);
    let min_interval = delay_unit(shared).saturating_mul(MIN_SNAPSHOT_INTERVAL_UNITS);
    Ok(coverage.claim_snapshot(&repository, &settings.config.cluster, files, min_interval).await?)
}

/// Returns the number of steps that this agent waits before a check, based on its rank.
fn rank_delay_units(shared: &SharedState) -> u32 {
    let max_lag = shared.settings().config.capture.max_lag;
    let members = shared.members.borrow();
    let local_member = members.iter().find(|member| member.own).map(|member| member.id);
    let rank = claims::agent_rank(&members, local_member, max_lag);
    u32::try_from(rank).unwrap_or(u32::MAX).min(MAX_RANK_DELAY_UNITS)
}

/// Returns `true` if a schedule is active, no snapshot is in progress, and the local member is
/// serving. The files of a host whose etcd is down may be incomplete, so they must not become the
/// host's latest backup.
fn can_take_snapshot(shared: &SharedState) -> bool {
    let has_schedule = shared.has_active_schedule() && shared.living_ancestor().is_none();
    let members = shared.members.borrow();
    let is_serving = members.iter().any(|member| member.own && member.state.is_ok())
        && quorum_of(&members).is_some_and(|quorum| quorum.held);
    has_schedule && is_serving && *shared.snapshots_in_progress.borrow() == 0
}

async fn take_snapshot(shared: &SharedState) {
    tracing::info!(
        "taking a snapshot because no retained snapshot contains this host's current files"
    );
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    match saving::take_on_demand_snapshot(shared, &progress).await {
        Ok(_) | Err(Error::Stopping) => {}
        Err(error) => shared.report_snapshot_failure(None, &error, false),
    }
    shared.repository_changed.notify_one();
}
