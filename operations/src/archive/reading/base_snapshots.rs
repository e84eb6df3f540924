//! The snapshots that moments are built from. Changes can be added to one that was taken before;
//! and one that was taken later still has all revisions since the last compaction before it, which
//! closes most gaps.
//!
//! A cluster that was set back, by etcd's own restore or by an older copy of its disk, keeps its
//! id. It comes to the same revisions again, and has other rows there: so a snapshot is compared
//! with the history.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use etcdr_repository::{Error as RepositoryError, ListedSegment, LoadedManifest};
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, RaftIndex, Revision, SnapshotId};

use super::Decided;
use super::timelines::History;
use crate::setup::trust::known::{KnownCluster, Row, Unread, is_damage};

/// Most snapshots whose manifests are read for one moment. Imported ones are passed over: nobody
/// knows whether they are of this history.
const MOST_ASKED: usize = 16;

/// Keys whose last change is compared: one may be written with the same value again and again.
const MOST_KEYS: usize = 4;

/// Segments that are read for them.
const MOST_SEGMENTS: usize = 16;

/// The etcd cluster of which a member gave a snapshot; `None` for an imported one.
pub(super) fn saved_by(manifest: &Manifest) -> Option<ClusterId> {
    manifest.cluster_id.filter(|_| manifest.source.member_id.is_some())
}

/// The newest snapshot of a history at or before a revision. `None` where none is left.
pub(super) fn base(
    known: &KnownCluster,
    history: &History,
    revision: Revision,
) -> Decided<Option<SnapshotId>> {
    let (window, begun) = (history.window(), history.base.revision());
    let mut before = known.snapshots()?.ids.clone();
    before.retain(|id| window.holds(id) && (begun..=revision).contains(&id.revision()));
    before.sort_unstable_by_key(|id| Reverse((id.revision(), id.time())));
    // Of many imported ones, the snapshot that the history began with may be the next.
    let first = before.iter().skip(MOST_ASKED).filter(|id| **id == history.base);
    // The first one is known to be of this history. One that was saved after a restore may come
    // before the next history begins.
    let begun = of_member(known, history, &history.base)?;
    for id in before.iter().take(MOST_ASKED).chain(first) {
        let Some(found) = of_member(known, history, id)? else { continue };
        if *id == history.base {
            return Ok(Some(*id));
        }
        if !begun.is_none_or(|begun| goes_on(state(&begun.manifest), state(&found.manifest))) {
            continue;
        }
        let ours = match has_common_rows(known, history, found, id.revision())? {
            Some(common) => common,
            None => !was_beyond(known, history, id)?,
        };
        if ours {
            return Ok(Some(*id));
        }
    }
    Ok(None)
}

/// Whether a snapshot was given by a member of an etcd cluster that has no history, or that was set
/// back after the end of its newest one.
pub(super) fn is_apart(
    known: &KnownCluster,
    id: &SnapshotId,
    histories: &[History],
) -> Decided<bool> {
    let Ok(loaded) = known.manifest(id)? else { return Ok(false) };
    let Some(cluster_id) = saved_by(&loaded.manifest) else { return Ok(false) };
    let own = |one: &&History| one.id.cluster_id == cluster_id;
    let Some(history) = histories.iter().rfind(own) else { return Ok(true) };
    if *id == history.base || id.time() < history.base.time() {
        return Ok(false);
    }
    let begun = of_member(known, history, &history.base)?.map(|begun| state(&begun.manifest));
    // Of two from the same second, either may be the earlier one. A new cluster of etcd 3.4 may
    // have noted no index yet.
    let own = state(&loaded.manifest);
    let other_log = |begun: State| {
        let known = begun.1.is_some() && own.1.is_some();
        known && !goes_on(begun, own) && !goes_on(own, begun)
    };
    if begun.is_some_and(other_log) {
        return Ok(true);
    }
    Ok(has_common_rows(known, history, loaded, id.revision())? == Some(false))
}

/// The manifest of a snapshot that a member of this cluster gave, where it can be used.
pub(crate) fn of_member<'a>(
    known: &'a KnownCluster,
    history: &History,
    id: &SnapshotId,
) -> Result<Option<&'a LoadedManifest>, Unread> {
    if known.damaged_snapshots.contains(id) {
        return Ok(None);
    }
    let loaded = known.manifest(id)?.as_ref().ok();
    Ok(loaded.filter(|loaded| saved_by(&loaded.manifest) == Some(history.id.cluster_id)))
}

/// A snapshot that was taken after a revision and still has it. Where history was compacted beyond
/// it by then, the revision that is given is the first that is left.
pub(super) fn later_snapshot(
    known: &KnownCluster,
    history: &History,
    revision: Revision,
) -> Decided<Option<(SnapshotId, Revision)>> {
    let before = match base(known, history, revision)? {
        Some(id) => of_member(known, history, &id)?,
        None => None,
    };
    let (window, since) = (history.window(), history.base.time());
    let mut later = known.snapshots()?.ids.clone();
    let ours = |id: &SnapshotId| history.replaced.is_none_or(|replaced| id.time() < replaced);
    later.retain(|id| id.revision() >= revision && id.time() >= since && ours(id));
    later.sort_unstable_by_key(SnapshotId::time);
    for id in later.into_iter().take(MOST_ASKED) {
        let Some(loaded) = of_member(known, history, &id)? else { continue };
        let ours = match before {
            Some(before) => goes_on(state(&before.manifest), state(&loaded.manifest)),
            None => window.holds(&id),
        };
        let ours = ours && has_common_rows(known, history, loaded, id.revision())? != Some(false);
        let first = loaded.manifest.compact_revision.unwrap_or(Revision(1)).max(revision);
        if ours && first <= id.revision() {
            return Ok(Some((id, first)));
        }
    }
    Ok(None)
}

/// Whether a snapshot has the newest rows that a history has up to a revision, of some keys. `None`
/// where nobody can say: no key opens them, they are damaged, or etcd had dropped them.
pub(super) fn has_common_rows(
    known: &KnownCluster,
    history: &History,
    loaded: &LoadedManifest,
    up_to: Revision,
) -> Decided<Option<bool>> {
    // What a member had alone is in no snapshot of the others.
    let rows = newest_rows(known, history, up_to.min(history.agreed_until))?;
    if rows.is_empty() {
        return Ok(None);
    }
    match known.shares_rows(loaded, rows)? {
        Ok(shared) => Ok(*shared),
        // That is told when the moment is built.
        Err(error) if cannot_open(error) => Ok(None),
        Err(error) => Err(error.clone().into()),
    }
}

/// The last changes of some keys, of those up to a revision.
fn newest_rows(known: &KnownCluster, history: &History, up_to: Revision) -> Decided<Vec<Row>> {
    let (mut rows, mut keys) = (Vec::new(), BTreeSet::new());
    let usable = |one: &&ListedSegment| {
        let opens = !one.is_encrypted() || known.has_key;
        one.first <= up_to && opens && !known.damaged_segments.contains(one.key())
    };
    let segments = known.segments(history.id)?;
    for one in segments.iter().rev().filter(usable).take(MOST_SEGMENTS) {
        let found = match known.last_rows(one, up_to)? {
            Ok(found) => found,
            Err(error) if cannot_open(error) => continue,
            Err(error) => return Err(error.clone().into()),
        };
        for (at, message) in found.iter().rev() {
            let key = KeyValue::parse(message).map(|row| row.key.to_vec());
            if keys.len() < MOST_KEYS && keys.insert(key) {
                rows.push((*at, message.clone()));
            }
        }
        if keys.len() == MOST_KEYS {
            break;
        }
    }
    Ok(rows)
}

fn cannot_open(error: &RepositoryError) -> bool {
    is_damage(error) || matches!(error, RepositoryError::NoIdentity { .. })
}

/// Whether a history had gone beyond the revision of a snapshot when that was taken, as far as the
/// heads tell: then it is of another state of the cluster.
fn was_beyond(known: &KnownCluster, history: &History, id: &SnapshotId) -> Result<bool, Unread> {
    let (next, segments) = (Revision(id.revision().0 + 1), known.segments(history.id)?);
    let Some(one) = segments.iter().rfind(|one| one.first <= next) else { return Ok(false) };
    let head = known.head(one)?.as_ref();
    Ok(head.is_ok_and(|head| head.last >= next && head.to < id.time()))
}

/// Revision and raft index.
type State = (Revision, Option<RaftIndex>);

pub(crate) fn state(manifest: &Manifest) -> State {
    (manifest.revision, manifest.raft_index)
}

/// Whether a state of a cluster came out of an earlier one. Each revision takes an entry of raft's
/// log at least. A cluster that was restored begins a new log, also where it has the id of the old
/// one: its revisions are others.
pub(crate) fn goes_on(earlier: State, later: State) -> bool {
    // A new cluster of etcd 3.4 may have noted no index yet.
    let ((first, from), (last, Some(to))) = (earlier, later) else { return false };
    let from = from.unwrap_or_default();
    let entries = i64::try_from(to.0.saturating_sub(from.0)).unwrap_or(i64::MAX);
    last >= first && to >= from && entries >= last.0 - first.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_does_not_go_on_with_the_old_one() {
        let at = |revision, index| (Revision(revision), Some(RaftIndex(index)));
        for (earlier, later, expected) in [
            (at(31, 40), at(31, 40), true),
            (at(31, 40), at(90, 99), true),
            (at(31, 40), at(90, 98), false),
            // A log of its own, and a raised revision.
            (at(31, 40), at(90, 63), false),
            (at(31, 40), at(1_000_000_032, 90), false),
            (at(31, 40), at(30, 90), false),
            (at(31, 40), (Revision(90), None), false),
        ] {
            assert_eq!(goes_on(earlier, later), expected, "{earlier:?} {later:?}");
        }
    }
}
