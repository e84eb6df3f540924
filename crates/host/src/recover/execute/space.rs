//! Implements `--reclaim-space`, which brings the backups up to date and then clears the NOSPACE
//! alarm.

use std::time::Duration;

use chrono::TimeDelta;
use etcdr_backup::archive::Finder;
use etcdr_node::{Client, ConnectOptions};
use etcdr_platform::steps::StepRecorder;
use etcdr_repository::Identities;
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{NoticeKind, Revision};
use etcdr_setup::support::wait::PollTimer;
use etcdr_upkeep::maintenance::reclaim::{self, Outcome};

use super::save::save_snapshot;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::context::Context;
use crate::recover::probe::facts::RecoveryFacts;

/// The maximum time to wait for the change archive to store the current revision.
const ARCHIVE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// A change archive that is behind and has stored nothing for this long is considered stopped.
const MAX_ARCHIVE_IDLE_TIME: TimeDelta = TimeDelta::minutes(10);

/// Saves a snapshot, waits for the change archive to catch up, and then compacts and defragments
/// the cluster.
pub(crate) async fn reclaim_space(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    connect: ConnectOptions,
    steps: &StepRecorder<'_>,
) -> Result<(), Error> {
    let current_revision = Client::connect(&connect).await?.current_revision().await?;

    match save_snapshot(context, facts, &connect, Duration::ZERO).await {
        Ok(()) => steps.record("Saved a snapshot"),
        Err(reason) => {
            let text = format!("cannot save a snapshot before compacting: {reason}");
            context.report_notice(&NoticeKind::RecoverSaveFailed.with(text));
        }
    }

    let archived = match wait_for_archived_revision(context, facts, current_revision).await {
        Ok(archived) => archived,
        Err(reason) => {
            let text =
                format!("compacting anyway, which may leave a gap in the change archive: {reason}");
            context.report_notice(&NoticeKind::RecoverArchiveIgnored.with(text));
            None
        }
    };

    let request = reclaim::Request { connect, archived, quota: configured_quota(facts) };
    let record = |step| steps.record(step);
    let work = reclaim::reclaim(&request, &context.stop, &record);
    match PollTimer::start(context.on_event)
        .run_attempt("compaction and defragmentation", work)
        .await?
    {
        Outcome::Reclaimed => Ok(()),
        Outcome::LiveDataFillsQuota { quota, size, largest_prefixes } => {
            Err(quota_too_small_error(quota, size, &largest_prefixes).into())
        }
    }
}

/// Returns the quota in the member's settings, or `None` if they leave it to etcd's default.
fn configured_quota(facts: &RecoveryFacts) -> Option<u64> {
    let setting = facts.member.as_ref()?.setting("quota-backend-bytes")?;
    setting.parse().ok().filter(|bytes| *bytes > 0)
}

/// Waits for the change archive to catch up, and returns the last revision that it has stored.
///
/// Returns `None` if this cluster has no change archive. Returns an error message if the archive
/// cannot be read or has stopped, in which case compaction may leave a gap in it.
async fn wait_for_archived_revision(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    current_revision: Revision,
) -> Result<Option<Revision>, String> {
    let settings = context.settings;
    if facts.backups.last_archived_change.is_none() && !settings.config.stream.enabled {
        return Ok(None);
    }
    let repository = settings.open().await.map_err(|error| error.to_string())?;
    let identities = Identities::none();

    let mut wait = PollTimer::start(context.on_event);
    loop {
        let now = (context.clock)();
        let finder = Finder::new(&repository, &settings.config.cluster, &identities, now);
        let last_change = finder.last_change().await.map_err(|error| error.to_string())?;
        let Some(last_change) = last_change else { return Ok(None) };
        if Some(last_change.cluster_id) != facts.own_cluster_id() {
            return Ok(None);
        }

        let waiting_for = format!("the change archive to store revision {current_revision}");
        if last_change.revision >= current_revision {
            return Ok(Some(last_change.revision));
        }
        if !wait.sleep_before_retry(ARCHIVE_CATCH_UP_TIMEOUT, &waiting_for).await {
            let reason = format!("the change archive stopped at revision {}", last_change.revision);
            return if now - last_change.at < MAX_ARCHIVE_IDLE_TIME {
                Ok(Some(last_change.revision))
            } else {
                Err(reason)
            };
        }
    }
}

/// Builds the error for a database that still fills its quota, and suggests a larger quota.
fn quota_too_small_error(quota: u64, size: u64, prefixes: &[(String, u64)]) -> RecoverError {
    let sizes: Vec<_> = prefixes
        .iter()
        .map(|(prefix, bytes)| format!("{prefix} ({})", format_bytes(*bytes)))
        .collect();

    let mut largest = String::new();
    if !sizes.is_empty() {
        largest += &format!("; the largest prefixes are {}", sizes.join(", "));
    }

    RecoverError::QuotaTooSmall {
        size: format_bytes(size),
        quota: format_bytes(quota),
        largest,
        suggested_quota: quota.max(size).saturating_mul(2),
    }
}
