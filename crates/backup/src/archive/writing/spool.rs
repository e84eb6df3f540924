//! Stores finished segments in local files while the storage backend does not accept them, so that
//! neither an outage nor a restart of the agent loses changes.
//!
//! Next to each segment, a hidden file has the checksum of its records up to each revision. The
//! segment is encrypted, so only this file lets the agent compare it with segments that other
//! agents cut at other revisions.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{ChecksumKeys, Repository, SealedSegment};
use etcdr_schemas::Revision;
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::stream::{Position, RowSum, SegmentHeader, SegmentKind, TimelineId};
use etcdr_setup::settings::Settings;
use etcdr_setup::{Error as SetupError, state};
use tokio::time::Instant;

use super::archiver::Archiver;
use super::attempts::StorageAttempts;
use super::fork_writer::ForkWriter;
use super::placement::{Comparison, RevisionSums, SpoolDecision, Trail};
use super::stored_end::read_headers_around;
use crate::Error;
use crate::archive::reading::spool::{read_limited, read_spooled};

/// The time between two attempts to upload the spool. New changes are spooled in the meantime.
const UPLOAD_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of retries for reading a spooled file, with a pause before each. A read can
/// fail temporarily, for example if the agent has too many open files.
const MAX_READ_RETRIES: u32 = 12;
/// The maximum number of times that a one-shot upload continues after a pause.
const MAX_UPLOAD_ROUNDS: u32 = 100;
/// The maximum number of files that are compared with the timeline at once.
const MAX_COMPARED_FILES: usize = 1024;
/// The number of revisions after which no further file is added to a comparison.
const MAX_COMPARED_REVISIONS: i64 = 1_000_000;
/// The maximum number of uploads that wait for later changes to decide about the oldest file.
const MAX_WAITS_FOR_PROOF: u32 = 3;
/// The start of the name of a file with a segment's checksums. Older versions skip hidden files.
const SUMS_PREFIX: &str = ".positions-";
/// The size of one revision's entry in that file: the CRC-32C and the length, little-endian.
const SUM_BYTES: usize = 12;

/// A segment file in the spool.
#[derive(Debug, Clone)]
struct SpooledFile {
    name: String,
    /// The size of the segment and of its checksums, in bytes.
    size: u64,
    /// The header, once a comparison has read it.
    header: Option<Box<SegmentHeader>>,
}

/// The changes after the newest spooled segment that an agent has read and not written yet.
#[derive(Debug)]
pub(super) struct LaterChanges {
    pub(super) timeline: TimelineId,
    pub(super) after: Revision,
    pub(super) sums: RevisionSums,
}

/// What an upload does after it has handled a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStep {
    NextFile,
    /// The stored segments must be read again.
    CompareAgain,
    /// Only later changes can show whether the timeline contains the file.
    Wait,
    /// The storage backend is unavailable.
    Pause,
}

/// A queue of segment files on the local disk that await upload, oldest first.
#[derive(Debug, Default)]
pub(super) struct SegmentSpool {
    /// The spool directory, or `None` if the spool is disabled or the host has no local state
    /// (`agent.state_dir`).
    dir: Option<PathBuf>,
    /// The maximum total size of the spooled files.
    max_bytes: u64,
    files: VecDeque<SpooledFile>,
    /// Whether the directory has been listed. Until then, `files` lacks those of earlier runs.
    is_listed: bool,
    /// Whether the files belong to an agent other than this process, and must stay as they are.
    is_read_only: bool,
    /// The timeline and last revision of the newest file that is in the repository, and is not
    /// known to conflict with that timeline.
    pub(super) last_stored: Option<(TimelineId, Revision)>,
    /// The last timeline that a file conflicted with, and the first revision of such a file.
    pub(super) last_conflict: Option<(TimelineId, Revision)>,
    /// The kinds of segments under whose key the oldest file could not be stored.
    taken_keys: Vec<SegmentKind>,
    /// The number of uploads that have waited since a file was last found to be in its timeline.
    waits: u32,
    /// The time before which no storage request is attempted.
    retry_at: Option<Instant>,
    pub(super) attempts: StorageAttempts,
    /// The number of consecutive failures to read the oldest file.
    read_failures: u32,
}

impl SegmentSpool {
    /// Opens the spool and lists the files that await upload.
    pub(super) fn open(settings: &Settings) -> Result<Self, Error> {
        let max_bytes = settings.config.stream.spool.0;
        let state = settings.state()?.filter(|_| max_bytes > 0);
        let dir = state.map(|state| state.stream(&settings.config.cluster));

        let mut spool = Self { dir, max_bytes, ..Self::default() };
        if let Err(error) = spool.list_files() {
            tracing::warn!(%error, "cannot list spooled changes");
        }
        Ok(spool)
    }

    /// Opens the files `names` in `dir` for an upload that neither deletes nor renames them.
    pub(super) fn read_only(dir: &Path, names: Vec<String>) -> Self {
        let files = names.into_iter().map(|name| SpooledFile { name, size: 0, header: None });
        Self {
            dir: Some(dir.to_owned()),
            files: files.collect(),
            is_listed: true,
            is_read_only: true,
            ..Self::default()
        }
    }

    fn list_files(&mut self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let list = |dir: &Path| {
            let mut files = Vec::new();
            for entry in dir.read_dir()? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                // Other hidden files are either incomplete or have been set aside.
                if !name.starts_with('.') {
                    let sums = sums_path(dir, &name).metadata().map_or(0, |sums| sums.len());
                    let size = entry.metadata()?.len().saturating_add(sums);
                    files.push(SpooledFile { name, size, header: None });
                } else if let Some(segment) = name.strip_prefix(SUMS_PREFIX)
                    && !dir.join(segment).try_exists()?
                {
                    // An older version has uploaded the segment.
                    let _ = std::fs::remove_file(entry.path());
                }
            }
            Ok(files)
        };
        let mut files = match file_watch::access(Access::Read, dir, list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        files.sort_by(|left, right| left.name.cmp(&right.name));
        self.files = files.into();
        self.is_listed = true;
        Ok(())
    }

    /// Reports that a file has conflicted with its timeline, if one has, so that the caller of the
    /// archiver looks for the fork.
    pub(super) fn report_conflict(&self, archiver: &Archiver<'_>) {
        if let Some((timeline, first)) = self.last_conflict {
            let what = format!("spooled changes differ from those in timeline {timeline}");
            (archiver.report_lost)(&Error::Parted { what, first });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns `true` if new segments must go to the spool, because older segments are still
    /// spooled or a storage request has recently failed.
    pub(super) fn should_bypass_store(&self) -> bool {
        !self.is_empty() || self.is_upload_paused()
    }

    /// Returns `true` if a storage request has recently failed and the retry is not due yet.
    pub(super) fn is_upload_paused(&self) -> bool {
        self.retry_at.is_some_and(|retry_at| Instant::now() < retry_at)
    }

    /// Postpones storage requests after a failure.
    pub(super) fn pause_uploads(&mut self) {
        self.retry_at = Some(Instant::now() + UPLOAD_RETRY_INTERVAL);
    }

    /// Returns the header of the newest spooled segment, or `None` if there is none or it is
    /// unreadable.
    pub(super) fn newest_segment_header(&self) -> Option<SegmentHeader> {
        let newest = self.files.back()?;
        Some(self.read_segment(newest).ok()?.header().clone())
    }

    fn read_segment(&self, file: &SpooledFile) -> Result<SealedSegment, Error> {
        read_spooled(self.dir.as_deref().unwrap_or_else(|| "".as_ref()), &file.name)
    }

    /// Returns the checksums of a file up to each revision. Without a valid file of checksums, only
    /// the last one is known, from the header. Without the header's secret, none is.
    fn read_sums(&self, name: &str, header: &SegmentHeader) -> Option<RevisionSums> {
        let path = sums_path(self.dir.as_deref().unwrap_or_else(|| "".as_ref()), name);
        let bytes = state::access_file(Access::Read, &path, read_limited);
        let sums = bytes.ok().and_then(|bytes| decode_sums(&bytes, header));
        sums.or_else(|| Some(vec![(header.last, header.plain_sum()?)]))
    }

    /// Writes a segment and its checksums to the spool. Returns `false` if the spool is full,
    /// disabled or not writable.
    pub(super) fn push(&mut self, segment: &SealedSegment, sums: &RevisionSums) -> bool {
        let name = segment.file_name();
        let sums = encode_sums(sums);
        let size = (segment.bytes().len() + sums.len()) as u64;
        let total_bytes = self.files.iter().map(|file| file.size).fold(size, u64::saturating_add);
        let Some(dir) = self.dir.as_ref().filter(|_| total_bytes <= self.max_bytes) else {
            return false;
        };

        if let Err(error) = state::write_file(&dir.join(&name), segment.bytes().to_vec()) {
            tracing::warn!(%error, "cannot write changes to the spool");
            return false;
        }
        if let Err(error) = state::write_file(&sums_path(dir, &name), sums) {
            tracing::warn!(%error, "cannot write the checksums of spooled changes");
        }

        if self.files.is_empty() {
            let folder = dir.display();
            tracing::warn!(
                %folder,
                "the storage backend is not accepting changes; spooling them to local disk"
            );
        }
        self.files.push_back(SpooledFile { name, size, header: None });
        true
    }

    /// Moves spooled segments to the repository for as long as the storage backend accepts them.
    /// `later` are the changes that follow them, or `None` if no more can arrive. The signer of
    /// `repository` signs each header again.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if the timeline is left with a gap, because a file is unreadable
    /// or both of its possible keys are taken. Such a file is kept under another name or in a fork.
    pub(super) async fn upload(
        &mut self,
        repository: &Repository,
        later: Option<LaterChanges>,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        if self.is_upload_paused() {
            return Ok(());
        }
        if !self.is_listed
            && let Err(error) = self.list_files()
        {
            tracing::debug!(%error, "still cannot list spooled changes");
        }

        while !self.files.is_empty() {
            match Box::pin(self.upload_run(repository, later.as_ref(), now)).await? {
                NextStep::Wait => break,
                NextStep::Pause => {
                    self.pause_uploads();
                    break;
                }
                _ if self.files.is_empty() => {
                    let revision = self.last_stored.map(|(_, last)| last.0);
                    tracing::info!(revision, "all spooled changes have been uploaded");
                }
                NextStep::NextFile | NextStep::CompareAgain => {}
            }
        }
        Ok(())
    }

    /// Like [`Self::upload`] when no more changes can arrive, but fails if an outage lasts.
    pub(super) async fn upload_all(
        &mut self,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        for _ in 0..MAX_UPLOAD_ROUNDS {
            self.retry_at = None;
            self.upload(repository, None, now).await?;
            if self.is_empty() {
                return Ok(());
            }
            if let Some(failure) = self.attempts.take_lasting_failure() {
                return Err(failure);
            }
        }
        Err(Error::Setup(SetupError::NoResponse))
    }

    /// Compares the oldest consecutive files with their timeline, and stores or deletes them.
    async fn upload_run(
        &mut self,
        repository: &Repository,
        later: Option<&LaterChanges>,
        now: DateTime<Utc>,
    ) -> Result<NextStep, Error> {
        let Some(oldest) = self.read_oldest()? else { return Ok(NextStep::Pause) };
        let oldest = oldest.header();
        if let Some(id) = foreign_repository_id(repository, oldest)
            && let Some(file) = self.files.front().cloned()
        {
            let path = self.quarantine_file(&file, "foreign");
            tracing::warn!(id, ?path, "spooled changes belong to another repository; keeping them");
            return Ok(NextStep::CompareAgain);
        }
        let Some(ids) = self.attempts.request(0, repository.forks(&oldest.cluster)).await? else {
            return Ok(NextStep::Pause);
        };

        let (files, mut own) = self.read_run(oldest, repository.checksum_keys()).await;
        let is_whole_spool = files.len() == self.files.len();
        let mut span = (oldest.first, files.last().unwrap_or(oldest).last);
        let later = later.filter(|it| (it.timeline, it.after) == (oldest.timeline, span.1));
        if let Some((own, later)) = own.as_mut().zip(later) {
            own.extend(later.sums.clone());
            span = own.span();
        }
        let read = async {
            let stored = read_headers_around(repository, &oldest.cluster, oldest.timeline, span);
            Ok((stored.await?, ForkWriter::load(repository, oldest, ids).await?))
        };
        let Some((stored, mut forks)) = self.attempts.step(0, read).await? else {
            return Ok(NextStep::Pause);
        };

        let comparison = match &own {
            Some(own) => Comparison::new(own, &stored),
            None => Comparison::without_secret(&files, &stored),
        };
        for index in 0..files.len() {
            let Some(segment) = self.read_oldest()? else { return Ok(NextStep::Pause) };
            let header = segment.header();
            let mut decision =
                comparison.decide_spooled(header, &stored, forks.follows_conflict(header));
            if segment.would_lose_signature(repository.signer()) {
                decision = decision.keeping_header(header, &stored);
            }
            if decision == (SpoolDecision::Unproved { needs_more: true }) {
                if !is_whole_spool && index > 0 {
                    return Ok(NextStep::CompareAgain);
                }
                if later.is_some() && self.waits < MAX_WAITS_FOR_PROOF {
                    self.waits += 1;
                    return Ok(NextStep::Wait);
                }
            }

            let step = self.carry_out(decision, segment, (repository, &mut forks), now).await?;
            if step != NextStep::NextFile {
                return Ok(step);
            }
        }
        Ok(NextStep::NextFile)
    }

    /// Reads the oldest file. Returns `None` if a later attempt may succeed.
    fn read_oldest(&mut self) -> Result<Option<SealedSegment>, Error> {
        let Some(file) = self.files.front().cloned() else { return Ok(None) };
        match self.read_segment(&file) {
            Ok(segment) => {
                self.read_failures = 0;
                Ok(Some(segment))
            }
            Err(Error::Setup(SetupError::Io(error))) if self.read_failures < MAX_READ_RETRIES => {
                tracing::warn!(%error, file = file.name, "cannot read spooled changes");
                self.read_failures += 1;
                Ok(None)
            }
            Err(error) => {
                let path = self.quarantine_file(&file, "unread");
                Err(Error::NoBase { why: format!("cannot read {} ({error})", path.display()) })
            }
        }
    }

    /// Returns the headers of the oldest file and of those that continue it. Also returns their
    /// positions, if `keys` has their secret.
    async fn read_run(
        &mut self,
        oldest: &SegmentHeader,
        keys: &ChecksumKeys,
    ) -> (Vec<SegmentHeader>, Option<Trail>) {
        let mut headers: Vec<SegmentHeader> = Vec::new();
        let mut sums = Vec::new();
        while let Some(mut file) = self.files.get(headers.len()).cloned()
            && headers.len() < MAX_COMPARED_FILES
            && headers.last().is_none_or(|it| it.last.0 - oldest.first.0 < MAX_COMPARED_REVISIONS)
        {
            let read = || Some(Box::new(self.read_segment(&file).ok()?.header().clone()));
            let known = if headers.is_empty() {
                Some(Box::new(oldest.clone()))
            } else {
                file.header.clone()
            };
            let Some(mut header) = known.or_else(read) else { break };
            if headers.last().is_some_and(|previous| !continues(&header, previous)) {
                break;
            }

            keys.unlock(&mut header);
            sums.push(self.read_sums(&file.name, &header));
            file.header = Some(header.clone());
            if let Some(slot) = self.files.get_mut(headers.len()) {
                *slot = file;
            }
            headers.push(*header);
            // The watch must be read in the meantime.
            tokio::task::yield_now().await;
        }

        let before = Position::anchored_at(Revision(oldest.first.0.saturating_sub(1)));
        let start = headers.first().and_then(SegmentHeader::plain_start);
        let mut trail = Trail::new(start.unwrap_or(before));
        for sums in sums {
            let Some(sums) = sums else { return (headers, None) };
            trail.extend(sums);
        }
        (headers, Some(trail))
    }

    /// Carries out the decision about the oldest file, and deletes the file once the repository has
    /// its changes.
    async fn carry_out(
        &mut self,
        decision: SpoolDecision,
        segment: SealedSegment,
        (repository, forks): (&Repository, &mut ForkWriter<'_>),
        now: DateTime<Utc>,
    ) -> Result<NextStep, Error> {
        let SegmentHeader { timeline, first, last, .. } = *segment.header();
        let size = segment.bytes().len() as u64;
        let differs = decision == SpoolDecision::Conflict;
        if differs && self.last_conflict.is_none_or(|(earlier, _)| earlier != timeline) {
            self.last_conflict = Some((timeline, first));
        }
        let free_kind = match decision {
            SpoolDecision::Upload(preferred) => [preferred, SegmentKind::Pack, SegmentKind::Live]
                .into_iter()
                .find(|kind| !self.taken_keys.contains(kind)),
            _ => None,
        };

        let is_stored = match free_kind {
            _ if decision == SpoolDecision::Delete => Some(true),
            Some(kind) => {
                let sent = segment.into_sent(kind, now, repository.signer())?;
                self.attempts.write_segment(repository, &sent).await?
            }
            None => {
                let store = Box::pin(forks.store(segment, differs, now));
                // If another agent interferes, the next attempt reads the forks again.
                self.attempts.step(size, store).await?.filter(|stored| *stored)
            }
        };
        match is_stored {
            None => return Ok(NextStep::Pause),
            Some(false) => {
                self.taken_keys.extend(free_kind);
                return Ok(NextStep::CompareAgain);
            }
            Some(true) => self.delete_oldest(),
        }

        match decision {
            SpoolDecision::Conflict => return Ok(NextStep::NextFile),
            SpoolDecision::Upload(_) if free_kind.is_none() => {
                let why = format!("other segments take both object keys for revision {first}");
                return Err(Error::NoBase { why });
            }
            SpoolDecision::Delete | SpoolDecision::Upload(_) => self.waits = 0,
            SpoolDecision::Unproved { .. } => {}
        }
        self.last_stored = Some((timeline, last));
        Ok(NextStep::NextFile)
    }

    /// Removes the oldest file from the queue so that it does not block later files, and returns
    /// its path. The file is renamed rather than deleted, because it may be the only copy of its
    /// changes.
    fn quarantine_file(&mut self, file: &SpooledFile, reason: &str) -> PathBuf {
        self.read_failures = 0;
        self.taken_keys.clear();
        self.files.pop_front();

        let dir = self.dir.clone().unwrap_or_default();
        let path = dir.join(&file.name);
        if self.is_read_only {
            return path;
        }
        let aside = dir.join(format!(".{reason}-{}", file.name));
        let rename = move |path: &Path| std::fs::rename(path, &aside).map(|()| aside);
        state::access_file(Access::Write, &path, rename).unwrap_or(path)
    }

    /// Deletes the oldest file and its checksums.
    fn delete_oldest(&mut self) {
        self.attempts = StorageAttempts::default();
        self.taken_keys.clear();
        let (Some(dir), Some(file)) = (&self.dir, self.files.pop_front()) else { return };
        if self.is_read_only {
            return;
        }
        let sums = sums_path(dir, &file.name);
        let delete = move |path: &Path| {
            std::fs::remove_file(path)?;
            // Older versions write none, and the next listing deletes any that remain.
            let _ = std::fs::remove_file(sums);
            Ok(())
        };
        if let Err(error) = state::access_file(Access::Write, &dir.join(&file.name), delete) {
            // This is harmless: a second upload finds that the segment already exists.
            tracing::debug!(
                %error,
                file = file.name,
                "cannot delete an uploaded segment from the spool"
            );
        }
    }
}

/// Returns the ID of the repository that a segment was written for, if that is another one. The
/// same timeline ID can name other changes there.
pub(super) fn foreign_repository_id<'a>(
    repository: &Repository,
    header: &'a SegmentHeader,
) -> Option<&'a str> {
    let own_ids = [repository.id(), &repository.info().repository_id];
    header.repository_id.as_deref().filter(|id| !own_ids.contains(id))
}

/// Returns `true` if the spooled segment `header` directly follows `previous` in one history.
fn continues(header: &SegmentHeader, previous: &SegmentHeader) -> bool {
    let positions = header.start_position().zip(previous.end_position());
    (header.timeline, header.first.0.saturating_sub(1)) == (previous.timeline, previous.last.0)
        && positions.and_then(|(start, end)| start.matches(&end)) != Some(false)
}

fn sums_path(dir: &Path, segment: &str) -> PathBuf {
    dir.join(format!("{SUMS_PREFIX}{segment}"))
}

/// Encodes the checksums of consecutive revisions, followed by the CRC-32C of these entries.
fn encode_sums(sums: &RevisionSums) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(sums.len() * SUM_BYTES);
    for (_, sum) in sums {
        bytes.extend(sum.crc32c.to_le_bytes().into_iter().chain(sum.bytes.to_le_bytes()));
    }
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Decodes the checksums of the segment `header`. Returns `None` if they are corrupt, which would
/// look like a conflict, or belong to another segment.
fn decode_sums(bytes: &[u8], header: &SegmentHeader) -> Option<RevisionSums> {
    let (entries, checksum) = bytes.split_last_chunk()?;
    let decode = |(revision, entry): (i64, &[u8])| {
        let (crc32c, length) = entry.split_first_chunk()?;
        let bytes = u64::from_le_bytes(length.try_into().ok()?);
        Some((Revision(revision), RowSum { crc32c: u32::from_le_bytes(*crc32c), bytes }))
    };
    let sums = (header.first.0..=header.last.0).zip(entries.chunks(SUM_BYTES)).map(decode);
    let sums: RevisionSums = sums.collect::<Option<_>>()?;
    let is_valid = crc32c::crc32c(entries).to_le_bytes() == *checksum
        && sums.last() == Some(&(header.last, header.plain_sum()?));
    is_valid.then_some(sums)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::RangeInclusive;

    use SegmentKind::{Live, Pack};
    use etcdr_repository::{Location, SigningKey, StoreOptions, sign};
    use etcdr_schemas::checksums::ChecksumSecret;

    use super::*;
    use crate::archive::reading::joins::fixtures::{Side, header};
    use crate::archive::retention::merged::delete_merged_segments;
    use crate::archive::writing::changes::MvccRecordBuffer;

    /// The records of the spool's history, and of another one. Both start after revision 9.
    const OWN: u8 = 1;
    const OTHER: u8 = 2;

    type Segment = (u8, SegmentKind, RangeInclusive<u8>);

    async fn seal(segment: Segment) -> (SealedSegment, RevisionSums) {
        seal_with(segment, None).await
    }

    async fn seal_with(
        segment: Segment,
        key: Option<&SigningKey>,
    ) -> (SealedSegment, RevisionSums) {
        seal_encrypted(segment, key, None).await
    }

    async fn seal_encrypted(
        (side, kind, revisions): Segment,
        key: Option<&SigningKey>,
        secret: Option<ChecksumSecret>,
    ) -> (SealedSegment, RevisionSums) {
        let mut start = Trail::new(Position::anchored_at(Revision(9)));
        let earlier = MvccRecordBuffer::from_leased_puts(10..=*revisions.start() - 1, side);
        start.extend(earlier.revision_sums());
        let mut header = SegmentHeader { kind, ..header((Side::East, None, 1, 1)) };
        header.set_start_position(start.end());
        (header.secret, header.known_secret) = (secret.map(|it| it.wrap(&it)), secret);

        let rows = MvccRecordBuffer::from_leased_puts(revisions, side);
        let sums = rows.revision_sums();
        (rows.into_segment(header, String::new(), None, key).await.unwrap(), sums)
    }

    /// Returns the first revisions of the segments of the timeline, and of each fork with whether
    /// it differs.
    async fn list(repository: &Repository) -> (Vec<i64>, Vec<(bool, Vec<i64>)>) {
        let SegmentHeader { cluster, timeline, .. } = header((Side::East, None, 1, 1));
        let starts = async |id| {
            let listed = repository.segments(&cluster, id).await.unwrap();
            listed.iter().map(|segment| segment.first.0).collect::<Vec<_>>()
        };
        let mut forks = Vec::new();
        for id in repository.forks(&cluster).await.unwrap() {
            let (record, _) = repository.timeline(&cluster, id).await.unwrap();
            forks.push((record.after.unwrap().apart, starts(id).await));
        }
        assert!(repository.timelines(&cluster).await.unwrap().iter().all(|id| *id == timeline));
        (starts(timeline).await, forks)
    }

    fn open(dir: &Path) -> SegmentSpool {
        let dir = Some(dir.to_owned());
        let mut spool = SegmentSpool { dir, max_bytes: u64::MAX, ..SegmentSpool::default() };
        spool.list_files().unwrap();
        spool
    }

    #[tokio::test]
    async fn every_spooled_change_ends_up_in_its_timeline_or_in_a_fork() {
        // The stored segments, and the timeline and the forks after 10 to 13, 14 to 17 and 18 to 20
        // have been uploaded.
        type Case = (&'static str, Vec<Segment>, Vec<i64>, Vec<(bool, Vec<i64>)>);
        let cases: [Case; 9] = [
            ("nothing", vec![], vec![10, 14, 18], vec![]),
            ("all", vec![(OWN, Live, 10..=12), (OWN, Pack, 13..=20)], vec![10, 13], vec![]),
            ("the beginning", vec![(OWN, Live, 10..=12)], vec![10, 10, 14, 18], vec![]),
            ("more than a file", vec![(OWN, Live, 10..=15)], vec![10, 14, 18], vec![]),
            (
                "both ends",
                vec![(OWN, Live, 10..=13), (OWN, Live, 18..=20)],
                vec![10, 14, 18],
                vec![],
            ),
            (
                "a longer segment",
                vec![(OWN, Live, 10..=25)],
                vec![10],
                vec![(false, vec![10, 14, 18])],
            ),
            (
                "another history",
                vec![(OTHER, Live, 10..=11)],
                vec![10],
                vec![(true, vec![10, 14, 18])],
            ),
            (
                "the same, longer",
                vec![(OTHER, Pack, 10..=19)],
                vec![10],
                vec![(true, vec![10, 14, 18])],
            ),
            (
                "the beginning under both keys",
                vec![(OWN, Live, 10..=11), (OWN, Pack, 10..=12)],
                vec![10, 10, 14, 18],
                vec![(false, vec![10])],
            ),
        ];
        let secrets = [None, Some(ChecksumSecret::derive(b"a key", "a timeline"))];
        let cases = secrets.into_iter().flat_map(|secret| cases.clone().map(|case| (secret, case)));
        for (secret, (name, stored, timeline, forks)) in cases {
            let seal = |segment| seal_encrypted(segment, None, secret);
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            secret.inspect(|secret| repository.checksum_keys().add(*secret));
            for segment in stored {
                repository.write_segment(&seal(segment).await.0).await.unwrap();
            }
            for revisions in [10..=13, 14..=17, 18..=20] {
                let (segment, sums) = seal((OWN, Live, revisions)).await;
                assert!(open(dir.path()).push(&segment, &sums));
            }

            let mut spool = open(dir.path());
            let result = spool.upload(&repository, None, DateTime::UNIX_EPOCH).await;
            assert_eq!(result.is_err(), name == "the beginning under both keys", "{name}");
            spool.upload(&repository, None, DateTime::UNIX_EPOCH).await.unwrap();

            assert_eq!(list(&repository).await, (timeline, forks), "{name}");
            assert_eq!(dir.path().read_dir().unwrap().count(), 0, "{name}");
        }
    }

    #[tokio::test]
    async fn without_its_secret_a_file_is_deleted_or_forked_only_where_positions_meet() {
        let secret = Some(ChecksumSecret::derive(b"a key", "a timeline"));
        let other_secret = Some(ChecksumSecret::derive(b"another key", "a timeline"));
        let both = |differs| vec![(differs, vec![10, 14])];
        // The stored segment with its secret, and the timeline and the forks after 10 to 13 and 14
        // to 17 have been uploaded.
        let cases = [
            ((OWN, Live, 10..=13), secret, vec![10, 14], vec![]),
            ((OWN, Pack, 10..=17), secret, vec![10], vec![]),
            ((OWN, Pack, 10..=20), secret, vec![10], both(false)),
            ((OTHER, Live, 10..=11), secret, vec![10], both(false)),
            ((OTHER, Live, 10..=13), secret, vec![10], both(true)),
            ((OTHER, Pack, 10..=17), secret, vec![10], both(true)),
            ((OTHER, Live, 18..=20), secret, vec![18], both(true)),
            ((OWN, Pack, 10..=17), other_secret, vec![10], both(false)),
        ];
        for (stored, stored_secret, timeline, forks) in cases {
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            let (segment, _) = seal_encrypted(stored.clone(), None, stored_secret).await;
            repository.write_segment(&segment).await.unwrap();
            for revisions in [10..=13, 14..=17] {
                let (segment, sums) = seal_encrypted((OWN, Live, revisions), None, secret).await;
                assert!(open(dir.path()).push(&segment, &sums));
            }

            open(dir.path()).upload(&repository, None, DateTime::UNIX_EPOCH).await.unwrap();
            assert_eq!(list(&repository).await, (timeline, forks), "{stored:?}");
        }
    }

    #[tokio::test]
    async fn later_files_stay_out_of_the_timeline_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let repository = empty_repository().await;
        repository.write_segment(&seal((OTHER, Live, 10..=13)).await.0).await.unwrap();

        // The second file comes twice, as if the agent had been killed before deleting it.
        for revisions in [10..=13, 14..=17, 14..=17, 18..=20] {
            let (segment, _) = seal((OWN, Live, revisions)).await;
            std::fs::write(dir.path().join(segment.file_name()), segment.bytes()).unwrap();
            open(dir.path()).upload(&repository, None, DateTime::UNIX_EPOCH).await.unwrap();
        }
        assert_eq!(list(&repository).await, (vec![10], vec![(true, vec![10, 14, 18])]));
    }

    #[tokio::test]
    async fn file_inside_a_longer_segment_waits_for_later_changes() {
        for (side, forks) in [(OWN, vec![]), (OTHER, vec![(true, vec![10])])] {
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            repository.write_segment(&seal((side, Live, 10..=20)).await.0).await.unwrap();
            let (segment, sums) = seal((OWN, Live, 10..=13)).await;
            let mut spool = open(dir.path());
            assert!(spool.push(&segment, &sums));

            for last in [15, 22] {
                assert!(!spool.is_empty());
                let sums = MvccRecordBuffer::from_leased_puts(14..=last, OWN).revision_sums();
                let later =
                    LaterChanges { timeline: segment.header().timeline, after: Revision(13), sums };
                spool.upload(&repository, Some(later), DateTime::UNIX_EPOCH).await.unwrap();
            }
            assert!(spool.is_empty());
            assert_eq!(list(&repository).await, (vec![10], forks));
        }
    }

    #[tokio::test]
    async fn spooled_segment_under_a_merged_key_replaces_no_short_segment() {
        let dir = tempfile::tempdir().unwrap();
        let repository = empty_repository().await;
        repository.write_segment(&seal((OWN, Live, 10..=12)).await.0).await.unwrap();
        let (segment, sums) = seal((OWN, Live, 10..=13)).await;
        assert!(open(dir.path()).push(&segment, &sums));
        open(dir.path()).upload(&repository, None, DateTime::UNIX_EPOCH).await.unwrap();

        let SegmentHeader { cluster, timeline, .. } = segment.header();
        let packs = repository.segments_of(cluster, *timeline, Pack).await.unwrap();
        let (location, pack) = ((cluster, *timeline), (&packs[0], Revision(13)));
        delete_merged_segments(&repository, location, pack, &BTreeMap::new()).await.unwrap();
        assert_eq!(list(&repository).await, (vec![10, 10], vec![]));
    }

    #[tokio::test]
    async fn upload_without_the_signing_key_keeps_the_signature() {
        let key = SigningKey::parse(&sign::generate().unwrap().secret_file, "a test").unwrap();
        for (key, kind) in [(Some(&key), Live), (None, Pack)] {
            let dir = tempfile::tempdir().unwrap();
            let repository = empty_repository().await;
            repository.write_segment(&seal((OWN, Live, 10..=12)).await.0).await.unwrap();
            let (segment, sums) = seal_with((OWN, Live, 12..=15), key).await;
            assert!(open(dir.path()).push(&segment, &sums));
            open(dir.path()).upload(&repository, None, DateTime::UNIX_EPOCH).await.unwrap();

            let SegmentHeader { cluster, timeline, .. } = segment.header();
            let listed = repository.segments(cluster, *timeline).await.unwrap();
            let stored = repository.segment_header(&listed[1]).await.unwrap();
            assert_eq!((stored.kind, stored == *segment.header()), (kind, key.is_some()));
        }
    }

    #[tokio::test]
    async fn corrupt_checksums_count_as_absent() {
        let (segment, sums) = seal((OWN, Live, 10..=13)).await;
        let bytes = encode_sums(&sums);
        assert_eq!(decode_sums(&bytes, segment.header()), Some(sums));
        assert_eq!(decode_sums(&bytes, seal((OTHER, Live, 10..=13)).await.0.header()), None);
        for index in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[index] ^= 1;
            assert_eq!(decode_sums(&flipped, segment.header()), None, "{index}");
            assert_eq!(decode_sums(&bytes[..index], segment.header()), None, "{index}");
        }
    }

    async fn empty_repository() -> Repository {
        let info = serde_json::json!({
            "format": 1, "repository_id": "0123456789abcdef0123456789abcdef",
            "created_at": "2026-01-01T00:00:00Z", "recipients": [], "unencrypted": true,
        });
        let info = serde_json::from_value(info).unwrap();
        Repository::init(&Location::memory(), &StoreOptions::default(), info).await.unwrap()
    }

    #[test]
    fn unreadable_file_is_renamed_and_leaves_the_queue() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("1"), "the only changes").unwrap();
        std::fs::write(dir.path().join("2"), "the next ones").unwrap();
        let mut spool =
            SegmentSpool { dir: Some(dir.path().to_owned()), ..SegmentSpool::default() };
        spool.list_files().unwrap();

        let first = spool.files[0].clone();
        assert_eq!(spool.quarantine_file(&first, "unread"), dir.path().join(".unread-1"));
        let contents = std::fs::read(dir.path().join(".unread-1")).unwrap();
        assert_eq!(contents, b"the only changes");

        spool.list_files().unwrap();
        let names: Vec<_> = spool.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(names, ["2"]);
    }
}
