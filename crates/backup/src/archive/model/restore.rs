//! Carries out the product's plans on the true states.

use etcdr_repository::SnapshotName;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{Revision, SnapshotId};

use super::etcd::Data;
use super::store::Store;
use crate::archive::graph::search::find_recovery_point;
use crate::archive::reading::joins::JoinCheck;
use crate::archive::{FoundPoint, PointName, SearchScope};

/// The result of a restore.
pub(super) struct Restored {
    pub(super) data: Data,
    /// The run of the cluster that the last replayed object came from.
    pub(super) run: usize,
    /// The plan, unless the name selected a snapshot.
    pub(super) plan: Option<FoundPoint>,
}

/// The reason why a restore gives no state that existed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The product reported this error, and restored nothing.
    Refused(String),
    /// The product combined two histories in this timeline.
    Spliced(TimelineId, String),
}

pub(super) fn restore_now(store: &Store) -> Result<Restored, Failure> {
    restore_point(store, PointName::Now, SearchScope::Cluster(None))
}

pub(super) fn restore_pinned(
    store: &Store,
    (timeline, revision): (TimelineId, Revision),
) -> Result<Restored, Failure> {
    restore_point(store, PointName::Revision(revision), SearchScope::Timeline(timeline))
}

/// Restores a name that the product printed: a pinned name or a snapshot ID.
pub(super) fn restore_printed(store: &Store, name: &str) -> Result<Restored, Failure> {
    let parsed: SnapshotName = name.parse().unwrap();
    match parsed.timeline().zip(parsed.revision()) {
        Some(point) => restore_pinned(store, point),
        None => restore_snapshot(store, name.parse().unwrap()),
    }
}

fn restore_snapshot(store: &Store, id: SnapshotId) -> Result<Restored, Failure> {
    let snapshot = store.snapshot(&id).ok_or(Failure::Refused(format!("{id} does not exist")))?;
    Ok(Restored { data: snapshot.etcd.data.clone(), run: snapshot.etcd.run, plan: None })
}

/// Plans and replays a point. A segment that the replay rejects is left out of the next plan.
pub(super) fn restore_point(
    store: &Store,
    name: PointName,
    scope: SearchScope,
) -> Result<Restored, Failure> {
    let mut rejected = Vec::new();
    loop {
        let found = store.search(&rejected, |cache| find_recovery_point(cache, None, name, scope));
        let plan = match found.map_err(|error| Failure::Refused(error.to_string()))? {
            Some(plan) => plan,
            None if name == PointName::Now => {
                let latest = store.latest(&SnapshotName::latest());
                let latest = latest.map_err(|error| Failure::Refused(error.to_string()))?;
                return restore_snapshot(store, latest);
            }
            None => return Err(Failure::Refused("nothing is archived".to_owned())),
        };
        match replay(store, plan) {
            Ok(result) => return result,
            Err(key) if rejected.contains(&key) => return Err(Failure::Refused(key)),
            Err(key) => rejected.push(key),
        }
    }
}

/// Applies the segments of a plan to its base snapshot, or returns the key of the one that the
/// product's check of the joins rejects.
fn replay(store: &Store, plan: FoundPoint) -> Result<Result<Restored, Failure>, String> {
    let Some(base) = store.snapshot(&plan.base).map(|snapshot| &snapshot.etcd) else {
        return Ok(Err(Failure::Refused(format!("the base {} does not exist", plan.base))));
    };
    let (mut data, mut run) = (base.data.until(plan.revision), base.run);
    let mut splice = None;

    let mut check = JoinCheck::new(plan.base_position);
    for (index, (listed, header)) in plan.segments.iter().enumerate() {
        let segment = store.segment(&(header.timeline, header.first, header.kind)).unwrap();
        let header = &segment.header;
        let mut join = check.begin(header, plan.segments.get(index + 1).map(|(_, next)| next));
        let mut changes = segment.changes();
        changes.retain(|change| join.record(change.row_key(), &change.message));
        join.finish().map_err(|_| listed.key().to_owned())?;

        changes.retain(|it| data.revision() < it.revision && it.revision <= plan.revision);
        if let Some((first, last)) = changes.first().zip(changes.last()) {
            let next = segment.end.until(last.revision);
            if !(first.parent.includes(&data) && data.includes(&first.parent)) {
                splice = Some((header.timeline, format!("{next:?} is replayed on {data:?}")));
            }
            (data, run) = (next, segment.run);
        }
    }

    if data.revision() != plan.revision || plan.revision < base.compacted {
        splice = Some((plan.timeline, format!("{data:?} stands for revision {}", plan.revision)));
    }
    Ok(match splice {
        Some((timeline, text)) => Err(Failure::Spliced(timeline, text)),
        None => Ok(Restored { data, run, plan: Some(plan) }),
    })
}
