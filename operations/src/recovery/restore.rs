//! Restores from a source to a receipt: opened, planned, carried out, each a state of its own.
//!
//! ```text
//! open, open_file ─▶ Opened
//!     ─ plan ─▶ Planned ─ (preflight) ─ carry_out ─▶ receipt
//! ```
//! The engine decides and writes ([`etcdr_restore_engine`]); here its source is found, in a
//! repository or a file, and its blocking work is kept off the threads that drive connections.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_repository::catalog::Highest;
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::plan::{self, Bump, Plan, RestoreOptions, RestoreRequest, Target};
use etcdr_restore_engine::restore as engine;
use etcdr_restore_engine::restore::{Remarks, SourceBytes};
use etcdr_restore_engine::stream::{Checked, Expected, Source};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{RestorePlan, RestoreReceipt, Salvage};
use etcdr_schemas::{
    ClusterName, HasNotices as _, Notice, NoticeKind, Progress, Revision, SnapshotId,
};
use tokio::task::spawn_blocking;

use crate::Clock;
pub use crate::Error;
use crate::archive::accounts::older_accounts;
use crate::archive::{Finder, FoundMoment, LastChange, WrittenMoment};
use crate::backup::capture::v2_store::v2_keys_warning;
use crate::setup::trust::memory::Memory;
pub use crate::snapshots::resolve::BuildOptions;
use crate::snapshots::resolve::{StoredSnapshot, base_warnings};
use crate::support::stop::{StopFlag, Stoppable};

pub use file::{open_fetched, open_file, open_file_with};
pub use replay::open_with_replay;
pub use revision::low_revision_warning;
pub use source::{Fallback, Restorable, open, open_source};

mod file;
mod replay;
mod revision;
mod source;

/// Blocking chunks of the plain snapshot file.
type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// A source that is ready to be planned for and to be read.
pub struct Opened {
    source: Source,
    bytes: SourceBytes<Chunks>,
    highest_seen: Option<Revision>,
    taken_at: Option<DateTime<Utc>>,
    notices: Vec<Notice>,
    salvage: Option<Salvage>,
    /// The file of `bytes`, if it was written for this restore.
    temporary: Option<OutFile>,
}

/// A restore that is decided, and whose source is ready to be read.
pub struct Planned {
    plan: Plan,
    bytes: SourceBytes<Chunks>,
    temporary: Option<OutFile>,
}

/// Snapshots among which the one before a damaged one is looked for.
const MOST_PASSED_OVER: usize = 1000;

/// Revisions from here on are not believed: a cluster that writes a million times a second needs
/// 70,000 years for them.
const MOST_BELIEVED: i64 = i64::MAX / 4;

/// Opens a snapshot of a repository by its name. `memory` is what this machine has seen of it.
///
/// # Errors
/// [`Error`]: the snapshot is not there, its manifest cannot be used, or the image does not open
/// with these keys.
pub async fn open_snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    name: &SnapshotName,
    identities: &Identities,
    memory: &Memory,
    now: DateTime<Utc>,
) -> Result<Opened, Error> {
    let finder = Finder::new(repository, cluster, identities, now).with_memory(memory.clone());
    Ok(open(&finder, Restorable::Snapshot(name)).await?.0)
}

/// Opens a resolved snapshot, and finds the revision that the new cluster must start above.
async fn open_stored(finder: &Finder<'_>, snapshot: &StoredSnapshot) -> Result<Opened, Error> {
    let Finder { repository, cluster, identities, now, .. } = *finder;
    let manifest = repository.manifest(cluster, &snapshot.id).await?.manifest;
    let opened = open_image(repository, &manifest, identities).await?;

    // Clients may have seen the revision of any snapshot, or of any archived change. A fault in
    // the change archive is no reason to reject a snapshot.
    let highest = repository.highest_revision(cluster, &snapshot.listing).await?;
    let archive = Finder::new(repository, cluster, identities, now);
    let last = archive.last_change().await.unwrap_or_default();
    let highest_seen = highest.revision.max(last.map(|last| last.revision));

    let later = last.filter(|last| {
        snapshot.is_latest
            && Some(last.cluster_id) == manifest.cluster_id
            && last.revision > snapshot.id.revision()
    });
    let notices =
        [v2_keys_warning(&manifest), unproven(&highest), later.as_ref().map(newer_changes)];
    let notices = notices.into_iter().flatten().collect();
    Ok(Opened { highest_seen, notices, ..opened })
}

fn newer_changes(last: &LastChange) -> Notice {
    let at = last.at.format("%Y-%m-%d %H:%M:%S UTC");
    NoticeKind::RestoreLaterChanges.with(format!(
        "The change archive contains later changes, up to revision {} ({at}). To include them, \
         restore `now` instead of `latest`.",
        last.revision
    ))
}

/// That revisions are listed which nothing bears out.
fn unproven(highest: &Highest) -> Option<Notice> {
    let count = highest.passed_over;
    let rest = if highest.cut_short { "at least " } else { "" };
    (count > 0).then(|| {
        NoticeKind::RestoreUntrustedRevisions.with(format!(
            "The revision bump ignores {rest}{} with a higher revision, because no usable \
             manifest confirms that revision. To set the bump yourself, pass --bump-revision N.",
            counted(count, "snapshot")
        ))
    })
}

/// The snapshot before one that turned out to be damaged: the next older one of its etcd cluster.
///
/// # Errors
/// [`Error`]: the repository cannot be read.
pub async fn before(
    repository: &Repository,
    cluster: &ClusterName,
    damaged: &SnapshotId,
    now: DateTime<Utc>,
) -> Result<Option<SnapshotId>, Error> {
    let listing = repository.list(cluster).await?;
    let loaded = repository.manifest(cluster, damaged).await;
    let whose = loaded.ok().and_then(|loaded| loaded.manifest.cluster_id);
    let whose = whose.map_or_else(String::new, |id| format!("@{id}"));
    let mut passed = false;
    for back in 0..MOST_PASSED_OVER {
        let name: SnapshotName = format!("latest~{back}{whose}").parse()?;
        match repository.resolve_in(cluster, &listing, &name, now).await {
            Ok(found) if passed => return Ok(Some(found.id)),
            Ok(found) => passed = found.id == *damaged,
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Opens the image of a manifest that is known. Other snapshots of the cluster are not read.
///
/// # Errors
/// [`Error`]: the image is not there, or does not open with these keys, or is no snapshot.
pub async fn open_image(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
) -> Result<Opened, Error> {
    let image = repository.open_image(&manifest.image, identities).await?;
    let (label, random) = (manifest.id.to_string(), image.random());
    let expected = Expected {
        size: manifest.image.plain_size,
        sha256: manifest.image.plain_sha256,
        checked: Checked::ByReader,
    };
    let source =
        spawn_blocking(move || Source::inspect(label, random, Some(expected), false)).await??;
    Ok(Opened {
        taken_at: match manifest.kind {
            ImageKind::Full => Some(manifest.started_at),
            ImageKind::Imported => manifest.taken_at,
        },
        ..Opened::new(source, SourceBytes::Chunks(Box::new(image.chunks())))
    })
}

/// Opens the database of a moment of the archive, which was written for this. A restore may make it
/// the new one, which [`SourceBytes::File`] tells.
///
/// # Errors
/// [`Error`]: the file or the repository cannot be read.
pub async fn open_moment(
    repository: &Repository,
    cluster: &ClusterName,
    written: &WrittenMoment,
    moment: &FoundMoment,
    now: DateTime<Utc>,
) -> Result<Opened, Error> {
    let identities = Identities::none();
    let finder = Finder::new(repository, cluster, &identities, now);
    let warnings = base_warnings(&finder, moment).await?;
    Ok(open_written(&finder, written, moment).await?.with_leading_notices(warnings))
}

/// Like [`open_moment`], without the warnings that the resolver returns.
async fn open_written(
    finder: &Finder<'_>,
    written: &WrittenMoment,
    moment: &FoundMoment,
) -> Result<Opened, Error> {
    let Finder { repository, cluster, .. } = *finder;
    let listing = repository.list(cluster).await?;
    let highest = repository.highest_revision(cluster, &listing).await?;
    let base = repository.manifest(cluster, &moment.base).await?.manifest;
    let accounts =
        older_accounts(moment, written)?.map(|text| NoticeKind::RestoreOlderAuth.with(text));
    let (label, path) = (format!("@r{}", moment.revision), written.path());
    let expected = Expected {
        size: written.size,
        sha256: written.content,
        checked: Checked::ByWriter(written.history),
    };
    let bytes = SourceBytes::File(path.clone());
    let inspect = move || Source::inspect(label, LocalFile::open(&path)?, Some(expected), false);
    Ok(Opened {
        // Clients may have seen everything that the archive has.
        highest_seen: highest.revision.max(Some(moment.newest)),
        notices: [accounts, unproven(&highest), v2_keys_warning(&base)]
            .into_iter()
            .flatten()
            .collect(),
        taken_at: moment.at,
        ..Opened::new(spawn_blocking(inspect).await??, bytes)
    })
}

/// The highest revision of the directories that a restore is to replace: clients may have seen it.
#[must_use]
pub fn highest_replaced(targets: &[Target]) -> Option<Revision> {
    let old = |target: &Target| engine::old_member(&target.data_dir, target.wal_dir.as_deref());
    targets.iter().filter_map(old).map(|old| old.revision).max()
}

impl Opened {
    const fn new(source: Source, bytes: SourceBytes<Chunks>) -> Self {
        Self {
            source,
            bytes,
            highest_seen: None,
            taken_at: None,
            notices: Vec::new(),
            salvage: None,
            temporary: None,
        }
    }

    /// What the source holds, as far as a plan must know.
    #[must_use]
    pub const fn source(&self) -> &Source {
        &self.source
    }

    /// Returns the database file, if it was written for this restore.
    pub(crate) fn written_file(&self) -> Option<&Path> {
        if let SourceBytes::File(path) = &self.bytes { Some(path) } else { None }
    }

    /// Returns the result of the WAL replay, if there was one.
    pub(crate) const fn salvage(&self) -> Option<&Salvage> {
        self.salvage.as_ref()
    }

    pub(crate) fn notices(&self) -> &[Notice] {
        &self.notices
    }

    /// Adds warnings and notes to the plan and the receipt.
    pub fn add_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        self.notices.extend(notices);
    }

    /// Adds warnings and notes before the others.
    #[must_use]
    pub fn with_leading_notices(mut self, notices: Vec<Notice>) -> Self {
        self.notices.splice(..0, notices);
        self
    }

    /// Adds a warning without a specific code.
    #[deprecated(note = "use `add_notices`")]
    pub fn warn(&mut self, warning: String) {
        self.add_notices([NoticeKind::WarningUnclassified.with(warning)]);
    }

    /// Adds a note without a specific code.
    #[deprecated(note = "use `add_notices`")]
    pub fn note(&mut self, note: String) {
        self.add_notices([NoticeKind::NoteUnclassified.with(note)]);
    }

    /// Decides what will be done. Nothing is written, and the targets are not read. What the
    /// options leave open, the repository knows: the highest revision that the cluster had, and
    /// when the snapshot was taken.
    ///
    /// # Errors
    /// [`Error::Engine`] for options that contradict one another or do not fit this source.
    pub fn plan(self, mut options: RestoreOptions) -> Result<Planned, Error> {
        let Self { source, bytes, highest_seen, taken_at, mut notices, salvage, temporary } = self;
        let mut believed = |whose: &str, seen: &Revision| {
            let usable = seen.0 < MOST_BELIEVED;
            if !usable {
                notices.push(NoticeKind::RestoreImplausibleRevision.with(format!(
                    "The revision bump ignores the implausibly high revision {seen} found in \
                     {whose}."
                )));
            }
            usable
        };
        if let Bump::Auto { highest_seen: highest, .. } = &mut options.bump {
            let seen = highest_seen.filter(|seen| believed("a snapshot manifest", seen));
            *highest = highest.filter(|seen| believed("a data directory", seen)).max(seen);
        }
        options.selection.taken_at = options.selection.taken_at.or(taken_at);
        let mut plan = plan::plan(RestoreRequest { source, options })?;
        // First: they say whether this is the snapshot that was meant.
        plan.report.prepend_notices(notices);
        plan.report.salvage = salvage;
        Ok(Planned { plan, bytes, temporary })
    }
}

impl Planned {
    /// What will be done.
    #[must_use]
    pub const fn report(&self) -> &RestorePlan {
        &self.plan.report
    }

    /// What would be done, of a plan that is not carried out.
    #[must_use]
    pub fn into_report(self) -> RestorePlan {
        self.plan.report
    }

    /// Whether an earlier run has done all of this, and no etcd has run on it since.
    #[must_use]
    pub fn is_carried_out(&self) -> bool {
        engine::is_carried_out(&self.plan)
    }

    /// Checks whether the targets are free and have room, and changes nothing. Returns what a
    /// person must know of the targets.
    ///
    /// # Errors
    /// [`Error::Engine`] for a target that [`Planned::carry_out`] would refuse before it reads the
    /// source.
    pub fn preflight(&self) -> Result<Remarks, Error> {
        Ok(engine::preflight(&self.plan)?)
    }

    /// Carries the plan out on a blocking thread. `stop` ends it at the next chunk that is read or
    /// written.
    ///
    /// # Errors
    /// [`Error`] for a target that is in the way or too small, a source that is damaged, cut or not
    /// the one that was planned with, and for a disk that fails. The target is untouched then.
    pub async fn carry_out(
        self,
        clock: Arc<Clock>,
        progress: Arc<dyn Progress>,
        stop: &StopFlag,
    ) -> Result<RestoreReceipt, Error> {
        let Self { plan, bytes, temporary } = self;
        let bytes = match bytes {
            SourceBytes::Chunks(chunks) => SourceBytes::Chunks(stop.guard(chunks)),
            SourceBytes::File(path) => SourceBytes::File(path),
        };
        let progress = Stoppable { progress, stop: stop.clone() };
        let work = move || {
            let _source_file = temporary;
            engine::restore(&plan, bytes, &*clock, &progress)
        };
        Ok(spawn_blocking(work).await??)
    }
}
