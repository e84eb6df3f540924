//! Whether the archived changes that this machine has seen are still there. Where a part is missing
//! between two others, these show it; a missing end, or a history that is gone as a whole, shows
//! only to whoever remembers it.

use std::collections::BTreeSet;
use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error, Identities, Ledger, ListedSegment, Repository};
use etcdr_schemas::stream::{HistoryId, SegmentHead, SegmentKind};
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Revision, SnapshotId, Subcommand, message,
};

use super::Memory;
use crate::setup::state::{SeenChanges, StateFolder};
use crate::setup::trust::known::{KnownCluster, Reader, Unread};

/// Archived changes that are gone, though nobody has deleted them for their age.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingChanges {
    /// Their history.
    pub history: HistoryId,
    /// The snapshot that it begins with.
    pub base: SnapshotId,
    /// The first revision that is gone.
    pub first: Revision,
    /// The last one that is known to be.
    pub last: Revision,
    /// When that was received.
    pub at: DateTime<Utc>,
}

impl fmt::Display for MissingChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.notice().text)
    }
}

impl MissingChanges {
    /// Returns the warning about these changes.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let Self { base, first, last, .. } = self;
        NoticeKind::ArchiveChangesMissing.with(message![
            format!(
                "archived changes are missing from the repository: revisions {first} to {last}, \
                 after snapshot {base}. If this was intended, accept it on this host with "
            ),
            Subcommand::RepositoryAccept.args(["--missing"]).value(base),
            ". Otherwise, recover the changes using bucket versioning, and check who has delete \
             permission"
        ])
    }

    /// Whether a state of an etcd cluster came after them: the newest one is not lost then.
    #[must_use]
    pub fn is_before(
        &self,
        cluster_id: Option<ClusterId>,
        revision: Revision,
        at: DateTime<Utc>,
    ) -> bool {
        let same = cluster_id == Some(self.history.cluster_id);
        at >= self.at || same && revision >= self.last
    }
}

/// The revisions that a segment holds, first and last.
type Held = (Revision, Revision);

/// A change that was archived, in a history that begins after `base`.
#[derive(Debug, Clone, Copy)]
struct Archived {
    base: Revision,
    revision: Revision,
    at: DateTime<Utc>,
}

/// What is missing, as revisions, where no segment holds a change any more. `held` are the segments
/// around it; what was deleted for its age is missing up to `pruned`, and what is older than
/// `since` need not be there.
fn missing(
    archived: Archived,
    held: &[Held],
    pruned: Option<Revision>,
    since: DateTime<Utc>,
) -> Option<(Revision, Revision)> {
    let Archived { base, revision, at } = archived;
    let is_held = held.iter().any(|(first, last)| (*first..=*last).contains(&revision));
    if is_held || at < since || pruned >= Some(revision) {
        return None;
    }
    let before = held.iter().map(|(_, last)| *last).filter(|last| *last < revision).max();
    let before = before.max(pruned).unwrap_or_default().max(base);
    let next = held.iter().map(|(first, _)| *first).filter(|first| *first > revision).min();
    Some((Revision(before.0 + 1), next.map_or(revision, |next| Revision(next.0 - 1))))
}

/// What is there of one history.
struct Line<'a> {
    history: HistoryId,
    /// The snapshot that it begins with.
    base: SnapshotId,
    segments: &'a [ListedSegment],
}

/// A change that must be there, and the segments around it.
struct Expected {
    line: (HistoryId, SnapshotId),
    archived: Archived,
    held: Vec<Held>,
}

/// The archived changes that this machine has seen.
#[derive(Debug, Clone)]
pub(crate) struct SeenArchive {
    /// Those of all clusters, also of a repository that was there before.
    all: Vec<SeenChanges>,
    /// What is older need not be there.
    since: DateTime<Utc>,
}

/// What became of archived changes that were seen.
#[derive(Debug)]
pub(crate) struct Compared {
    /// What is gone.
    pub(crate) gone: Vec<MissingChanges>,
    /// What is to be remembered from now on.
    seen: Vec<SeenChanges>,
}

impl Memory {
    /// Compares the archived changes of a cluster with those that this machine has seen, remembers
    /// what is new, and gives what is gone.
    ///
    /// # Errors
    /// [`Error::Store`] when the store does not answer.
    pub async fn missing_changes(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        now: DateTime<Utc>,
    ) -> Result<Vec<MissingChanges>, Error> {
        let (none, seen) = (Identities::none(), self.archive(now));
        let reader = Reader::new(repository, cluster, &none);
        let mut known = reader.nothing(now);
        let compared = reader.decide(&mut known, |known| compare(known, &seen)).await?;
        self.remember(&seen, &compared);
        Ok(compared.gone)
    }

    /// What this machine has seen until now.
    pub(crate) fn archive(&self, now: DateTime<Utc>) -> SeenArchive {
        let keep = TimeDelta::from_std(self.keep.0).unwrap_or(TimeDelta::MAX);
        let since = now.checked_sub_signed(keep).unwrap_or(DateTime::<Utc>::MIN_UTC);
        let read = self.folder.as_ref().map(StateFolder::changes).transpose();
        let all = read.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the change archive records in the local state");
            None
        });
        SeenArchive { all: all.unwrap_or_default(), since }
    }

    /// Remembers what was found, where it is not what was known.
    pub(crate) fn remember(&self, before: &SeenArchive, compared: &Compared) {
        let Some(folder) = &self.folder else { return };
        if compared.seen != before.all
            && let Err(error) = folder.write_changes(compared.seen.clone())
        {
            tracing::debug!(%error, "cannot write the change archive records to the local state");
        }
    }

    /// Records changes that this host has stored, unless later ones of their history are known.
    pub(crate) fn note_changes(&self, stored: SeenChanges) {
        let before = self.archive(stored.at);
        let is_same_history = |seen: &&mut SeenChanges| {
            (&seen.repository_id, &seen.cluster) == (&stored.repository_id, &stored.cluster)
                && seen.line() == stored.line()
        };

        let mut seen = before.all.clone();
        match seen.iter_mut().find(is_same_history) {
            Some(known) if known.last >= stored.last => return,
            Some(known) => *known = SeenChanges { accepted: known.accepted, ..stored },
            None => seen.push(stored),
        }
        self.remember(&before, &Compared { gone: Vec::new(), seen });
    }

    /// Accepts that changes after a snapshot are gone; `false` when none are known.
    pub(super) fn accept_changes(&self, base: &SnapshotId) -> std::io::Result<bool> {
        let Some(folder) = &self.folder else { return Ok(false) };
        let mut seen = folder.changes()?;
        let mut known = false;
        for one in seen.iter_mut().filter(|one| one.base == *base) {
            (one.last, one.accepted, known) = (base.revision(), true, true);
        }
        if known {
            folder.write_changes(seen)?;
        }
        Ok(known)
    }
}

/// Compares the archived changes of a cluster with those that were seen.
pub(crate) fn compare(known: &KnownCluster, archive: &SeenArchive) -> Result<Compared, Unread> {
    let own = |one: &SeenChanges| {
        (one.repository_id.as_str(), &one.cluster) == (known.repository_id.as_str(), &known.name)
    };
    let since = archive.since;
    let (mut seen, mut all): (Vec<_>, Vec<_>) = archive.all.iter().cloned().partition(own);
    seen.retain(|one| one.at >= since);
    let lines = lines(known, &seen)?;
    let expected = expected(known, &lines, &seen)?;
    let mut gone = missing_of(&expected, None, since);
    if !gone.is_empty() {
        // What was deleted for its age is not missed.
        gone = missing_of(&expected, Some(known.ledger()?), since);
    }
    let is_gone = |line| gone.iter().any(|gone| (gone.history, gone.base) == line);
    let newest = Unread::all(lines.iter().map(|line| line.newest(known)))?;
    for (line, newest) in lines.iter().zip(newest) {
        let seen = seen.iter().find(|seen| seen.line() == line.id());
        let read = newest.map(|head| SeenChanges {
            repository_id: known.repository_id.clone(),
            cluster: known.name.clone(),
            history: line.history,
            base: line.base,
            last: head.last,
            // A clock may be ahead.
            at: head.to.min(known.now),
            accepted: seen.is_some_and(|seen| seen.accepted),
        });
        // What is gone stays known until it is there again, accepted, or too old. And one that
        // cannot be read now may be gone tomorrow.
        all.extend(if is_gone(line.id()) {
            seen.cloned().or(read)
        } else {
            read.or(seen.cloned())
        });
    }
    let is_there = |one: &SeenChanges| lines.iter().any(|line| line.id() == one.line());
    let stays = |one: &SeenChanges| !is_there(one) && (one.accepted || is_gone(one.line()));
    all.extend(seen.into_iter().filter(stays));
    all.sort_by_key(|one| std::cmp::Reverse((one.at, one.history)));
    Ok(Compared { gone, seen: all })
}

/// The segments around the changes that must be there: the first one of each history, and the last
/// one that was seen.
fn expected(
    known: &KnownCluster,
    lines: &[Line<'_>],
    seen: &[SeenChanges],
) -> Result<Vec<Expected>, Unread> {
    let mut archived = Vec::new();
    for line in lines {
        let base = line.base.revision();
        let seen = seen.iter().find(|seen| seen.line() == line.id());
        let accepted = seen.is_some_and(|seen| seen.accepted);
        let first = (!line.segments.is_empty() && !accepted)
            .then_some((Revision(base.0 + 1), line.base.time()));
        let last = seen.filter(|seen| seen.last > base).map(|seen| (seen.last, seen.at));
        let changes = first.into_iter().chain(last);
        archived.extend(changes.map(|(revision, at)| (line, Archived { base, revision, at })));
    }
    let around = archived.into_iter().map(|(line, archived)| {
        let held = line.around(known, archived.revision)?;
        Ok(Expected { line: line.id(), archived, held })
    });
    let mut expected = Unread::all(around)?;
    let is_there = |one: &&SeenChanges| lines.iter().any(|line| line.id() == one.line());
    let lost = seen.iter().filter(|one| !is_there(one) && one.last > one.base.revision());
    expected.extend(lost.map(|seen| Expected {
        line: seen.line(),
        archived: Archived { base: seen.base.revision(), revision: seen.last, at: seen.at },
        held: Vec::new(),
    }));
    Ok(expected)
}

/// What is missing of each history, with what the ledger says.
fn missing_of(
    expected: &[Expected],
    ledger: Option<&Ledger>,
    since: DateTime<Utc>,
) -> Vec<MissingChanges> {
    let mut all = Vec::<MissingChanges>::new();
    for Expected { line: (history, base), archived, held } in expected {
        let pruned = ledger.and_then(|ledger| ledger.changes_until(*history));
        let Some((first, last)) = missing(*archived, held, pruned, since) else { continue };
        let one = MissingChanges { history: *history, base: *base, first, last, at: archived.at };
        match all.iter_mut().find(|other| (other.history, other.base) == (*history, *base)) {
            Some(known) => {
                known.first = known.first.min(one.first);
                (known.last, known.at) = (known.last.max(one.last), known.at.max(one.at));
            }
            None => all.push(one),
        }
    }
    all
}

/// The histories that were seen, and the newest one of each etcd cluster.
fn lines<'a>(known: &'a KnownCluster, seen: &[SeenChanges]) -> Result<Vec<Line<'a>>, Unread> {
    let there = known.histories()?;
    let mut wanted: BTreeSet<_> = seen.iter().map(|seen| seen.history).collect();
    wanted.retain(|history| there.contains(history));
    // They are in order.
    let last = |(at, own): (usize, &HistoryId)| {
        let next = there.get(at + 1);
        next.is_none_or(|next| next.cluster_id != own.cluster_id).then_some(*own)
    };
    wanted.extend(there.iter().enumerate().filter_map(last));
    let line = |history| {
        let (segments, record) = (known.segments(history)?, known.record(history)?);
        let (record, vouched) = match record {
            Ok((record, vouched)) => (Some(record.base), *vouched),
            Err(_) => (None, false),
        };
        // Its segments say it, too, and are signed in earlier versions, too.
        let said = match segments.first().filter(|_| !vouched) {
            Some(first) => head(known, first)?.and_then(|head| Some(head.begun.as_ref()?.base)),
            None => None,
        };
        let seen = seen.iter().find(|seen| seen.history == history).map(|seen| seen.base);
        let base = said.or(record).or(seen);
        Ok(base.map(|base| Line { history, base, segments }))
    };
    Ok(Unread::all(wanted.into_iter().map(line))?.into_iter().flatten().collect())
}

/// The head of a segment; `None` where it is damaged, or not signed as it must be.
fn head<'a>(
    known: &'a KnownCluster,
    one: &ListedSegment,
) -> Result<Option<&'a SegmentHead>, Unread> {
    Ok(known.head(one)?.as_ref().ok())
}

impl Line<'_> {
    const fn id(&self) -> (HistoryId, SnapshotId) {
        (self.history, self.base)
    }

    /// What the segments hold around a revision. One that cannot be read may hold it: that is told
    /// as damage.
    fn around(&self, known: &KnownCluster, at: Revision) -> Result<Vec<Held>, Unread> {
        let mut held = Vec::new();
        for kind in [SegmentKind::Pack, SegmentKind::Live] {
            let own = || self.segments.iter().filter(|one| one.kind == kind);
            if let Some(before) = own().rfind(|one| one.first <= at) {
                let last = head(known, before)?.map(|head| head.last);
                held.push((before.first, last.unwrap_or(Revision(i64::MAX))));
            }
            held.extend(own().find(|one| one.first > at).map(|one| (one.first, one.first)));
        }
        Ok(held)
    }

    /// The head of the segment that reaches farthest.
    fn newest<'a>(&self, known: &'a KnownCluster) -> Result<Option<&'a SegmentHead>, Unread> {
        let of = |kind| self.segments.iter().rfind(|one| one.kind == kind);
        let last = [SegmentKind::Pack, SegmentKind::Live].into_iter().filter_map(of);
        let heads = Unread::all(last.map(|one| head(known, one)))?;
        Ok(heads
            .into_iter()
            .flatten()
            .max_by_key(|head| (head.last, head.kind == SegmentKind::Pack)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_archived_is_missed_unless_it_was_too_old() {
        let at = |hour| DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
        // What is held around revision 50, of a history that begins after 10; what was deleted for
        // its age; the hour in which it was received, where changes are kept since hour 100; what
        // is missing.
        type Row = (&'static str, &'static [(i64, i64)], Option<i64>, i64, Option<(i64, i64)>);
        let rows: [Row; 12] = [
            ("it is there", &[(11, 60)], None, 150, None),
            ("in a short one beside its pack", &[(11, 40), (45, 50)], None, 150, None),
            ("everything is gone", &[], None, 150, Some((11, 50))),
            ("the end is gone", &[(11, 30)], None, 150, Some((31, 50))),
            ("an agent has gone on since", &[(51, 51)], None, 150, Some((11, 50))),
            ("it is gone between others", &[(11, 30), (71, 71)], None, 150, Some((31, 70))),
            ("deleted for its age", &[], Some(50), 150, None),
            ("and everything after it, too", &[(71, 71)], Some(70), 150, None),
            ("what was older was deleted for its age", &[], Some(30), 150, Some((31, 50))),
            ("no longer kept", &[], None, 99, None),
            ("a segment that cannot be read may have it", &[(11, i64::MAX)], None, 150, None),
            ("the next one begins at once", &[(11, 49), (51, 51)], None, 150, Some((50, 50))),
        ];
        for (name, held, pruned, hour, expected) in rows {
            let of = |(first, last): (i64, i64)| (Revision(first), Revision(last));
            let held: Vec<_> = held.iter().copied().map(of).collect();
            let archived = Archived { base: Revision(10), revision: Revision(50), at: at(hour) };
            let found = missing(archived, &held, pruned.map(Revision), at(100));
            assert_eq!(found, expected.map(of), "{name}");
        }
    }
}
