//! The archiver's main loop, which finds the end of the archive and watches the cluster from there.

use std::time::Duration;

use etcdr_node::Client;
use etcdr_repository::Repository;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::{MemberId, Revision};
use etcdr_setup::{Error as SetupError, OperationError as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::archiver::{ArchiveSession, Archiver, ResumePosition};
use super::attempts::is_storage_outage;
use super::backlog::Backlog;
use super::changes::{ChangeBatchStatus, WatchReader};
use super::checkpoint::CheckpointWriter;
use super::housekeeping::{Merge, merge_queue};
use super::offline_start::StorageOutageReader;
use super::segment_writer::ArchiveWriter;
use super::spool::SegmentSpool;
use super::timeline_join::JoinHistory;
use super::timeline_start::ActiveTimeline;
use super::witness::{CrossCheckQueue, SegmentCrossChecker};
use crate::Error;
use crate::archive::graph::timeline_records::is_corruption;

/// The maximum number of revisions that a running watch may fall behind. etcd's watches fall behind
/// above about 10,000 changes per second, and at this lag etcd delays writes by 0.2 s.
const MAX_WATCH_LAG_REVISIONS: i64 = 20_000;
/// The interval for fetching lease TTLs between writes, because the member may be gone by the time
/// the changes are written.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff after a failure.
const FAILURE_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(30) };
/// The backoff while no member responds. It is short so that archiving resumes as soon as a member
/// is back.
const MEMBER_DOWN_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(3) };
/// The number of failures that a standby does not report while it waits for another agent to start
/// the timeline.
const MAX_UNREPORTED_FAILURES: u32 = 4;
/// The timeout for receiving the changes up to the cluster's current revision.
const WATCH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for reading the remaining changes when the archiver is stopped.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for reading responses that had already arrived when the watch was abandoned.
const BUFFERED_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout for fetching the last TTLs from a member that may be gone.
const FINAL_TTL_FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of attempts to create a writer before the watch is abandoned.
const MAX_WRITER_OPEN_ATTEMPTS: u32 = 5;
/// The pause while another agent may start the timeline, and between attempts to store a backlog.
const ARCHIVE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The member, if any, whose data differs from the majority's and that must not be watched again.
#[derive(Default)]
struct OutvotedMember {
    member: Option<MemberId>,
    /// The revision of the mismatch, kept until a new timeline has started on another member.
    mismatch: Option<Revision>,
}

/// A signal that becomes `true` when the archiver must stop.
type StopSignal = watch::Receiver<bool>;
/// The callback for a failure after which the archiver tries again.
type OnFailure<'a> = &'a (dyn Fn(&Error) + Sync);

/// Waits until a stop is requested.
async fn wait_for_stop(stop: &mut StopSignal) {
    // A dropped sender also counts as a stop request.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Sleeps for `duration`, or until a stop is requested.
async fn sleep_unless_stopped(duration: Duration, stop: &mut StopSignal) {
    let _ = timeout(duration, wait_for_stop(stop)).await;
}

/// Returns the new number of consecutive failures and the pause, after an attempt that ran for
/// `duration` has failed.
fn plan_retry(error: &Error, failures: u32, duration: Duration) -> (u32, Duration) {
    // Agents may start before `etcdr init`, and must not be backing off when it has run.
    if error.is_missing() {
        return (0, ARCHIVE_RETRY_INTERVAL);
    }

    let failures = if duration > FAILURE_BACKOFF.most { 1 } else { failures + 1 };
    let backoff = if matches!(error, Error::Setup(SetupError::Node(_))) {
        MEMBER_DOWN_BACKOFF
    } else {
        FAILURE_BACKOFF
    };
    (failures, backoff.pause(failures, u32::MAX))
}

impl<'a> Archiver<'a> {
    /// Archives changes until `stop` becomes `true`, and then writes the remaining changes. After a
    /// failure, calls `on_failure` and resumes where the archive ends.
    pub async fn run_until_stopped(
        &'a self,
        stop: StopSignal,
        on_failure: &(dyn Fn(&Error) + Sync),
    ) {
        self.resume(&mut Backlog::default(), stop, on_failure).await;
    }

    /// Like [`Archiver::run_until_stopped`], for a caller that restarts archiving with a new
    /// configuration.
    ///
    /// Changes that cannot be stored before this method returns are left in `backlog`, and the next
    /// call stores them first. Always end the call through `stop`, because dropping the future
    /// discards changes.
    pub async fn resume(
        &'a self,
        backlog: &mut Backlog,
        mut stop: StopSignal,
        on_failure: &(dyn Fn(&Error) + Sync),
    ) {
        self.store_backlog(backlog, &mut stop).await;

        let mut failures = 0;
        let mut outvoted = OutvotedMember::default();
        let mut joins = JoinHistory::default();
        while !*stop.borrow() && stop.has_changed().is_ok() {
            let started_at = Instant::now();
            let archive =
                self.archive_timelines(backlog, &mut stop, &mut outvoted, &mut joins, on_failure);
            let Err(error) = archive.await else {
                sleep_unless_stopped(ARCHIVE_RETRY_INTERVAL, &mut stop).await;
                continue;
            };

            // The preceding agent normally starts the shared timeline, but it may be down.
            if matches!(error, Error::NoBase { .. })
                && (self.rank)() > 0
                && failures < MAX_UNREPORTED_FAILURES
            {
                tracing::debug!(%error, "waiting for another agent to start the timeline");
            } else {
                on_failure(&error);
            }

            let pause;
            (failures, pause) = plan_retry(&error, failures, started_at.elapsed());
            sleep_unless_stopped(pause, &mut stop).await;
        }
    }

    /// Joins or starts a timeline and archives changes, starting a new timeline whenever the
    /// current one cannot continue. Returns `Ok` if the archiver is stopped or another agent must
    /// start the timeline.
    async fn archive_timelines(
        &'a self,
        backlog: &mut Backlog,
        stop: &mut StopSignal,
        outvoted: &mut OutvotedMember,
        joins: &mut JoinHistory,
        on_failure: OnFailure<'_>,
    ) -> Result<(), Error> {
        let mut offline = None;
        let started = tokio::select! {
            started = self.open_timeline(outvoted, &mut offline, joins, on_failure) => started,
            () = wait_for_stop(stop) => Ok(None),
        };
        self.spool_offline_changes(&mut offline).await;
        let Some((mut session, mut timeline)) = started? else { return Ok(()) };

        loop {
            outvoted.mismatch = None;
            let ended = Some(timeline.position.timeline);
            joins.record_joined(timeline.position.timeline);
            let Err(error) =
                self.archive_watched_changes(&session, timeline, backlog, stop, on_failure).await
            else {
                return Ok(());
            };

            match error {
                Error::NoBase { .. } | Error::Parted { .. } => {}
                Error::Outvoted { member, revision } => {
                    *outvoted = OutvotedMember { member: Some(member), mismatch: Some(revision) };
                }
                _ => return Err(error),
            }

            let start_next = async {
                if outvoted.mismatch.is_some() {
                    (session.client, session.member_status) =
                        self.connect_to_member(outvoted.member).await?;
                }
                // The repository may have been initialized again.
                session.repository = self.open_repository(false).await?;
                self.upload_spool_before_base(&session, on_failure).await?;
                self.start_timeline(&session, ended, &error).await
            };
            let next = tokio::select! {
                biased;
                () = wait_for_stop(stop) => None,
                next = start_next => next?,
            };
            let Some(next) = next else { return Ok(()) };
            timeline = next;
        }
    }

    /// Connects to a member and the repository, uploads the spool, and joins or starts a timeline.
    /// Returns `None` if another agent must start the timeline.
    ///
    /// While the storage backend is unavailable, a watch reads the changes that follow the stored
    /// ones. That watch is left in `offline` unless the timeline takes it over.
    async fn open_timeline(
        &'a self,
        outvoted: &OutvotedMember,
        offline: &mut Option<StorageOutageReader<'a>>,
        joins: &mut JoinHistory,
        on_failure: OnFailure<'_>,
    ) -> Result<Option<(ArchiveSession, ActiveTimeline<'a>)>, Error> {
        let mut spool = SegmentSpool::open(self.settings)?;
        let (client, status) = match self.connect_to_member(outvoted.member).await {
            Err(error) => {
                self.upload_spool_without_member(&mut spool).await;
                return Err(error);
            }
            connected => connected?,
        };

        let open =
            self.open_repository_or_spool((&client, &status), &mut spool, offline, on_failure);
        let repository = Box::pin(open).await?;

        let upload_failure =
            self.upload_whole_spool(&repository, &mut spool, offline, on_failure).await?;

        let session = ArchiveSession { repository, client, member_status: status };
        let newest = session.newest_timeline(&self.settings.config.cluster).await?;
        let reason = match (outvoted.member.zip(outvoted.mismatch), upload_failure) {
            (Some((member, revision)), _) => {
                *offline = None;
                Error::Outvoted { member, revision }
            }
            (None, Some(why)) => Error::NoBase { why },
            (None, None) => {
                match self.resume_newest_timeline(&session, newest, offline, joins).await {
                    Ok(timeline) => return Ok(Some((session, timeline))),
                    Err(error) => self.new_timeline_reason(&session, error).await?,
                }
            }
        };
        self.spool_offline_changes(offline).await;
        self.upload_spool_before_base(&session, on_failure).await?;
        let timeline = self.start_timeline(&session, newest, &reason).await?;
        Ok(timeline.map(|timeline| (session, timeline)))
    }

    /// Uploads the spool before a new timeline starts, because its base snapshot is compared with a
    /// fork only as far as the fork is stored by then.
    async fn upload_spool_before_base(
        &self,
        session: &ArchiveSession,
        on_failure: OnFailure<'_>,
    ) -> Result<(), Error> {
        let mut spool = SegmentSpool::open(self.settings)?;
        let mut offline = None;
        let upload =
            self.upload_whole_spool(&session.repository, &mut spool, &mut offline, on_failure);
        Box::pin(upload).await.map(drop)
    }

    /// Uploads the spool until it is empty, while `offline` reads the changes that follow it.
    /// Returns the reason why the timeline has a gap, if a file could not be added to it.
    async fn upload_whole_spool(
        &self,
        repository: &Repository,
        spool: &mut SegmentSpool,
        offline: &mut Option<StorageOutageReader<'a>>,
        on_failure: OnFailure<'_>,
    ) -> Result<Option<String>, Error> {
        let mut failure = None;
        while !spool.is_empty() {
            let later = match offline {
                Some(offline) => offline.later_changes().await?,
                None => None,
            };
            let upload = async {
                let result = spool.upload(repository, later, (self.clock)()).await;
                spool.attempts.take_lasting_failure().inspect(on_failure);
                if !spool.is_empty() {
                    sleep(FAILURE_BACKOFF.first).await;
                }
                result
            };
            let result = match offline {
                Some(offline) => offline.reader.read_during(upload).await?,
                None => upload.await,
            };
            match result {
                Err(Error::NoBase { why }) => failure = Some(why),
                result => drop(result?),
            }
        }
        spool.report_conflict(self);
        Ok(failure)
    }

    /// Converts an error from joining a timeline into the reason for starting a new one. Returns
    /// the error if a new timeline would not resolve it.
    async fn new_timeline_reason(
        &self,
        session: &ArchiveSession,
        error: Error,
    ) -> Result<Error, Error> {
        match error {
            Error::NoBase { .. } | Error::Parted { .. } => Ok(error),
            Error::Setup(SetupError::Repository(error)) if is_corruption(&error) => {
                let why = format!("the change archive is corrupt ({error})");
                if self.has_many_recent_timelines(session).await? {
                    let why = format!(
                        "{why}; if signatures are missing, set `signing_key` on every agent"
                    );
                    return Err(Error::NoBase { why });
                }
                Ok(Error::NoBase { why })
            }
            error => Err(error),
        }
    }

    /// Spools the changes that were read while the storage backend was unavailable, and ends that
    /// watch.
    async fn spool_offline_changes(&self, offline: &mut Option<StorageOutageReader<'a>>) {
        let Some(reader) = offline else { return };
        let spool_changes =
            async { self.spool_new_changes(reader, &mut SegmentSpool::open(self.settings)?).await };
        if let Err(error) = spool_changes.await {
            tracing::error!(%error, "cannot spool changes that were read from etcd");
        }
        *offline = None;
    }

    /// Uploads the spool while no member responds, because the spool may be the only remaining copy
    /// of its changes.
    async fn upload_spool_without_member(&self, spool: &mut SegmentSpool) {
        if spool.is_empty() {
            return;
        }

        let upload = async {
            let repository = self.settings.open().await?.with_signer(self.settings.signing_key()?);
            spool.upload(&repository, None, (self.clock)()).await
        };
        if let Err(error) = upload.await {
            tracing::warn!(%error, "cannot upload spooled changes yet");
        }
        spool.report_conflict(self);
    }

    /// Archives the changes of one watch. However the watch ends, its changes are stored before
    /// this returns, or left in `backlog` if the archiver is stopped.
    async fn archive_watched_changes(
        &'a self,
        session: &ArchiveSession,
        timeline: ActiveTimeline<'_>,
        backlog: &mut Backlog,
        stop: &mut StopSignal,
        on_failure: OnFailure<'_>,
    ) -> Result<(), Error> {
        let ActiveTimeline { position, mut reader } = timeline;
        let newest_header = position.newest_segment_header.as_ref();
        let joins_at = newest_header.map_or(position.start_after, |header| header.last);
        let (merge_sender, merges) = merge_queue();
        let open = self.open_writer(session, position, merge_sender, stop);
        let (mut writer, witness_queue) = reader.read_during_deferring_error(open).await?;
        let mut checkpoint =
            CheckpointWriter::open(self, &session.client, &mut reader, joins_at).await;

        let has_witness = self.settings.config.stream.witness;
        let flush = self.flush_periodically(
            &session.client,
            &mut reader,
            &mut writer,
            &mut checkpoint,
            on_failure,
        );
        let result = tokio::select! {
            Err(error) = flush => Err(error),
            () = wait_for_stop(stop) => Ok(()),
            never = self.cross_check_segments(session, witness_queue), if has_witness => {
                never
            }
            never = Box::pin(self.clean_up_after_merges(merges)) => never,
        };

        // Failures no longer matter: the records that were read are stored either way.
        if result.is_ok() {
            let _ = timeout(
                FINAL_READ_TIMEOUT,
                self.catch_up_with_cluster(
                    &session.client,
                    &mut reader,
                    &mut writer,
                    &mut checkpoint,
                ),
            )
            .await;
        }
        let _ = reader.read_during(sleep(BUFFERED_READ_TIMEOUT)).await;
        checkpoint.observe(reader.records());
        writer.queue_records(reader.take_records());
        drop(reader);
        let _ = timeout(FINAL_TTL_FETCH_TIMEOUT, writer.leases.fetch_ttls(&session.client)).await;

        backlog.take_unwritten_changes(self, (writer, checkpoint), result.as_ref().err());
        self.store_backlog(backlog, stop).await;
        result
    }

    /// Creates the writer. Retries while the storage backend is unavailable, because the watch is
    /// already open.
    async fn open_writer(
        &self,
        session: &ArchiveSession,
        position: ResumePosition,
        merges: mpsc::Sender<Merge>,
        stop: &mut StopSignal,
    ) -> Result<(ArchiveWriter, CrossCheckQueue), Error> {
        let mut attempts = 0;
        loop {
            let (witness, witness_queue) = SegmentCrossChecker::new();
            attempts += 1;
            let queues = (witness, merges.clone());
            match ArchiveWriter::new(self, session.clone(), position.clone(), queues).await {
                Err(Error::Setup(SetupError::Repository(error)))
                    if is_storage_outage(&error)
                        && attempts < MAX_WRITER_OPEN_ATTEMPTS
                        && !*stop.borrow() =>
                {
                    sleep_unless_stopped(ARCHIVE_RETRY_INTERVAL, stop).await;
                }
                writer => return Ok((writer?, witness_queue)),
            }
        }
    }

    /// Stores the backlog, and retries until the archiver is stopped.
    async fn store_backlog(&self, backlog: &mut Backlog, stop: &mut StopSignal) {
        if backlog.try_store_changes(self).await {
            return;
        }
        tracing::warn!("the storage backend is unavailable; buffering changes in memory");
        while !*stop.borrow() && stop.has_changed().is_ok() {
            sleep_unless_stopped(ARCHIVE_RETRY_INTERVAL, stop).await;
            if backlog.try_store_changes(self).await {
                return;
            }
        }
    }

    /// Flushes the received changes at every `stream.interval` until an error occurs. The watch is
    /// also read during each flush.
    async fn flush_periodically(
        &self,
        client: &Client,
        reader: &mut WatchReader<'_>,
        writer: &mut ArchiveWriter,
        checkpoint: &mut CheckpointWriter,
        on_failure: OnFailure<'_>,
    ) -> Result<!, Error> {
        let mut flush_interval = tokio::time::interval(self.settings.config.stream.interval.0);
        loop {
            checkpoint.save(writer.written, writer.next_header(self));
            let timer = async {
                tokio::select! {
                    _ = flush_interval.tick() => ChangeBatchStatus::ReadyToWrite,
                    () = sleep(LEASE_POLL_INTERVAL) => ChangeBatchStatus::Collecting,
                }
            };
            if reader.read_batch(timer).await? == ChangeBatchStatus::Collecting {
                writer.leases.queue_referenced_leases(reader.records());
                reader.read_during(writer.leases.fetch_ttls(client)).await?;
                continue;
            }

            let current = self.catch_up_with_cluster(client, reader, writer, checkpoint).await?;
            reader.read_during(writer.flush(self)).await??;
            writer.attempts().take_lasting_failure().inspect(on_failure);
            let behind = reader.revisions_behind(current);
            if behind > MAX_WATCH_LAG_REVISIONS {
                let why = format!("the watch on etcd has fallen {behind} revisions behind");
                return Err(Error::NoBase { why });
            }
        }
    }

    /// Passes all changes up to the cluster's current revision to the writer, and returns that
    /// revision.
    ///
    /// Without this step, a busy cluster would almost always be one change ahead, and there would
    /// be no time up to which the archive is known to be complete.
    async fn catch_up_with_cluster(
        &self,
        client: &Client,
        reader: &mut WatchReader<'_>,
        writer: &mut ArchiveWriter,
        checkpoint: &mut CheckpointWriter,
    ) -> Result<Revision, Error> {
        let requested_at = (self.clock)();
        let current = reader.read_during(client.current_revision()).await??;
        // Changes that do not arrive in time remain in etcd for the next interval or run.
        if let Ok(result) = timeout(WATCH_CATCH_UP_TIMEOUT, reader.read_until(current)).await {
            result?;
            reader.record_caught_up(requested_at);
        }

        checkpoint.observe(reader.records());
        writer.queue_records(reader.take_records());
        writer.record_cluster_revision(current, requested_at);
        Ok(current)
    }
}

#[cfg(test)]
mod tests {
    use etcdr_setup::settings::Settings;

    use super::*;

    #[tokio::test]
    async fn retries_back_off_unless_the_repository_is_not_initialized() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::default();
        settings.config.repository.url = format!("file://{}", dir.path().display());
        let missing = settings.open().await.unwrap_err().into();

        assert_eq!(plan_retry(&missing, 5, Duration::ZERO), (0, Duration::from_secs(2)));
        let (failures, pause) =
            plan_retry(&Error::Setup(SetupError::NoResponse), 5, Duration::ZERO);
        assert!(failures == 6 && pause > Duration::from_secs(15), "{pause:?}");
        assert_eq!(
            plan_retry(&Error::Setup(SetupError::NoResponse), 5, Duration::from_secs(3600)).0,
            1
        );
    }
}
