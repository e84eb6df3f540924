//! Spools changes when an agent starts while the storage backend is unavailable.
//!
//! The agent continues the newest spooled segment, or else its checkpoint, once the member is
//! proved to have the same history.

use std::time::Duration;

use etcdr_node::{Client, Status};
use etcdr_repository::Repository;
use etcdr_schemas::stream::{Position, SegmentHeader, SegmentKind};
use etcdr_schemas::{Diagnose as _, Revision};
use etcdr_setup::{Error as SetupError, trust};
use tokio::time::{sleep, timeout};

use super::archiver::{Archiver, UNKNOWN_SECRET};
use super::attempts::is_storage_outage;
use super::changes::WatchReader;
use super::checkpoint::{Checkpoint, CheckpointMatch, CheckpointWriter};
use super::leases::LeaseTracker;
use super::placement::position_after;
use super::spool::{LaterChanges, SegmentSpool};
use crate::Error;
use crate::archive::reading::metadata::CompactionLog;
use crate::save::member_records::{MAX_CATCH_UP_REVISIONS, timeline_watch_gate};

/// The time after which a repository that has not opened yet counts as unavailable.
const FIRST_OPEN_TIMEOUT: Duration = Duration::from_secs(4);

/// A watch that continues the stored changes while the repository is unavailable.
pub(super) struct StorageOutageReader<'a> {
    /// Buffers the changes of the newest spooled segment, for a later comparison, and all changes
    /// after it.
    pub(super) reader: WatchReader<'a>,
    start: Continuation,
    checkpoint: CheckpointWriter,
    client: Client,
    member_status: Status,
    leases: LeaseTracker,
    compactions: CompactionLog,
}

/// The place at which the next segment is spooled.
struct Continuation {
    /// The header from which the next segment takes its timeline.
    header: SegmentHeader,
    position: Position,
    /// Whether the member is known to have the changes up to `position`. Until then, `header` is
    /// that of the newest spooled segment, which the member's records must match.
    is_proved: bool,
}

impl StorageOutageReader<'_> {
    /// Returns `true` if the member has the changes that the next segment follows.
    async fn matches_spool(&mut self) -> Result<bool, Error> {
        let Continuation { header, is_proved, .. } = &mut self.start;
        if !*is_proved {
            let member_rows = self.reader.records().clone_until(header.last);
            *is_proved = member_rows.last_revision() == Some(header.last)
                && Some(member_rows.checksum().await?) == header.plain_sum();
        }
        Ok(*is_proved)
    }

    /// Returns the changes that have been received after the spool, if they continue it.
    pub(super) async fn later_changes(&mut self) -> Result<Option<LaterChanges>, Error> {
        let timeline = self.start.header.timeline;
        let after = self.start.position.revision;
        let has_arrived = self.reader.revisions_behind(after) <= 0;
        if has_arrived && !self.matches_spool().await? {
            return Ok(None);
        }
        let sums = self.reader.records().clone_after(after).revision_sums();
        Ok(Some(LaterChanges { timeline, after, sums }))
    }
}

impl<'a> Archiver<'a> {
    /// Opens the repository, and spools changes for as long as that fails. The watch that continues
    /// the spool is left in `offline`.
    pub(super) async fn open_repository_or_spool(
        &self,
        member: (&Client, &Status),
        spool: &mut SegmentSpool,
        offline: &mut Option<StorageOutageReader<'a>>,
        on_failure: &(dyn Fn(&Error) + Sync),
    ) -> Result<Repository, Error> {
        let checkpoint = Checkpoint::read(self.settings);
        let mut refusal = None;
        if spool.is_empty() && checkpoint.is_some() {
            match timeout(FIRST_OPEN_TIMEOUT, self.open_repository(false)).await {
                Ok(Err(error)) if is_outage(&error) => refusal = Some(error),
                Ok(opened) => return opened,
                Err(_) => {}
            }
        }

        *offline = Box::pin(self.open_outage_reader(member, spool, checkpoint)).await?;
        let Some(reader) = offline else { return self.open_repository(!spool.is_empty()).await };
        refusal.inspect(on_failure);
        let repository = self.spool_until_repository_opens(reader, spool).await?;

        // The repository has better evidence than the checkpoint.
        offline.take_if(|_| spool.is_empty());
        Ok(repository)
    }

    /// Opens a watch that continues the spool, or else the checkpoint. Returns `None` if the member
    /// has another history, or cannot be compared.
    async fn open_outage_reader(
        &self,
        member: (&Client, &Status),
        spool: &SegmentSpool,
        mut checkpoint: Option<Checkpoint>,
    ) -> Result<Option<StorageOutageReader<'a>>, Error> {
        let (client, status) = member;
        let is_same_cluster =
            |header: &SegmentHeader| header.timeline.cluster_id == status.cluster_id;
        let keys = self.settings.checksum_keys();
        let mut spooled = spool.newest_segment_header().filter(is_same_cluster);
        let next_header = checkpoint.as_mut().map(|it| &mut it.next_header);
        for header in spooled.iter_mut().chain(next_header) {
            keys.unlock(header);
            if header.secret.is_some() && header.known_secret.is_none() {
                tracing::warn!(why = UNKNOWN_SECRET, "cannot spool changes");
                return Ok(None);
            }
        }

        let spool_end = spooled.as_ref().map(|header| (header.timeline, position_after(header)));
        let checkpoint = checkpoint
            .filter(|it| spool_end.is_none_or(|(timeline, _)| timeline == it.next_header.timeline));
        let verdict = match &checkpoint {
            Some(checkpoint) => checkpoint.compare(self, client).await?,
            None => CheckpointMatch::Unknown,
        };

        if let Some(header) = spooled.filter(|_| verdict != CheckpointMatch::Different) {
            let after = Revision(header.first.0 - 1);
            let start =
                Continuation { position: position_after(&header), header, is_proved: false };
            if let Some(reader) = self.watch_for_spool(member, after, start).await? {
                return Ok(Some(reader));
            }
        }

        let Some(Checkpoint { next_header: header, end, .. }) = checkpoint else { return Ok(None) };
        let is_last = spool.is_empty() || spool_end == Some((header.timeline, end));
        if verdict == CheckpointMatch::Same && is_last {
            let start = Continuation { header, position: end, is_proved: true };
            if let Some(reader) = self.watch_for_spool(member, end.revision, start).await? {
                return Ok(Some(reader));
            }
        }

        if spool.is_empty() {
            tracing::warn!(
                revision = end.revision.0,
                "cannot spool changes: etcd was restored, compacted or written to heavily since \
                 the last archived revision"
            );
            // Otherwise, each attempt to open the repository would read etcd's history again.
            Checkpoint::delete(self.settings);
        }
        Ok(None)
    }

    /// Opens a watch after revision `after`, unless that is too far behind or has been compacted.
    async fn watch_for_spool(
        &self,
        (client, status): (&Client, &Status),
        after: Revision,
        start: Continuation,
    ) -> Result<Option<StorageOutageReader<'a>>, Error> {
        let is_too_far_behind =
            client.current_revision().await?.0 - after.0 > MAX_CATCH_UP_REVISIONS;
        if is_too_far_behind
            || client.compact_revision(None).await?.is_some_and(|compacted| compacted > after)
        {
            return Ok(None);
        }

        let mut compactions = CompactionLog::default();
        compactions.refresh_from_etcd(client).await?;
        let reader = self.open_watch_after(&mut timeline_watch_gate(client), after).await?;
        let Some(mut reader) = reader else { return Ok(None) };
        let checkpoint =
            CheckpointWriter::open(self, client, &mut reader, start.position.revision).await;
        Ok(Some(StorageOutageReader {
            reader,
            start,
            checkpoint,
            client: client.clone(),
            member_status: status.clone(),
            leases: LeaseTracker::default(),
            compactions,
        }))
    }

    /// Opens the repository as soon as the storage backend responds, and spools changes until then.
    async fn spool_until_repository_opens(
        &self,
        offline: &mut StorageOutageReader<'a>,
        spool: &mut SegmentSpool,
    ) -> Result<Repository, Error> {
        let mut opening = std::pin::pin!(self.open_repository(true));
        loop {
            let open_or_timeout = async {
                tokio::select! {
                    opened = &mut opening => Some(opened),
                    () = sleep(self.settings.config.stream.interval.0) => None,
                }
            };
            if let Some(opened) = offline.reader.read_during(open_or_timeout).await? {
                return opened;
            }
            if let Err(error) = self.spool_new_changes(offline, spool).await {
                tracing::debug!(%error, "cannot spool changes; buffering them in memory");
            }
        }
    }

    /// Writes the changes received after the stored ones to the spool.
    pub(super) async fn spool_new_changes(
        &self,
        offline: &mut StorageOutageReader<'a>,
        spool: &mut SegmentSpool,
    ) -> Result<(), Error> {
        offline.compactions.refresh_from_etcd(&offline.client).await?;

        // On a mismatch, spool nothing. Once the storage backend responds, the mismatch is detected
        // again and a new timeline starts.
        if !offline.matches_spool().await? {
            return Ok(());
        }

        let rows = offline.reader.records().clone_after(offline.start.position.revision);
        let (Some(first), Some(last)) = (rows.first_revision(), rows.last_revision()) else {
            return Ok(());
        };

        let mut metadata =
            offline.leases.segment_metadata_lines(&rows, Some(&offline.client)).await;
        metadata.push_str(&offline.compactions.metadata_lines(first, last));
        let mut header = SegmentHeader {
            kind: SegmentKind::Live,
            until: None,
            writer: self.segment_writer_info(&offline.member_status),
            hash_kv: None,
            ..offline.start.header.clone()
        };
        header.set_start_position(offline.start.position);
        let sums = rows.revision_sums();

        let recipients = trust::known_recipients(self.settings)?;
        let key = self.settings.signing_key()?;
        let segment = rows.into_segment(header, metadata, recipients, key.as_ref()).await?;
        if spool.push(&segment, &sums) {
            offline.checkpoint.observe(offline.reader.records());
            offline.reader.discard_until(offline.start.position.revision);
            offline.start.position = position_after(segment.header());
            offline.checkpoint.save(offline.start.position, offline.start.header.clone());
        }
        Ok(())
    }

    /// Opens the repository, retrying until the storage backend responds.
    ///
    /// With `has_spooled_changes`, this also waits for a missing repository, which must have
    /// existed before and may be mounted again.
    pub(super) async fn open_repository(
        &self,
        has_spooled_changes: bool,
    ) -> Result<Repository, Error> {
        loop {
            match self.settings.open().await.map_err(Error::from) {
                Err(error) if !error.is_permanent() || has_spooled_changes && is_outage(&error) => {
                    tracing::debug!(%error, "cannot archive changes until the storage backend \
                        responds");
                    sleep(Duration::from_secs(1)).await;
                }
                opened => return Ok(opened?.with_signer(self.settings.signing_key()?)),
            }
        }
    }
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Setup(SetupError::Repository(error)) if is_storage_outage(error))
}
