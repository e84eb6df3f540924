//! Deletes the votes that agents have left after a conflict, or lack the permission to delete.

use chrono::TimeDelta;
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::SweptKind;
use object_store::ObjectMeta;

use super::{GarbageObject, SweepOptions, SweepSummary};
use crate::error::Result;
use crate::inventory::{ClusterObjects, Grace};
use crate::layout;
use crate::repository::Repository;
use crate::store::objects::WriteCondition;

/// The time for which votes outlast any grace period, because a stalled upload may still arrive.
const MIN_VOTE_AGE: TimeDelta = TimeDelta::days(1);

/// The maximum number of votes that one garbage collection deletes. An agent that cannot delete
/// leaves about as many in a week.
const MAX_VOTE_DELETIONS_PER_GC: usize = 250_000;

impl Repository {
    pub(super) async fn delete_old_votes(
        &self,
        cluster: &ClusterName,
        objects: &ClusterObjects,
        options: SweepOptions,
        swept: &mut SweepSummary,
    ) -> Result<()> {
        if self.write_condition() != WriteCondition::NotKept {
            return Ok(());
        }

        let grace = options.grace_period();
        let grace = Grace { age: grace.age.max(MIN_VOTE_AGE), ..grace };
        let to_garbage = |ObjectMeta { location: key, last_modified, size, .. }| {
            let is_old = layout::parse_vote(&key).is_some() && grace.passed(objects, last_modified);
            is_old.then_some(GarbageObject { key, kind: SweptKind::Claim, size })
        };
        let prefix = layout::votes(cluster);
        let old = self.list_records(&prefix, MAX_VOTE_DELETIONS_PER_GC, to_garbage).await?;
        self.delete_garbage(cluster, old, options, swept).await.map(drop)
    }
}
