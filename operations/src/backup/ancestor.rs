//! Keeps a restored copy from taking over the cluster name of an ancestor that is still running.
//!
//! The rule applies only to a restored cluster that has no snapshot under the name. etcd does not
//! record the time of a restore, but two events are known to follow it: the start of the member's
//! process, and any upload that this check sees arrive.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions, Metrics, Status};
use etcdr_repository::{Activity, Listing, RecentSnapshots, Repository};
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose as _, Message, Notice, NoticeKind, RaftIndex, Revision,
    SnapshotId, Subcommand, message,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::setup::settings::Settings;
use crate::setup::state::{read_json, write_json};

/// The guide to which messages about a restored copy lead.
pub(crate) const REHEARSAL_GUIDE: &str = "docs/how-to/rehearse.md";

/// The file in the local state that keeps a wait across restarts.
const STATE_FILE: &str = "ancestor.json";
/// The maximum number of manifests that are searched for a snapshot of the copy.
const MAX_SEARCHED_MANIFESTS: usize = 1_000;
/// The maximum time for which a silent change archive is watched.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// The maximum time for which a change archive is watched while late uploads arrive.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An etcd cluster that has stored new backups since a copy of it was restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LivingAncestor {
    /// The cluster name under which the ancestor is backed up.
    pub cluster: ClusterName,
    /// The ID of the ancestor.
    pub ancestor: ClusterId,
    /// The ID of the restored copy.
    pub copy: ClusterId,
    /// The time at which the ancestor was found to be running.
    pub seen_at: DateTime<Utc>,
    /// A revision that every snapshot of the copy has reached.
    first_revision: Revision,
}

impl LivingAncestor {
    /// Returns the two ways to give the copy backups.
    #[must_use]
    pub fn advice() -> Message {
        message![
            "For a rehearsal, give this cluster another ",
            Message::code("cluster"),
            " name. If it replaces the other cluster, stop that one, and run ",
            Subcommand::SnapshotSave,
            format!(" here to take over the name. See {REHEARSAL_GUIDE}.")
        ]
    }

    /// Returns `true` if the copy has a snapshot by now, which only an operator can have saved.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn is_taken_over(
        &self,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let listing = repository.list(&self.cluster).await?;
        let recent = RecentSnapshots::new(repository, &self.cluster, &listing, now);
        has_snapshot(&recent, self.copy, self.first_revision).await
    }

    pub(super) fn takeover_warning(&self) -> Notice {
        NoticeKind::ClusterInterleaved.with(message![
            format!("{self}. Both are now backed up under that name, so "),
            Message::code("latest"),
            format!(" is ambiguous while both run. To undo this, see {REHEARSAL_GUIDE}.")
        ])
    }
}

impl fmt::Display for LivingAncestor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, ancestor, copy, .. } = self;
        write!(
            f,
            "etcd cluster {copy} is a restored copy, and cluster {ancestor} has stored new backups \
             under the name {cluster} since the restore"
        )
    }
}

/// The party that decided to save a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Initiator {
    /// An operator, whose snapshot takes over the cluster name with a warning.
    Operator,
    /// etcdr itself, which must wait for an operator.
    Automatic,
}

/// The search for the living ancestor of a restored cluster.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AncestorCheck {
    cluster: ClusterName,
    initiator: Initiator,
    state_file: Option<PathBuf>,
    metrics_url: Option<String>,
    /// The time without an upload after which a change archive counts as silent.
    silence: Duration,
}

impl AncestorCheck {
    /// Creates the check for a save with these settings.
    #[must_use]
    pub fn new(settings: &Settings, initiator: Initiator) -> Self {
        let config = &settings.config;
        let two_uploads = config.stream.interval.0.saturating_mul(2);
        Self {
            cluster: config.cluster.clone(),
            initiator,
            state_file: settings.state().ok().flatten().map(|state| state.path_of(STATE_FILE)),
            metrics_url: config.etcd.metrics_url.clone(),
            silence: two_uploads.saturating_add(POLL_INTERVAL).min(MAX_SILENCE),
        }
    }

    /// Decides whether a snapshot of `member` may be saved. Returns the ancestor from which an
    /// operator's snapshot takes over.
    pub(super) async fn admit(
        &self,
        repository: &Repository,
        member: (&ConnectOptions, &Status),
        now: DateTime<Utc>,
    ) -> Result<Option<LivingAncestor>, Error> {
        let is_automatic = self.initiator == Initiator::Automatic;
        match self.find(repository, member, now).await {
            Ok(Some(found)) if is_automatic => Err(Error::AncestorRunning(Box::new(found))),
            // The file exists only if an ancestor was found, and only an operator ends that wait.
            Err(error @ Error::HostFile { .. }) if is_automatic => Err(error),
            // An error that no retry fixes must not leave a recovered cluster without backups.
            Err(error) if !is_automatic || error.is_permanent() => {
                tracing::warn!(%error, "cannot check whether another cluster uses this name");
                Ok(None)
            }
            result => result,
        }
    }

    /// Connects to a member, and returns the living ancestor of its cluster.
    pub(crate) async fn find_at(
        &self,
        repository: &Repository,
        member: &ConnectOptions,
        now: DateTime<Utc>,
    ) -> Result<Option<LivingAncestor>, Error> {
        let status = Client::connect(member).await?.status().await?;
        Box::pin(self.find(repository, (member, &status), now)).await
    }

    async fn find(
        &self,
        repository: &Repository,
        (member, status): (&ConnectOptions, &Status),
        now: DateTime<Utc>,
    ) -> Result<Option<LivingAncestor>, Error> {
        let copy = status.cluster_id;
        let Some(first_revision) = restored_revision(status.revision, status.raft_index) else {
            return Ok(None);
        };
        let listing = repository.list(&self.cluster).await?;
        let mut recent = RecentSnapshots::new(repository, &self.cluster, &listing, now);
        recent.load_until_usable().await?;
        if has_snapshot(&recent, copy, first_revision).await? {
            return Ok(None);
        }
        if let Some(earlier) = self.recall(copy)? {
            return Ok(Some(earlier));
        }

        let oldest_first = recent.candidates().into_iter().rev().filter(|it| !it.imported);
        let newest: BTreeMap<_, _> =
            oldest_first.filter_map(|it| Some((it.cluster_id?, it.id))).collect();
        if newest.is_empty() {
            return Ok(None);
        }

        let started = Metrics::read_start_time(member, self.metrics_url.as_deref()).await;
        let started_at = started.ok().flatten().and_then(|it| DateTime::from_timestamp(it, 0));
        let running = self.find_running(repository, (&listing, newest), started_at, now).await?;
        let Some(ancestor) = running else { return Ok(None) };

        let cluster = self.cluster.clone();
        let found = LivingAncestor { cluster, ancestor, copy, seen_at: now, first_revision };
        self.remember(&found);
        Ok(Some(found))
    }

    /// Returns a cluster that has stored a backup since the restore, given the newest snapshot of
    /// each cluster, and the time at which the restored member started.
    async fn find_running(
        &self,
        repository: &Repository,
        (listing, newest): (&Listing, BTreeMap<ClusterId, SnapshotId>),
        started_at: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Result<Option<ClusterId>, Error> {
        let timelines = repository.recorded_histories(&self.cluster).await?;
        for (cluster_id, snapshot) in newest {
            let saved = (cluster_id, snapshot.revision());
            let read_change = || repository.last_activity(&self.cluster, &timelines, saved, None);
            let change = read_change().await?;
            let last = change.unwrap_or(Activity::of_snapshot(snapshot, listing));
            if started_at.is_some_and(|started_at| follows_start(last, started_at, now)) {
                return Ok(Some(cluster_id));
            }

            let is_archived = timelines.iter().any(|timeline| timeline.cluster_id == cluster_id);
            let age = (now - last.stored_at).to_std().unwrap_or_default();
            let mut watch = UploadWatch::new(change, age, self.silence);
            let start = Instant::now();
            while is_archived && start.elapsed() < watch.until {
                sleep(POLL_INTERVAL).await;
                if watch.observe(read_change().await?, start.elapsed()) {
                    return Ok(Some(cluster_id));
                }
            }
        }
        Ok(None)
    }

    /// Returns an earlier finding, which stays valid when the ancestor falls silent. Otherwise, a
    /// forgotten rehearsal would take over on the day that production fails.
    fn recall(&self, copy: ClusterId) -> Result<Option<LivingAncestor>, Error> {
        let Some(path) = &self.state_file else { return Ok(None) };
        let earlier = read_json::<LivingAncestor>(path)
            .map_err(|source| Error::HostFile { path: path.clone(), source })?;
        Ok(earlier.filter(|earlier| earlier.copy == copy && earlier.cluster == self.cluster))
    }

    fn remember(&self, found: &LivingAncestor) {
        if self.initiator == Initiator::Automatic
            && let Some(file) = &self.state_file
            && let Err(error) = write_json(file, found)
        {
            tracing::warn!(%error, "cannot write {STATE_FILE}");
        }
    }
}

/// The uploads that have arrived in a change archive while it was watched.
struct UploadWatch {
    last: Option<Activity>,
    /// The first upload that arrived. It was stored after the restore, but may have older changes.
    first_arrival: Option<Activity>,
    silence: Duration,
    /// The time since the start of the watch at which it ends.
    until: Duration,
}

impl UploadWatch {
    /// Starts a watch on an archive whose `last` upload has this `age`.
    const fn new(last: Option<Activity>, age: Duration, silence: Duration) -> Self {
        Self { last, first_arrival: None, silence, until: silence.saturating_sub(age) }
    }

    /// Records the archive's last change. Returns `true` if it was made during the watch.
    fn observe(&mut self, change: Option<Activity>, elapsed: Duration) -> bool {
        let Some(change) = change.filter(|change| Some(*change) != self.last) else { return false };
        self.last = Some(change);
        self.until = elapsed.saturating_add(self.silence).min(WATCH_TIMEOUT);

        // Spooled changes can be minutes apart, so only the time of the arrival is a bound.
        let arrived_at = self.first_arrival.get_or_insert(change).stored_at;
        change.follows(&Activity::new(arrived_at, arrived_at))
    }
}

/// Returns a lower bound for the revision at which a cluster started, or `None` if it may have
/// started empty. Each revision takes a Raft entry, and a restore starts the Raft log again.
fn restored_revision(revision: Revision, index: RaftIndex) -> Option<Revision> {
    let first = Revision(revision.0.saturating_sub_unsigned(index.0));
    (first > Revision::FIRST).then_some(first)
}

/// Returns `true` if a backup was made after the restored member started. A backup from the future
/// shows that this host's clock is behind, and so proves nothing.
fn follows_start(backup: Activity, started_at: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    backup.clearly_follows(started_at) && !backup.clearly_follows(now)
}

/// Returns `true` if an etcd cluster that started at `first_revision` has a snapshot, however old.
async fn has_snapshot(
    recent: &RecentSnapshots<'_>,
    cluster_id: ClusterId,
    first_revision: Revision,
) -> Result<bool, Error> {
    let mut possible = recent.order().to_vec();
    possible.retain(|id| id.revision() >= first_revision);
    for id in possible.iter().take(MAX_SEARCHED_MANIFESTS) {
        let snapshot = recent.load_snapshot(id).await?;
        if snapshot.is_some_and(|snapshot| snapshot.candidate.cluster_id == Some(cluster_id)) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    fn time(second: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::seconds(second)
    }

    #[test]
    fn watch_ends_with_a_new_change_or_with_silence() {
        // The seconds at which changes were received and stored, from the start of the watch. Then
        // whether the ancestor is running, and the second at which the watch ends.
        type Case = (&'static str, &'static [(i64, i64)], (bool, u64));
        let cases: [Case; 6] = [
            ("it ended long ago", &[(-99, -98)], (false, 0)),
            ("it has just ended", &[(-5, -4)], (false, 7)),
            ("its last upload arrives", &[(-5, -4), (-1, 1)], (false, 12)),
            ("a spool arrives", &[(-900, -1), (-600, 1), (-300, 2), (-3, 3)], (false, 14)),
            ("it goes on", &[(-5, -4), (-1, 1), (4, 6)], (true, 6)),
            ("it goes on after a spool", &[(-900, -1), (-600, 1), (-3, 3), (7, 8)], (true, 8)),
        ];
        for (name, uploads, expected) in cases {
            let last_at = |elapsed: Duration| {
                let now = elapsed.as_secs().cast_signed();
                let last = uploads.iter().rfind(|(_, stored_at)| *stored_at <= now);
                last.map(|(at, stored_at)| Activity::new(time(*at), time(*stored_at)))
            };
            let age = Duration::from_secs(uploads[0].1.unsigned_abs());
            let mut elapsed = Duration::ZERO;
            let mut watch = UploadWatch::new(last_at(elapsed), age, Duration::from_secs(11));
            let mut is_running = false;
            while !is_running && elapsed < watch.until {
                elapsed += POLL_INTERVAL;
                is_running = watch.observe(last_at(elapsed), elapsed);
            }
            assert_eq!((is_running, elapsed.as_secs()), expected, "{name}");
        }
    }

    #[test]
    fn backup_follows_the_start_of_the_copy_only_if_all_clocks_agree() {
        // The copy started at second 0, and it is now second 300.
        let cases = [
            ("before the start", (-9, -8), false),
            ("within the tolerance", (50, 51), false),
            ("after the start", (100, 101), true),
            ("a late upload", (-9, 200), false),
            ("the ancestor's clock was ahead", (100, -8), false),
            ("the copy's clock is behind", (500, 501), false),
        ];
        for (name, (at, stored_at), expected) in cases {
            let backup = Activity::new(time(at), time(stored_at));
            assert_eq!(follows_start(backup, time(0), time(300)), expected, "{name}");
        }
    }

    #[test]
    fn only_a_restored_cluster_has_more_revisions_than_raft_entries() {
        for (revision, index, expected) in [(1, 4, None), (900, 905, None), (900, 5, Some(895))] {
            let found = restored_revision(Revision(revision), RaftIndex(index));
            assert_eq!(found, expected.map(Revision), "{revision}, {index}");
        }
    }

    #[test]
    fn unreadable_record_of_a_wait_is_not_taken_for_none() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(STATE_FILE);
        let mut check = AncestorCheck::new(&Settings::default(), Initiator::Automatic);
        check.state_file = Some(path.clone());
        assert_eq!(check.recall(ClusterId(1)).unwrap(), None);

        std::fs::create_dir(path).unwrap();
        assert!(matches!(check.recall(ClusterId(1)), Err(Error::HostFile { .. })));
    }
}
