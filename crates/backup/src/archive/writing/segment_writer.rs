//! Writes changes as a short segment every few seconds, and merges the segments every few minutes.
//!
//! If another agent has already written the changes, its segments are compared with the records
//! from this agent's member. While the storage backend is unavailable, segments go to the spool.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::{Client, Status};
use etcdr_repository::{Error as RepositoryError, Repository, SealedSegment};
use etcdr_schemas::checksums::{ChecksumSecret, WrappedSecret};
use etcdr_schemas::stream::{
    AccountsState, Position, RowSum, STREAM_FORMAT, SegmentBody, SegmentHeader, SegmentKind,
    StreamHash, TimelineBeginning, TimelineId,
};
use etcdr_schemas::{Behavior, ClusterName, Revision, Sha256Digest};
use etcdr_setup::Error as SetupError;
use etcdr_setup::state::SeenChanges;
use etcdr_setup::trust::memory::Memory;
use serde_json::Map;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::archiver::{
    ArchiveProgress, ArchiveSession, Archiver, ResumePosition, UNKNOWN_SECRET, newest_timeline,
};
use super::attempts::StorageAttempts;
use super::changes::MvccRecordBuffer;
use super::housekeeping::Merge;
use super::leases::LeaseTracker;
use super::member_hashes::MemberHashChecker;
use super::merge_buffer::SegmentMergeBuffer;
use super::placement::{AppendDecision, Trail, decide_append, position_after};
use super::presence_check::{ArchivePresenceCheck, is_same_repository};
use super::segment_keys::{REPOSITORY_REOPEN_TIMEOUT, SegmentKeys};
use super::spool::{LaterChanges, SegmentSpool};
use super::standby::{PeerSegmentStatus, SegmentWriteSchedule, StandbyState};
use super::stored_end::{StoredEnd, read_headers_around};
use super::witness::SegmentCrossChecker;
use crate::Error;
use crate::archive::graph::timeline_records::{ResolvedTimelineRecord, is_corruption};
use crate::archive::reading::metadata::CompactionLog;
use crate::archive::reading::records::read_timeline_record;
use crate::save::policy::HashTiming;

/// The maximum size of the records in one segment. Without it, a backlog could exceed what readers
/// accept in one object.
const MAX_SEGMENT_RECORD_BYTES: usize = 64 << 20;
/// The maximum number of segments that one flush tries to write. Each conflict with another agent
/// uses one attempt.
const MAX_WRITE_ATTEMPTS: usize = 8;
/// A standby writes without delay once its records exceed `stream.memory` divided by this value.
const STANDBY_FLUSH_MEMORY_DIVISOR: u64 = 2;
/// The time for which a writer continues a timeline with plain checksums although it could encrypt
/// them. The other agents get their upgrade or their signing key meanwhile. Without either, they
/// would answer with yet another timeline.
const MAX_TIME_WITH_PLAIN_CHECKSUMS: TimeDelta = TimeDelta::hours(1);

/// Writes the changes of one watch. It outlives the watch until all of them are stored.
pub(super) struct ArchiveWriter {
    cluster: ClusterName,
    repository: Repository,
    keys: SegmentKeys,
    client: Client,
    member_status: Status,
    timeline: TimelineId,
    /// The base snapshot and predecessor from the timeline record, copied into each segment header.
    timeline_beginning: Option<TimelineBeginning>,
    /// The secret of the timeline's checksums, with the form in which this agent found it.
    secret: Option<(ChecksumSecret, WrappedSecret)>,
    opened_at: DateTime<Utc>,
    /// The records that have not been written yet.
    pending_records: MvccRecordBuffer,
    /// The time since which no agent has written any of the pending records.
    pending_since: Option<Instant>,
    /// The segments that have been written locally but not uploaded yet.
    spool: SegmentSpool,
    /// The records that have been written and await the next merge.
    merge_buffer: SegmentMergeBuffer,
    /// The queue of the task that cleans up after each merge.
    merges: mpsc::Sender<Merge>,
    standby: StandbyState,
    /// The header of a stored segment that is compared once all of its records have been received.
    header_to_compare: Option<SegmentHeader>,
    /// Whether this agent wrote the last segment. If not, other agents may have written more
    /// segments.
    wrote_last_segment: bool,
    /// Whether the watch has ended. If so, etcd may be gone, and the writer does not wait for other
    /// agents.
    is_draining: bool,
    /// The last revision that the cluster reported, and the time of that request.
    last_cluster_revision: Option<(Revision, DateTime<Utc>)>,
    presence_check: ArchivePresenceCheck,
    /// The position after the last record that was written to the repository or the spool.
    pub(super) written: Position,
    stored_end: StoredEnd,
    /// A revision at which the timeline has other records than this member. Nothing more may be
    /// added to the timeline.
    conflict: Option<Revision>,
    /// The last revision that is stored in the repository.
    durable_revision: Revision,
    /// The time up to which the repository is known to contain every change.
    complete_until: Option<DateTime<Utc>>,
    pub(super) leases: LeaseTracker,
    compactions: CompactionLog,
    /// The authentication state, if it differed from the last snapshot's at any time since the last
    /// merge.
    changed_auth_state: Option<AccountsState>,
    hash_checker: MemberHashChecker,
    cross_checker: SegmentCrossChecker,
    /// The last revision up to which segments from another member matched this member's records.
    peer_matched_until: Option<Revision>,
}

impl ArchiveWriter {
    pub(super) async fn new(
        archiver: &Archiver<'_>,
        session: ArchiveSession,
        position: ResumePosition,
        (witness, merges): (SegmentCrossChecker, mpsc::Sender<Merge>),
    ) -> Result<Self, Error> {
        let ArchiveSession { repository, client, member_status: status } = session;
        let ResumePosition {
            timeline,
            base_snapshot: base,
            start_after,
            newest_segment_header: mut newest_header,
            secret: wrapped_secret,
        } = position;
        let mut secret = None;
        if let Some(wrapped) = wrapped_secret {
            let found = repository.checksum_keys().find(&wrapped);
            let found = found.ok_or_else(|| Error::NoBase { why: UNKNOWN_SECRET.to_owned() })?;
            archiver.settings.remember_secret(&repository, found);
            secret = Some((found, wrapped));
        }
        if let Some(header) = &mut newest_header {
            repository.checksum_keys().unlock(header);
        }

        let cluster = archiver.settings.config.cluster.clone();
        let keys = SegmentKeys::load(archiver, &repository).await?;
        let resolved = read_timeline_record(&repository, &cluster, timeline).await?;
        let base_manifest = repository.manifest(&cluster, &base).await.ok();
        let last_full = base_manifest.and_then(|loaded| loaded.manifest.last_full());
        let hash_timing = HashTiming::from_last_full(last_full.as_ref(), (archiver.clock)());

        let started_by =
            resolved.as_ref().map(|resolved| (&resolved.record.by, resolved.record.begun_at));
        let written_by = newest_header.as_ref().map(|header| (&header.writer.agent, header.to));
        if let Some((agent, time)) = written_by.or(started_by)
            && agent != archiver.agent
            && ((archiver.clock)() - time)
                .abs()
                .to_std()
                .is_ok_and(|age| age < archiver.settings.config.agent.takeover.0)
        {
            (archiver.heard_other)();
        }

        Ok(Self {
            presence_check: ArchivePresenceCheck::new(cluster.clone(), timeline, base),
            cluster,
            repository,
            keys,
            client,
            member_status: status,
            timeline,
            timeline_beginning: resolved.map(|ResolvedTimelineRecord { record, .. }| {
                TimelineBeginning { base: record.base, after: record.after }
            }),
            secret,
            opened_at: (archiver.clock)(),
            pending_records: MvccRecordBuffer::default(),
            pending_since: None,
            spool: SegmentSpool::open(archiver.settings)?,
            merge_buffer: SegmentMergeBuffer::default(),
            merges,
            standby: StandbyState::new(start_after),
            header_to_compare: newest_header,
            wrote_last_segment: false,
            is_draining: false,
            last_cluster_revision: None,
            // A stored position is adopted only once its segment has matched the member's records.
            written: Position::anchored_at(start_after),
            stored_end: StoredEnd::new((archiver.clock)()),
            conflict: None,
            durable_revision: start_after,
            complete_until: None,
            leases: LeaseTracker::default(),
            compactions: CompactionLog::default(),
            changed_auth_state: None,
            hash_checker: MemberHashChecker::new(
                archiver.settings.config.stream.prove.0,
                hash_timing,
            ),
            cross_checker: witness,
            peer_matched_until: None,
        })
    }

    /// Queues records for writing, skipping revisions that are already written or are in the base
    /// snapshot.
    pub(super) fn queue_records(&mut self, mut rows: MvccRecordBuffer) {
        rows.take_until(self.written.revision);
        self.leases.queue_referenced_leases(&rows);
        self.pending_records.append(rows);
    }

    /// Records that the cluster was at revision `current` at the time `requested_at`.
    pub(super) const fn record_cluster_revision(
        &mut self,
        current: Revision,
        requested_at: DateTime<Utc>,
    ) {
        self.last_cluster_revision = Some((current, requested_at));
    }

    /// Returns the first and last revision of the records that exist only in memory.
    pub(super) fn unwritten_range(&self) -> Option<(Revision, Revision)> {
        self.pending_records.first_revision().zip(self.pending_records.last_revision())
    }

    /// Writes the pending records if it is this agent's turn, and reports the archive's progress.
    ///
    /// This method is cancel safe, because records stay in memory until they are stored.
    pub(super) async fn flush(&mut self, archiver: &Archiver<'_>) -> Result<(), Error> {
        self.refresh_compact_revision().await?;
        if let Some(opened) = self.keys.reload_if_due(archiver).await?
            && is_same_repository(&opened, &self.repository)
        {
            self.use_repository(opened);
        }

        let is_following = std::mem::take(&mut self.standby.is_following);
        if !self.spool.is_upload_paused() && (!is_following || self.presence_check.is_base_due()) {
            let is_writer = self.agents_ahead(archiver) == 0;
            let durable = self.durable_revision;
            let checked = self.presence_check.check(archiver, &self.repository, durable, is_writer);
            checked.await.inspect_err(|_| self.save_durable_revision(archiver))?;
            // A writer checks too, because an agent that rejoins the cluster can start a timeline.
            if self.standby.take_due_timeline_check(archiver.settings.config.stream.interval.0) {
                self.look_for_next_timeline().await?;
            }
        }

        // The agent that this one took over from may have restarted and started a new timeline.
        if self.wrote_last_segment && (archiver.rank)() > 0 && !self.spool.is_upload_paused() {
            self.confirm_timeline_is_newest().await?;
        }
        self.upload_spool(archiver).await?;
        self.leases.fetch_ttls(&self.client).await;

        self.write_pending(archiver).await?;
        self.standby.received_by_last_flush =
            self.pending_records.last_revision().unwrap_or(self.written.revision);
        if let Some((current, requested_at)) = self.last_cluster_revision
            && current <= self.durable_revision
            && self.presence_check.has_repository()
        {
            self.complete_until = Some(requested_at);
            self.spool.attempts = StorageAttempts::default();
        }
        self.merge_if_due(archiver).await?;
        self.report_progress(archiver);

        if self.pending_records.memory_bytes() as u64 > archiver.settings.config.stream.memory.0 {
            return Err(Error::NoBase {
                why: "uploads to the storage backend cannot keep up with the changes".to_owned(),
            });
        }
        self.end_timeline_with_plain_checksums(archiver)
    }

    /// Fails if it is time to replace a timeline whose checksums could be encrypted, but are not.
    fn end_timeline_with_plain_checksums(&self, archiver: &Archiver<'_>) -> Result<(), Error> {
        let could_encrypt = self.secret.is_none() && self.keys.key_for_checksums().is_some();
        let is_due = (archiver.clock)() - self.opened_at >= MAX_TIME_WITH_PLAIN_CHECKSUMS;
        if could_encrypt && is_due && self.wrote_last_segment && !self.skips_store() {
            let why = "the checksums of the timeline are not encrypted".to_owned();
            return Err(Error::NoBase { why });
        }
        Ok(())
    }

    /// Continues with a newly opened repository, whose signing key may not open the secret.
    fn use_repository(&mut self, repository: Repository) {
        if let Some((secret, _)) = self.secret {
            repository.checksum_keys().add(secret);
        }
        self.repository = repository;
    }

    /// Saves the last stored revision in the local state. Otherwise the local state would contain
    /// only the result of the last listing, and the loss of later changes would never be reported.
    fn save_durable_revision(&self, archiver: &Archiver<'_>) {
        let Some(beginning) = &self.timeline_beginning else { return };
        Memory::from_settings(archiver.settings).record_uploaded_changes(SeenChanges {
            repository_id: self.repository.id().to_owned(),
            cluster: self.cluster.clone(),
            timeline: self.timeline,
            base: beginning.base,
            last: self.durable_revision,
            at: (archiver.clock)(),
            accepted: false,
        });
    }

    /// Writes all records to the repository or the spool after the watch has ended. The records
    /// stay in memory if neither accepts them.
    ///
    /// # Errors
    /// Fails only if a retry cannot help.
    pub(super) async fn write_remaining_records(
        &mut self,
        archiver: &Archiver<'_>,
    ) -> Result<(), Error> {
        let is_retry = std::mem::replace(&mut self.is_draining, true);
        if self.unwritten_range().is_none() {
            return Ok(());
        }

        let skips_store = self.skips_store();
        if !is_retry {
            if !skips_store {
                self.presence_check.check_newest_object(&self.repository).await;
            }
            self.write_pending(archiver).await?;
        }
        if self.unwritten_range().is_some() && (skips_store || is_retry) {
            self.reopen_storage(archiver).await?;
            if let Err(error) = self.upload_spool(archiver).await {
                tracing::warn!(%error, "cannot upload spooled changes");
            }
            self.write_pending(archiver).await?;
        }
        self.report_progress(archiver);
        Ok(())
    }

    /// Opens the spool and the repository with the current configuration, which may have new
    /// credentials.
    async fn reopen_storage(&mut self, archiver: &Archiver<'_>) -> Result<(), Error> {
        self.note_uploads();
        if let Ok(spool) = SegmentSpool::open(archiver.settings) {
            self.spool = spool;
        }
        match timeout(REPOSITORY_REOPEN_TIMEOUT, archiver.settings.open()).await {
            Ok(Ok(opened)) if is_same_repository(&opened, &self.repository) => {
                if let Ok(key) = archiver.settings.signing_key() {
                    self.use_repository(opened.with_signer(key));
                }
                self.presence_check.mark_repository_available();
            }
            Ok(Ok(_)) => {
                return Err(Error::NoBase { why: "the repository was replaced".to_owned() });
            }
            Ok(Err(_)) | Err(_) => self.spool.pause_uploads(),
        }
        Ok(())
    }

    /// Returns the number of agents that take precedence over this one. The agent that wrote the
    /// last segment has rank 0 until another agent writes, because agents with a better rank may
    /// not exist.
    fn agents_ahead(&self, archiver: &Archiver<'_>) -> usize {
        if self.wrote_last_segment { 0 } else { (archiver.rank)() }
    }

    /// Fetches the cluster's compact revision, and notifies the hash checker if it has advanced.
    async fn refresh_compact_revision(&mut self) -> Result<(), Error> {
        let previous = self.compactions.latest_compact_revision();
        if self.compactions.refresh_from_etcd(&self.client).await? {
            let has_cache = Behavior::CachesCompactionHashes.is_in(&self.member_status.version);
            self.hash_checker.record_compaction(if has_cache { previous } else { None });
        }
        Ok(())
    }

    /// Reports the archive's progress to the caller, unless stored changes have been lost.
    fn report_progress(&self, archiver: &Archiver<'_>) {
        if self.presence_check.has_lost_changes() {
            return;
        }
        let last_received = self.pending_records.last_revision().unwrap_or(self.written.revision);
        let current = self
            .last_cluster_revision
            .map_or(last_received, |(current, _)| current.max(last_received));
        (archiver.hear)(ArchiveProgress {
            timeline: self.timeline,
            durable: self.durable_revision,
            behind: (current.0 - self.durable_revision.0).max(0),
            until: self.complete_until,
            writes: self.agents_ahead(archiver) == 0,
            compared: self.peer_matched_until.max(self.cross_checker.progress().matched_until),
            lacks_secret: false,
        });
    }

    /// Uploads spooled segments. The pending records help to compare them with the timeline.
    async fn upload_spool(&mut self, archiver: &Archiver<'_>) -> Result<(), Error> {
        if !self.presence_check.has_repository() || self.spool.is_upload_paused() {
            return Ok(());
        }

        let later = (!self.spool.is_empty() && !self.is_draining).then(|| LaterChanges {
            timeline: self.timeline,
            after: self.written.revision,
            sums: self.pending_records.revision_sums(),
        });
        let uploaded = self.spool.upload(&self.repository, later, (archiver.clock)()).await;
        self.note_uploads();
        uploaded
    }

    /// Takes over what the spool has found out about this writer's segments.
    fn note_uploads(&mut self) {
        let own = |(timeline, revision)| (timeline == self.timeline).then_some(revision);
        let stored = self.spool.last_stored.and_then(own);
        let conflict = self.spool.last_conflict.and_then(own);
        self.durable_revision = self.durable_revision.max(stored.unwrap_or_default());
        self.conflict = self.conflict.or(conflict);
    }

    /// Writes the records that no other agent has written, if they are due.
    async fn write_pending(&mut self, archiver: &Archiver<'_>) -> Result<(), Error> {
        let has_records = self.unwritten_range().is_some();
        self.stored_end.expire((archiver.clock)(), has_records, &archiver.settings.config.stream);
        self.note_uploads();

        for _ in 0..MAX_WRITE_ATTEMPTS {
            let at_end = self.read_end_if_unknown(archiver).await?;
            if let Some(first) = self.conflict {
                return Err(self.leave_timeline(archiver, first).await);
            }
            let peer_segments = match at_end {
                PeerSegmentStatus::Absent if !self.wrote_last_segment => {
                    match self.adopt_peer_segments(archiver).await {
                        Err(Error::Setup(SetupError::Repository(error)))
                            if self.is_draining && is_corruption(&error) =>
                        {
                            return self.write_pending_as_merged(archiver, error.into()).await;
                        }
                        peer_segments => peer_segments?,
                    }
                }
                at_end => at_end,
            };
            if self.unwritten_range().is_none() {
                break;
            }

            let interval = archiver.settings.config.stream.interval.0;
            let schedule = SegmentWriteSchedule {
                agents_ahead: self.agents_ahead(archiver),
                unwritten_for: self.pending_since.get_or_insert_with(Instant::now).elapsed(),
                is_urgent: self.is_urgent(archiver),
            };
            let mut is_due = schedule.is_due(peer_segments, interval);

            // A newer timeline may start after the records of an ended watch, so those still belong
            // to this one.
            let takes_over = is_due && !self.wrote_last_segment && !self.is_draining;
            if takes_over
                && matches!(peer_segments, PeerSegmentStatus::Absent)
                && !self.confirm_timeline_is_newest().await?
            {
                is_due = schedule.is_due(PeerSegmentStatus::Unknown, interval);
            }
            if !(is_due && self.write_live_segment(archiver).await?) {
                break;
            }
        }
        Ok(())
    }

    /// Reads the end of the timeline after a storage failure or a pause, and marks the records that
    /// other agents have stored meanwhile as written.
    async fn read_end_if_unknown(
        &mut self,
        archiver: &Archiver<'_>,
    ) -> Result<PeerSegmentStatus, Error> {
        let next = self.pending_records.first_revision();
        let is_joining = self.header_to_compare.as_ref().is_some_and(|it| Some(it.first) == next);
        if self.skips_store() || self.conflict.is_some() {
            self.stored_end.forget();
            return Ok(PeerSegmentStatus::Absent);
        }
        if self.stored_end.is_known() || is_joining {
            return Ok(PeerSegmentStatus::Absent);
        }

        // The first request shows quickly whether the storage backend responds.
        let Self { repository, cluster, timeline, .. } = &*self;
        let own = self.pending_trail();
        let stored =
            match self.attempts().request(0, repository.has_history(cluster, *timeline)).await? {
                Some(_) => {
                    self.attempts()
                        .step(0, read_headers_around(repository, cluster, *timeline, own.span()))
                        .await?
                }
                None => None,
            };
        let Some(stored) = stored else {
            self.spool.pause_uploads();
            return Ok(PeerSegmentStatus::Unknown);
        };

        let mut decision = decide_append(&own, &stored);
        if let AppendDecision::Adopt(position) = decision {
            self.wrote_last_segment = false;
            self.mark_written(archiver, position, None);
            decision = decide_append(&self.pending_trail(), &stored);
        }
        match decision {
            AppendDecision::Append => self.stored_end.confirm((archiver.clock)()),
            AppendDecision::Conflict { revision } => self.conflict = Some(revision),
            AppendDecision::Wait { stored_until } => {
                return self.wait_for_revision(archiver, stored_until).await;
            }
            AppendDecision::Adopt(_) => return Ok(PeerSegmentStatus::Ahead),
        }
        Ok(PeerSegmentStatus::Absent)
    }

    /// Handles a timeline that extends beyond the pending records, to revision `stored_until`.
    async fn wait_for_revision(
        &mut self,
        archiver: &Archiver<'_>,
        stored_until: Revision,
    ) -> Result<PeerSegmentStatus, Error> {
        if self.is_draining {
            self.mark_written(archiver, Position::anchored_at(stored_until), None);
            return Ok(PeerSegmentStatus::Ahead);
        }

        // This read is linearizable, and follows the one of the timeline.
        let current = self.client.current_revision().await?;
        if current < stored_until {
            self.conflict = Some(Revision(current.0.saturating_add(1)));
        }
        Ok(PeerSegmentStatus::Ahead)
    }

    pub(super) const fn attempts(&self) -> &StorageAttempts {
        &self.spool.attempts
    }

    fn pending_trail(&self) -> Trail {
        let mut trail = Trail::new(self.written);
        trail.extend(self.pending_records.revision_sums());
        trail
    }

    /// Returns `true` if new segments must go to the spool.
    fn skips_store(&self) -> bool {
        self.spool.should_bypass_store() || !self.presence_check.has_repository()
    }

    /// Passes the pending records through the spool, which keeps them out of the timeline, and
    /// returns the error that ends the watch.
    async fn leave_timeline(&mut self, archiver: &Archiver<'_>, first: Revision) -> Error {
        let store = async {
            while self.write_live_segment(archiver).await? {}
            self.spool.upload(&self.repository, None, (archiver.clock)()).await
        };
        if let Err(error) = Box::pin(store).await {
            tracing::warn!(%error, "cannot upload spooled changes");
        }
        self.spool.report_conflict(archiver);

        let member = self.member_status.member_id;
        let what = format!("another agent archived changes that member {member} does not have");
        Error::Parted { what, first }
    }

    /// Returns `true` if waiting for another agent could lose the pending records.
    fn is_urgent(&self, archiver: &Archiver<'_>) -> bool {
        let limit = archiver.settings.config.stream.memory.0 / STANDBY_FLUSH_MEMORY_DIVISOR;
        self.is_draining || self.pending_records.memory_bytes() as u64 > limit
    }

    /// Writes one live segment. Returns `false` if neither the repository nor the spool accepts it.
    async fn write_live_segment(&mut self, archiver: &Archiver<'_>) -> Result<bool, Error> {
        let Some(last) = self.pending_records.last_revision_within(MAX_SEGMENT_RECORD_BYTES) else {
            return Ok(false);
        };
        let hash = if self.is_draining {
            None
        } else {
            self.hash_checker.record_mismatch(self.cross_checker.progress().mismatch_until);
            self.hash_checker.compare_if_due(&self.client, archiver, last).await?
        };

        let until = self
            .last_cluster_revision
            .filter(|(current, _)| *current <= last)
            .map(|(_, time)| time);
        self.changed_auth_state = (archiver.accounts)().changed.or(self.changed_auth_state);
        let rows = self.pending_records.clone_until(last);
        let records = (self.written, rows);
        let segment =
            self.build_segment(archiver, SegmentKind::Live, records, until, hash.clone()).await?;

        let mut stored = None;
        if !self.skips_store() && self.stored_end.is_known() && self.conflict.is_none() {
            stored = self.attempts().write_segment(&self.repository, &segment).await?;
            if stored.is_none() {
                self.spool.pause_uploads();
            }
        }
        if stored.is_none() {
            self.stored_end.forget();
            if !self.spool.push(&segment, &self.pending_records.clone_until(last).revision_sums()) {
                // The records stay in memory, and the watch adds more until the memory limit is
                // reached.
                return Ok(false);
            }
        }

        self.wrote_last_segment = stored != Some(false);
        if self.wrote_last_segment {
            self.cross_checker.queue_segment(segment.header());
            self.mark_written(archiver, position_after(segment.header()), hash);
        }
        if stored == Some(true) {
            self.record_stored_segment(archiver, segment.header());
        }
        Ok(true)
    }

    /// Writes the pending records as a merged segment, because a corrupt object occupies the key of
    /// the live segment. Returns `corruption` if both keys are taken.
    async fn write_pending_as_merged(
        &mut self,
        archiver: &Archiver<'_>,
        corruption: Error,
    ) -> Result<(), Error> {
        if self.unwritten_range().is_none() {
            return Ok(());
        }
        let records = (self.written, self.pending_records.clone());
        let pack = self.build_segment(archiver, SegmentKind::Pack, records, None, None).await?;
        match self.attempts().write_segment(&self.repository, &pack).await? {
            Some(true) => self.mark_written(archiver, position_after(pack.header()), None),
            Some(false) => return Err(corruption),
            None => {}
        }
        Ok(())
    }

    fn record_stored_segment(&mut self, archiver: &Archiver<'_>, header: &SegmentHeader) {
        if !self.skips_store() {
            self.stored_end.confirm((archiver.clock)());
        }
        if header.kind == SegmentKind::Live {
            self.presence_check.record_newest_segment(header.first, self.keys.recipients.is_some());
            self.merge_buffer.record_short_segment(header.first, header.last);
        }
    }

    /// Marks the records up to the position `end` as written. This is the only place where records
    /// leave `pending_records`.
    fn mark_written(&mut self, archiver: &Archiver<'_>, end: Position, hash: Option<StreamHash>) {
        let rows = self.pending_records.take_until(end.revision);
        let start = std::mem::replace(&mut self.written, end);
        if self.spool.is_empty() {
            self.durable_revision = end.revision;
            self.spool.attempts = StorageAttempts::default();
        }
        self.pending_since = None;
        // Only one agent merges. If that agent fails, its successor starts merging with the first
        // segment that it writes itself.
        if self.agents_ahead(archiver) == 0 || !self.merge_buffer.is_empty() {
            self.merge_buffer.add(start, rows, hash);
        }
    }

    /// Compares the pending records with the segments that other agents have stored, and marks the
    /// matching records as written.
    ///
    /// # Errors
    /// Returns [`Error::Parted`] if the records differ.
    async fn adopt_peer_segments(
        &mut self,
        archiver: &Archiver<'_>,
    ) -> Result<PeerSegmentStatus, Error> {
        while let Some((first, last)) = self.unwritten_range() {
            let header = match self.header_to_compare.clone().filter(|header| header.first == first)
            {
                Some(header) => header,
                None if self.spool.is_upload_paused() => return Ok(PeerSegmentStatus::Unknown),
                None if self.standby.has_caught_up(first)
                    && self.agents_ahead(archiver) > 0
                    && !self.is_urgent(archiver) =>
                {
                    break;
                }
                None => match self.attempts().request(0, self.read_segment_header(first)).await? {
                    Some(Some(header)) => {
                        if header.writer.instance != archiver.instance {
                            (archiver.heard_other)();
                        }
                        self.standby.is_following = true;
                        header
                    }
                    Some(None) => break,
                    None => {
                        self.spool.pause_uploads();
                        self.stored_end.forget();
                        return Ok(PeerSegmentStatus::Unknown);
                    }
                },
            };

            if last < header.last {
                if self.is_draining {
                    self.mark_written(archiver, Position::anchored_at(header.last), None);
                }
                self.header_to_compare = Some(header);
                return Ok(PeerSegmentStatus::Ahead);
            }

            let unknown = || Error::NoBase { why: UNKNOWN_SECRET.to_owned() };
            let sum = header.plain_sum().ok_or_else(unknown)?;
            let start = header.plain_start().unwrap_or(self.written);
            if start.matches(&self.written) == Some(false)
                || self.pending_records.clone_until(header.last).checksum().await? != sum
            {
                let our_member = self.member_status.member_id;
                let their_member = header.writer.member;
                let what = format!(
                    "the changes on member {our_member} differ from those archived from member \
                     {their_member}"
                );
                return Err(Error::Parted { what, first });
            }

            if header.writer.member != self.member_status.member_id {
                self.peer_matched_until = Some(header.last);
            }
            // A standby always has newer records pending, so the other agent's header determines
            // the time up to which the archive is complete.
            self.complete_until = self.complete_until.max(header.until.or(Some(header.to)));
            self.written = start;
            self.mark_written(archiver, position_after(&header), header.plain_hash_kv());
            self.record_stored_segment(archiver, &header);
        }
        Ok(PeerSegmentStatus::Absent)
    }

    /// Reads the header of the live segment that starts at revision `first`, if there is one.
    async fn read_segment_header(
        &self,
        first: Revision,
    ) -> Result<Option<SegmentHeader>, RepositoryError> {
        let is_encrypted = self.keys.recipients.is_some();
        self.repository.live_segment_header(&self.cluster, self.timeline, first, is_encrypted).await
    }

    /// Like [`Self::confirm_timeline_is_newest`], but lists the timelines only if the one with the
    /// next number exists.
    async fn look_for_next_timeline(&self) -> Result<(), Error> {
        let next = TimelineId { number: self.timeline.number.saturating_add(1), ..self.timeline };
        let lookup = self.repository.has_history(&self.cluster, next);
        if self.attempts().request(0, lookup).await? == Some(true) {
            self.confirm_timeline_is_newest().await?;
        }
        Ok(())
    }

    /// Returns `true` if this timeline is still the newest, and `false` if the storage backend is
    /// unavailable.
    ///
    /// # Errors
    /// Returns [`Error::Replaced`] if a newer timeline exists, because all agents of a cluster must
    /// write the same timeline.
    async fn confirm_timeline_is_newest(&self) -> Result<bool, Error> {
        let Self { repository, cluster, timeline, .. } = self;
        let find_newest = async {
            let recorded = repository.recorded_timelines(cluster).await?;
            newest_timeline(repository, cluster, recorded, timeline.cluster_id).await
        };
        match self.attempts().request(0, Box::pin(find_newest)).await? {
            Some(Some(newest)) if newest > self.timeline => Err(Error::Replaced { newest }),
            newest => Ok(newest.is_some()),
        }
    }

    /// Merges the records written since the last merge into one segment if a merge is due.
    async fn merge_if_due(&mut self, archiver: &Archiver<'_>) -> Result<(), Error> {
        let config = &archiver.settings.config.stream;
        let is_due = self.merge_buffer.is_merge_due(config)
            && self.spool.is_empty()
            && self.stored_end.is_known()
            && self.presence_check.has_repository();
        if !(is_due && self.confirm_timeline_is_newest().await?) {
            // If the buffer fills up before the storage backend responds, the short segments stay
            // unmerged.
            self.merge_buffer.clear_if_full(config);
            return Ok(());
        }

        let Some(batch) = self.merge_buffer.take() else { return Ok(()) };
        let until = self.complete_until.filter(|_| self.durable_revision == batch.last_revision);
        let records = (batch.start, batch.records.clone());
        let segment =
            self.build_segment(archiver, SegmentKind::Pack, records, until, batch.hash_kv).await?;
        self.changed_auth_state = None;

        let failure = match self.attempts().write_segment(&self.repository, &segment).await {
            Ok(Some(true)) => None,
            Ok(Some(false)) => {
                if !self.is_stored_merge_own(&segment, batch.start, &batch.records).await {
                    return Ok(());
                }
                None
            }
            Ok(None) => Some("the storage backend is unavailable".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = failure {
            tracing::warn!(error, "cannot merge short segments; keeping them");
            return Ok(());
        }

        if self.agents_ahead(archiver) == 0 {
            let _ = self.merges.try_send(Merge {
                repository: self.repository.clone(),
                timeline: self.timeline,
                first: batch.first_revision,
                last: batch.last_revision,
                is_encrypted: self.keys.recipients.is_some(),
                short_segments: batch.short_segments,
            });
        }
        Ok(())
    }

    /// Returns `true` if the merged segment that another agent stored under the key of `own` has
    /// only records of this member. Otherwise, it must not replace the short segments.
    async fn is_stored_merge_own(
        &mut self,
        own: &SealedSegment,
        start: Position,
        records: &MvccRecordBuffer,
    ) -> bool {
        let read = self.attempts().request(0, self.repository.stored_segment_header(own)).await;
        let Ok(Some(stored)) = read else { return false };
        let mut trail = Trail::new(start);
        trail.extend(records.revision_sums());

        let decision = decide_append(&trail, &[stored]);
        if let AppendDecision::Conflict { revision } = decision {
            self.conflict = Some(revision);
        }
        matches!(decision, AppendDecision::Adopt(_))
    }
}

impl ArchiveWriter {
    /// Builds a short or merged segment from `rows`, which follow the position `start`, including
    /// its header and its lease and compaction metadata.
    async fn build_segment(
        &mut self,
        archiver: &Archiver<'_>,
        kind: SegmentKind,
        (start, rows): (Position, MvccRecordBuffer),
        until: Option<DateTime<Utc>>,
        hash_kv: Option<StreamHash>,
    ) -> Result<SealedSegment, Error> {
        let client = (!self.is_draining).then_some(&self.client);
        let mut metadata = self.leases.segment_metadata_lines(&rows, client).await;
        if let Some((first, last)) = rows.first_revision().zip(rows.last_revision()) {
            metadata.push_str(&self.compactions.metadata_lines(first, last));
        }

        let hash_kv = hash_kv.as_ref().and_then(StreamHash::to_stored);
        let mut header = SegmentHeader { kind, until, hash_kv, ..self.next_header(archiver) };
        header.set_start_position(start);
        let recipients = self.keys.recipients.clone();
        rows.into_segment(header, metadata, recipients, self.keys.signing_key.as_ref()).await
    }

    /// Returns the header of the next segment, without its position and its records.
    pub(super) fn next_header(&self, archiver: &Archiver<'_>) -> SegmentHeader {
        // An agent that has only the current signing key learns the secret from these headers.
        let wrap =
            |(secret, found)| self.keys.signing_key.as_ref().map_or(found, |key| key.wrap(&secret));
        SegmentHeader {
            format: STREAM_FORMAT,
            kind: SegmentKind::Live,
            cluster: self.cluster.clone(),
            timeline: self.timeline,
            repository_id: Some(self.repository.id().to_owned()),
            first: self.written.revision,
            last: self.written.revision,
            rows: 0,
            sum: RowSum::default().into(),
            from: DateTime::UNIX_EPOCH,
            to: DateTime::UNIX_EPOCH,
            until: None,
            late: false,
            writer: archiver.segment_writer_info(&self.member_status),
            body: SegmentBody {
                stored_size: 0,
                stored_sha256: Sha256Digest::of(b""),
                frames: 0,
                recipients: Vec::new(),
            },
            hash_kv: None,
            accounts: (archiver.accounts)().saved,
            changed_accounts: self.changed_auth_state,
            begun: self.timeline_beginning.clone(),
            secret: self.secret.map(wrap),
            known_secret: self.secret.map(|(secret, _)| secret),
            extra: Map::new(),
        }
    }
}
