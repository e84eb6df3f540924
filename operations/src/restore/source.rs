//! What a restore reads from a repository, and what takes its place when that is damaged.

use std::path::Path;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::report::History;
use etcdr_schemas::{
    Diagnose as _, ExitCode, HasNotices as _, Hidden, Notice, NoticeKind, Progress, SnapshotId,
};

use super::{Opened, before, open_moment, open_snapshot};
use crate::Error;
use crate::archive::{BuiltMoment, Finder, FoundMoment, MakeFile, MomentName};
use crate::files::{Fetcher, FileRepository, MAX_FILES};
use crate::settings::Settings;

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

/// How the database of a moment is written.
#[derive(Clone, Copy)]
pub struct BuildOptions<'a> {
    /// Which revisions it keeps.
    pub history: History,
    /// Makes its file.
    pub file: &'a MakeFile<'a>,
    /// Hears how far it is.
    pub progress: &'a Arc<dyn Progress>,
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
    let Finder { repository, cluster, identities, now, .. } = *finder;
    let snapshot = |name| async move {
        let memory = finder.memory.clone().unwrap_or_default();
        Ok((open_snapshot(repository, cluster, name, identities, &memory, now).await?, None))
    };
    let built = match source {
        Restorable::Snapshot(name) => return snapshot(name).await,
        Restorable::Name(name, BuildOptions { history, file, progress }) => {
            let Some(moment) = MomentName::of(name) else { return snapshot(name).await };
            match finder.build(moment, name.cluster_id(), history, file, progress).await? {
                Some(built) => built,
                None => return snapshot(name).await,
            }
        }
        Restorable::Moment(found, BuildOptions { history, file, progress }) => {
            let written = finder.write(found, history, file()?, Arc::clone(progress)).await?;
            BuiltMoment::new(found.clone(), written)
        }
    };
    let mut opened = open_moment(repository, cluster, &built.written, &built.found, now).await?;
    opened.notices.extend(built.notices());
    Ok((opened, Some(built)))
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
            NoticeKind::FallbackEarlierRevision.with(format!(
                "{what} is restored instead: what changed after it is lost. {error}"
            )),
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
        self.name = before.to_string().parse()?;
        self.add_notice(NoticeKind::FallbackEarlierSnapshot.with(format!(
            "{id} is damaged, and {before} is restored instead: what changed between them is \
             lost. {error}"
        )));
        Ok(true)
    }
}
