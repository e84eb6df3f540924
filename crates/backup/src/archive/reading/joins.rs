//! Checks during a replay that each segment continues the previous one, so that the records of two
//! histories are never combined.

use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{Position, RowSum, SegmentHeader};

/// Returns the checksum `sum` with one more record.
pub(crate) fn add_record(sum: RowSum, key: RowKey, message: &[u8]) -> RowSum {
    [&key.encode()[..], message].into_iter().fold(sum, |sum, bytes| RowSum {
        crc32c: crc32c::crc32c_append(sum.crc32c, bytes),
        bytes: sum.bytes.saturating_add(bytes.len() as u64),
    })
}

/// The part of a segment that a replay has used.
#[derive(Debug, Clone, Copy)]
struct Replayed {
    first: Revision,
    last: Revision,
    /// The position after `last`.
    end: Position,
    /// The checksum of the records that the next segment repeats.
    repeated_by_next: RowSum,
}

/// Follows a replay through its segments. Only overlapping records are checksummed again.
#[derive(Debug)]
pub(crate) struct JoinCheck {
    previous: Option<Replayed>,
    /// A position that the base snapshot contains, until the first segment has been compared.
    in_base: Option<Position>,
}

/// The check of the segment that is being read.
#[derive(Debug)]
pub(crate) struct SegmentJoin<'a> {
    check: &'a mut JoinCheck,
    header: &'a SegmentHeader,
    next_first: Revision,
    /// The last revision to use. The rest of a segment belongs to the other side of a fork.
    last: Revision,
    /// The records up to the end of the previous segment.
    skipped: RowSum,
    /// The skipped records that the previous segment has too.
    repeated: RowSum,
    repeated_by_next: RowSum,
    /// The records up to `last`, if the segment is cut there.
    kept: RowSum,
    /// The records up to the position that the base snapshot contains.
    in_base: RowSum,
}

impl JoinCheck {
    /// Starts a replay on a snapshot whose save found the timeline's position `in_base`.
    pub(crate) const fn new(in_base: Option<Position>) -> Self {
        Self { previous: None, in_base }
    }

    /// Starts reading the segment `header`, whose secret must be known. It is followed by `next`.
    pub(crate) fn begin<'a>(
        &'a mut self,
        header: &'a SegmentHeader,
        next: Option<&SegmentHeader>,
    ) -> SegmentJoin<'a> {
        let fork = next.filter(|next| next.timeline != header.timeline);
        let before_fork = fork.map(|fork| Revision(fork.first.0.saturating_sub(1)));
        let none = RowSum::default();
        SegmentJoin {
            check: self,
            header,
            next_first: next.map_or(Revision(i64::MAX), |next| next.first),
            last: before_fork.map_or(header.last, |before| before.min(header.last)),
            skipped: none,
            repeated: none,
            repeated_by_next: none,
            kept: none,
            in_base: none,
        }
    }
}

impl SegmentJoin<'_> {
    /// Takes the segment's next record. Returns `true` if the replay must apply it.
    pub(crate) fn record(&mut self, key: RowKey, message: &[u8]) -> bool {
        let add = |sum: &mut RowSum| *sum = add_record(*sum, key, message);
        if self.check.in_base.is_some_and(|base| key.main <= base.revision) {
            add(&mut self.in_base);
        }
        if key.main > self.last {
            return false;
        }
        if self.last < self.header.last {
            add(&mut self.kept);
        }
        if key.main >= self.next_first {
            add(&mut self.repeated_by_next);
        }

        let Some(previous) = self.check.previous.filter(|it| key.main <= it.last) else {
            return true;
        };
        add(&mut self.skipped);
        if key.main >= previous.first {
            add(&mut self.repeated);
        }
        false
    }

    /// Ends the segment.
    ///
    /// # Errors
    /// Fails if its records or its position differ from those of the previous segment, or from the
    /// position in the base snapshot.
    pub(crate) fn finish(self) -> Result<(), EngineError> {
        let Self {
            check, header, last, skipped, repeated, repeated_by_next, kept, in_base, ..
        } = self;
        let start = header.plain_start();
        if let Some((start, base)) = start.zip(check.in_base.take())
            && (start.revision..=header.last).contains(&base.revision)
            && start.advance(base.revision, in_base).matches(&base) == Some(false)
        {
            return Err(EngineError::Stream {
                problem: "a segment belongs to another history than the snapshot before it",
            });
        }
        let Some(sum) = (if last < header.last { Some(kept) } else { header.plain_sum() }) else {
            return Err(EngineError::Stream {
                problem: "a segment lacks the secret of its header",
            });
        };
        let mut end = start.map(|start| start.advance(last, sum));

        if let Some(previous) = check.previous {
            let at_join = start.map(|start| start.advance(previous.last, skipped));
            let is_match = at_join.and_then(|own| own.matches(&previous.end));
            if is_match == Some(false) || repeated != previous.repeated_by_next {
                return Err(EngineError::Stream {
                    problem: "a segment belongs to another history than the segment before it",
                });
            }
            // A later segment may return to the anchor, if an older agent wrote only this one.
            if header.first > previous.last {
                end = end.or_else(|| Some(previous.end.advance(last, sum)));
            }
        }
        // Without a position, the records still give one to a segment that is anchored before them.
        let before = Revision(header.first.0.saturating_sub(1));
        let end = end.unwrap_or_else(|| Position::anchored_at(before).advance(last, sum));
        check.previous = Some(Replayed { first: header.first, last, end, repeated_by_next });
        Ok(())
    }
}

/// Two histories that share the revisions up to 7, with one record per revision.
#[cfg(test)]
pub(crate) mod fixtures {
    use etcdr_schemas::{MemberId, Sha256Digest};

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Side {
        East,
        West,
    }

    /// A segment's side, anchor, first revision and last revision.
    pub(crate) type Span = (Side, Option<i64>, i64, i64);

    pub(crate) fn record(side: Side, revision: i64) -> (RowKey, [u8; 1]) {
        (RowKey::put(Revision(revision), 0), [u8::from(side == Side::West && revision > 7)])
    }

    pub(crate) fn sums(side: Side, first: i64, last: i64) -> Vec<(Revision, RowSum)> {
        let add = |sum: &mut RowSum, revision| {
            let (key, message) = record(side, revision);
            *sum = add_record(*sum, key, &message);
            Some((key.main, *sum))
        };
        (first..=last).scan(RowSum::default(), add).collect()
    }

    pub(crate) fn position(side: Side, anchor: i64, revision: i64) -> Position {
        let start = Position::anchored_at(Revision(anchor));
        sums(side, anchor + 1, revision).pop().map_or(start, |(at, sum)| start.advance(at, sum))
    }

    pub(crate) fn header((side, anchor, first, last): Span) -> SegmentHeader {
        let header = serde_json::json!({
            "format": 1, "kind": "live", "cluster": "default", "history": "0000000000000001-0000",
            "first": first, "last": last, "rows": 0, "sum": position(side, first - 1, last).sum,
            "from": "2026-01-01T00:00:00Z", "to": "2026-01-01T00:00:00Z",
            "writer": { "agent": "a", "instance": "1", "member": MemberId(1), "server": "3.6.0" },
            "body": { "stored_size": 0, "stored_sha256": Sha256Digest::of(b""), "frames": 0 },
        });
        let mut header: SegmentHeader = serde_json::from_value(header).unwrap();
        if let Some(anchor) = anchor {
            header.set_start_position(position(side, anchor, first - 1));
        }
        header
    }
}

#[cfg(test)]
mod tests {
    use super::fixtures::Side::*;
    use super::fixtures::{Span, header, position, record};
    use super::*;

    /// Replays `spans`, of which those from `fork_at` on are in a fork. Returns the applied
    /// revisions, or the index of the segment that is rejected.
    fn replay(spans: &[Span], fork_at: usize) -> Result<Vec<i64>, usize> {
        let mut headers: Vec<_> = spans.iter().copied().map(header).collect();
        headers.iter_mut().skip(fork_at).for_each(|header| header.timeline.number = 50_000);

        let mut check = JoinCheck::new(None);
        let mut applied = Vec::new();
        for (index, (header, (side, _, first, last))) in headers.iter().zip(spans).enumerate() {
            let mut join = check.begin(header, headers.get(index + 1));
            applied.extend((*first..=*last).filter(|revision| {
                let (key, message) = record(*side, *revision);
                join.record(key, &message)
            }));
            join.finish().map_err(|_| index)?;
        }
        Ok(applied)
    }

    #[test]
    fn replay_rejects_a_segment_of_another_history() {
        let new = |side, first, last| (side, Some(1), first, last);
        let old = |side, first, last| (side, None, first, last);
        // The segments, and the one that is rejected.
        let cases: [(&str, &[Span], _); 13] = [
            ("adjacent", &[new(East, 2, 9), new(East, 10, 20)], None),
            ("overlapping", &[new(East, 2, 12), new(East, 5, 15), old(East, 9, 20)], None),
            ("enclosing", &[new(East, 2, 4), old(East, 5, 9), new(East, 3, 20)], None),
            ("a new anchor", &[old(East, 2, 9), (East, Some(9), 10, 20)], None),
            ("before the split", &[new(West, 2, 7), new(East, 6, 20)], None),
            ("spliced", &[new(West, 2, 9), new(East, 10, 20)], Some(1)),
            ("spliced in an overlap", &[new(West, 2, 12), new(East, 10, 20)], Some(1)),
            ("an older agent's overlap", &[new(West, 2, 12), old(East, 12, 20)], Some(1)),
            ("only older agents", &[old(West, 2, 12), old(East, 5, 20)], Some(1)),
            ("other anchors", &[new(West, 2, 12), (East, Some(9), 10, 20)], Some(1)),
            ("an enclosing splice", &[old(West, 2, 4), old(West, 5, 9), old(East, 3, 20)], Some(2)),
            (
                "around an older agent",
                &[new(East, 2, 9), old(East, 10, 11), new(East, 12, 20)],
                None,
            ),
            ("in between", &[new(East, 2, 9), old(West, 10, 11), new(East, 12, 20)], Some(2)),
        ];
        for (name, spans, rejected) in cases {
            let expected = rejected.map_or_else(|| Ok((2..=20).collect()), Err);
            assert_eq!(replay(spans, usize::MAX), expected, "{name}");
        }
    }

    #[test]
    fn first_segment_must_pass_through_the_position_in_the_snapshot() {
        // The side and the revision of the snapshot's position, and whether it is rejected.
        let cases = [(East, 9, false), (West, 7, false), (West, 9, true), (West, 12, true)];
        for (side, revision, is_rejected) in cases.into_iter().chain([(West, 8, false)]) {
            // The last case precedes the segment, so nothing can be compared.
            let first = if revision == 8 { 10 } else { 5 };
            let header = header((East, Some(1), first, 12));
            let mut check = JoinCheck::new(Some(position(side, 1, revision)));
            let mut join = check.begin(&header, None);
            for (key, message) in (first..=12).map(|revision| record(East, revision)) {
                assert!(join.record(key, &message));
            }
            assert_eq!(join.finish().is_err(), is_rejected, "{revision}");
        }
    }

    #[test]
    fn fork_leaves_its_timeline_within_a_segment_and_only_where_they_agree() {
        let timeline = (West, Some(1), 2, 15);
        assert_eq!(replay(&[timeline, (East, Some(1), 7, 20)], 1), Ok((2..=20).collect()));
        assert_eq!(replay(&[timeline, (East, Some(1), 9, 20)], 1), Err(1));
    }
}
