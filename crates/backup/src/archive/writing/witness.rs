//! Compares archived changes with the changes on a second member, the witness (`stream.witness`).
//!
//! If agents run next to several members, the agents already compare their changes with each other.

use std::future::pending;
use std::time::Duration;

use etcdr_schemas::Revision;
use etcdr_schemas::stream::{RowSum, SegmentHeader};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::archiver::{ArchiveSession, Archiver, other_voting_members};
use crate::Error;
use crate::save::member_records::timeline_watch_gate;

/// The time for which one member serves as the witness before the next member takes over.
const MEMBER_ROTATION_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay after a witness fails to respond.
const CROSS_CHECK_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of segments queued for comparison. New segments are skipped while the queue
/// is full.
const MAX_QUEUED_SEGMENTS: usize = 64;

/// The revision range and checksum of a written segment.
#[derive(Debug, Clone, Copy)]
struct SegmentSummary {
    first_revision: Revision,
    last_revision: Revision,
    records_checksum: RowSum,
}

/// The results of comparing written segments with the witness.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CrossCheckProgress {
    /// The last revision of the newest segment whose records matched those of the witness.
    pub matched_until: Option<Revision>,
    /// The last revision of the newest segment whose records differed from those of the witness.
    pub mismatch_until: Option<Revision>,
}

/// The writer's handle for submitting segments to the comparison task and reading its results.
pub(super) struct SegmentCrossChecker {
    segments: mpsc::Sender<SegmentSummary>,
    progress: watch::Receiver<CrossCheckProgress>,
}

/// The comparison task's end of the channels of a [`SegmentCrossChecker`].
pub(super) struct CrossCheckQueue {
    segments: mpsc::Receiver<SegmentSummary>,
    progress: watch::Sender<CrossCheckProgress>,
}

impl SegmentCrossChecker {
    pub(super) fn new() -> (Self, CrossCheckQueue) {
        let (segments_tx, segments_rx) = mpsc::channel(MAX_QUEUED_SEGMENTS);
        let (progress_tx, progress_rx) = watch::channel(CrossCheckProgress::default());

        let witness = Self { segments: segments_tx, progress: progress_rx };
        (witness, CrossCheckQueue { segments: segments_rx, progress: progress_tx })
    }

    /// Queues a written segment for comparison, without waiting for the result.
    pub(super) fn queue_segment(&self, header: &SegmentHeader) {
        let Some(records_checksum) = header.plain_sum() else { return };
        let _ = self.segments.try_send(SegmentSummary {
            first_revision: header.first,
            last_revision: header.last,
            records_checksum,
        });
    }

    pub(super) fn progress(&self) -> CrossCheckProgress {
        *self.progress.borrow()
    }
}

impl Archiver<'_> {
    /// Compares written segments with the changes on the other members, using each member in turn.
    pub(super) async fn cross_check_segments(
        &self,
        session: &ArchiveSession,
        mut queue: CrossCheckQueue,
    ) -> ! {
        let mut turn = 0;
        loop {
            if let Err(error) = self.compare_with_member(session, turn, &mut queue).await {
                tracing::debug!(
                    %error,
                    "cannot compare changes with this member; trying the next one"
                );
                sleep(CROSS_CHECK_RETRY_DELAY).await;
            }
            turn += 1;
        }
    }

    /// Compares queued segments with the member selected by `turn`, for one rotation interval.
    async fn compare_with_member(
        &self,
        session: &ArchiveSession,
        turn: usize,
        queue: &mut CrossCheckQueue,
    ) -> Result<(), Error> {
        let Some(mut segment) = queue.segments.recv().await else { return pending().await };

        let mut members =
            other_voting_members(&session.client, session.member_status.member_id).await;
        let member_count = members.len().max(1);
        members.rotate_left(turn % member_count);
        let Some((client, status)) = self.connect_to_any(members).await? else {
            sleep(CROSS_CHECK_RETRY_DELAY).await;
            return Ok(());
        };

        let after = Revision(segment.first_revision.0 - 1);
        let past = self.open_watch_after(&mut timeline_watch_gate(&client), after).await?;
        let mut reader = match past {
            Some(reader) => reader,
            None => self.open_watch(&client).await?,
        };

        // Segments that start before the watch are not compared.
        while segment.first_revision <= reader.start_after {
            segment = match reader.read_during(queue.segments.recv()).await? {
                Some(segment) => segment,
                None => return pending().await,
            };
        }

        let started_at = Instant::now();
        while started_at.elapsed() < MEMBER_ROTATION_INTERVAL {
            let SegmentSummary { first_revision: first, last_revision: last, records_checksum } =
                segment;
            reader.read_until(last).await?;
            let mut witness_rows = reader.discard_until(last);
            witness_rows.take_until(Revision(first.0 - 1));
            let is_match = reader.read_during(witness_rows.checksum()).await?? == records_checksum;

            if !is_match {
                let one = session.member_status.member_id;
                let other = status.member_id;
                tracing::error!(
                    %one,
                    %other,
                    %first,
                    %last,
                    "two members report different changes for the same revisions"
                );
            }

            queue.progress.send_modify(|progress| {
                if is_match {
                    progress.matched_until = Some(last);
                } else {
                    progress.mismatch_until = Some(last);
                }
            });
            segment = match reader.read_during(queue.segments.recv()).await? {
                Some(segment) => segment,
                None => return pending().await,
            };
        }
        Ok(())
    }
}
