//! Stores drill reports in the repository, and reads them back for commands and status pages.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, PublicKey, Repository, Work, newest};
use etcdr_schemas::report::{DoubtfulReport, DrillHistory, DrillReport, DrillVerdict};
use etcdr_schemas::{ClusterName, DrillId, Notice, NoticeKind};
use etcdr_setup::settings::Settings;
use futures_util::StreamExt as _;

use crate::Error;
use crate::reports::{self, PersistedReport, ReportLocation, ReportReadError, notify};

/// The maximum number of drill reports shown on a page or in a list.
pub const MAX_REPORTS: usize = 60;
/// The maximum number of reports that are read to find the last verdict sent to the webhook.
const MAX_NOTIFICATION_LOOKBACK: usize = 5;
/// The maximum number of reports that are listed as doubtful because their ID is in the future.
const MAX_FUTURE_DATED_REPORTS: usize = 10;
/// The maximum combined size of a report's summary, tool version and author, which appear in lists.
const MAX_SUMMARY_BYTES: usize = 4 << 10;
/// The maximum plausible duration of a drill step: one year.
const MAX_STEP_SECONDS: f64 = 366.0 * 86_400.0;
/// The reason for rejecting a report that is dated in the future.
pub(super) const DATED_IN_FUTURE: &str =
    "the report is dated in the future: either a clock was wrong, or the report is forged";

/// The ID of a drill and the time at which its report was written, by the storage backend's clock.
pub type ListedDrill = (DrillId, DateTime<Utc>);

/// The stored drill reports of a cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredDrills {
    /// The newest valid report, if there is one.
    pub newest: Option<DrillReport>,
    /// A summary of each report that was read. Full reports can be large, so they are not retained.
    pub history: DrillHistory,
}

impl PersistedReport for DrillReport {
    type Name = DrillId;

    fn origin(&self) -> ReportLocation<'_, DrillId> {
        ReportLocation {
            name: self.drill,
            cluster: &self.cluster,
            repository_id: &self.repository_id,
        }
    }
}

/// The result of [`conclude`].
#[derive(Debug)]
pub struct Concluded {
    /// The final report, even if it could not be stored.
    pub report: DrillReport,
    /// Failures to notify the webhook or to read or store reports. They do not affect the verdict.
    pub notices: Vec<Notice>,
}

/// Finishes a drill: notifies the webhook if necessary, then signs the report and stores it in the
/// repository.
pub async fn conclude(
    settings: &Settings,
    repository: &Repository,
    mut report: DrillReport,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Concluded {
    let mut warnings = Vec::new();
    let last_notified = read_last_notified_verdict(settings, repository, &report).await;
    let last_notified = last_notified.unwrap_or_else(|error| {
        warnings.push(
            NoticeKind::DrillHistoryUnreadable
                .with(format!("cannot read earlier drill reports: {error}")),
        );
        None
    });

    let notified = notify::send_drill_verdict(settings, &report, last_notified, random).await;
    report.notified = notified.unwrap_or_else(|error| {
        warnings.push(
            NoticeKind::DrillWebhookFailed.with(format!("cannot notify the webhook: {error}")),
        );
        last_notified
    });

    let store_report = async {
        let key = settings.drill_signing_key()?;
        Ok::<_, Error>(
            reports::write(repository, report.without_command_output(), key.as_ref()).await?,
        )
    };
    if let Err(error) = store_report.await {
        warnings.push(
            NoticeKind::DrillReportNotStored
                .with(format!("cannot save the drill report to the repository: {error}")),
        );
    }

    Concluded { report, notices: warnings }
}

/// Returns the last verdict that was sent to the webhook, according to the newest valid report.
async fn read_last_notified_verdict(
    settings: &Settings,
    repository: &Repository,
    report: &DrillReport,
) -> Result<Option<DrillVerdict>, Error> {
    let cluster = &report.cluster;
    let now = report.ended_at;
    let earlier =
        read_for_cluster(settings, repository, cluster, MAX_NOTIFICATION_LOOKBACK, now).await?;
    Ok(earlier.newest.and_then(|previous| previous.notified))
}

/// Reads a cluster's newest `max_reports` drill reports, and verifies them with the configured
/// public keys.
///
/// # Errors
/// Fails if the storage backend fails or a public key cannot be read.
pub async fn read_for_cluster(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    max_reports: usize,
    now: DateTime<Utc>,
) -> Result<StoredDrills, Error> {
    let keys = trusted_keys(settings)?;
    let listed = repository.reports(cluster).await?;
    let mut stored = read(repository, cluster, &listed, &keys, max_reports, now).await?;

    // A found key may be stale, so the reports that it rejects are named, but not hidden.
    let found = repository.found_report_keys();
    if keys.is_empty() && !found.is_empty() {
        let verified = read(repository, cluster, &listed, &found, max_reports, now).await?;
        if verified.newest.is_some() {
            stored.history.doubtful = verified.history.doubtful;
        }
    }
    Ok(stored)
}

/// Returns the keys that verify drill reports in addition to the repository's public key.
///
/// No flag sets `drills.public_keys`, so with `--public-key` alone, every report that the drill key
/// has signed would be rejected. The `drill.pub` beside the key files then takes its place.
pub(super) fn trusted_keys(settings: &Settings) -> Result<Vec<PublicKey>, Error> {
    let configured = settings.drill_public_keys()?;
    if configured.is_empty() && settings.config.repository.public_key.is_some() {
        return Ok(settings.found_keys.drill.clone());
    }
    Ok(configured)
}

/// Reads the reports of the newest `max_reports` drills in `listed`, which must be sorted newest
/// first.
///
/// Signatures are checked against the repository's public key and `extra_keys`. An invalid report
/// is skipped and listed as doubtful.
///
/// # Errors
/// Fails if the storage backend fails.
pub async fn read(
    repository: &Repository,
    cluster: &ClusterName,
    listed: &[ListedDrill],
    extra_keys: &[PublicKey],
    max_reports: usize,
    now: DateTime<Utc>,
) -> Result<StoredDrills, RepositoryError> {
    // Reports with an ID in the future are not read, so they cannot displace the newest genuine
    // report, however many there are.
    let is_in_future = |(drill, _): &&ListedDrill| drill.time() > add_clock_skew(now, newest::SKEW);
    let (future_drills, mut past_drills): (Vec<&ListedDrill>, Vec<_>) =
        listed.iter().partition(is_in_future);

    let doubtful =
        |drill: DrillId, reason: &str| DoubtfulReport { drill, reason: reason.to_owned() };
    let history = DrillHistory {
        cluster: cluster.clone(),
        drills: Vec::new(),
        doubtful: future_drills
            .iter()
            .take(MAX_FUTURE_DATED_REPORTS)
            .map(|(drill, _)| doubtful(*drill, DATED_IN_FUTURE))
            .collect(),
        earlier: past_drills.len().saturating_sub(max_reports) as u64,
    };

    let mut stored = StoredDrills { newest: None, history };
    past_drills.truncate(max_reports);
    let read_listed = |(drill, stored_at): &ListedDrill| {
        read_report(repository, cluster, (*drill, *stored_at), extra_keys, now)
    };
    let reads: Vec<_> = past_drills.into_iter().map(read_listed).collect();
    let mut reads = repository.overlap(Work::Request).run(reads);

    while let Some((drill, result)) = reads.next().await {
        match result {
            Ok(None) => {}
            Ok(Some(report)) => {
                stored.history.drills.push(report.summarised());
                stored.newest.get_or_insert(report);
            }
            Err(ReportReadError::Store(error)) => return Err(error),
            Err(error) => stored.history.doubtful.push(doubtful(drill, &error.to_string())),
        }
    }
    Ok(stored)
}

/// Reads the report of one drill, and rejects it if its contents are implausible.
async fn read_report(
    repository: &Repository,
    cluster: &ClusterName,
    (drill, stored_at): ListedDrill,
    extra_keys: &[PublicKey],
    now: DateTime<Utc>,
) -> (DrillId, Result<Option<DrillReport>, ReportReadError>) {
    let result = reports::read::<DrillReport>(repository, cluster, drill, extra_keys).await;
    let result = result.and_then(|report| {
        match report.as_ref().and_then(|report| reason_if_implausible(report, stored_at, now)) {
            Some(reason) => Err(ReportReadError::Damaged(reason.to_owned())),
            None => Ok(report.as_ref().map(DrillReport::without_command_output)),
        }
    });
    (drill, result)
}

/// Returns the reason why a report is implausible, if it is.
///
/// A report dated in the future would appear as the newest drill until that date, and an extreme
/// duration would distort every chart that includes it.
pub(super) fn reason_if_implausible(
    report: &DrillReport,
    stored_at: DateTime<Utc>,
    now: DateTime<Utc>,
) -> Option<&'static str> {
    let latest_plausible =
        add_clock_skew(now, newest::SKEW).min(add_clock_skew(stored_at, newest::STORE_SKEW));
    if report.started_at.max(report.ended_at).max(report.drill.time()) > latest_plausible {
        return Some(DATED_IN_FUTURE);
    }
    if report.ended_at < report.started_at {
        return Some("the report's end time is before its start time");
    }

    let texts = [&report.summary, &report.tool_version].into_iter().chain(&report.by);
    if texts.map(String::len).sum::<usize>() > MAX_SUMMARY_BYTES {
        return Some("the report's summary is too long");
    }

    let step_seconds = report.scenarios.iter().flat_map(|run| &run.steps).map(|step| step.seconds);
    let recovery_seconds = report.scenarios.iter().filter_map(|run| run.rto_seconds);
    let is_plausible = |seconds: f64| (0.0..=MAX_STEP_SECONDS).contains(&seconds);
    (!step_seconds.chain(recovery_seconds).all(is_plausible))
        .then_some("the report contains an implausible duration")
}

/// Returns `time` plus `skew`, or `time` itself on overflow.
fn add_clock_skew(time: DateTime<Utc>, skew: chrono::Duration) -> DateTime<Utc> {
    time.checked_add_signed(skew).unwrap_or(time)
}
