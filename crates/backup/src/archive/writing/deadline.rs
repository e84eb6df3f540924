//! Determines which revision the change archive must contain by now, and whether it does.

use std::collections::VecDeque;
use std::time::Duration;

use etcdr_schemas::config::Config;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};
use etcdr_setup::backup_cache::BackupCacheLoader;
use etcdr_setup::settings::Settings;
use tokio::time::Instant;

use crate::Error;
use crate::archive::graph::timeline_end::find_timeline_end;
use crate::archive::graph::timelines::Timeline;

/// The time that a revision may take to reach the archive, unless `stream.interval` needs more.
const MAX_DELAY: Duration = Duration::from_secs(600);
const MAX_DELAY_IN_TAKEOVERS: u32 = 10;
/// The second standby writes a change after this many intervals.
const MIN_DELAY_IN_INTERVALS: u32 = 5;
/// The maximum number of revisions that are remembered until they are due.
const MAX_SAMPLES: u32 = 100;

/// The recent revisions of an etcd cluster, with the times at which they were seen.
#[derive(Debug, Default)]
pub struct SeenRevisions(VecDeque<(Instant, ClusterId, Revision)>);

impl SeenRevisions {
    /// Records the cluster's current revision, and forgets those that a restore has undone.
    pub fn record(&mut self, config: &Config, cluster: ClusterId, current: Revision, now: Instant) {
        let delay = allowed_delay(config);
        self.0.retain(|(_, id, revision)| *id == cluster && *revision <= current);
        while self.0.get(1).is_some_and(|(at, ..)| now - *at >= delay) {
            self.0.pop_front();
        }
        if self.0.back().is_none_or(|(at, ..)| now - *at >= delay / MAX_SAMPLES) {
            self.0.push_back((now, cluster, current));
        }
    }

    /// Returns the newest revision that must have been archived by `now`.
    #[must_use]
    pub fn due(&self, config: &Config, now: Instant) -> Option<(ClusterId, Revision)> {
        let delay = allowed_delay(config);
        let (_, cluster, revision) = self.0.iter().rfind(|(at, ..)| now - *at >= delay)?;
        config.stream.enabled.then_some((*cluster, *revision))
    }
}

/// Returns `true` if the newest timeline of an etcd cluster has reached `revision`.
///
/// # Errors
/// Fails if the end of the timeline cannot be read.
pub async fn is_archived(
    settings: &Settings,
    cluster_id: ClusterId,
    revision: Revision,
) -> Result<bool, Error> {
    let repository = settings.open().await?;
    let has_reached = BackupCacheLoader::decide(&repository, &settings.config.cluster, |cache| {
        let Some(newest) = Timeline::load_all(cache, Some(cluster_id))?.pop() else {
            return Ok(false);
        };
        let last = find_timeline_end(cache, newest.id)?.map(|end| end.header);
        Ok(newest.archived(last).end() >= revision)
    });
    Ok(has_reached.await?)
}

/// Like [`SeenRevisions::due`], for an agent that has not run for long enough. The earlier
/// snapshots of the cluster that `saved` is from show which revisions were seen.
///
/// # Errors
/// Fails if the snapshots cannot be listed or read.
pub async fn due_by_snapshots(
    settings: &Settings,
    saved: &Manifest,
) -> Result<Option<(ClusterId, Revision)>, Error> {
    let config = &settings.config;
    let Some(cluster_id) = saved.cluster_id.filter(|_| config.stream.enabled) else {
        return Ok(None);
    };
    let repository = settings.open().await?;
    let is_old = |id: &SnapshotId| {
        (saved.id.time() - id.time()).to_std().is_ok_and(|age| age >= allowed_delay(config))
    };
    let earlier = repository.list(&config.cluster).await?.ids.into_iter().filter(is_old).max();
    // After a restore, the archive need not reach the earlier revisions.
    let Some(id) = earlier.filter(|id| id.revision() <= saved.revision) else { return Ok(None) };
    let loaded = repository.manifest(&config.cluster, &id).await?;
    Ok((loaded.manifest.cluster_id == Some(cluster_id)).then_some((cluster_id, id.revision())))
}

fn allowed_delay(config: &Config) -> Duration {
    let delay = config.agent.takeover.0.saturating_mul(MAX_DELAY_IN_TAKEOVERS).min(MAX_DELAY);
    delay.max(config.stream.interval.0.saturating_mul(MIN_DELAY_IN_INTERVALS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_due_ten_minutes_after_it_was_seen() {
        let mut config = Config::default();
        config.stream.enabled = true;
        let start = Instant::now();
        let mut seen = SeenRevisions::default();
        // The time in seconds, the cluster ID, its revision, and the revision that is due.
        let steps = [
            ("start", 0, 1, 10, None),
            ("almost", 599, 1, 20, None),
            ("ten minutes", 600, 1, 20, Some(10)),
            ("later", 1200, 1, 30, Some(20)),
            ("idle", 9000, 1, 30, Some(30)),
            ("rolled back", 9010, 1, 5, None),
            ("after the rollback", 9610, 1, 6, Some(5)),
            ("restored", 9620, 2, 99, None),
            ("after the restore", 10_220, 2, 99, Some(99)),
        ];
        for (name, seconds, cluster, revision, expected) in steps {
            let now = start + Duration::from_secs(seconds);
            seen.record(&config, ClusterId(cluster), Revision(revision), now);
            assert_eq!(seen.due(&config, now).map(|(_, due)| due.0), expected, "{name}");
        }

        let now = start + Duration::from_secs(10_220);
        config.stream.enabled = false;
        assert_eq!(seen.due(&config, now), None, "nothing is archived");
        config.stream.enabled = true;
        config.stream.interval.0 = MAX_DELAY;
        assert_eq!(seen.due(&config, now), None, "the interval is long");
    }
}
