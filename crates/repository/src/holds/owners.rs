//! Keeps each owner's part of a hold in an object of its own, on a storage backend without
//! conditional writes. There, an update of the hold can overwrite another owner's.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_schemas::hold::{Hold, Holder, MAX_HOLD_BYTES};
use etcdr_schemas::{ClusterName, Diagnose as _, Sha256Digest, SnapshotId};
use object_store::path::Path;

use super::holders::{
    combine_holders, extend_hold_for_archive, is_archive_hold, list_holders, merge_holds,
    new_archive_hold,
};
use super::{HoldState, hold_state};
use crate::error::{Error, Result};
use crate::layout;
use crate::records::JsonRecord as _;
use crate::repository::Repository;
use crate::store::objects::WriteCondition;

/// The maximum number of owners of one hold, including those that have released it.
const MAX_OWNERS: usize = 10_000;

/// The name of the change archive's part.
const ARCHIVE_OWNER: &str = "archive";

impl Repository {
    /// Adds the parts of a hold that its combined object, which has the given `state`, has lost.
    pub(super) async fn merge_owner_objects(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        mut state: HoldState,
        now: DateTime<Utc>,
    ) -> Result<HoldState> {
        for key in self.list_owner_objects(cluster, id).await? {
            let part = match self.read_small_object(&key, MAX_HOLD_BYTES).await {
                Err(error) if !error.is_permanent() => return Err(error),
                read => read.and_then(|bytes| Hold::decode(&key, &bytes)),
            };
            state = add_part(state, hold_state(id, part, now));
        }
        Ok(state)
    }

    /// Stores the parts in which `hold` differs from the `previous` state.
    pub(super) async fn write_owner_objects(
        &self,
        cluster: &ClusterName,
        previous: Option<&HoldState>,
        hold: &Hold,
        now: DateTime<Utc>,
    ) -> Result<()> {
        if self.write_condition() != WriteCondition::NotKept {
            return Ok(());
        }
        for (owner, part) in changed_parts(previous, hold, now) {
            self.put_record(&layout::hold_owner(cluster, &hold.snapshot, &owner), &part).await?;
        }
        Ok(())
    }

    /// Lists the keys of a hold's parts. Sends no request to a backend with conditional writes.
    pub(crate) async fn list_owner_objects(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
    ) -> Result<Vec<Path>> {
        if self.write_condition() != WriteCondition::NotKept {
            return Ok(Vec::new());
        }

        let prefix = layout::hold_owners(cluster, id);
        let keys = self.list_records(&prefix, MAX_OWNERS + 1, |entry| {
            (entry.location.extension() == Some("json")).then_some(entry.location)
        });
        let keys = keys.await?;
        if keys.len() > MAX_OWNERS {
            return Err(Error::damaged(prefix, format!("it has more than {MAX_OWNERS} owners")));
        }
        Ok(keys)
    }
}

/// Returns the name of a holder's part. One user has a part for each range of recovery points.
fn owner_name(holder: &Holder) -> String {
    let range = holder.points.map(|points| format!("{}@{}", points.last, points.timeline));
    let by = holder.by.as_ref().map(|by| format!("/{by}"));
    let identity = range.unwrap_or_default() + &by.unwrap_or_default();
    Sha256Digest::of(identity.as_bytes()).to_string()
}

/// Splits a hold into one for each owner.
fn split(hold: &Hold) -> BTreeMap<String, Hold> {
    if is_archive_hold(hold) {
        return BTreeMap::from([(ARCHIVE_OWNER.to_owned(), hold.clone())]);
    }

    let to_part = |holder| Some((owner_name(&holder), combine_holders(vec![holder], hold)?));
    let mut parts: BTreeMap<_, _> = list_holders(hold).into_iter().filter_map(to_part).collect();
    if let Some(until) = hold.stream.and_then(|stream| stream.needed_until) {
        let part = new_archive_hold(hold.snapshot, None, hold.created_at, until);
        parts.insert(ARCHIVE_OWNER.to_owned(), part);
    }
    parts
}

/// Returns the time that orders the versions of a part. A user's expiry does not, because agents
/// extend it, and they must never write a user's object.
fn version(part: &Hold) -> Option<DateTime<Utc>> {
    if is_archive_hold(part) { part.expires_at } else { Some(part.created_at) }
}

/// Returns the parts to write. A released part expires, which needs no permission to delete.
fn changed_parts(
    previous: Option<&HoldState>,
    hold: &Hold,
    now: DateTime<Utc>,
) -> BTreeMap<String, Hold> {
    let mut before = match previous {
        Some(HoldState::Holds(previous)) => split(previous),
        _ => BTreeMap::new(),
    };
    let mut changed = if hold.is_active(now) { split(hold) } else { BTreeMap::new() };
    changed
        .retain(|owner, part| before.remove(owner).is_none_or(|it| version(&it) != version(part)));

    let expires_at = Some(DateTime::UNIX_EPOCH);
    let release = |(owner, part)| (owner, Hold { expires_at, stream: None, ..part });
    changed.extend(before.into_iter().map(release));
    changed
}

/// Adds a part to the state of a hold. A part only ever adds protection.
fn add_part(state: HoldState, part: HoldState) -> HoldState {
    match (state, part) {
        (HoldState::Holds(hold), HoldState::Holds(part)) => HoldState::Holds(merge(hold, part)),
        (HoldState::Expired(_), part @ (HoldState::Holds(_) | HoldState::Unreadable(_))) => part,
        (state, _) => state,
    }
}

fn merge(hold: Hold, part: Hold) -> Hold {
    let known = split(&hold);
    let is_known = |(owner, part)| known.get(owner).is_some_and(|it| version(it) >= version(part));
    if split(&part).iter().all(is_known) {
        hold
    } else if !is_archive_hold(&part) {
        merge_holds(hold, part)
    } else if is_archive_hold(&hold) {
        part
    } else {
        extend_hold_for_archive(hold, part.expires_at)
    }
}
