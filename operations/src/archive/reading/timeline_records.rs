//! Where histories begin. What a lost or damaged record had said follows from the segments and
//! snapshots that are there: one small object must not take everything with it.

use std::cmp::Reverse;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, Repository, StoreFault};
use etcdr_schemas::stream::{
    HistoryBeginning, HistoryId, HistoryRecord, STREAM_FORMAT, SegmentHead,
};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::setup::trust::known::{KnownCluster, Reader, Unread};

pub(crate) use crate::setup::trust::known::{is_damage, is_unusable};

/// A clock may be wrong by so much.
const CLOCKS: TimeDelta = TimeDelta::minutes(10);
/// Damaged segments that are passed over to find the first sound one.
const MOST_DAMAGED: usize = 16;
/// Snapshots whose manifests are read to find the one that a history began with.
const MOST_ASKED: usize = 16;

/// The record of a history.
#[derive(Debug, Clone)]
pub(crate) struct FoundRecord {
    /// As it is there, or as it must have been.
    pub(crate) record: HistoryRecord,
    /// What is wrong with the one that is there.
    pub(crate) lost: Option<String>,
}

/// Reads the record of a history, as [`record`] finds it.
///
/// # Errors
/// When the store does not answer.
pub(crate) async fn record_of(
    repository: &Repository,
    cluster: &ClusterName,
    history: HistoryId,
) -> Result<Option<FoundRecord>, RepositoryError> {
    let none = Identities::none();
    let reader = Reader::new(repository, cluster, &none);
    // It does not depend on the time.
    let mut known = reader.nothing(DateTime::<Utc>::MIN_UTC);
    reader.decide(&mut known, |known| record(known, history)).await
}

/// The record of a history. `None`: it is lost, or nobody has signed it where a public key is used,
/// and there is nothing that it would tell of.
pub(crate) fn record(
    known: &KnownCluster,
    history: HistoryId,
) -> Result<Option<FoundRecord>, Unread> {
    let (mut unsigned, why) = match known.record(history)? {
        Ok((record, true)) => {
            return Ok(Some(FoundRecord { record: record.clone(), lost: None }));
        }
        Ok((record, false)) => {
            let why = "the record is unsigned and does not match the archived changes";
            (Some(record), why.to_owned())
        }
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
            (None, "the record is missing".to_owned())
        }
        Err(error) => (None, error.to_string()),
    };
    for one in known.segments(history)?.iter().take(MOST_DAMAGED) {
        let Ok(head) = known.head(one)? else { continue };
        // Whoever can write to the store can write such a record. Changes are signed, and those of
        // some versions do not say how their history began.
        let same = |record: &HistoryRecord| {
            let said = |begun: &HistoryBeginning| {
                (&begun.base, &begun.after) == (&record.base, &record.after)
            };
            head.begun.as_ref().is_none_or(said)
        };
        if let Some(record) = unsigned.take_if(|record| same(record)) {
            return Ok(Some(FoundRecord { record: record.clone(), lost: None }));
        }
        let begun = match head.begun.clone() {
            Some(begun) => begun,
            None => HistoryBeginning { base: base_before(known, history, head)?, after: None },
        };
        let record = HistoryRecord {
            format: STREAM_FORMAT,
            cluster: known.name.clone(),
            history,
            begun_at: head.from,
            base: begun.base,
            after: begun.after,
            by: head.writer.agent.clone(),
        };
        return Ok(Some(FoundRecord { record, lost: Some(why) }));
    }
    Ok(None)
}

/// The same, also where nobody vouches for the record: what its changes are is to be said.
pub(super) fn any_record(
    known: &KnownCluster,
    history: HistoryId,
) -> Result<Option<FoundRecord>, Unread> {
    if let Some(found) = record(known, history)? {
        return Ok(Some(found));
    }
    let there = known.record(history)?.as_ref().ok();
    Ok(there.map(|(record, _)| {
        let lost = Some("the record is not signed".to_owned());
        FoundRecord { record: record.clone(), lost }
    }))
}

/// The snapshot that a history must have begun with: earlier versions note it in its record alone.
/// The first change follows the snapshot, unless it was deleted for its age.
fn base_before(
    known: &KnownCluster,
    history: HistoryId,
    head: &SegmentHead,
) -> Result<SnapshotId, Unread> {
    let last = Revision(head.first.0 - 1);
    let mut before = known.snapshots()?.ids.clone();
    before.retain(|id| id.revision() <= last && id.time() <= head.from + CLOCKS);
    before.sort_by_key(|id| Reverse((id.revision() == last, id.time())));
    for id in before.into_iter().take(MOST_ASKED) {
        let Ok(loaded) = known.manifest(&id)? else { continue };
        let own = loaded.manifest.cluster_id == Some(history.cluster_id);
        if own && loaded.manifest.source.member_id.is_some() {
            return Ok(id);
        }
    }
    Ok(SnapshotId::new(head.from, last, 0))
}
