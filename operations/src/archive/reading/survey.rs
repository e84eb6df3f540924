//! What is archived of a cluster, as the heads of its segments say. No key is needed.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, HoldState, Identities, ListedSegment, Repository, StoreFault,
};
use etcdr_schemas::report::StreamPart;
use etcdr_schemas::stream::{HistoryId, HistoryRecord, SegmentHead};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use futures_util::{StreamExt as _, stream};

use super::timeline_records::{FoundRecord, any_record, record};
use super::timelines::{History, in_order};
use crate::setup::trust::known::{Reader, Unread};

/// Heads that are read at once.
const AT_ONCE: usize = 16;

/// A history, and the segments that are there.
#[derive(Debug, Clone)]
pub struct SurveyedHistory {
    /// Where it begins.
    pub record: HistoryRecord,
    /// What is wrong with its record, which follows from the rest then.
    pub lost: Option<String>,
    /// Its segments, by their first revision.
    pub segments: Vec<SurveyedSegment>,
    /// The last of the moments of each hold, also of one that has expired: older segments that are
    /// there may be so for it.
    pub held: Vec<Revision>,
    /// What is missing up to this revision was deleted for its age.
    pub pruned_until: Option<Revision>,
    /// What it has after this revision is not what the majority of the members held.
    pub agreed_until: Revision,
}

/// A segment that is there.
#[derive(Debug, Clone)]
pub struct SurveyedSegment {
    /// As the listing has it.
    pub listed: ListedSegment,
    /// Its head, or why it cannot be used.
    pub head: Result<SegmentHead, String>,
}

/// Reads the heads of all segments of a cluster, the oldest history first.
///
/// # Errors
/// When the store does not answer.
pub async fn survey(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<Vec<SurveyedHistory>, RepositoryError> {
    let none = Identities::none();
    let reader = Reader::new(repository, cluster, &none);
    // What is there does not depend on the time.
    let mut known = reader.nothing(DateTime::<Utc>::MIN_UTC);
    let read = reader.decide(&mut known, |known| {
        Unread::all(known.histories()?.iter().map(|id| {
            let listed = known.segments(*id)?;
            let found =
                if listed.is_empty() { record(known, *id)? } else { any_record(known, *id)? };
            Ok(found.map(|found| (found, listed.to_vec())))
        }))
    });
    let mut there: Vec<_> = read.await?.into_iter().flatten().collect();
    if there.is_empty() {
        return Ok(Vec::new());
    }
    in_order(&mut there, |(found, _)| &found.record);
    let records: Vec<_> = there.iter().map(|(found, _)| &found.record).collect();
    let histories = History::of(&records);
    let holds = repository.holds(cluster, DateTime::<Utc>::MIN_UTC).await?;
    let ledger = repository.ledger(cluster).await?;
    let mut surveyed = Vec::new();
    for ((FoundRecord { record, lost }, listed), history) in there.into_iter().zip(histories) {
        surveyed.push(SurveyedHistory {
            record,
            lost,
            segments: heads_of(repository, listed).await?,
            held: held(&holds, history.id),
            pruned_until: ledger.changes_until(history.id),
            agreed_until: history.agreed_until,
        });
    }
    Ok(surveyed)
}

/// Reads the heads of segments, except for those that are gone since they were listed.
///
/// # Errors
/// When the store does not answer.
pub(crate) async fn heads_of(
    repository: &Repository,
    listed: Vec<ListedSegment>,
) -> Result<Vec<SurveyedSegment>, RepositoryError> {
    let mut heads = stream::iter(listed)
        .map(|listed| async move {
            let head = repository.segment_head(&listed).await;
            (listed, head)
        })
        .buffered(AT_ONCE);
    let mut segments = Vec::new();
    while let Some((listed, head)) = heads.next().await {
        let head = match head {
            Ok(head) => Ok(head),
            Err(error) => match error.store_fault() {
                // Packed or pruned since the listing.
                Some(StoreFault::Missing) => continue,
                Some(_) => return Err(error),
                None => Err(error.to_string()),
            },
        };
        segments.push(SurveyedSegment { listed, head });
    }
    Ok(segments)
}

fn held(holds: &BTreeMap<SnapshotId, HoldState>, history: HistoryId) -> Vec<Revision> {
    let held = holds.values().filter_map(|state| match state {
        HoldState::Holds(hold) => Some(hold.moments()),
        _ => None,
    });
    let own = held.flatten().filter(|moments| moments.history == history);
    own.map(|moments| moments.last).collect()
}

impl SurveyedHistory {
    /// The newest revision with a hash of the members.
    #[must_use]
    pub fn hashed(&self) -> Option<Revision> {
        let heads = self.segments.iter().filter_map(|one| one.head.as_ref().ok());
        heads.filter_map(|head| Some(head.hash_kv.as_ref()?.revision)).max()
    }

    /// The last revision of the segment that has a revision, or the one after it.
    pub(super) fn end_of_segment(&self, at: Revision) -> Revision {
        let heads = self.segments.iter().filter_map(|one| one.head.as_ref().ok());
        let around = heads.filter(|head| head.first.0 <= at.0 + 1 && head.last >= at);
        around.map(|head| head.last).max().unwrap_or(at)
    }

    /// What is archived without a gap, in order. Where nothing has changed since the history began,
    /// that is the revision of its snapshot.
    #[must_use]
    pub fn parts(&self) -> Vec<StreamPart> {
        let history = self.record.history;
        let mut parts = vec![StreamPart::none(history, self.record.base)];
        for head in self.segments.iter().filter_map(|one| one.head.as_ref().ok()) {
            let Some(part) = parts.last_mut() else { break };
            let last = head.last.min(self.agreed_until);
            if last <= part.last {
                // A pack holds it besides, or the snapshot does.
                continue;
            }
            if head.first.0 <= part.last.0.saturating_add(1) {
                (part.last, part.to, part.until) = (last, head.to, head.until);
                part.segments += 1;
                continue;
            }
            parts.push(StreamPart {
                history,
                first: head.first,
                last,
                from: head.from,
                to: head.to,
                until: head.until,
                segments: 1,
            });
        }
        // What followed the snapshot may have been too old to be kept.
        if parts.len() > 1 && parts.first().is_some_and(|first| first.segments == 0) {
            parts.remove(0);
        }
        parts
    }
}
