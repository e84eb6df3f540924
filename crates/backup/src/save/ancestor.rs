//! Keeps a restored copy from taking over the cluster name of an ancestor that is still running.
//!
//! The rule applies only to a restored cluster that has no snapshot under the name. etcd does not
//! record the time of a restore, but two events are known to follow it: the start of the member's
//! process, and any upload that this check sees arrive.

mod watch;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions, Metrics, Status};
use etcdr_platform::Error as PlatformError;
use etcdr_repository::{Activity, Listing, RecentSnapshots, Repository};
use etcdr_schemas::file_watch::Access;
use etcdr_schemas::{
    ClusterId, ClusterName, Message, Notice, NoticeKind, RaftIndex, Revision, SnapshotId,
    Subcommand, message,
};
use etcdr_setup::settings::Settings;
use etcdr_setup::state::{access_file, read_json, write_json};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use watch::{POLL_INTERVAL, UploadWatch};

use crate::Error;

/// The guide to which messages about a restored copy lead.
pub const REHEARSAL_GUIDE: &str = "docs/how-to/rehearse.md";

/// The file in the local state that keeps a wait across restarts.
const STATE_FILE: &str = "ancestor.json";
/// The maximum number of manifests that are searched for a snapshot of the copy.
const MAX_SEARCHED_MANIFESTS: usize = 1_000;
/// The time after which an automatic save proceeds although the check keeps failing, so that a
/// cluster that has really replaced its ancestor gets backups.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// An etcd cluster that has stored new backups since a copy of it was restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
        lists_snapshot(repository, &self.cluster, (self.copy, self.first_revision), now).await
    }

    /// Returns this finding, unless the copy is seen to have a snapshot.
    async fn unless_taken_over(self, repository: &Repository, now: DateTime<Utc>) -> Option<Self> {
        match self.is_taken_over(repository, now).await {
            Ok(is_taken_over) => (!is_taken_over).then_some(self),
            Err(error) => {
                tracing::warn!(%error, "cannot check whether this cluster has a snapshot");
                Some(self)
            }
        }
    }

    fn takeover_warning(&self) -> Notice {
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
pub enum Initiator {
    /// An operator, whose snapshot takes over the cluster name with a warning.
    Operator,
    /// etcdr itself, which must wait for an operator.
    Automatic,
}

/// The start of a series of failed checks. Clones share it, so that it outlasts an attempt to save.
#[derive(Debug, Clone, Default)]
pub struct FailedChecks(Arc<Mutex<Option<(ClusterId, Instant)>>>);

impl FailedChecks {
    /// Records a failure, and returns the time for which the check of `copy` has been failing.
    fn record(&self, copy: ClusterId) -> Duration {
        let mut first = self.lock();
        first.take_if(|(cluster_id, _)| *cluster_id != copy);
        first.get_or_insert((copy, Instant::now())).1.elapsed()
    }

    fn clear(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<(ClusterId, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The search for the living ancestor of a restored cluster.
#[derive(Debug, Clone)]
pub struct AncestorCheck {
    cluster: ClusterName,
    initiator: Initiator,
    state_file: Option<PathBuf>,
    metrics_url: Option<String>,
    upload_interval: Duration,
    failures: FailedChecks,
}

impl AncestorCheck {
    /// Creates the check for a save with these settings.
    #[must_use]
    pub fn new(settings: &Settings, initiator: Initiator) -> Self {
        let config = &settings.config;
        Self {
            cluster: config.cluster.clone(),
            initiator,
            state_file: settings.state().ok().flatten().map(|state| state.path_of(STATE_FILE)),
            metrics_url: config.etcd.metrics_url.clone(),
            upload_interval: config.stream.interval.0,
            failures: FailedChecks::default(),
        }
    }

    /// Continues the failures of earlier checks. An automatic save fails until they have lasted for
    /// five minutes, so a caller that retries with a new check must pass the same value each time.
    #[must_use]
    pub fn with_failures(self, failures: FailedChecks) -> Self {
        Self { failures, ..self }
    }

    /// Deletes the record of a wait, once `copy` has been seen to have a snapshot.
    pub fn end_wait(&self, copy: ClusterId) {
        self.failures.clear();
        if let Some(file) = &self.state_file
            && matches!(self.recall(Some(copy)), Ok(Some(_)))
            && let Err(error) = access_file(Access::Write, file, |it| std::fs::remove_file(it))
        {
            tracing::warn!(%error, "cannot delete {STATE_FILE}");
        }
    }

    /// Decides whether a snapshot of `member` may be saved. Returns the warning for that snapshot.
    pub(super) async fn admit(
        &self,
        repository: &Repository,
        (member, status): (&ConnectOptions, Option<&Status>),
        now: DateTime<Utc>,
    ) -> Result<Option<Notice>, Error> {
        if let Some(status) = status {
            let found = self.find(repository, (member, status), now).await;
            return self.decide(status.cluster_id, found);
        }

        // Without a status, only a record shows that the cluster was restored at all.
        let Ok(Some(earlier)) = self.recall(None) else { return Ok(None) };
        let copy = earlier.copy;
        self.decide(copy, Ok(earlier.unless_taken_over(repository, now).await))
    }

    fn decide(
        &self,
        copy: ClusterId,
        found: Result<Option<LivingAncestor>, Error>,
    ) -> Result<Option<Notice>, Error> {
        if found.is_ok() {
            self.failures.clear();
        }

        let is_automatic = self.initiator == Initiator::Automatic;
        match found {
            Ok(Some(found)) if is_automatic => Err(Error::AncestorRunning(Box::new(found))),
            Ok(found) => Ok(found.as_ref().map(LivingAncestor::takeover_warning)),
            Err(error) if !is_automatic => {
                tracing::warn!(%error, "cannot check whether another cluster uses this name");
                Ok(None)
            }
            // The file exists only if an ancestor was found, and only an operator ends that wait.
            Err(error @ Error::Platform(PlatformError::HostFile { .. })) => Err(error),
            // Even a denial can be brief, as while a change of permissions spreads.
            Err(error) if self.failures.record(copy) < RETRY_TIMEOUT => Err(error),
            Err(error) => Ok(Some(unchecked_warning(&error))),
        }
    }

    /// Like [`Self::find_at`], but reads only this host's record of a wait.
    pub async fn recall_at(
        &self,
        member: &ConnectOptions,
    ) -> Result<Option<LivingAncestor>, Error> {
        let status = Client::connect(member).await?.status().await?;
        self.recall(Some(status.cluster_id))
    }

    /// Connects to a member, and returns the living ancestor of its cluster.
    pub async fn find_at(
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
        // The record comes first, because a copy stops looking restored as its Raft log grows.
        let recalled = self.recall(Some(copy));
        if let Ok(Some(earlier)) = recalled {
            return Ok(earlier.unless_taken_over(repository, now).await);
        }
        let Some(first_revision) = restored_revision(status.revision, status.raft_index) else {
            return Ok(None);
        };
        if let Err(unreadable) = recalled {
            let is_saved = lists_snapshot(repository, &self.cluster, (copy, first_revision), now);
            return if matches!(is_saved.await, Ok(true)) { Ok(None) } else { Err(unreadable) };
        }

        let listing = repository.list(&self.cluster).await?;
        let mut recent = RecentSnapshots::new(repository, &self.cluster, &listing, now);
        recent.load_until_usable().await?;
        if has_snapshot(&recent, copy, first_revision).await? {
            return Ok(None);
        }

        let oldest_first = recent.candidates().into_iter().rev().filter(|it| !it.imported);
        let newest: BTreeMap<_, _> =
            oldest_first.filter_map(|it| Some((it.cluster_id?, it.id))).collect();
        if newest.is_empty() {
            self.require_readable_manifest(repository, &listing).await?;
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

    /// Fails if the storage backend withholds the newest manifest, which may name an ancestor.
    async fn require_readable_manifest(
        &self,
        repository: &Repository,
        listing: &Listing,
    ) -> Result<(), Error> {
        let Some(id) = listing.ids.first() else { return Ok(()) };
        match repository.listed_manifest(&self.cluster, listing, id).await {
            Err(error) if error.store_fault().is_some() => Err(error.into()),
            _ => Ok(()),
        }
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
        let timelines = repository.recorded_timelines(&self.cluster).await?;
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
            let mut watch = UploadWatch::new(change, age, self.upload_interval);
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
    /// forgotten rehearsal would take over on the day that production fails. A cluster whose ID is
    /// unknown may be the recorded copy.
    fn recall(&self, copy: Option<ClusterId>) -> Result<Option<LivingAncestor>, Error> {
        let Some(path) = &self.state_file else { return Ok(None) };
        let earlier = read_json::<LivingAncestor>(path).map_err(|source| {
            Error::Platform(PlatformError::HostFile { path: path.clone(), source })
        })?;
        Ok(earlier
            .filter(|it| copy.is_none_or(|copy| it.copy == copy) && it.cluster == self.cluster))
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

fn unchecked_warning(error: &Error) -> Notice {
    NoticeKind::ClusterAncestorUnchecked.with(format!(
        "this cluster was restored, and is now backed up although the check for a running original \
         kept failing: {error}. If the original still uses this name, see {REHEARSAL_GUIDE}."
    ))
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

/// Like [`has_snapshot`], with a new listing.
async fn lists_snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    (cluster_id, first_revision): (ClusterId, Revision),
    now: DateTime<Utc>,
) -> Result<bool, Error> {
    let listing = repository.list(cluster).await?;
    let recent = RecentSnapshots::new(repository, cluster, &listing, now);
    has_snapshot(&recent, cluster_id, first_revision).await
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
    use etcdr_setup::Error as SetupError;

    use super::*;

    fn time(second: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::seconds(second)
    }

    #[tokio::test(start_paused = true)]
    async fn failing_check_holds_back_automatic_saves_for_five_minutes() {
        let failed = || Err(Error::Setup(SetupError::NoResponse));
        let source = std::io::ErrorKind::PermissionDenied.into();
        let unreadable_record =
            Err(Error::Platform(PlatformError::HostFile { path: STATE_FILE.into(), source }));
        // The seconds since the last attempt, the etcd cluster, the result and the decision.
        let attempts = [
            (0, 1, failed(), "fail"),
            (299, 1, failed(), "fail"),
            (1, 1, failed(), "warn"),
            (0, 1, unreadable_record, "fail"),
            (0, 2, failed(), "fail"),
            (300, 2, Ok(None), "save"),
            (0, 2, failed(), "fail"),
        ];

        let failures = FailedChecks::default();
        let check = |initiator| {
            AncestorCheck::new(&Settings::default(), initiator).with_failures(failures.clone())
        };
        for (index, (seconds, copy, found, expected)) in attempts.into_iter().enumerate() {
            sleep(Duration::from_secs(seconds)).await;
            let decision = match check(Initiator::Automatic).decide(ClusterId(copy), found) {
                Ok(Some(notice)) if notice.is(NoticeKind::ClusterAncestorUnchecked) => "warn",
                Ok(_) => "save",
                Err(_) => "fail",
            };
            assert_eq!(decision, expected, "attempt {index}");
        }
        assert_eq!(check(Initiator::Operator).decide(ClusterId(2), failed()).unwrap(), None);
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
        assert_eq!(check.recall(None).unwrap(), None);

        std::fs::create_dir(path).unwrap();
        assert!(matches!(check.recall(None), Err(Error::Platform(PlatformError::HostFile { .. }))));
    }
}
