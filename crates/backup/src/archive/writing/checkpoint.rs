//! Records on this host where an agent's changes end, so that it can continue without the
//! repository.
//!
//! A restored cluster can have the same ID and reach the same revision again. So a checkpoint also
//! has the evidence that a join takes from the repository: Raft counters and checksums of records.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use etcdr_node::Client;
use etcdr_schemas::file_watch::Access;
use etcdr_schemas::stream::{Position, SegmentHeader};
use etcdr_schemas::{ClusterId, RaftIndex, Revision, Term};
use etcdr_setup::settings::Settings;
use etcdr_setup::state;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::archiver::Archiver;
use super::changes::{MvccRecordBuffer, WatchReader};
use crate::Error;
use crate::save::member_records::timeline_watch_gate;

/// The numbers of last revisions that get a checksum each. The longest run that etcd still has is
/// compared, because a cluster that was rolled back may repeat its last changes.
const RUN_LENGTHS: [i64; 12] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, MAX_RUN_LENGTH];
const MAX_RUN_LENGTH: i64 = 2000;
/// The maximum number of revisions before a new watch that are read for its first checkpoint.
const MAX_EARLIER_REVISIONS: i64 = 128;
/// The timeout for reading past revisions from the member.
const PAST_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The end of the changes that are in the repository or in the spool.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The header from which the next segment takes its timeline.
    pub(super) next_header: SegmentHeader,
    pub(super) end: Position,
    counters: Counters,
    /// The checksums of runs of revisions up to `end`, with their first revisions, shortest first.
    runs: Vec<(Revision, u32)>,
}

/// Whether a member has the history that a checkpoint describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointMatch {
    Same,
    Different,
    Unknown,
}

/// Keeps the checkpoint of one watch up to date.
pub(super) struct CheckpointWriter {
    /// The file and the cluster's counters, or `None` if no checkpoint can be written.
    target: Option<(PathBuf, Counters)>,
    checksums: RevisionChecksums,
    /// The revision up to which the member must have matched the timeline before the first write.
    joins_at: Revision,
    received_until: Revision,
    saved: Option<Position>,
}

/// The counters of a cluster, which a restore resets.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Counters {
    cluster_id: ClusterId,
    term: Term,
    revision: Revision,
    /// The Raft index before and after `revision` was read.
    index: (RaftIndex, RaftIndex),
}

/// The checksum of the records of each revision.
#[derive(Debug, Default)]
struct RevisionChecksums(BTreeMap<Revision, u32>);

impl Checkpoint {
    /// Reads this host's checkpoint. An unreadable one is logged, and proves nothing.
    pub(super) fn read(settings: &Settings) -> Option<Self> {
        state::read_json(&checkpoint_file(settings)?).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the checkpoint of the change archive");
            None
        })
    }

    /// Deletes the checkpoint of a timeline that the member cannot continue.
    pub(super) fn delete(settings: &Settings) {
        let Some(file) = checkpoint_file(settings) else { return };
        let deleted = state::access_file(Access::Write, &file, |file| std::fs::remove_file(file));
        if let Some(error) = deleted.err().filter(|it| it.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, "cannot delete the checkpoint of the change archive");
        }
    }

    /// Compares the checkpoint with the counters and the records of a member.
    pub(super) async fn compare(
        &self,
        archiver: &Archiver<'_>,
        client: &Client,
    ) -> Result<CheckpointMatch, Error> {
        if !self.allows_counters(Counters::read(client).await?) {
            return Ok(CheckpointMatch::Different);
        }

        // An idle cluster gets compacted up to its last revision, which can still be watched.
        let last = self.end.revision;
        let compacted = client.compact_revision(None).await?.unwrap_or_default();
        let starts = self.runs.iter().map(|(first, _)| *first);
        let starts = starts.filter(|first| *first > compacted || [*first, last] == [compacted; 2]);
        let member = RevisionChecksums::read(archiver, client, starts.collect(), last).await?;
        Ok(self.compare_records(&member, compacted))
    }

    /// Returns `true` if the cluster can have reached `live` without a restore. Each revision takes
    /// at least one Raft entry.
    fn allows_counters(&self, live: Counters) -> bool {
        let Counters { cluster_id, term, revision, index: (earliest, _) } = self.counters;
        let (_, latest) = live.index;
        live.cluster_id == cluster_id
            && live.term >= term
            && live.revision >= revision.max(self.end.revision)
            && latest.0 >= earliest.0.saturating_add(live.revision.0.abs_diff(revision.0))
    }

    fn compare_records(&self, member: &RevisionChecksums, compacted: Revision) -> CheckpointMatch {
        let last = self.end.revision;
        let matches = |(first, sum): &(Revision, u32)| Some(member.of_run(*first, last)? == *sum);
        match self.runs.iter().rev().find_map(matches) {
            Some(true) => CheckpointMatch::Same,
            // A compaction can remove the deletions of its own revision.
            Some(false) if compacted < last => CheckpointMatch::Different,
            // Every history continues a cluster without data.
            None if last == Revision::FIRST => CheckpointMatch::Same,
            _ => CheckpointMatch::Unknown,
        }
    }
}

impl CheckpointWriter {
    /// Reads the evidence that precedes the records of `reader`. A failure does not stop archiving.
    pub(super) async fn open(
        archiver: &Archiver<'_>,
        client: &Client,
        reader: &mut WatchReader<'_>,
        joins_at: Revision,
    ) -> Self {
        let last = reader.start_after;
        let checksums = RevisionChecksums::default();
        let mut writer =
            Self { target: None, checksums, joins_at, received_until: last, saved: None };
        let Some(file) = checkpoint_file(archiver.settings) else { return writer };

        let read = async {
            writer.target = Some((file, Counters::read(client).await?));
            let compacted = client.compact_revision(None).await?.unwrap_or_default();
            let oldest = Revision(last.0.saturating_sub(MAX_EARLIER_REVISIONS));
            let starts = run_starts(oldest.max(compacted).max(Revision::FIRST), last);
            writer.checksums = RevisionChecksums::read(archiver, client, starts, last).await?;
            Ok::<_, Error>(())
        };
        if let Err(error) = reader.read_during_deferring_error(Box::pin(read)).await {
            tracing::debug!(%error, "cannot read the evidence for a checkpoint");
        }

        // Only an unbroken watch shows that the evidence comes from the watched history.
        writer.target.take_if(|_| reader.has_failed());
        writer
    }

    /// Adds records of the watch to the evidence.
    pub(super) fn observe(&mut self, records: &MvccRecordBuffer) {
        if let Some(last) = records.last_revision().filter(|_| self.target.is_some()) {
            self.checksums.add(records);
            self.received_until = last;
        }
    }

    /// Records that the stored changes reach the position `end`.
    pub(super) fn save(&mut self, end: Position, next_header: SegmentHeader) {
        let Some((file, counters)) = &self.target else { return };
        let is_own = (self.joins_at..=self.received_until).contains(&end.revision);
        if !is_own || self.saved == Some(end) {
            return;
        }

        self.checksums.discard_until(Revision(end.revision.0.saturating_sub(MAX_RUN_LENGTH)));
        let runs = self.checksums.runs_until(end.revision);
        match state::write_json(file, &Checkpoint { next_header, end, counters: *counters, runs }) {
            Ok(()) => self.saved = Some(end),
            // The agent's status reports the failing directory.
            Err(error) => tracing::debug!(%error, "cannot write the checkpoint"),
        }
    }
}

impl Counters {
    async fn read(client: &Client) -> Result<Self, Error> {
        let before = client.status().await?;
        // This read is linearizable, so a member that lags is not mistaken for a restored one.
        let revision = client.current_revision().await?;
        let after = client.status().await?;
        let index = (before.raft_index, after.raft_index);
        Ok(Self { cluster_id: after.cluster_id, term: after.raft_term, revision, index })
    }
}

impl RevisionChecksums {
    /// Reads a member's records up to revision `last`, from the earliest of the descending `starts`
    /// that does not overload it.
    async fn read(
        archiver: &Archiver<'_>,
        client: &Client,
        starts: Vec<Revision>,
        last: Revision,
    ) -> Result<Self, Error> {
        let mut checksums = Self::default();
        let read = async {
            let gate = &mut timeline_watch_gate(client);
            let mut after = None;
            for first in starts {
                if !gate.allows(first).await? {
                    break;
                }
                after = Some(Revision(first.0.saturating_sub(1)));
            }

            let Some(after) = after else { return Ok(()) };
            if let Some(mut reader) = archiver.open_watch_after(gate, after).await? {
                reader.read_until(last).await?;
                checksums.add(&reader.records().clone_until(last));
            }
            Ok(())
        };
        match timeout(PAST_READ_TIMEOUT, Box::pin(read)).await {
            // Records that are too large, or have just been compacted, are no evidence.
            Ok(Ok(()) | Err(Error::NoBase { .. })) | Err(_) => Ok(checksums),
            Ok(Err(error)) => Err(error),
        }
    }

    fn add(&mut self, records: &MvccRecordBuffer) {
        self.0.extend(records.checksum_of_each_revision());
    }

    fn discard_until(&mut self, last: Revision) {
        self.0.retain(|revision, _| *revision > last);
    }

    fn runs_until(&self, last: Revision) -> Vec<(Revision, u32)> {
        let Some(oldest) = self.0.keys().next() else { return Vec::new() };
        let starts = run_starts(Revision(oldest.0.saturating_sub(1)), last).into_iter();
        starts.filter_map(|first| Some((first, self.of_run(first, last)?))).collect()
    }

    /// Returns the checksum of a run of revisions, or `None` if one of them is missing.
    fn of_run(&self, first: Revision, last: Revision) -> Option<u32> {
        let append = |sum, revision| {
            Some(crc32c::crc32c_append(sum, &self.0.get(&Revision(revision))?.to_be_bytes()))
        };
        (first.0..=last.0).try_fold(0, append).filter(|_| first <= last)
    }
}

/// Returns the first revisions of the runs that lie after `after` and end at `last`, latest first.
fn run_starts(after: Revision, last: Revision) -> Vec<Revision> {
    let before = RUN_LENGTHS.iter().map(|length| last.0.saturating_sub(*length).max(after.0));
    let mut starts: Vec<_> = before.filter(|it| *it < last.0).map(|it| Revision(it + 1)).collect();
    starts.dedup();
    starts
}

/// Returns the path of the checkpoint, or `None` if this host has no spool.
fn checkpoint_file(settings: &Settings) -> Option<PathBuf> {
    let state = settings.state().ok()?.filter(|_| settings.config.stream.spool.0 > 0)?;
    Some(state.checkpoint_file(&settings.config.cluster))
}

#[cfg(test)]
mod tests {
    use super::CheckpointMatch::{Different, Same, Unknown};
    use super::*;
    use crate::archive::reading::joins::fixtures::{Side, header};

    /// Returns one revision per letter, from revision 2. A dot is a revision that is not available.
    fn checksums(writes: &str) -> RevisionChecksums {
        let mut checksums = RevisionChecksums::default();
        for (revision, letter) in (2..).zip(writes.bytes()).filter(|(_, it)| *it != b'.') {
            checksums.add(&MvccRecordBuffer::from_leased_puts(revision..=revision, letter));
        }
        checksums
    }

    fn counters((cluster, term, revision, index): (u64, u64, i64, u64)) -> Counters {
        Counters {
            cluster_id: ClusterId(cluster),
            term: Term(term),
            revision: Revision(revision),
            index: (RaftIndex(index), RaftIndex(index)),
        }
    }

    fn checkpoint(writes: &str) -> Checkpoint {
        let last = Revision(i64::try_from(writes.len()).unwrap() + 1);
        Checkpoint {
            next_header: header((Side::East, None, 1, 1)),
            end: Position::anchored_at(last),
            counters: counters((7, 3, 2, 50)),
            runs: checksums(writes).runs_until(last),
        }
    }

    #[test]
    fn member_must_have_the_longest_run_that_it_can_send() {
        // The recorded writes, the member's writes, its compact revision, and the verdict.
        for (recorded, member, compacted, expected) in [
            ("abcde", "abcdef", 0, Same),
            ("abcde", "abcdx", 0, Different),
            ("abcde", "xbcde", 0, Different),
            ("abcde", "..cde", 3, Same),
            ("abcde", "....e", 6, Same),
            ("abcde", "....x", 6, Unknown),
            ("abcde", ".....f", 7, Unknown),
            (".....", "abcde", 0, Unknown),
            ("", "abc", 0, Same),
        ] {
            let actual =
                checkpoint(recorded).compare_records(&checksums(member), Revision(compacted));
            assert_eq!(actual, expected, "{recorded} {member}");
        }
    }

    #[test]
    fn counters_reveal_a_restore() {
        // The cluster ID, term, revision and Raft index.
        for (name, live, is_allowed) in [
            ("unchanged", (7, 3, 6, 54), true),
            ("restarted", (7, 4, 9, 60), true),
            ("another cluster", (8, 3, 6, 54), false),
            ("an earlier term", (7, 2, 6, 54), false),
            ("an earlier revision", (7, 3, 5, 54), false),
            ("too few entries", (7, 3, 100, 147), false),
        ] {
            assert_eq!(checkpoint("abcde").allows_counters(counters(live)), is_allowed, "{name}");
        }
    }
}
