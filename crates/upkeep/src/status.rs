//! Reports the backup health of all clusters, using only the repositories.
//!
//! [`survey`] reads one listing and a few small objects per cluster. [`report`] evaluates the
//! result at any later time. Each host caches its last survey of each repository, so that it
//! notices when a cluster disappears and does not have to list a large repository for every query.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::lookup::data_loss::{Backups, potential_data_loss};
use etcdr_backup::reports::upkeep;
use etcdr_repository::SnapshotTime;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{
    ClusterStatus, ClusterUpkeep, ClustersReport, ProblemKind, RepositoryStatus, Upkeep, UpkeepTask,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, HasNotices as _};
use etcdr_setup::settings::Settings;
use etcdr_setup::state;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

mod check_results;
pub mod extent;
mod read;
mod secondaries;

pub use check_results::mark_files;
pub use secondaries::add_secondaries;

/// The maximum number of repositories that are read concurrently.
const MAX_CONCURRENT_REPOSITORIES: usize = 4;
/// The minimum number of clusters for which a cached survey is reused.
const MIN_CLUSTERS_TO_CACHE: usize = 50;
/// The time for which a cached survey may be reused.
const STATUS_CACHE_TTL: TimeDelta = TimeDelta::minutes(5);
/// The time for which a cluster is still shown after its backups have disappeared.
const VANISHED_CLUSTER_RETENTION: TimeDelta = TimeDelta::days(3);
/// The maximum size of a cached survey.
const MAX_STATUS_CACHE_BYTES: u64 = 64 << 20;
/// The time for which [`Sizes::Hourly`] reuses the total sizes.
const MAX_SIZE_AGE: TimeDelta = TimeDelta::hours(1);

/// How a survey obtains the total size of each cluster. Only this takes a listing of the whole
/// change archive; the problems are the same in each case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sizes {
    /// The sizes are measured.
    Current,
    /// The sizes of this host's last survey are kept until they are an hour old.
    Hourly,
    /// The sizes are 0.
    Omitted,
}

impl Sizes {
    /// Returns `true` if sizes from `measured_at` do not suffice at `now`.
    fn are_due(self, measured_at: Option<DateTime<Utc>>, now: DateTime<Utc>) -> bool {
        match self {
            Self::Current => true,
            Self::Hourly => !is_within(measured_at, MAX_SIZE_AGE, now),
            Self::Omitted => false,
        }
    }
}

fn is_within(time: Option<DateTime<Utc>>, max_age: TimeDelta, now: DateTime<Utc>) -> bool {
    time.is_some_and(|time| time <= now && now - time < max_age)
}

/// The data read from one repository. It contains nothing that depends on the current time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Survey {
    /// The status of the repository.
    pub repository: RepositoryStatus,
    /// The status of each cluster in the repository.
    pub clusters: Vec<ClusterStatus>,
    /// The public keys in effect for this survey. They determine which reports and manifests are
    /// trusted, so the survey cannot be reused with other keys.
    keys: Vec<String>,
    /// The clusters that are still listed, but have lost all their snapshots.
    #[serde(default)]
    emptied: BTreeSet<ClusterName>,
    /// The last prune, audit and drill of each cluster.
    #[serde(default)]
    upkeep: BTreeMap<ClusterName, Upkeep>,
    /// When the total sizes were last measured.
    #[serde(default)]
    measured_at: Option<DateTime<Utc>>,
}

/// Returns the settings of each repository to survey. Replicas that this configuration's agents
/// copy to are excluded, because they contain the same clusters as the primary repository.
#[must_use]
pub fn repositories(settings: &Settings) -> Vec<Settings> {
    let config = &settings.config;
    let has_primary = !config.repository.url.is_empty();
    let takes_backups = has_primary && config.has_etcd();

    let others = config
        .repositories
        .iter()
        .filter(|other| other.has_files() || !(takes_backups && other.copy));
    let others = others.filter_map(|other| settings.at(&other.name).ok());
    has_primary.then(|| settings.clone()).into_iter().chain(others).collect()
}

/// Reads the clusters of all `repositories`. A failure in one repository does not affect the
/// others.
///
/// If `cached` is set, a recent survey of a large repository is reused.
pub async fn survey(
    repositories: &[Settings],
    cached: bool,
    sizes: Sizes,
    now: DateTime<Utc>,
) -> Vec<Survey> {
    let concurrent = repositories.len().clamp(1, MAX_CONCURRENT_REPOSITORIES);
    let read = |settings| read_repository_status(settings, cached, sizes, concurrent, now);
    let surveys: Vec<_> = repositories.iter().map(read).collect();
    let mut surveys: Vec<_> =
        stream::iter(surveys).buffered(MAX_CONCURRENT_REPOSITORIES).collect().await;

    if sizes == Sizes::Omitted {
        let clusters = surveys.iter_mut().flat_map(|survey| &mut survey.clusters);
        clusters.for_each(|status| status.bytes = 0);
    }
    surveys
}

async fn read_repository_status(
    settings: &Settings,
    cached: bool,
    sizes: Sizes,
    concurrent_repositories: usize,
    now: DateTime<Utc>,
) -> Survey {
    let Config { repository, drills, .. } = &settings.config;
    let file = status_cache_path(settings);
    let cached_survey = file
        .as_ref()
        .and_then(|file| state::read_json_with_limit(file, MAX_STATUS_CACHE_BYTES).ok().flatten());
    let mut survey: Survey = cached_survey.unwrap_or_default();
    repository.display_name().clone_into(&mut survey.repository.name);
    survey.repository.files = repository.has_files();

    let keys: Vec<_> = repository.public_key.iter().chain(&drills.public_keys).cloned().collect();
    // The listing of external snapshots always shows their sizes.
    let measures_sizes = repository.has_files() || sizes.are_due(survey.measured_at, now);
    let listed_at = if measures_sizes { survey.measured_at } else { survey.repository.listed_at };
    let is_recent = is_within(listed_at, STATUS_CACHE_TTL, now);
    if cached && is_recent && survey.clusters.len() >= MIN_CLUSTERS_TO_CACHE && survey.keys == keys
    {
        return survey;
    }

    match read::read_cluster_statuses(settings, measures_sizes, concurrent_repositories, now).await
    {
        Ok((listed, notes)) => {
            survey.upkeep =
                listed.iter().map(|(status, upkeep)| (status.cluster.clone(), *upkeep)).collect();
            let mut listed: Vec<_> = listed.into_iter().map(|(status, _)| status).collect();
            if measures_sizes {
                survey.measured_at = Some(now);
            } else {
                survey.copy_sizes_to(&mut listed);
            }
            survey.replace_clusters(listed, now);
            survey.keys = keys;
            survey.repository.listed_at = Some(now);
            survey.repository.set_notices(notes);
            if let Some(Err(error)) = file.map(|file| state::write_json(&file, &survey)) {
                tracing::debug!(%error, "cannot cache the cluster list");
            }
        }
        Err(error) => survey.repository.error = Some(error.to_string()),
    }
    survey
}

/// Returns the path of the cached survey, or `None` if this host has no usable state directory.
fn status_cache_path(settings: &Settings) -> Option<PathBuf> {
    Some(settings.state().ok()??.path_of("clusters.json"))
}

impl Survey {
    /// Replaces the sizes of a partial listing with the earlier totals. A cluster that is new or
    /// empty keeps the listed size.
    fn copy_sizes_to(&self, listed: &mut [ClusterStatus]) {
        let sized = self.clusters.iter().filter(|old| old.bytes > 0);
        let totals: BTreeMap<_, _> = sized.map(|old| (&old.cluster, old.bytes)).collect();
        for status in listed.iter_mut().filter(|status| status.bytes > 0) {
            status.bytes = totals.get(&status.cluster).copied().unwrap_or(status.bytes);
        }
    }

    /// Stores the clusters of a new listing, and keeps those whose backups have disappeared.
    fn replace_clusters(&mut self, mut listed: Vec<ClusterStatus>, now: DateTime<Utc>) {
        let sizes: BTreeMap<_, _> =
            listed.iter().map(|new| (new.cluster.clone(), new.bytes)).collect();
        let emptied = std::mem::take(&mut self.emptied);

        for old in std::mem::take(&mut self.clusters) {
            // A disappearance is reported at least once, however long ago the last survey was.
            let had_backups = if old.has(ProblemKind::Gone) {
                now - old.seen_at <= VANISHED_CLUSTER_RETENTION
            } else {
                old.bytes > 0 || emptied.contains(&old.cluster)
            };
            match sizes.get(&old.cluster) {
                None if had_backups => listed.push(vanished_cluster_status(old)),
                Some(0) if had_backups => self.emptied.extend([old.cluster]),
                _ => {}
            }
        }
        self.clusters = listed;
    }
}

/// Returns the status of a cluster whose backups have disappeared.
fn vanished_cluster_status(ClusterStatus { cluster, seen_at, .. }: ClusterStatus) -> ClusterStatus {
    let mut gone = ClusterStatus { cluster, seen_at, ..ClusterStatus::default() };
    let last_seen = seen_at.format("%Y-%m-%d %H:%M UTC");
    gone.add(
        ProblemKind::Gone,
        format!("the cluster's backups have disappeared; they were last seen at {last_seen}"),
    );
    gone
}

/// Evaluates the backup health of all clusters at `now`, and sorts the worst first.
#[must_use]
pub fn report(surveys: &[Survey], config: &Config, now: DateTime<Utc>) -> ClustersReport {
    let mut report = ClustersReport { at: now, ..ClustersReport::default() };
    for Survey { repository, clusters, .. } in surveys {
        let watch = &config.watch;
        let target_age = if repository.files { watch.files_target_age } else { watch.target_age };
        for status in clusters {
            let mut status =
                ClusterStatus { repository: repository.name.clone(), ..status.clone() };
            evaluate_backup_ages(&mut status, target_age, config.drills.target_age, now);
            report.clusters.push(status);
        }
        report.repositories.push(repository.clone());
    }

    report.clusters.sort_by_key(|status| {
        let worst = status.problems.first().map(|problem| problem.kind);
        (worst.is_none(), worst, Reverse(status.loss_seconds.unwrap_or(u64::MAX)))
    });
    report
}

/// Adds the upkeep of each cluster in `report`, and notes on the tasks that are missing.
pub fn add_upkeep(report: &mut ClustersReport, surveys: &[Survey], settings: &Settings) {
    let find_survey = |name: &str| surveys.iter().find(|survey| survey.repository.name == name);
    let entry = |status: &ClusterStatus| {
        let upkeep = find_survey(&status.repository).and_then(|it| it.upkeep.get(&status.cluster));
        ClusterUpkeep::new(status, upkeep.copied().unwrap_or_default())
    };
    let entries: Vec<_> = report.clusters.iter().map(entry).collect();

    // External snapshots are maintained by the tool that wrote them, and monitor-only mode drills
    // them. The notes therefore concern only etcdr's own repositories.
    let is_own = |entry: &&ClusterUpkeep| {
        find_survey(&entry.repository).is_some_and(|survey| !survey.repository.files)
    };
    let notes = UpkeepTask::ALL.into_iter().flat_map(|task| {
        let last_runs = entries.iter().filter(is_own).map(|entry| entry.upkeep.last(task));
        upkeep::notes_for_clusters(task, last_runs, settings, report.at)
    });
    report.notices = notes.collect();
    report.upkeep = entries;
}

/// Computes a cluster's snapshot age and potential data loss, and adds the problems that depend on
/// the current time.
fn evaluate_backup_ages(
    status: &mut ClusterStatus,
    target_age: Span,
    drill_target_age: Span,
    now: DateTime<Utc>,
) {
    let age = |time| Some(SnapshotTime::imported(time, now).age(now)?.num_seconds().unsigned_abs());
    status.target_age_seconds = target_age.0.as_secs();
    status.age_seconds = age(status.taken_at);
    let backups = Backups {
        secondary: None,
        snapshot_at: status.taken_at,
        archived_until: status.archived_until,
    };
    status.loss_seconds = potential_data_loss([backups], now).map(|loss| loss.period.as_secs());

    let is_archive_ahead = status.archived_until.is_some() && age(status.archived_until).is_none();
    let doubt = if is_archive_ahead { ", or this host's clock is behind" } else { "" };
    match status.age_seconds {
        Some(age) if age <= status.target_age_seconds => {}
        Some(_) => {
            status.add(ProblemKind::Stale, format!("no snapshot in the last {target_age}{doubt}"));
        }
        None => status.add(ProblemKind::Stale, "no usable snapshot with a known time"),
    }

    if age(status.proven_at).is_none_or(|age| age > drill_target_age.0.as_secs()) {
        if !status.has(ProblemKind::Unproven) {
            status.add(
                ProblemKind::Unproven,
                format!("no successful drill in the last {drill_target_age}"),
            );
        }
    } else {
        // A drill that could not be completed is only a problem once the last successful drill is
        // too old.
        status.problems.retain(|problem| problem.kind != ProblemKind::Unproven);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(number: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::hours(number)
    }

    fn cluster(name: &str, taken_hour: Option<i64>, drilled_hour: i64) -> ClusterStatus {
        let taken_at = taken_hour.map(hour);
        let proven_at = Some(hour(drilled_hour));
        let cluster = name.parse().unwrap();
        ClusterStatus { cluster, taken_at, proven_at, bytes: 1, ..ClusterStatus::default() }
    }

    #[test]
    fn report_sorts_worst_first_and_counts_archived_changes() {
        let clusters = vec![
            cluster("good", Some(99), 53),
            cluster("unproven", Some(99), 51),
            ClusterStatus { archived_until: Some(hour(99)), ..cluster("streams", Some(10), 99) },
            cluster("old", Some(90), 99),
            ClusterStatus { archived_until: Some(hour(99)), ..cluster("empty", None, 99) },
        ];
        let survey = Survey { clusters, ..Survey::default() };

        let report = report(&[survey], &Config::default(), hour(100));
        let rows = report.clusters.iter().map(|status| {
            let worst = status.problems.first().map_or("", |problem| problem.kind.name());
            (status.cluster.as_str(), worst, status.loss_seconds.map(|loss| loss / 3600))
        });

        let expected = [
            ("empty", "stale", None),
            ("old", "stale", Some(10)),
            ("streams", "stale", Some(1)),
            ("unproven", "unproven", Some(1)),
            ("good", "", Some(1)),
        ];
        assert_eq!(rows.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn hourly_sizes_are_measured_when_they_are_old_or_from_the_future() {
        let now = hour(10);
        let ago = |minutes| Some(now - TimeDelta::minutes(minutes));
        for (measured_at, is_due) in
            [(None, true), (ago(59), false), (ago(60), true), (ago(-1), true)]
        {
            let policies = [Sizes::Current, Sizes::Hourly, Sizes::Omitted];
            let actual = policies.map(|sizes| sizes.are_due(measured_at, now));
            assert_eq!(actual, [true, is_due, false], "{measured_at:?}");
        }
    }

    #[test]
    fn partial_listing_keeps_the_total_of_a_cluster_that_still_has_objects() {
        let sized = |name, bytes| ClusterStatus { bytes, ..cluster(name, None, 0) };
        let clusters = vec![sized("kept", 90), sized("emptied", 90), sized("refilled", 0)];
        let mut listed = [("kept", 5), ("emptied", 0), ("refilled", 6), ("new", 7)]
            .map(|(name, bytes)| sized(name, bytes));

        Survey { clusters, ..Survey::default() }.copy_sizes_to(&mut listed);

        assert_eq!(listed.map(|status| status.bytes), [90, 0, 6, 7]);
    }

    #[test]
    fn a_cluster_that_vanished_is_shown_for_three_days() {
        let mut survey = Survey { clusters: vec![cluster("a", Some(0), 0)], ..Survey::default() };
        survey.replace_clusters(Vec::new(), hour(1));
        survey.replace_clusters(Vec::new(), hour(71));
        assert!(survey.clusters[0].has(ProblemKind::Gone) && survey.clusters[0].taken_at.is_none());

        survey.replace_clusters(Vec::new(), hour(73));
        assert_eq!(survey.clusters, []);
    }

    #[test]
    fn a_cluster_is_gone_if_it_ever_had_backups() {
        let cases: [(&[u64], bool); 5] =
            [(&[1], true), (&[1, 0], true), (&[1, 0, 0], true), (&[0], false), (&[0, 0], false)];
        for (sizes, is_gone) in cases {
            let mut survey = Survey::default();
            for &bytes in sizes {
                let listed = ClusterStatus { bytes, ..cluster("a", None, 0) };
                survey.replace_clusters(vec![listed], hour(0));
            }
            survey.replace_clusters(Vec::new(), hour(1));
            assert_eq!(survey.clusters.len(), usize::from(is_gone), "{sizes:?}");
        }
    }
}
