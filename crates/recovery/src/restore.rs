//! Restores a snapshot or a point in time into new data directories.
//!
//! A restore has three phases, each with its own type:
//!
//! ```text
//! open, open_file ─▶ Opened
//!     ─ plan ─▶ Planned ─ (preflight) ─ carry_out ─▶ receipt
//! ```
//! [`etcdr_restore_engine`] plans the restore and writes the files. This module locates the source
//! in a repository or a file, and keeps the engine's blocking work off the async threads.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_backup::archive::writing::accounts::stale_accounts_warning;
use etcdr_backup::archive::{Finder, FoundPoint, LastChange, WrittenPoint};
use etcdr_backup::lookup::StoredSnapshot;
use etcdr_backup::save::v2_store::v2_keys_warning;
use etcdr_node::response_timeout;
use etcdr_repository::catalog::HighestRevision;
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName, unpack};
use etcdr_restore_engine::durable::Disk;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::plan::{self, Bump, Plan, RestoreOptions, RestoreRequest, Target};
use etcdr_restore_engine::restore as engine;
use etcdr_restore_engine::restore::SourceBytes;
use etcdr_restore_engine::stream::{
    ExpectedChecksum, HashVerifier, RestoreSource, has_kubernetes_data,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{RestorePlan, RestoreReceipt, Salvage};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{ClusterName, Notice, NoticeKind, Progress, Revision, SnapshotId};
use etcdr_setup::Clock;
use etcdr_setup::support::download_cache::with_private_cache;
use etcdr_setup::support::file_stamp::FileStamp;
use etcdr_setup::support::stop::{StopFlag, StoppableProgress};
use etcdr_setup::trust::memory::Memory;
pub use export::export_with_bumped_revision;
pub use file::open_fetched;
pub use file::open_file;
pub use nested::check_no_nested_data;
pub use replay::open_with_replay;
pub use revision::{check_fixed_bump, highest_in_receipts, low_revision_warning};
pub use source::{Fallback, open_source};
pub(crate) use source::{Restorable, open, open_unconfirmed};
use tokio::task::spawn_blocking;

use self::discarded::Origin;
use crate::Error;
pub use crate::error::restore::{RestoreRefusal, ServingCluster, ServingState};

mod discarded;
mod export;
mod file;
pub mod members;
mod nested;
pub mod old_cluster;
mod replay;
pub mod revision;
mod source;

/// A blocking iterator over the bytes of a decrypted and decompressed snapshot file.
type SnapshotChunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// A restore source that has been opened and inspected, and is ready for planning.
pub struct OpenedSource {
    source: RestoreSource,
    bytes: SourceBytes<SnapshotChunks>,
    /// The highest revision that clients of the old cluster may have seen. The new cluster must
    /// start above it.
    highest_seen_revision: Option<Revision>,
    /// The place of the source in its repository, until `discarded_period` has been searched.
    origin: Option<Origin>,
    discarded_period: Option<[String; 2]>,
    /// The time at which the snapshot was taken, if known.
    taken_at: Option<DateTime<Utc>>,
    notices: Vec<Notice>,
    /// The result of the WAL replay, if there was one.
    salvage: Option<Salvage>,
    /// The temporary file that `bytes` refers to, if it was written for this restore.
    temporary_file: Option<OutFile>,
    /// The version of a local source when it was opened.
    stamp: Option<FileStamp>,
    written_records: Option<Arc<engine::WrittenRecords>>,
    /// The path of a local source and the keys that decrypt it, for reading it again.
    local_file: Option<(PathBuf, Identities)>,
    /// Whether the source starts from the snapshot that was taken last, and so has its members.
    is_last_snapshot: bool,
}

/// A restore that has been planned and is ready to run.
pub struct PlannedRestore {
    plan: Plan,
    written_records: Option<Arc<engine::WrittenRecords>>,
    bytes: SourceBytes<SnapshotChunks>,
    temporary_file: Option<OutFile>,
    /// The version of a local source when it was opened.
    stamp: Option<FileStamp>,
    is_last_snapshot: bool,
}

/// The maximum number of snapshots to search for the predecessor of a corrupt snapshot.
const MAX_FALLBACK_SNAPSHOTS: usize = 1000;

/// The maximum number of timelines before the newest one that are searched for later changes.
const MAX_EARLIER_TIMELINES: usize = 3;
/// The time after which a restore continues without the note about later changes.
const LATER_CHANGES_TIMEOUT: Duration = Duration::from_secs(5);

/// Revisions at or above this limit are ignored as implausible. A cluster with a million writes per
/// second would need 70,000 years to reach it.
const MAX_PLAUSIBLE_REVISION: i64 = i64::MAX / 4;

/// Opens a snapshot in a repository. `memory` is this host's local state for the
/// repository.
///
/// # Errors
/// Fails if the snapshot does not exist, its manifest is unusable, or `identities` cannot decrypt
/// its data.
pub async fn open_snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    id: SnapshotId,
    identities: &Identities,
    memory: &Memory,
    now: DateTime<Utc>,
) -> Result<OpenedSource, Error> {
    let finder = Finder::new(repository, cluster, identities, now).with_memory(memory.clone());
    Ok(open(&finder, Restorable::Snapshot(id)).await?.0)
}

/// Opens a resolved snapshot, and finds the revision that the new cluster must start above.
pub(crate) async fn open_stored_snapshot(
    finder: &Finder<'_>,
    snapshot: &StoredSnapshot,
) -> Result<OpenedSource, Error> {
    let Finder { repository, cluster, identities, now, .. } = *finder;
    let StoredSnapshot { id, listing, manifest } = snapshot;
    let manifest = match manifest.clone() {
        Some(checked) => *checked,
        None => repository.listed_manifest(cluster, listing, id).await?.manifest,
    };

    // Clients may have seen the revision of any snapshot or archived change. An error in the change
    // archive is ignored, because it must not prevent restoring a snapshot.
    let archive = Finder::new(repository, cluster, identities, now);
    let read_revisions = async {
        let highest = repository.highest_revision(cluster, listing).await?;
        Ok((highest, archive.last_change_and_timelines().await.unwrap_or_default()))
    };
    let opened = Box::pin(open_image(repository, &manifest, identities));
    let (opened, (highest, (last_change, timelines))) =
        tokio::try_join!(opened, Box::pin(read_revisions))?;
    let highest_seen_revision =
        highest.revision.max(last_change.map(|last_change| last_change.revision));

    let later_changes =
        Box::pin(later_changes_notice(&archive, &manifest, last_change, &timelines));
    let later_changes =
        response_timeout(LATER_CHANGES_TIMEOUT, later_changes).await.unwrap_or_default();
    let notices = [v2_keys_warning(&manifest), untrusted_revisions_notice(&highest), later_changes];
    let notices = notices.into_iter().flatten().collect();
    let is_last_snapshot = listing.ids.first() == Some(id);
    let origin = manifest.cluster_id.map(|cluster_id| Origin {
        pinned_name: id.to_string(),
        cluster_id,
        base: *id,
        revision: manifest.revision,
    });
    Ok(OpenedSource { highest_seen_revision, origin, notices, is_last_snapshot, ..opened })
}

/// Returns a note if the change archive has changes that are newer than a snapshot.
///
/// `last_change` is the end of the last of `timelines`. Others are read only if that one is empty
/// or belongs to another etcd cluster, as after a restart or an earlier restore.
async fn later_changes_notice(
    archive: &Finder<'_>,
    manifest: &Manifest,
    last_change: Option<LastChange>,
    timelines: &[TimelineId],
) -> Option<Notice> {
    let cluster_id = manifest.cluster_id?;
    let (newest, earlier) = timelines.split_last()?;
    let mut earlier =
        earlier.iter().rev().filter(|id| id.cluster_id == cluster_id).take(MAX_EARLIER_TIMELINES);
    let mut last_change = last_change.filter(|change| change.cluster_id == cluster_id);
    while last_change.is_none() {
        last_change = archive.last_change_in_timeline(*earlier.next()?).await.ok()?;
    }

    // A higher revision from before the snapshot belongs to a history that was rolled back.
    let LastChange { revision, at, .. } = last_change
        .filter(|change| change.at >= manifest.id.time() && change.revision > manifest.revision)?;
    let name = if newest.cluster_id == cluster_id {
        "now".to_owned()
    } else {
        format!("now@{cluster_id}")
    };
    Some(NoticeKind::RestoreLaterChanges.with(format!(
        "The change archive contains later changes, up to revision {revision} ({}), which this \
         snapshot lacks. To include them, restore `{name}` instead.",
        format_point_time(at) + " UTC"
    )))
}

/// Returns a notice if the listing has higher revisions that no usable manifest confirms.
fn untrusted_revisions_notice(highest: &HighestRevision) -> Option<Notice> {
    let count = highest.passed_over;
    let qualifier = if highest.cut_short { "at least " } else { "" };
    (count > 0).then(|| {
        NoticeKind::RestoreUntrustedRevisions.with(format!(
            "The revision bump ignores {qualifier}{} with a higher revision, because no usable \
             manifest confirms that revision. To set the bump yourself, pass --bump-revision N.",
            counted(count, "snapshot")
        ))
    })
}

/// Returns the snapshot to fall back to if `damaged` is corrupt: the next older snapshot of the
/// same etcd cluster, if there is one.
///
/// # Errors
/// Fails if the repository cannot be read.
pub async fn previous_snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    damaged: &SnapshotId,
    now: DateTime<Utc>,
) -> Result<Option<SnapshotId>, Error> {
    let listing = repository.list(cluster).await?;
    let loaded = repository.manifest(cluster, damaged).await;
    let cluster_id = loaded.ok().and_then(|loaded| loaded.manifest.cluster_id);
    let suffix = cluster_id.map_or_else(String::new, |id| format!("@{id}"));

    let mut is_past_damaged = false;
    for offset in 0..MAX_FALLBACK_SNAPSHOTS {
        let name: SnapshotName = format!("latest~{offset}{suffix}").parse()?;
        match repository.resolve_in(cluster, &listing, &name, now).await {
            Ok(snapshot) if is_past_damaged => return Ok(Some(snapshot.id)),
            Ok(snapshot) => is_past_damaged = snapshot.id == *damaged,
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Opens the snapshot data that `manifest` describes, without reading any other snapshot.
///
/// # Errors
/// Fails if the snapshot data is missing or invalid, or if `identities` cannot decrypt it.
pub async fn open_image(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
) -> Result<OpenedSource, Error> {
    let repository = with_private_cache(repository, &std::env::temp_dir());
    let image = repository.open_image(&manifest.image, identities).await?;
    let label = manifest.id.to_string();
    let reader = image.random();
    let expected = ExpectedChecksum {
        size: manifest.image.plain_size,
        sha256: image.sha256().await?,
        checked: HashVerifier::ByReader,
    };

    let source =
        spawn_blocking(move || RestoreSource::inspect(label, reader, Some(expected), false))
            .await??;
    image.expect_single_pass();

    Ok(OpenedSource {
        taken_at: match manifest.kind {
            ImageKind::Full => Some(manifest.started_at),
            ImageKind::Imported => manifest.taken_at,
        },
        ..OpenedSource::new(source, SourceBytes::Chunks(Box::new(image.chunks())))
    })
}

/// Opens the database that was written for a point in time in the change archive. The restore may
/// move this file into place instead of copying it; see [`SourceBytes::File`].
///
/// # Errors
/// Fails if the file or the repository cannot be read.
async fn open_written_point_in_time(
    finder: &Finder<'_>,
    written: &WrittenPoint,
    point: &FoundPoint,
) -> Result<OpenedSource, Error> {
    let Finder { repository, cluster, .. } = *finder;
    let listing = repository.list(cluster).await?;
    let highest = repository.highest_revision(cluster, &listing).await?;
    let base = finder.base_manifest(point).await?;
    let accounts_notice =
        stale_accounts_warning(point, written)?.map(|text| NoticeKind::RestoreOlderAuth.with(text));

    let label = format!("@r{}", point.revision);
    let file = written.reader()?;
    let expected = ExpectedChecksum {
        size: written.size,
        sha256: written.fingerprint,
        checked: HashVerifier::ByWriter(written.history),
    };
    let bytes = SourceBytes::File(written.path());
    let inspect = move || RestoreSource::inspect(label, file, Some(expected), false);

    Ok(OpenedSource {
        // Clients may have seen any revision in the change archive.
        highest_seen_revision: highest.revision.max(Some(point.newest)),
        notices: [accounts_notice, untrusted_revisions_notice(&highest), v2_keys_warning(&base)]
            .into_iter()
            .flatten()
            .collect(),
        origin: Some(Origin {
            pinned_name: point.pinned_name(),
            cluster_id: point.timeline.cluster_id,
            base: point.base,
            revision: point.revision,
        }),
        taken_at: point.at,
        written_records: written.records.clone(),
        is_last_snapshot: listing.ids.first() == Some(&point.base),
        ..OpenedSource::new(spawn_blocking(inspect).await??, bytes)
    })
}

/// Returns the highest revision in the data directories that a restore would replace. Clients may
/// have seen this revision.
#[must_use]
pub fn highest_replaced(targets: &[Target]) -> Option<Revision> {
    let existing_member =
        |target: &Target| engine::old_member(&target.data_dir, target.wal_dir.as_deref());
    targets.iter().filter_map(existing_member).map(|member| member.revision).max()
}

impl OpenedSource {
    const fn new(source: RestoreSource, bytes: SourceBytes<SnapshotChunks>) -> Self {
        Self {
            source,
            bytes,
            highest_seen_revision: None,
            origin: None,
            discarded_period: None,
            taken_at: None,
            notices: Vec::new(),
            salvage: None,
            temporary_file: None,
            stamp: None,
            written_records: None,
            local_file: None,
            is_last_snapshot: false,
        }
    }

    /// Returns the metadata of the source that is needed for planning.
    #[must_use]
    pub const fn source(&self) -> &RestoreSource {
        &self.source
    }

    /// Returns the bump for a restore of a local file that each member's host runs separately.
    ///
    /// All hosts must choose the same bump, so it depends only on the file. Kubernetes needs one,
    /// because its clients resume their watches.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub async fn fixed_bump(&self) -> Result<Bump, Error> {
        let Some((path, identities)) = &self.local_file else { return Ok(Bump::None) };
        let chunks = unpack::open_with(path, identities)?;
        let is_kubernetes = spawn_blocking(move || has_kubernetes_data(chunks)).await??;
        Ok(if is_kubernetes { Bump::AUTO } else { Bump::None })
    }

    /// Returns the database file, if it was written for this restore.
    pub fn written_database_path(&self) -> Option<&Path> {
        if let SourceBytes::File(path) = &self.bytes { Some(path) } else { None }
    }

    /// Returns the result of the WAL replay, if there was one.
    pub const fn salvage(&self) -> Option<&Salvage> {
        self.salvage.as_ref()
    }

    /// Returns the warnings and notes from opening the source.
    pub fn notices(&self) -> &[Notice] {
        &self.notices
    }

    /// Adds warnings and notes to the plan and the receipt.
    pub fn add_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        self.notices.extend(notices);
    }

    /// Inserts warnings and notes before the existing notices.
    #[must_use]
    pub fn with_leading_notices(mut self, notices: Vec<Notice>) -> Self {
        self.notices.splice(..0, notices);
        self
    }

    /// Plans the restore, without writing anything or reading the targets.
    ///
    /// The cluster's highest revision and the time of the snapshot come from the repository, unless
    /// `options` has a higher revision or specifies a time.
    ///
    /// # Errors
    /// Returns [`etcdr_setup::Error::Engine`] if the options contradict each other or do not suit
    /// the source.
    pub fn plan(self, mut options: RestoreOptions) -> Result<PlannedRestore, Error> {
        let Self {
            source,
            bytes,
            highest_seen_revision: highest_seen,
            origin: _,
            discarded_period,
            taken_at,
            mut notices,
            salvage,
            temporary_file,
            stamp,
            written_records,
            local_file: _,
            is_last_snapshot,
        } = self;

        let mut check_plausible = |location: &str, revision: &Revision| {
            let is_plausible = revision.0 < MAX_PLAUSIBLE_REVISION;
            if !is_plausible {
                notices.push(NoticeKind::RestoreImplausibleRevision.with(format!(
                    "The revision bump ignores the implausibly high revision {revision} found in \
                     {location}."
                )));
            }
            is_plausible
        };
        if let Bump::Auto { highest_seen: highest, .. } = &mut options.bump {
            let from_backups =
                highest_seen.filter(|revision| check_plausible("a snapshot manifest", revision));
            *highest = highest
                .filter(|revision| check_plausible("a data directory", revision))
                .max(from_backups);
        }
        options.selection.taken_at = options.selection.taken_at.or(taken_at);

        let request = RestoreRequest { source, options, notices, salvage, discarded_period };
        let plan = plan::plan(request)?;
        Ok(PlannedRestore { plan, written_records, bytes, temporary_file, stamp, is_last_snapshot })
    }
}

impl PlannedRestore {
    /// Returns the description of the planned restore.
    #[must_use]
    pub const fn report(&self) -> &RestorePlan {
        self.plan.report()
    }

    /// Returns the metadata of the source.
    pub(crate) const fn source(&self) -> &RestoreSource {
        self.plan.source()
    }

    /// Appends warnings and notes for the receipt.
    #[must_use]
    pub fn with_notices(self, notices: Vec<Notice>) -> Self {
        Self { plan: self.plan.with_notices(notices), ..self }
    }

    /// Converts the plan into its description without running it, as for a dry run.
    #[must_use]
    pub fn into_report(self) -> RestorePlan {
        self.plan.into_report()
    }

    /// Returns `true` if an earlier run has already completed this restore, and etcd has not run on
    /// the result since.
    #[must_use]
    pub fn is_carried_out(&self) -> bool {
        engine::is_already_restored(&self.plan)
    }

    /// Checks that the targets are available and have enough disk space, without changing anything.
    /// Returns the warnings and notes about the targets.
    ///
    /// # Errors
    /// Returns [`etcdr_setup::Error::Engine`] for a target that [`PlannedRestore::carry_out`] would
    /// reject before reading the source.
    pub fn preflight(&self) -> Result<Vec<Notice>, Error> {
        Ok(engine::preflight(&self.plan)?)
    }

    /// Runs the restore on a blocking thread. If `stop` is raised, the restore stops at the next
    /// chunk that is read or written.
    ///
    /// # Errors
    /// Fails if a target is occupied or lacks disk space, if the source is corrupt, truncated or
    /// different from the planned source, or if a disk fails. The target is then unchanged.
    pub async fn carry_out(
        self,
        clock: Arc<Clock>,
        progress: Arc<dyn Progress>,
        stop: &StopFlag,
    ) -> Result<RestoreReceipt, Error> {
        let Self { plan, written_records, bytes, temporary_file, stamp, .. } = self;
        let bytes = match bytes {
            SourceBytes::Chunks(chunks) => SourceBytes::Chunks(stop.guard(chunks)),
            SourceBytes::File(path) => SourceBytes::File(path),
        };
        let progress = StoppableProgress { progress, stop: stop.clone() };

        let work = move || {
            // Keep the temporary file until the restore has finished.
            let _source_file = temporary_file;
            engine::restore(
                &Disk::default(),
                &plan,
                bytes,
                written_records.as_deref(),
                &*clock,
                &progress,
            )
        };
        let result = spawn_blocking(work).await?.map_err(Error::from);
        match stamp {
            Some(stamp) => stamp.check(result, |_| false),
            None => result,
        }
    }
}
