//! Opens a restore source and replays a member's WAL on top of it.

use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_backup::archive::{BuiltPoint, MakeFile};
use etcdr_backup::lookup::{Choice, Resolver, Source};
use etcdr_repository::unpack;
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::v2_store::v2_keys_warning;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::restore::SourceBytes;
use etcdr_restore_engine::salvage::{
    Base, Condition, Replay, is_unusable_database, newest_revision_on_any_page,
    write_readable_records,
};
use etcdr_restore_engine::stream::{
    ExpectedChecksum, HashVerifier, RestoreSource as Image, as_snapshot_file,
};
use etcdr_restore_engine::wal::survey::{Damage, Survey};
use etcdr_schemas::lineage::Relation;
use etcdr_schemas::report::{History, RejectedBase, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Notice, NoticeKind, Progress, Sha256Digest};
use etcdr_setup::support::skipped::SkippedData;
use tokio::task::spawn_blocking;

use super::file::open_database;
use super::{OpenedSource, open_unconfirmed};
use crate::Error;
use crate::salvage::backups::NewestBackups;
use crate::salvage::base_selection::ReplayBaseSelection;
use crate::salvage::member_dir::MemberDir;
use crate::salvage::plan::ReplayPlan;
use crate::salvage::{ReplayOptions, notices, select_base_database};

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Opens a source like [`super::open_source`], and replays a WAL on it. The WAL is either the data
/// directory's own or the one that `options` specifies. `new_file` creates temporary files, ideally
/// on the target's file system.
///
/// The plan reports the outcome in its `salvage` field, and reports any lost data as a warning.
///
/// # Errors
/// Fails if etcd is running on the directory, if the directory has no usable base database
/// ([`EngineError::NoBase`]), or if the WAL does not continue the snapshot
/// ([`EngineError::WalMismatch`]).
pub async fn open_with_replay(
    resolver: &Resolver<'_>,
    choice: Choice<BuiltPoint>,
    skip_hash_check: bool,
    options: &ReplayOptions,
    new_file: &MakeFile<'_>,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    if options.wal.is_none() {
        return replay(resolver, choice.confirm()?, skip_hash_check, options, new_file).await;
    }

    // The WAL may have the newer data that the name leaves behind.
    let continue_with_wal = async |source| {
        let (opened, built) = replay(resolver, source, skip_hash_check, options, new_file).await?;
        let revision = opened.source.facts.revision;
        Ok(((opened, built), revision))
    };
    choice.confirm_replayed(continue_with_wal).await
}

async fn replay(
    resolver: &Resolver<'_>,
    source: Source<BuiltPoint>,
    skip_hash_check: bool,
    options: &ReplayOptions,
    new_file: &MakeFile<'_>,
) -> Result<(OpenedSource, Option<BuiltPoint>), Error> {
    let job = WalReplayJob { resolver, create_temporary_file: new_file };
    let opened = match (source, &options.wal) {
        (Source::DataDirectory(path), wal) => {
            job.replay_on_best_base(&MemberDir::new(&path, wal.as_deref()), options).await?
        }
        (Source::PointInTime(..), Some(wal)) => {
            let reason = "a point in time has no Raft index; specify a snapshot, such as `latest`";
            return Err(
                EngineError::WalMismatch { path: wal.clone(), reason: reason.to_owned() }.into()
            );
        }
        (source, Some(wal)) => {
            let (snapshot, _) = open_unconfirmed(resolver, source, false).await?;
            job.replay_on_snapshot(snapshot, &MemberDir::around_wal(wal)).await?
        }
        (Source::File(path), None)
            if options.allow_data_loss && job.is_corrupt_but_readable(&path).await? =>
        {
            job.open_readable_records(&path, Survey::default(), Vec::new()).await?
        }
        (source, None) => return open_unconfirmed(resolver, source, skip_hash_check).await,
    };
    Ok((opened, None))
}

/// The context shared by the steps of a replay.
struct WalReplayJob<'a> {
    resolver: &'a Resolver<'a>,
    create_temporary_file: &'a MakeFile<'a>,
}

impl WalReplayJob<'_> {
    /// Opens a data directory, using the base database that recovers the most data.
    async fn replay_on_best_base(
        &self,
        dir: &MemberDir,
        options: &ReplayOptions,
    ) -> Result<OpenedSource, Error> {
        if !dir.wal.exists() && dir.snap_db_files().is_empty() {
            // If this is not a data directory at all, fail with the error for the missing database.
            LocalFile::open(&dir.database)?;
        }

        let scratch = self.scratch_dir()?;
        let selection =
            select_base_database(dir, options, &scratch, &self.resolver.progress).await?;

        let replayed_revision =
            selection.best_replay.as_ref().map(|replay| replay.report().revision);
        let records_recover_more = selection.newest_readable_revision > replayed_revision;
        let mut opened = if options.allow_data_loss && records_recover_more {
            let wal = selection.wal_survey;
            self.open_readable_records(&dir.database, wal, selection.rejected_bases).await?
        } else {
            self.open_replayed_database(selection, dir, dir.path.display().to_string(), scratch)
                .await?
        };

        let dir = dir.clone();
        let v2_warning = spawn_blocking(move || v2_keys_warning(&dir.path, Some(&dir.wal))).await?;
        opened.add_notices(v2_warning);
        Ok(opened)
    }

    /// Replays the WAL in `dir` on a snapshot.
    async fn replay_on_snapshot(
        &self,
        snapshot: OpenedSource,
        dir: &MemberDir,
    ) -> Result<OpenedSource, Error> {
        let OpenedSource { source, bytes, highest_seen_revision, mut notices, .. } = snapshot;
        let mut copy = (self.create_temporary_file)()?;
        let scratch = copy.dir().to_owned();

        // The replay reads the snapshot several times, so it works on a verified local copy.
        let replay_dir = dir.clone();
        let replay_scratch = scratch.clone();
        let progress = Arc::clone(&self.resolver.progress);
        let replay = move || {
            replay_dir.require_etcd_stopped()?;
            let path = match bytes {
                SourceBytes::File(path) => path,
                SourceBytes::Chunks(chunks) => {
                    as_snapshot_file(chunks, &mut |chunk| copy.write_all(&chunk))?;
                    copy.current_path()
                }
            };
            ReplayBaseSelection::from_snapshot(
                &path,
                &replay_dir,
                &replay_scratch,
                progress.as_ref(),
            )
        };
        let selection = spawn_blocking(replay).await??;

        let mut opened = self.open_replayed_database(selection, dir, source.label, scratch).await?;
        opened.highest_seen_revision = opened.highest_seen_revision.max(highest_seen_revision);
        // The comparison with the backups has already reported any later changes.
        notices.retain(|notice| !notice.is(NoticeKind::RestoreLaterChanges));
        Ok(opened.with_leading_notices(notices))
    }

    /// Checks a replay against the backups, then writes and opens the resulting database.
    async fn open_replayed_database(
        &self,
        selection: ReplayBaseSelection,
        dir: &MemberDir,
        label: String,
        scratch: PathBuf,
    ) -> Result<OpenedSource, Error> {
        if selection.best_replay.is_none() {
            return Err(EngineError::NoBase {
                path: dir.path.clone(),
                reason: notices::format_rejected_bases(&selection.rejected_bases),
                has_readable_records: selection.newest_readable_revision.is_some(),
            }
            .into());
        }

        let read_failure = selection.wal_survey.read_failure().map(str::to_owned);
        let mut unchecked_notices = Vec::new();
        let backups = self.find_backups(&selection.wal_survey, &mut unchecked_notices).await;
        let plan = ReplayPlan::new(selection, backups.as_ref(), &scratch, &self.resolver.progress);
        let (ReplayPlan { salvage, notices, relation, .. }, replay) = Box::pin(plan).await?;

        let mut opened = if salvage.base == SalvageBase::Database && !replay.has_changes() {
            open_database(dir.database.clone(), label).await?
        } else {
            let write = move |out, progress: &dyn Progress| Replay::write(replay, out, progress);
            let (file, content) = self.write_temporary_file(write).await?;
            open_written_database(file, content, label).await?
        };
        opened.add_notices(notices);
        if let Some(error) = read_failure.filter(|_| salvage.stop.is_some()) {
            opened.add_notices([SkippedData::unreadable_file(dir.wal.display(), error).notice()]);
        }
        opened.add_notices(unchecked_notices);
        Ok(attach_salvage_report(
            opened,
            salvage,
            backups.as_ref(),
            relation.unwrap_or(Relation::Unknown),
        ))
    }

    /// Copies the readable records of a corrupt database to a new database, and opens that.
    async fn open_readable_records(
        &self,
        database: &Path,
        wal: Survey,
        rejected_bases: Vec<RejectedBase>,
    ) -> Result<OpenedSource, Error> {
        let path = database.to_owned();
        let write =
            move |out, progress: &dyn Progress| write_readable_records(&path, out, progress);
        let (file, records) = self.write_temporary_file(write).await?;

        let message = "replaying later entries on an incomplete database could produce different \
                       results from those that etcd produced";
        let damage = Damage { reason: StopReason::IncompleteBase, message: message.to_owned() };
        let salvage = Salvage {
            base: SalvageBase::ReadableRecords,
            base_index: records.index,
            base_revision: records.revision,
            last_index: records.index,
            revision: records.revision,
            uncommitted_entries: 0,
            stop: Some(wal.stop_after(records.index.0, damage)),
            lost_revisions: records.lost_revisions.clone(),
            rejected_bases,
        };

        let mut opened =
            open_written_database(file, records.content, database.display().to_string()).await?;
        opened.add_notices(notices::readable_records_notices(&salvage, &records));
        let backups = self.find_backups(&wal, &mut opened.notices).await;
        Ok(attach_salvage_report(opened, salvage, backups.as_ref(), Relation::Unknown))
    }

    /// Returns `true` if `path` is an uncompressed database that is corrupt but has readable
    /// records.
    async fn is_corrupt_but_readable(&self, path: &Path) -> Result<bool, Error> {
        if !unpack::is_plain(path)? {
            return Ok(false);
        }

        let path = path.to_owned();
        let scratch = self.scratch_dir()?;
        let progress = Arc::clone(&self.resolver.progress);
        let check = move || {
            let base = Base::open(SalvageBase::Database, &path, &scratch);
            let condition =
                base.and_then(|base| base.map(|mut base| base.check(&*progress)).transpose());
            let is_corrupt = match condition {
                Ok(condition) => matches!(condition, Some(Condition::Corrupt(_))),
                Err(error) if is_unusable_database(&error) => true,
                Err(error) => return Err(error),
            };
            Ok(is_corrupt && newest_revision_on_any_page(&path).is_some())
        };
        Ok(spawn_blocking(check).await??)
    }

    /// Finds the backups of the cluster that the WAL belongs to. Errors are only added to
    /// `notices`, because an unreadable repository must not prevent a salvage.
    async fn find_backups(&self, wal: &Survey, notices: &mut Vec<Notice>) -> Option<NewestBackups> {
        let cluster_id = wal.position()?.cluster_id;
        let backups = match Box::pin(NewestBackups::find(self.resolver, Some(cluster_id))).await {
            Ok(backups) => backups?,
            Err(error) => {
                notices.push(notices::unchecked_backups_notice(&error));
                return None;
            }
        };

        notices.extend(backups.archive_error().map(notices::unchecked_backups_notice));
        Some(backups)
    }

    /// Returns the directory in which temporary files are created.
    fn scratch_dir(&self) -> Result<PathBuf, Error> {
        Ok((self.create_temporary_file)()?.dir().to_owned())
    }

    /// Creates a temporary file, and fills it by calling `write` on a blocking thread.
    async fn write_temporary_file<T: Send + 'static>(
        &self,
        write: impl FnOnce(BufferedOutFile, &dyn Progress) -> WriteResult<T> + Send + 'static,
    ) -> Result<(OutFile, T), Error> {
        let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, (self.create_temporary_file)()?);
        let progress = Arc::clone(&self.resolver.progress);
        let work = move || {
            let (out, value) = write(out, progress.as_ref())?;
            let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
            file.end_write_behind()?;
            Ok((file, value))
        };
        spawn_blocking(work).await?
    }
}

type BufferedOutFile = BufWriter<OutFile>;
type WriteResult<T> = Result<(BufferedOutFile, T), EngineError>;

/// Opens a database that this process has written. A restore can move it into place without
/// copying.
async fn open_written_database(
    file: OutFile,
    content: Sha256Digest,
    label: String,
) -> Result<OpenedSource, Error> {
    let path = file.current_path();
    let size = path.metadata()?.len();
    let expected =
        ExpectedChecksum { size, sha256: content, checked: HashVerifier::ByWriter(History::All) };

    let image = LocalFile::open(&path)?;
    let source =
        spawn_blocking(move || Image::inspect(label, image, Some(expected), false)).await??;
    Ok(OpenedSource {
        temporary_file: Some(file),
        ..OpenedSource::new(source, SourceBytes::File(path))
    })
}

/// Attaches the salvage report to `opened`, with a warning if the backups have later revisions.
fn attach_salvage_report(
    mut opened: OpenedSource,
    salvage: Salvage,
    backups: Option<&NewestBackups>,
    relation: Relation,
) -> OpenedSource {
    let newest = backups.map(NewestBackups::newest_recovery_point);
    if let Some((name, revision)) = newest.filter(|(_, revision)| *revision > salvage.revision) {
        let notice = notices::higher_backup_notice((&name, revision), salvage.revision, relation);
        opened.add_notices([notice]);
        opened.highest_seen_revision = Some(revision);
    }

    // Clients may have seen the lost revisions.
    let last_lost = salvage.lost_revisions.last().map(|lost| lost.last);
    OpenedSource {
        highest_seen_revision: opened.highest_seen_revision.max(last_lost),
        salvage: Some(salvage),
        ..opened
    }
}
