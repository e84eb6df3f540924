//! What a restore reads from a repository, and what takes its place when that is damaged.

use std::path::Path;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::{
    Diagnose as _, ExitCode, HasNotices as _, Hidden, Notice, NoticeKind, Progress, SnapshotId,
};

use super::{Opened, before, open_fetched, open_file_with, open_stored, open_written};
use crate::Error;
use crate::archive::{BuiltMoment, Finder, FoundMoment, MomentName};
use crate::setup::settings::Settings;
use crate::snapshots::files::{Fetcher, FileRepository, MAX_FILES};
use crate::snapshots::resolve::{BuildOptions, Query, Resolver, Source, Stored, base_warnings};

/// What is to be restored.
#[derive(Clone, Copy)]
pub enum Restorable<'a> {
    /// The snapshot of this name, or the one at or before the moment that it names.
    Snapshot(&'a SnapshotName),
    /// The same, but a moment itself where changes are archived. Damage on the way to it is passed
    /// over where another way leads there.
    Name(&'a SnapshotName, BuildOptions<'a>),
    /// A moment that was found, by just that way.
    Moment(&'a FoundMoment, BuildOptions<'a>),
}

/// Opens a resolved source. The database of a point in time is returned too, and must be kept until
/// the restore is over. With `skip_hash_check`, the digest at the end of a file is ignored.
///
/// # Errors
/// Fails if the source is corrupt or cannot be decrypted, or if etcd is running on it.
pub async fn open_source(
    resolver: &Resolver<'_>,
    source: Source<BuiltMoment>,
    skip_hash_check: bool,
) -> Result<(Opened, Option<BuiltMoment>), Error> {
    let (repository, stored) = match source {
        Source::Snapshot(repository, snapshot) => (repository, Stored::Snapshot(snapshot)),
        Source::PointInTime(repository, built) => (repository, Stored::PointInTime(built)),
        Source::External(file) => return Ok((open_fetched(&file, skip_hash_check).await?, None)),
        Source::File(path) | Source::DataDirectory(path) => {
            let identities = resolver.identities_for(&path)?;
            return Ok((open_file_with(path, skip_hash_check, identities).await?, None));
        }
    };
    let identities = repository.settings.identities()?;
    open_in_repository(&repository.finder(&identities), stored).await
}

/// Opens the source of a restore. A moment comes with its database, which must be kept until the
/// restore is over.
///
/// # Errors
/// When it is not there, is damaged, or does not open with the finder's keys.
pub async fn open(
    finder: &Finder<'_>,
    source: Restorable<'_>,
) -> Result<(Opened, Option<BuiltMoment>), Error> {
    let mut notices = Vec::new();
    let stored = match source {
        Restorable::Snapshot(name) => {
            Stored::Snapshot(Query::new(name, true).snapshot(finder, &mut notices).await?)
        }
        Restorable::Name(name, options) => {
            Query::new(name, false).build(finder, options, &mut notices).await?
        }
        Restorable::Moment(found, BuildOptions { history, file, progress }) => {
            let written = finder.write(found, history, file()?, Arc::clone(progress)).await?;
            let built = BuiltMoment::new(found.clone(), written);
            notices = [base_warnings(finder, found).await?, built.notices()].concat();
            Stored::PointInTime(built)
        }
    };
    let (opened, built) = open_in_repository(finder, stored).await?;
    Ok((opened.with_leading_notices(notices), built))
}

async fn open_in_repository(
    finder: &Finder<'_>,
    stored: Stored<BuiltMoment>,
) -> Result<(Opened, Option<BuiltMoment>), Error> {
    Ok(match stored {
        Stored::Snapshot(snapshot) => (open_stored(finder, &snapshot).await?, None),
        Stored::PointInTime(built) => {
            (open_written(finder, &built.written, &built.found).await?, Some(built))
        }
    })
}

/// The source of a restore with `--fallback`: what was named, then what takes its place.
#[derive(Debug)]
pub struct Fallback {
    /// What is tried next.
    pub name: SnapshotName,
    /// What was passed over, and why.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// Whether archived changes are left out.
    pub snapshot_only: bool,
}

etcdr_schemas::has_notices!(Fallback { warnings: Warning });

impl Fallback {
    /// Starts with the snapshot or recovery point that the user named.
    #[must_use]
    pub const fn new(name: SnapshotName, snapshot_only: bool) -> Self {
        Self { name, warnings: Vec::new(), notices: Vec::new(), snapshot_only }
    }

    /// Goes back to the newest state that `error` leaves. `false` where there is none.
    ///
    /// # Errors
    /// When the repository cannot be read.
    pub async fn step_back(
        &mut self,
        settings: &Settings,
        error: &Error,
        scratch: &Path,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let is_damaged = error.exit_code() == ExitCode::Damaged;
        // A moment that was never there may be a typing error.
        let was_there = self.name.is_now() || matches!(error, Error::Gone { .. });
        if !(is_damaged || was_there && error.exit_code() == ExitCode::NotCovered) {
            return Ok(false);
        }
        let cluster = &settings.config.cluster;
        if settings.config.repository.has_files() {
            if !is_damaged {
                return Ok(false);
            }
            let repository = &FileRepository::open(settings, now).await?;
            let mut all = repository.look(&repository.cluster(cluster).await?, MAX_FILES).await?;
            let progress: &Arc<dyn Progress> = &(Arc::new(Hidden) as _);
            Fetcher { repository, settings, scratch, progress }.mark_incomplete(&mut all).await;
            let id = all.find(&self.name)?.facts.id;
            return self.pass_snapshot(id, all.before(&id).map(|file| file.facts.id), error);
        }
        if let Error::NotCovered { before: Some(before), .. }
        | Error::DamagedSegment { before: Some(before), .. }
        | Error::Gone { before: Some(before), .. } = error
            && was_there
        {
            return self.pass_changes(&format!("revision {before}"), &format!("@r{before}"), error);
        }
        let repository = settings.open().await?;
        let is_moment = MomentName::of(&self.name).is_some()
            && !self.snapshot_only
            && (matches!(error, Error::Gone { .. })
                || !repository.histories(cluster).await?.is_empty());
        let id = match repository.resolve(cluster, &self.name, now).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(false),
            id => id?,
        };
        if is_moment {
            return self.pass_changes(&format!("snapshot {id}"), &id.to_string(), error);
        }
        if !is_damaged {
            return Ok(false);
        }
        self.pass_snapshot(id, before(&repository, cluster, &id, now).await?, error)
    }

    fn pass_changes(&mut self, what: &str, name: &str, error: &Error) -> Result<bool, Error> {
        self.name = name.parse()?;
        self.set_notices(vec![
            NoticeKind::FallbackEarlierRevision
                .with(format!("restoring {what} instead, so later changes are lost: {error}")),
        ]);
        Ok(true)
    }

    fn pass_snapshot(
        &mut self,
        id: SnapshotId,
        before: Option<SnapshotId>,
        error: &Error,
    ) -> Result<bool, Error> {
        let Some(before) = before else { return Ok(false) };
        self.name = before.into();
        self.add_notice(NoticeKind::FallbackEarlierSnapshot.with(format!(
            "{id} is corrupt; restoring {before} instead, so the changes between the two \
             snapshots are lost: {error}"
        )));
        Ok(true)
    }
}
