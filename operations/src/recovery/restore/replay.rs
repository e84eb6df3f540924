//! Opens the source of a restore with a member's WAL replayed on it.

use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
use etcdr_restore_engine::stream::{Checked, Expected, Source as Image, as_snapshot_file};
use etcdr_restore_engine::wal::survey::{Damage, Survey};
use etcdr_schemas::report::{History, RejectedBase, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Notice, NoticeKind, Progress, Sha256Digest};
use tokio::task::spawn_blocking;

use super::file::open_database;
use super::{Opened, open_source};
use crate::Error;
use crate::archive::{BuiltMoment, MakeFile};
use crate::recovery::salvage::backups::Backups;
use crate::recovery::salvage::choice::Choice;
use crate::recovery::salvage::member_dir::MemberDir;
use crate::recovery::salvage::{ReplayOptions, choose, notices};
use crate::snapshots::resolve::{Resolver, Source};

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Opens a source like [`open_source`], and replays a WAL on it: a data directory's own, or the one
/// that `options` name. `new_file` creates temporary files, ideally on the target's file system.
///
/// The plan reports the outcome in its field `salvage`, and anything that is lost as a warning.
///
/// # Errors
/// Fails if etcd is running on the directory, if it has no usable base
/// ([`EngineError::NoBase`]), or if the WAL does not continue the snapshot
/// ([`EngineError::WalMismatch`]).
pub async fn open_with_replay(
    resolver: &Resolver<'_>,
    source: Source<BuiltMoment>,
    skip_hash_check: bool,
    options: &ReplayOptions,
    new_file: &MakeFile<'_>,
) -> Result<(Opened, Option<BuiltMoment>), Error> {
    let job = Job { resolver, new_file };
    let opened = match (source, &options.wal) {
        (Source::DataDirectory(path), wal) => {
            job.open_directory(&MemberDir::new(&path, wal.as_deref()), options).await?
        }
        (Source::PointInTime(..), Some(wal)) => {
            let reason = "a point in time has no Raft index; specify a snapshot, such as `latest`";
            return Err(
                EngineError::WalMismatch { path: wal.clone(), reason: reason.to_owned() }.into()
            );
        }
        (source, Some(wal)) => {
            let (snapshot, _) = open_source(resolver, source, false).await?;
            job.open_snapshot(snapshot, &MemberDir::new(wal, Some(wal))).await?
        }
        (Source::File(path), None) if options.allow_data_loss && job.is_corrupt(&path).await? => {
            job.open_readable_records(&path, Survey::default(), Vec::new()).await?
        }
        (source, None) => return open_source(resolver, source, skip_hash_check).await,
    };
    Ok((opened, None))
}

struct Job<'a> {
    resolver: &'a Resolver<'a>,
    new_file: &'a MakeFile<'a>,
}

impl Job<'_> {
    async fn open_directory(
        &self,
        dir: &MemberDir,
        options: &ReplayOptions,
    ) -> Result<Opened, Error> {
        if !dir.wal.exists() && dir.snap_dbs().is_empty() {
            // Report a directory that is no data directory at all as such.
            LocalFile::open(&dir.database)?;
        }
        let scratch = self.scratch()?;
        let choice = choose(dir, options, &scratch, &self.resolver.progress).await?;

        let reached = choice.replay.as_ref().map(|replay| replay.report().revision);
        let records_get_further = choice.newest_readable_revision > reached;
        let mut opened = if options.allow_data_loss && records_get_further {
            let wal = choice.wal;
            self.open_readable_records(&dir.database, wal, choice.rejected).await?
        } else {
            self.open_choice(choice, dir, dir.path.display().to_string(), scratch).await?
        };

        let dir = dir.clone();
        opened
            .add_notices(spawn_blocking(move || v2_keys_warning(&dir.path, Some(&dir.wal))).await?);
        Ok(opened)
    }

    async fn open_snapshot(&self, snapshot: Opened, dir: &MemberDir) -> Result<Opened, Error> {
        let Opened { source, bytes, highest_seen, mut notices, .. } = snapshot;
        let mut copy = (self.new_file)()?;
        let scratch = copy.dir().to_owned();

        // The replay reads the snapshot several times, so it gets a verified local copy.
        let job = (dir.clone(), scratch.clone(), Arc::clone(&self.resolver.progress));
        let replay = move || {
            let (dir, scratch, progress) = job;
            dir.require_stopped()?;
            let path = match bytes {
                SourceBytes::File(path) => path,
                SourceBytes::Chunks(chunks) => {
                    as_snapshot_file(chunks, &mut |chunk| copy.write_all(&chunk))?;
                    copy.now_at()
                }
            };
            Choice::of_snapshot(&path, &dir, &scratch, progress.as_ref())
        };
        let choice = spawn_blocking(replay).await??;

        let mut opened = self.open_choice(choice, dir, source.label, scratch).await?;
        opened.highest_seen = opened.highest_seen.max(highest_seen);
        // The comparison with the backups has replaced this note.
        notices.retain(|notice| !notice.is(NoticeKind::RestoreLaterChanges));
        Ok(opened.with_leading_notices(notices))
    }

    /// Compares a replay with the backups, and writes its database.
    async fn open_choice(
        &self,
        mut choice: Choice,
        dir: &MemberDir,
        label: String,
        scratch: PathBuf,
    ) -> Result<Opened, Error> {
        let no_base = |choice: &Choice| EngineError::NoBase {
            path: dir.path.clone(),
            reason: notices::rejections(&choice.rejected),
            has_readable_records: choice.newest_readable_revision.is_some(),
        };
        let mut replay = choice.replay.take().ok_or_else(|| no_base(&choice))?;

        let mut unchecked = Vec::new();
        let backups = self.find_backups(&choice.wal, &mut unchecked).await;
        let mut is_contradicted = Ok(false);
        if let Some(backups) = &backups {
            (replay, is_contradicted) = backups.check_uncommitted(replay).await?;
        }
        choice.replay = Some(replay);
        match is_contradicted {
            Ok(false) => {}
            Ok(true) => {
                let progress = Arc::clone(&self.resolver.progress);
                let again = move || choice.without_uncommitted(&scratch, progress.as_ref());
                choice = spawn_blocking(again).await??;
            }
            Err(error) => unchecked.push(notices::backups_unchecked(&error)),
        }

        let salvage = choice.report();
        let (salvage, replay) =
            salvage.zip(choice.replay.take()).ok_or_else(|| no_base(&choice))?;
        let mut opened = if salvage.base == SalvageBase::Database && !replay.has_changes() {
            open_database(dir.database.clone(), label).await?
        } else {
            let write = move |out, progress: &dyn Progress| Replay::write(replay, out, progress);
            let (file, content) = self.write(write).await?;
            open_written(file, content, label).await?
        };
        opened.add_notices(notices::of_replay(&salvage, &choice.wal));
        opened.add_notices(unchecked);
        Ok(with_salvage(opened, salvage, backups.as_ref()))
    }

    async fn open_readable_records(
        &self,
        database: &Path,
        wal: Survey,
        rejected_bases: Vec<RejectedBase>,
    ) -> Result<Opened, Error> {
        let path = database.to_owned();
        let write =
            move |out, progress: &dyn Progress| write_readable_records(&path, out, progress);
        let (file, records) = self.write(write).await?;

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
            open_written(file, records.content, database.display().to_string()).await?;
        opened.add_notices(notices::of_readable_records(&salvage, &records));
        let backups = self.find_backups(&wal, &mut opened.notices).await;
        Ok(with_salvage(opened, salvage, backups.as_ref()))
    }

    /// Returns whether a plain database file is corrupt and has readable records.
    async fn is_corrupt(&self, path: &Path) -> Result<bool, Error> {
        if !unpack::is_plain(path)? {
            return Ok(false);
        }
        let path = path.to_owned();
        let scratch = self.scratch()?;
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

    /// A repository that cannot be read must not prevent a salvage, so a failure is only a notice.
    async fn find_backups(&self, wal: &Survey, notices: &mut Vec<Notice>) -> Option<Backups> {
        let cluster_id = wal.position()?.cluster_id;
        let found = Box::pin(Backups::find(self.resolver, Some(cluster_id))).await;
        let backups =
            found.inspect_err(|error| notices.push(notices::backups_unchecked(error))).ok()??;
        notices.extend(backups.archive_error().map(notices::backups_unchecked));
        Some(backups)
    }

    /// Returns the directory of the temporary files.
    fn scratch(&self) -> Result<PathBuf, Error> {
        Ok((self.new_file)()?.dir().to_owned())
    }

    /// Runs a blocking writer on a new temporary file.
    async fn write<T: Send + 'static>(
        &self,
        write: impl FnOnce(Output, &dyn Progress) -> Written<T> + Send + 'static,
    ) -> Result<(OutFile, T), Error> {
        let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, (self.new_file)()?);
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

type Output = BufWriter<OutFile>;
type Written<T> = Result<(Output, T), EngineError>;

/// Opens a database that this process has written. A restore can take it over without copying.
async fn open_written(
    file: OutFile,
    content: Sha256Digest,
    label: String,
) -> Result<Opened, Error> {
    let path = file.now_at();
    let size = path.metadata()?.len();
    let expected = Expected { size, sha256: content, checked: Checked::ByWriter(History::All) };
    let image = LocalFile::open(&path)?;
    let source =
        spawn_blocking(move || Image::inspect(label, image, Some(expected), false)).await??;
    Ok(Opened { temporary: Some(file), ..Opened::new(source, SourceBytes::File(path)) })
}

/// Adds the report, and a warning if the backups have later revisions.
fn with_salvage(mut opened: Opened, salvage: Salvage, backups: Option<&Backups>) -> Opened {
    let newest = backups.map(Backups::newest);
    if let Some((name, revision)) = newest.filter(|(_, revision)| *revision > salvage.revision) {
        opened.add_notices([notices::backup_is_newer(&name, revision, salvage.revision)]);
        opened.highest_seen = Some(revision);
    }
    // Clients may have seen the revisions that are lost.
    let last_lost = salvage.lost_revisions.last().map(|lost| lost.last);
    Opened { highest_seen: opened.highest_seen.max(last_lost), salvage: Some(salvage), ..opened }
}
