//! Opens the source of a restore, and falls back to an earlier recovery point if it is corrupt.

use std::path::Path;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::{BuiltPoint, Finder, FoundPoint, PointName};
use etcdr_backup::lookup::files::{
    ClusterFiles, DataOrder, Fetcher, FileFetchBudget, FileRepository, MAX_COMPARISON_TOTAL_BYTES,
    MAX_FILES, MAX_RECENT_FILES,
};
use etcdr_backup::lookup::{
    BuildOptions, Choice, Query, Resolver, Source, Stored, base_snapshot_warnings,
};
use etcdr_repository::{Error as RepositoryError, Identities, SnapshotName};
use etcdr_schemas::diagnose::find_error;
use etcdr_schemas::{Diagnose, ExitCode, NoProgress, Notice, NoticeKind, Progress, SnapshotId};
use etcdr_setup::settings::Settings;

use super::discarded::find_period;
use super::{
    OpenedSource, open_fetched, open_file, open_stored_snapshot, open_written_point_in_time,
    previous_snapshot,
};
use crate::Error;

/// Data in a repository that has been chosen already.
#[derive(Clone, Copy)]
pub(crate) enum Restorable<'a> {
    /// The snapshot with this ID.
    Snapshot(SnapshotId),
    /// The revision of a point in time, from whichever intact objects lead to it now.
    Revision(&'a FoundPoint, BuildOptions<'a>),
    /// A point in time, from exactly the objects that were found.
    Point(&'a FoundPoint, BuildOptions<'a>),
}

/// Opens the chosen data. For a point in time, also returns the rebuilt database, which must be
/// kept until the restore has finished. If `skip_hash_check` is set, the checksum at the end of a
/// file is ignored.
///
/// # Errors
/// Fails if the name is in doubt, if the source is corrupt or cannot be decrypted, or if etcd is
/// running on it.
pub async fn open_source(
    resolver: &Resolver<'_>,
    choice: Choice<BuiltPoint>,
    skip_hash_check: bool,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    open_unconfirmed(resolver, choice.confirm()?, skip_hash_check).await
}

/// Like [`open_source`], for a sandbox, or for data that is confirmed after a replay.
pub(crate) async fn open_unconfirmed(
    resolver: &Resolver<'_>,
    source: Source<BuiltPoint>,
    skip_hash_check: bool,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    let (repository, stored) = match source {
        Source::Snapshot(repository, snapshot) => (repository, Stored::Snapshot(snapshot)),
        Source::PointInTime(repository, built) => (repository, Stored::PointInTime(built)),
        Source::External(file) => return Ok((open_fetched(&file, skip_hash_check).await?, None)),
        Source::File(path) | Source::DataDirectory(path) => {
            let identities = resolver.load_identities_for(&path)?;
            return Ok((open_file(path, skip_hash_check, identities).await?, None));
        }
    };

    let identities = repository.settings.identities()?;
    let finder = repository.finder(&identities);
    let (mut opened, built) = open_in_repository(&finder, stored).await?;
    if let Some(origin) = opened.origin.take()
        && opened.highest_seen_revision > Some(origin.revision)
    {
        opened.discarded_period = find_period(&finder, origin).await;
    }
    Ok((opened, built))
}

/// Opens a snapshot or a point in time in a repository. For a point in time, also returns the
/// rebuilt database, which must be kept until the restore has finished.
///
/// # Errors
/// Fails if the source is missing or corrupt, or if the finder's keys cannot decrypt it.
pub(crate) async fn open(
    finder: &Finder<'_>,
    source: Restorable<'_>,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    let mut notices = Vec::new();
    let stored = match source {
        Restorable::Snapshot(id) => {
            Stored::Snapshot(Query::find_snapshot(id, finder, &mut notices).await?)
        }
        Restorable::Revision(point, options) => {
            let name = SnapshotName::in_timeline(point.revision, point.timeline);
            Query::new(&name, false).build(finder, options, &mut notices).await?
        }
        Restorable::Point(point, BuildOptions { history, file, progress, .. }) => {
            let written = finder.write(point, history, file()?, Arc::clone(progress)).await?;
            let built = BuiltPoint::new(point.clone(), written);
            notices =
                [base_snapshot_warnings(finder, point).await?, built.notices.clone()].concat();
            Stored::PointInTime(built)
        }
    };

    let (opened, built) = open_in_repository(finder, stored).await?;
    Ok((opened.with_leading_notices(notices), built))
}

async fn open_in_repository(
    finder: &Finder<'_>,
    stored: Stored<BuiltPoint>,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    Ok(match stored {
        Stored::Snapshot(snapshot) => (open_stored_snapshot(finder, &snapshot).await?, None),
        Stored::PointInTime(built) => {
            (open_written_point_in_time(finder, &built.written, &built.found).await?, Some(built))
        }
    })
}

/// The current source of a restore with `--fallback`. It starts as the source that the user named,
/// and moves to an earlier recovery point after each failure.
#[derive(Debug)]
pub struct Fallback {
    /// The snapshot or point in time to try next.
    pub name: SnapshotName,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
    /// Whether to ignore the change archive and restore only snapshots.
    pub snapshot_only: bool,
}

impl Fallback {
    /// Starts with the snapshot or recovery point that the user named.
    #[must_use]
    pub const fn new(name: SnapshotName, snapshot_only: bool) -> Self {
        Self { name, notices: Vec::new(), snapshot_only }
    }

    /// Moves to the newest recovery point that `error` does not affect. Returns `false` if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn step_back(
        &mut self,
        settings: &Settings,
        error: &(dyn Diagnose + Sync + 'static),
        scratch: &Path,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let is_damaged = error.exit_code() == ExitCode::Damaged;
        let cause = find_error(error);
        let is_gone = matches!(cause, Some(BackupError::Gone { .. }));
        // Do not fall back from a point in time that never existed, because it may be a typo.
        let has_existed = self.name.is_now() || is_gone;
        if !(is_damaged || has_existed && error.exit_code() == ExitCode::NotCovered) {
            return Ok(false);
        }

        let cluster = &settings.config.cluster;
        if settings.config.repository.has_files() {
            if !is_damaged {
                return Ok(false);
            }

            let snapshots = self.list_external_snapshots(settings, scratch, now).await?;
            let id = snapshots.find(&self.name)?.facts.id;
            return self.fall_back_from_snapshot(
                id,
                snapshots.before(&id).map(|file| file.facts.id),
                error,
            );
        }

        if let Some(
            BackupError::NotCovered { before: Some(before), .. }
            | BackupError::DamagedSegment { before: Some(before), .. }
            | BackupError::Gone { before: Some(before), .. },
        ) = cause
            && has_existed
        {
            let pinned = match cause {
                Some(BackupError::Gone { gone, .. }) => gone.pin_earlier_revision(*before),
                _ => None,
            };
            let name = pinned.unwrap_or_else(|| self.name.with_revision(*before));
            self.fall_back_from_archive(&format!("revision {before}"), name, error);
            return Ok(true);
        }

        let repository = settings.open().await?;
        let is_point_in_time = PointName::from_snapshot_name(&self.name).is_some()
            && !self.snapshot_only
            && (is_gone || !repository.timelines(cluster).await?.is_empty());
        let identities = Identities::none();
        let finder = Finder::new(&repository, cluster, &identities, now);
        let name = finder.snapshot_name(&self.name).await?;
        let id = match repository.resolve(cluster, &name, now).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(false),
            id => id?,
        };

        if is_point_in_time {
            self.fall_back_from_archive(&format!("snapshot {id}"), id.into(), error);
            return Ok(true);
        }
        if !is_damaged {
            return Ok(false);
        }
        self.fall_back_from_snapshot(
            id,
            previous_snapshot(&repository, cluster, &id, now).await?,
            error,
        )
    }

    /// Moves to the recovery point `name`, because later archived changes are unusable. The new
    /// notice replaces any earlier notices.
    fn fall_back_from_archive(
        &mut self,
        description: &str,
        name: SnapshotName,
        error: &dyn Diagnose,
    ) {
        self.name = name;
        self.notices =
            vec![NoticeKind::FallbackEarlierRevision.with(format!(
                "restoring {description} instead, so later changes are lost: {error}"
            ))];
    }

    /// Lists the external snapshots in the order in which they are tried.
    async fn list_external_snapshots(
        &self,
        settings: &Settings,
        scratch: &Path,
        now: DateTime<Utc>,
    ) -> Result<ClusterFiles, Error> {
        let cluster = &settings.config.cluster;
        let repository = &FileRepository::open(settings, now).await?;
        let mut snapshots =
            repository.examine_files(&repository.cluster(cluster).await?, MAX_FILES).await?;
        let progress: &Arc<dyn Progress> = &(Arc::new(NoProgress) as _);
        let fetcher = Fetcher { repository, settings, scratch, progress };
        fetcher.mark_incomplete(&mut snapshots).await;
        if self.name.time().is_none() {
            let budget = FileFetchBudget::new(0, MAX_COMPARISON_TOTAL_BYTES);
            DataOrder::apply(fetcher, &mut snapshots, MAX_RECENT_FILES, &budget).await;
        }
        Ok(snapshots)
    }

    /// Moves from the corrupt snapshot `id` to the `previous` one. Returns `false` if there is
    /// none.
    fn fall_back_from_snapshot(
        &mut self,
        id: SnapshotId,
        previous: Option<SnapshotId>,
        error: &dyn Diagnose,
    ) -> Result<bool, Error> {
        let Some(previous) = previous else { return Ok(false) };
        self.name = previous.into();
        self.notices.push(NoticeKind::FallbackEarlierSnapshot.with(format!(
            "{id} is corrupt; restoring {previous} instead, so the changes between the two \
             snapshots are lost: {error}"
        )));
        Ok(true)
    }
}
