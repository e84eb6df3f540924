//! Lets an agent that cannot compare its member with a timeline wait for another agent's segment.
//!
//! The agent watches from its member's current revision. A segment that starts after that can be
//! compared with what the watch has received, so waiting needs no hash and no past revision.

use std::time::Duration;

use etcdr_schemas::Revision;
use tokio::time::{Instant, sleep};

use super::archiver::{ArchiveProgress, ArchiveSession, Archiver, ResumePosition};
use super::timeline_join::current_revision_from;
use super::timeline_start::ActiveTimeline;
use crate::Error;
use crate::save::member_records::read_last_segments;

/// The number of intervals in which the other agent must store a revision. The last of three agents
/// waits as long before it takes over.
const MAX_UNSTORED_INTERVALS: u32 = 4;

/// Tracks whether the other agent keeps up with this agent's member.
#[derive(Debug, Default)]
struct OldestUnstored(Option<(Revision, Instant)>);

impl OldestUnstored {
    /// Returns the time for which the timeline has lacked a revision that the member had.
    fn observe(&mut self, stored: Revision, current: Revision, now: Instant) -> Duration {
        let unstored = self.0.filter(|(revision, _)| *revision > stored);
        self.0 = unstored.or((current > stored).then_some((current, now)));
        self.0.map_or(Duration::ZERO, |(_, since)| now - since)
    }
}

impl<'a> Archiver<'a> {
    /// Waits for a segment that can be compared with the member. Returns `None` if the other agent
    /// does not keep up, and waits for as long as the cluster has no changes to archive.
    pub(super) async fn wait_for_comparable_segment(
        &self,
        ArchiveSession { repository, client, .. }: &ArchiveSession,
        mut position: ResumePosition,
    ) -> Result<Option<ActiveTimeline<'a>>, Error> {
        let config = &self.settings.config;
        let interval = config.stream.interval.0;
        let max_wait = interval.saturating_mul(MAX_UNSTORED_INTERVALS).min(config.agent.takeover.0);
        let timeline = position.timeline;
        let mut reader = self.open_watch(client).await?;
        let mut unstored = OldestUnstored::default();

        loop {
            let header = position.newest_segment_header.as_ref();
            let stored = header.map_or(position.start_after, |header| header.last);
            let requested_at = (self.clock)();
            let read = reader.read_during_deferring_error(current_revision_from(client, stored));
            let current = read.await?;
            // A compaction can overtake a new watch. That shows nothing about the timeline.
            if reader.has_failed() {
                reader = self.open_watch(client).await?;
            }
            let is_watched = header.is_some() && position.start_after >= reader.start_after;
            let lacks_secret = !position.is_decryptable(repository);
            if is_watched && !lacks_secret {
                return Ok(Some(ActiveTimeline { position, reader }));
            }
            if unstored.observe(stored, current, Instant::now()) >= max_wait {
                return Ok(None);
            }
            (self.hear)(ArchiveProgress {
                timeline,
                durable: stored,
                behind: current.0.saturating_sub(stored.0),
                until: (current == stored)
                    .then_some(requested_at)
                    .or(header.and_then(|it| it.until)),
                writes: false,
                compared: None,
                lacks_secret,
            });

            reader.read_during_deferring_error(sleep(interval.min(max_wait))).await;
            if current > stored {
                let read = read_last_segments(repository, &config.cluster, timeline);
                if let (_, Some(header)) =
                    reader.read_during_deferring_error(Box::pin(read)).await?
                {
                    position.start_after = Revision(header.first.0.saturating_sub(1));
                    // Its writer may have wrapped the secret with this agent's signing key by now.
                    position.secret = header.secret.or(position.secret);
                    position.newest_segment_header = Some(header);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_revision_that_stays_unstored_counts() {
        // The stored and the current revision in consecutive seconds, and the last result.
        type Case = (&'static str, &'static [(i64, i64)], u64);
        let cases: [Case; 5] = [
            ("idle", &[(5, 5), (5, 5), (5, 5)], 0),
            ("the writer has stopped", &[(5, 5), (5, 6), (5, 9), (5, 9)], 2),
            ("the writer trails", &[(5, 9), (9, 14), (14, 20)], 0),
            ("a slower cluster writes", &[(5, 90), (6, 91), (7, 92), (8, 93)], 3),
            ("the writer catches up and stops", &[(5, 9), (5, 9), (9, 12), (9, 15)], 1),
        ];
        for (name, observations, expected) in cases {
            let (start, mut unstored) = (Instant::now(), OldestUnstored::default());
            let mut waited = Duration::MAX;
            for (second, (stored, current)) in (0..).zip(observations) {
                let now = start + Duration::from_secs(second);
                waited = unstored.observe(Revision(*stored), Revision(*current), now);
            }
            assert_eq!(waited.as_secs(), expected, "{name}");
        }
    }
}
