//! Continues the spool when an agent starts while the storage backend is unavailable.
//!
//! New changes are appended to the spooled ones until the backend responds, so that another restart
//! loses none of them.

use std::time::Duration;

use etcdr_node::{Client, Status};
use etcdr_repository::Repository;
use etcdr_schemas::stream::{SegmentHead, SegmentKind};
use etcdr_schemas::{Diagnose as _, Revision};
use tokio::time::sleep;

use super::archiver::Archiver;
use super::attempts::is_storage_outage;
use super::changes::WatchReader;
use super::leases::LeaseTracker;
use super::placement::position_after;
use super::spool::{LaterChanges, SegmentSpool};
use crate::Error;
use crate::archive::reading::metadata::CompactionLog;
use crate::backup::member_records::{MAX_CATCH_UP_REVISIONS, timeline_watch_gate};
use crate::setup::trust;

/// A watch that starts at the newest spooled segment, used while the repository is unavailable.
pub(super) struct StorageOutageReader<'a> {
    /// Buffers the changes of the newest spooled segment, for a later comparison, and all changes
    /// after it.
    pub(super) reader: WatchReader<'a>,
    newest_spooled_header: SegmentHead,
    /// Whether the member's changes are known to match the newest spooled segment. The cluster ID
    /// is not sufficient, because a restored cluster can have the same ID.
    member_matches_spool: bool,
    client: Client,
    member_status: Status,
    leases: LeaseTracker,
    compactions: CompactionLog,
}

impl StorageOutageReader<'_> {
    /// Returns `true` if the member has the records of the newest spooled segment.
    async fn matches_spool(&mut self) -> Result<bool, Error> {
        if !self.member_matches_spool {
            let newest_head = &self.newest_spooled_header;
            let member_rows = self.reader.records().clone_until(newest_head.last);
            self.member_matches_spool = member_rows.last_revision() == Some(newest_head.last)
                && member_rows.checksum().await? == newest_head.sum;
        }
        Ok(self.member_matches_spool)
    }

    /// Returns the changes that have been received after the spool, if they continue it.
    pub(super) async fn later_changes(&mut self) -> Result<Option<LaterChanges>, Error> {
        let SegmentHead { history, last: after, .. } = self.newest_spooled_header;
        let has_arrived = self.reader.revisions_behind(after) <= 0;
        if has_arrived && !self.matches_spool().await? {
            return Ok(None);
        }
        let sums = self.reader.records().clone_after(after).revision_sums();
        Ok(Some(LaterChanges { history, after, sums }))
    }
}

impl<'a> Archiver<'a> {
    /// Opens a watch at the start of the newest spooled segment. Returns `None` if that segment is
    /// absent, belongs to another cluster, is too far behind or has been compacted in etcd.
    pub(super) async fn open_watch_from_spool(
        &self,
        client: &Client,
        status: &Status,
        spool: &SegmentSpool,
    ) -> Result<Option<StorageOutageReader<'a>>, Error> {
        let is_same_cluster = |head: &SegmentHead| head.history.cluster_id == status.cluster_id;
        let Some(newest_head) = spool.newest_segment_header().filter(is_same_cluster) else {
            return Ok(None);
        };

        let after = Revision(newest_head.first.0 - 1);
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
        Ok(reader.map(|reader| StorageOutageReader {
            reader,
            newest_spooled_header: newest_head,
            member_matches_spool: false,
            client: client.clone(),
            member_status: status.clone(),
            leases: LeaseTracker::default(),
            compactions,
        }))
    }

    /// Opens the repository as soon as the storage backend responds, and spools changes until then.
    pub(super) async fn spool_until_repository_opens(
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

    /// Writes the changes received after the newest spooled segment to the spool.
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

        let rows = offline.reader.records().clone_after(offline.newest_spooled_header.last);
        let (Some(first), Some(last)) = (rows.first_revision(), rows.last_revision()) else {
            return Ok(());
        };

        let mut metadata =
            offline.leases.segment_metadata_lines(&rows, Some(&offline.client)).await;
        metadata.push_str(&offline.compactions.metadata_lines(first, last));
        let mut head = SegmentHead {
            kind: SegmentKind::Live,
            until: None,
            writer: self.segment_writer_info(&offline.member_status),
            hash_kv: None,
            ..offline.newest_spooled_header.clone()
        };
        head.set_start_position(position_after(&offline.newest_spooled_header));
        let sums = rows.revision_sums();

        let recipients = trust::known_recipients(self.settings)?;
        let key = self.settings.signing_key()?;
        let segment = rows.into_segment(head, metadata, recipients, key.as_ref()).await?;
        if spool.push(&segment, &sums) {
            offline.reader.discard_until(offline.newest_spooled_header.last);
            offline.newest_spooled_header = segment.head().clone();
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
        let is_outage = |error: &Error| match error {
            Error::Repository(error) => is_storage_outage(error),
            _ => false,
        };

        loop {
            match self.settings.open().await {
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
