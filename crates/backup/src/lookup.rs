//! Turns a snapshot name or a path into restorable data, for every command that takes one.
//!
//! ```text
//! name ─▶ select a repository ─▶ snapshot, point in time, or another tool's file ─┐
//! path ─▶ file or data directory ─────────────────────────────────────────────────┴▶ Source
//! ```
//! `selection` compares the configured repositories, [`Query`] resolves a name within one of them,
//! and [`Lookup`] checks the result for newer data. A command that only reads takes the [`Source`].
//! One that restores, exports or writes back needs a [`Choice`], which refuses a name in doubt.
//! Each step returns typed notices, also when it fails, because they often explain the failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository, SnapshotName, temporary_key, unpack};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::temporary::TemporaryKey;
use etcdr_schemas::{Notice, NoticeKind, Progress, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::download_cache::with_cache;
use etcdr_setup::support::skipped::is_about_skipped_data;
use etcdr_setup::trust::memory::Memory;

use crate::Error;
use crate::archive::Finder;
use crate::lookup::files::{FetchedFile, Fetcher, FileRepository};

pub(crate) mod anomalies;
mod checked;
mod choice;
pub mod data_loss;
pub mod depth;
pub mod files;
pub mod keyspace;
pub mod local;
pub(crate) mod query;
pub mod records;
pub mod replicas;
mod selection;
mod signatures;

pub use checked::{LeftBehind, Lookup};
pub use choice::{Ambiguity, Choice, PendingChoice};
use depth::Depth;
pub use depth::{BuildOptions, Locate, Purpose};
pub use local::{database_path, snapshot_in_backup_directory, wal_notices};
pub use query::base_snapshot_warnings;
pub use query::{Query, Stored, StoredSnapshot, find_snapshot};
pub use selection::Selection;
pub use selection::select_repository;
pub use signatures::{NO_PUBLIC_KEY, Unverified};

/// A recovery point as the user specified it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reference {
    /// The name of a snapshot or of a point in time.
    Name(SnapshotName),
    /// A snapshot file, possibly compressed or encrypted, or a data directory.
    Path(PathBuf),
}

/// The repositories that a relative name such as `latest` or `@TIME` refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The primary repository and all secondary ones.
    AllRepositories,
    /// Only the repository that the settings select, because the user chose it or the command
    /// modifies it.
    OneRepository,
}

/// The restorable data that a reference resolves to. `P` represents a point in time, either before
/// or after its database is built.
pub enum Source<P> {
    /// A snapshot in a repository.
    Snapshot(Box<OpenRepository>, StoredSnapshot),
    /// A revision of the change archive.
    PointInTime(Box<OpenRepository>, P),
    /// Another tool's snapshot from a `files+` repository, downloaded and unpacked.
    External(Box<FetchedFile>),
    /// A local file, which may be compressed or encrypted.
    File(PathBuf),
    /// The data directory of an etcd member.
    DataDirectory(PathBuf),
}

impl<P> Source<P> {
    /// Returns the ID of a snapshot in a repository. Use it for any further lookup, because a new
    /// snapshot changes the meaning of a name such as `latest`.
    #[must_use]
    pub fn snapshot_id(&self) -> Option<SnapshotId> {
        match self {
            Self::Snapshot(_, snapshot) => Some(snapshot.id),
            Self::External(file) => Some(file.file.facts.id),
            Self::PointInTime(..) | Self::File(_) | Self::DataDirectory(_) => None,
        }
    }
}

/// An open repository that contains a [`Source`], with the settings used to open it.
pub struct OpenRepository {
    /// The settings that select this repository.
    pub settings: Settings,
    /// The opened repository.
    pub repository: Repository,
    pub(crate) now: DateTime<Utc>,
}

impl OpenRepository {
    /// Returns a finder that checks the repository against this host's state directory.
    #[must_use]
    pub fn finder<'a>(&'a self, identities: &'a Identities) -> Finder<'a> {
        let cluster = &self.settings.config.cluster;
        Finder::new(&self.repository, cluster, identities, self.now)
            .with_memory(Memory::from_settings(&self.settings))
    }

    /// Loads the decryption keys only for a point in time, so that snapshots can be checked without
    /// a key.
    fn load_identities_for(&self, query: &Query<'_>) -> Result<Identities, Error> {
        if !query.is_point_in_time() {
            return Ok(Identities::none());
        }
        Ok(self.settings.identities()?)
    }

    /// Makes the passes of a read-only command share one download, through a cache in `dir`.
    pub fn cached_in(&self, dir: &Path) -> Repository {
        with_cache(&self.repository, dir, 0)
    }

    fn into_source<P>(self, stored: Stored<P>) -> Source<P> {
        match stored {
            Stored::Snapshot(snapshot) => Source::Snapshot(Box::new(self), snapshot),
            Stored::PointInTime(point) => Source::PointInTime(Box::new(self), point),
        }
    }
}

/// The outcome of resolving a reference.
pub struct Resolution<T> {
    /// The resolved data, or the error that prevented resolution.
    pub result: Result<T, Error>,
    /// The name of the secondary repository that was read, or `None` if no secondary one was
    /// selected.
    pub secondary: Option<String>,
    /// The warnings and notes, which are also relevant if `result` is an error.
    pub notices: Vec<Notice>,
}

/// Resolves snapshot names and paths to restorable data.
#[derive(Clone)]
pub struct Resolver<'a> {
    /// The settings that provide the repositories, the cluster name and the decryption keys.
    pub settings: &'a Settings,
    /// The repositories to consider.
    pub scope: Scope,
    /// Whether `@TIME`, `@rREVISION` and `now` mean a snapshot even if changes are archived.
    pub snapshot_only: bool,
    /// The directory for temporary files.
    pub scratch: PathBuf,
    /// Reports the progress of downloads and checks.
    pub progress: Arc<dyn Progress>,
    /// The current time.
    pub now: DateTime<Utc>,
}

impl Resolver<'_> {
    /// Resolves a reference for reading, and warns of the newer data that it leaves behind. `depth`
    /// is [`Locate`], or [`BuildOptions`] to also build the database of a point in time.
    pub async fn look_up<P, D: Depth<P>>(
        &self,
        reference: &Reference,
        depth: D,
    ) -> Lookup<Source<P>> {
        let name = match reference {
            Reference::Name(name) => name,
            Reference::Path(path) => {
                return Lookup::without_choice(Ok(local_source(path)));
            }
        };

        let (Selection { secondary, name, mut notices }, left_behind) = self.select(name).await;
        let lookup = if self.settings.config.repository.has_files() {
            match Box::pin(self.fetch_external_snapshot(&name, &mut notices)).await {
                Ok(file) => external_lookup(file),
                Err(error) => Lookup::without_choice(Err(error)),
            }
        } else {
            let lookup = Box::pin(self.look_up_in(secondary.as_deref(), &name, depth)).await;
            lookup.unwrap_or_else(|error| Lookup::without_choice(Err(error)))
        };
        lookup.after_selection(secondary, notices, left_behind)
    }

    /// Selects the repository that has the newest match for a name. Also returns the newer data
    /// outside that repository.
    pub async fn select(&self, name: &SnapshotName) -> (Selection, LeftBehind) {
        match self.scope {
            Scope::OneRepository => (Selection::primary_repository(name), LeftBehind::default()),
            Scope::AllRepositories => {
                Box::pin(select_repository(self.settings, self.build_query(name), self.now)).await
            }
        }
    }

    fn build_query<'n>(&self, name: &'n SnapshotName) -> Query<'n> {
        Query::new(name, self.snapshot_only)
    }

    /// Looks up a name in one repository. Fails if that cannot be opened.
    async fn look_up_in<P, D: Depth<P>>(
        &self,
        secondary: Option<&str>,
        name: &SnapshotName,
        depth: D,
    ) -> Result<Lookup<Source<P>>, Error> {
        let settings = match secondary {
            Some(name) => self.settings.at(name)?,
            None => self.settings.clone(),
        };
        let repository = settings.open().await?;
        let mut opened = OpenRepository { settings, repository, now: self.now };
        if D::KEEPS_DOWNLOADS {
            opened.repository = opened.cached_in(&self.scratch);
        }

        let query = self.build_query(name);
        let identities = opened.load_identities_for(&query)?;
        let lookup = query.look_up(&opened.finder(&identities), depth).await;
        Ok(lookup.map(|stored| opened.into_source(stored)))
    }

    /// Downloads the file that a name refers to in a `files+` repository.
    async fn fetch_external_snapshot(
        &self,
        name: &SnapshotName,
        notices: &mut Vec<Notice>,
    ) -> Result<FetchedFile, Error> {
        let Self { settings, scratch, progress, .. } = self;
        let repository = &FileRepository::open(settings, self.now).await?;
        notices.extend(repository.notices.clone());

        let cluster = repository.cluster(&settings.config.cluster).await?;
        let fetcher = Fetcher { repository, settings, scratch, progress };
        let fetched = fetcher.fetch_by_name(&cluster, name).await?;

        notices.extend(
            fetched.notices.iter().filter(|notice| !is_about_skipped_data(notice)).cloned(),
        );
        let description = fetched.file.describe();
        notices
            .push(NoticeKind::ExternalResolved.with(format!("{name} resolves to {description}")));
        Ok(fetched)
    }
}

fn external_lookup<P>(file: FetchedFile) -> Lookup<Source<P>> {
    let (point, rival) = file.dispute.clone().unzip();
    let left_behind = LeftBehind { skipped: file.skipped.clone(), rivals: Vec::from_iter(rival) };
    Lookup::of_file(Source::External(Box::new(file)), point, left_behind)
}

fn local_source<P>(path: &Path) -> Source<P> {
    if let Some(snapshot) = snapshot_in_backup_directory(path) {
        Source::File(snapshot)
    } else if path.is_dir() {
        Source::DataDirectory(path.to_owned())
    } else {
        Source::File(path.to_owned())
    }
}

impl Resolver<'_> {
    /// Loads the decryption keys if the file at `path` is encrypted.
    pub fn load_identities_for(&self, path: &Path) -> Result<Identities, Error> {
        Ok(unpack::identities_for(path, || self.settings.identities())?)
    }
}

/// Encrypts the empty `file` with a key that is never stored. Use this for the database of a point
/// in time that is only verified, inspected or searched.
#[must_use]
pub fn encrypted(file: OutFile) -> OutFile {
    file.encrypted(TemporaryKey::new(temporary_key()))
}
