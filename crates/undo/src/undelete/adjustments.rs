//! Finds how the objects of an incident differ from those at the recovery point before it.
//!
//! A long incident deletes keys that were written after its start, and later incidents delete keys
//! that this one must not bring back.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use etcdr_backup::Error;
use etcdr_backup::archive::reading::changes::{ChangeQuery, scan_changes};
use etcdr_backup::archive::reading::incidents::RemovalHistory;
use etcdr_backup::archive::reading::incidents::grouping::MAX_GAP_WITHIN_NAMESPACE;
use etcdr_schemas::Revision;
use etcdr_setup::support::skipped::SkippedData;

use super::backups::Backups;
use super::loss::{ArchivedDeletion, LastValue};
use super::{InclusionReason, SavedObject};
use crate::object_keys::namespace_and_crd_keys;

/// The differences between a recovery point and the objects of the incidents that follow it.
#[derive(Debug, Clone, Default)]
pub struct Adjustments {
    /// The keys of the incidents.
    members: HashMap<Vec<u8>, LastValue>,
    /// The other keys that were deleted after the recovery point.
    others: HashMap<Vec<u8>, OtherRemoval>,
    /// The last values of the keys that were written after the recovery point.
    pub(super) later_values: BTreeMap<Vec<u8>, LaterValue>,
}

#[derive(Debug, Clone, Copy)]
struct OtherRemoval {
    start: Revision,
    /// Whether the object may still have had an owner or a release, and was not orphaned.
    may_be_dependent: bool,
}

/// A value from the change archive.
#[derive(Debug, Clone)]
pub(super) struct LaterValue {
    pub(super) value: Vec<u8>,
    pub(super) lease: i64,
    /// Whether the key is only the namespace or the CRD of a deleted one.
    pub(super) is_dependency: bool,
}

impl Adjustments {
    /// Compares the `deletions` of one stretch, oldest first, with the point before them.
    pub(super) async fn read(
        backups: &mut Backups<'_>,
        history: &RemovalHistory,
        deletions: &[&ArchivedDeletion],
    ) -> Result<Self, Error> {
        let mut adjustments = Self::default();
        let Some(start) = deletions.first().map(|first| first.start) else {
            return Ok(adjustments);
        };
        let mut until = start.at;
        for deletion in deletions {
            adjustments.members.extend(deletion.members.clone());
            until = until.max(deletion.until);
        }

        let stretches = history.period.stretches.iter().zip(&history.removals);
        let later = stretches.skip_while(|(stretch, _)| !stretch.contains(start));
        for removal in later.flat_map(|(_, removals)| &removals.all) {
            let is_beside =
                removal.is_routine_kind() && removal.start.at - until <= MAX_GAP_WITHIN_NAMESPACE;
            let is_earlier =
                removal.start.revision < start.revision && removal.start.at <= start.at;
            if is_earlier || is_beside || adjustments.members.contains_key(&removal.key) {
                continue;
            }
            let facts = removal.facts.as_ref();
            let may_be_dependent =
                facts.is_none_or(|it| !it.owners.is_empty() || it.release.is_some());
            let other = OtherRemoval { start: removal.start.revision, may_be_dependent };
            adjustments.others.entry(removal.key.clone()).or_insert(other);
        }

        // The revision before which each rewritten key has its last value.
        let mut limits: HashMap<Vec<u8>, Revision> = HashMap::new();
        for (key, last) in &adjustments.members {
            if last.written >= Some(start.revision) && last.request.revision > start.revision {
                limits.insert(key.clone(), last.request.revision);
                for container in namespace_and_crd_keys(key) {
                    let own = adjustments.members.get(&container[..]).unwrap_or(last);
                    limits.entry(container.to_vec()).or_insert(own.request.revision);
                }
            }
        }
        if limits.is_empty() {
            return Ok(adjustments);
        }

        let limits = Arc::new(limits);
        let keys = Arc::clone(&limits);
        let query = ChangeQuery {
            selects: Arc::new(move |key| keys.contains_key(key)),
            since: start.at,
            to: Some(until),
            encryption: backups.encryption.clone(),
            loads_values: true,
        };
        let Self { members, later_values, .. } = &mut adjustments;
        let stretch = history.period.stretches.iter().find(|stretch| stretch.contains(start));
        let period = scan_changes(backups.finder, query, |change| {
            let is_in_time = (start.revision..limits[&change.key]).contains(&change.id.revision);
            if is_in_time && !change.is_deletion && stretch.is_some_and(|it| it.contains(change.id))
            {
                let is_dependency = !members.contains_key(&change.key);
                let later = LaterValue { value: change.value, lease: change.lease, is_dependency };
                later_values.insert(change.key, later);
            }
        })
        .await?;
        if let Some(damage) = period.damaged.first() {
            backups.record(SkippedData::corrupt("the change archive", damage));
        }
        Ok(adjustments)
    }

    /// Returns `true` if another incident, or the routine of the cluster, has deleted the object.
    pub(super) fn excludes(&self, object: &SavedObject) -> bool {
        let Some(other) = self.others.get(&object.key[..]) else { return false };
        if object.is_omitted() || object.inclusion_reason == InclusionReason::Dependency {
            return false;
        }
        // Only the recovery point shows the owners of an object that was not written lately.
        let cause = object.cause.as_ref().and_then(|cause| self.members.get(&cause.key[..]));
        !(other.may_be_dependent
            && cause.is_some_and(|cause| cause.request.revision <= other.start))
    }
}
