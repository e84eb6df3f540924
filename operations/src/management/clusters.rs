//! How the backups of all clusters are, from the stores alone.
//!
//! [`survey`] reads: one listing and a few small objects for each cluster. [`report`] decides, for
//! any time after that. This machine remembers the last survey of each repository, so that a
//! cluster cannot vanish unnoticed, and a large repository need not be listed for every question.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::Taken;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{ClusterStatus, ClustersReport, ProblemKind, RepositoryStatus};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, HasNotices as _};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::management::data_loss::{Backups, potential_data_loss};
use crate::setup::settings::Settings;
use crate::setup::state;

mod proofs;
mod read;
mod secondaries;

pub use proofs::mark_files;
pub use secondaries::add_secondaries;

/// Repositories that are asked at once.
const AT_ONCE: usize = 4;
/// From so many clusters on, a survey is used again for [`CACHE_TIME`].
const CACHED_FROM: usize = 50;
const CACHE_TIME: TimeDelta = TimeDelta::minutes(5);
/// For so long a cluster is shown after it has vanished.
const REMEMBERED: TimeDelta = TimeDelta::days(3);
/// Upper bound of a remembered survey, in bytes.
const MAX_FILE: u64 = 64 << 20;

/// What was read of one repository. Nothing in it depends on the time of day.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Survey {
    /// The repository.
    pub repository: RepositoryStatus,
    /// Its clusters.
    pub clusters: Vec<ClusterStatus>,
    /// The keys that were trusted: with others, other reports and manifests count.
    keys: Vec<String>,
    /// The clusters that are still listed, but have lost all their snapshots.
    #[serde(default)]
    emptied: BTreeSet<ClusterName>,
}

/// The settings of each repository that has clusters of its own. Those that agents of this
/// configuration copy into would show the same ones again.
#[must_use]
pub fn repositories(settings: &Settings) -> Vec<Settings> {
    let config = &settings.config;
    let has_primary = !config.repository.url.is_empty();
    let saves = has_primary && config.has_etcd();
    let others = config.repositories.iter().filter(|one| one.has_files() || !(saves && one.copy));
    let others = others.filter_map(|one| settings.at(&one.name).ok());
    has_primary.then(|| settings.clone()).into_iter().chain(others).collect()
}

/// Reads all clusters of these repositories. One that does not answer does not hide the others.
/// With `cached`, a recent survey of a large repository is used again.
pub async fn survey(repositories: &[Settings], cached: bool, now: DateTime<Utc>) -> Vec<Survey> {
    let all: Vec<_> = repositories.iter().map(|one| survey_one(one, cached, now)).collect();
    stream::iter(all).buffered(AT_ONCE).collect().await
}

async fn survey_one(settings: &Settings, cached: bool, now: DateTime<Utc>) -> Survey {
    let Config { repository: own, drills, .. } = &settings.config;
    let file = memory(settings);
    let before = file.as_ref().and_then(|file| state::read_up_to(file, MAX_FILE).ok().flatten());
    let mut survey: Survey = before.unwrap_or_default();
    own.called().clone_into(&mut survey.repository.name);
    survey.repository.files = own.has_files();
    let keys: Vec<_> = own.public_key.iter().chain(&drills.public_keys).cloned().collect();
    let recent = survey.repository.listed_at.is_some_and(|at| at <= now && now - at < CACHE_TIME);
    if cached && recent && survey.clusters.len() >= CACHED_FROM && survey.keys == keys {
        return survey;
    }
    match read::all(settings, now).await {
        Ok((found, notes)) => {
            survey.replace_clusters(found, now);
            survey.keys = keys;
            survey.repository.listed_at = Some(now);
            survey.repository.set_notices(notes);
            if let Some(Err(error)) = file.map(|file| state::write(&file, &survey)) {
                tracing::debug!(%error, "cannot cache the cluster list");
            }
        }
        Err(error) => survey.repository.error = Some(error.to_string()),
    }
    survey
}

fn memory(settings: &Settings) -> Option<PathBuf> {
    Some(settings.state().ok()??.file("clusters.json"))
}

impl Survey {
    /// Stores the clusters of a new listing, and keeps those whose backups have disappeared.
    fn replace_clusters(&mut self, mut found: Vec<ClusterStatus>, now: DateTime<Utc>) {
        let sizes: BTreeMap<_, _> =
            found.iter().map(|new| (new.cluster.clone(), new.bytes)).collect();
        let emptied = std::mem::take(&mut self.emptied);

        for old in std::mem::take(&mut self.clusters) {
            // A disappearance is reported at least once, however long ago the last survey was.
            let had_backups = if old.has(ProblemKind::Gone) {
                now - old.seen_at <= REMEMBERED
            } else {
                old.bytes > 0 || emptied.contains(&old.cluster)
            };
            match sizes.get(&old.cluster) {
                None if had_backups => found.push(vanished(old)),
                Some(0) if had_backups => self.emptied.extend([old.cluster]),
                _ => {}
            }
        }
        self.clusters = found;
    }
}

fn vanished(ClusterStatus { cluster, seen_at, .. }: ClusterStatus) -> ClusterStatus {
    let mut gone = ClusterStatus { cluster, seen_at, ..ClusterStatus::default() };
    let at = seen_at.format("%Y-%m-%d %H:%M UTC");
    gone.add(
        ProblemKind::Gone,
        format!("the cluster's backups have disappeared; they were last seen at {at}"),
    );
    gone
}

/// How all clusters are at `now`, the worst first.
#[must_use]
pub fn report(surveys: &[Survey], config: &Config, now: DateTime<Utc>) -> ClustersReport {
    let mut report = ClustersReport { at: now, ..ClustersReport::default() };
    for Survey { repository, clusters, .. } in surveys {
        let watch = &config.watch;
        let target = if repository.files { watch.files_target_age } else { watch.target_age };
        for one in clusters {
            let mut one = ClusterStatus { repository: repository.name.clone(), ..one.clone() };
            judge(&mut one, target, config.drills.target_age, now);
            report.clusters.push(one);
        }
        report.repositories.push(repository.clone());
    }
    report.clusters.sort_by_key(|one| {
        let worst = one.problems.first().map(|problem| problem.kind);
        (worst.is_none(), worst, Reverse(one.loss_seconds.unwrap_or(u64::MAX)))
    });
    report
}

/// Adds what depends on the time.
fn judge(one: &mut ClusterStatus, target: Span, proof_target: Span, now: DateTime<Utc>) {
    let age = |at| Some(Taken::imported(at, now).age(now)?.num_seconds().unsigned_abs());
    one.target_age_seconds = target.0.as_secs();
    one.age_seconds = age(one.taken_at);
    let backups =
        Backups { secondary: None, snapshot_at: one.taken_at, archived_until: one.archived_until };
    one.loss_seconds = potential_data_loss([backups], now).map(|loss| loss.period.as_secs());
    match one.age_seconds {
        Some(age) if age <= one.target_age_seconds => {}
        Some(_) => one.add(ProblemKind::Stale, format!("no snapshot in the last {target}")),
        None => one.add(ProblemKind::Stale, "no usable snapshot with a known time"),
    }
    if age(one.proven_at).is_none_or(|age| age > proof_target.0.as_secs()) {
        if !one.has(ProblemKind::Unproven) {
            one.add(
                ProblemKind::Unproven,
                format!("no successful drill in the last {proof_target}"),
            );
        }
    } else {
        // Why the last drill was not carried out matters once the proof before it is too old.
        one.problems.retain(|problem| problem.kind != ProblemKind::Unproven);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(number: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::hours(number)
    }

    fn cluster(name: &str, taken: Option<i64>, proven: i64) -> ClusterStatus {
        let (taken_at, proven_at) = (taken.map(hour), Some(hour(proven)));
        let cluster = name.parse().unwrap();
        ClusterStatus { cluster, taken_at, proven_at, bytes: 1, ..ClusterStatus::default() }
    }

    #[test]
    fn the_worst_comes_first_and_archived_changes_lessen_the_loss() {
        let clusters = vec![
            cluster("good", Some(99), 53),
            cluster("unproven", Some(99), 51),
            ClusterStatus { archived_until: Some(hour(99)), ..cluster("streams", Some(10), 99) },
            cluster("old", Some(90), 99),
            ClusterStatus { archived_until: Some(hour(99)), ..cluster("empty", None, 99) },
        ];
        let survey = Survey { clusters, ..Survey::default() };
        let report = report(&[survey], &Config::default(), hour(100));
        let rows = report.clusters.iter().map(|one| {
            let worst = one.problems.first().map_or("", |problem| problem.kind.name());
            (one.cluster.as_str(), worst, one.loss_seconds.map(|loss| loss / 3600))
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
