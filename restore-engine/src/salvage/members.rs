//! Applies changes to the membership and the cluster version.
//!
//! A restore replaces the membership, and uses the old members only to infer names and peer URLs.
//! etcd's validation of membership changes is therefore not reproduced.

use etcdr_schemas::{Behavior, MemberId};
use serde_json::{Map, Value};

use super::outcome::{ApplyEntryError, ApplyEntryResult};
use super::small_buckets::InMemoryBuckets;
use crate::format::buckets::cluster::VERSION;
use crate::format::buckets::{CLUSTER, MEMBERS, MEMBERS_REMOVED};
use crate::format::request::ClusterChange;
use crate::format::schema::parse_version;
use crate::plan;

/// The maximum size of a member's JSON record.
const MAX_MEMBER_JSON_BYTES: usize = 1 << 16;

// The values of `raftpb.ConfChangeType`.
const CONF_CHANGE_ADD_NODE: u64 = 0;
const CONF_CHANGE_REMOVE_NODE: u64 = 1;
const CONF_CHANGE_UPDATE_NODE: u64 = 2;
const CONF_CHANGE_ADD_LEARNER: u64 = 3;

/// Returns `true` if the cluster version shows that every member has `behavior`.
pub(super) fn all_have(buckets: &InMemoryBuckets, behavior: Behavior) -> bool {
    let version = buckets.get(CLUSTER, VERSION).and_then(parse_version);
    version.is_some_and(|version| version.has(behavior))
}

pub(super) fn apply_cluster_change(
    buckets: &mut InMemoryBuckets,
    change: &ClusterChange<'_>,
) -> ApplyEntryResult {
    match change {
        ClusterChange::Version(version) => {
            plan::require_convertible(
                "cluster version",
                version,
                plan::VersionGoal::AsStoredIfUntested,
            )
            .map_err(|_| {
                ApplyEntryError::NotReproducible(
                    "the request upgrades the cluster to an unknown etcd version",
                )
            })?;
            buckets.put(CLUSTER, VERSION, version.to_vec())
        }
        ClusterChange::MemberAttributes { member, json } => {
            update_member(buckets, *member, |stored| {
                stored.extend(json.as_object().cloned().unwrap_or_default());
            })
        }
        ClusterChange::Membership { kind, member, json } => {
            let key = member_key(*member);
            let mut fields = parse_json_object(json).unwrap_or_default();
            let is_promotion = fields.remove("isPromote") == Some(Value::Bool(true));
            let is_known =
                [MEMBERS, MEMBERS_REMOVED].iter().any(|bucket| buckets.get(bucket, &key).is_some());

            match *kind {
                CONF_CHANGE_ADD_NODE if is_promotion => update_member(buckets, *member, |stored| {
                    stored.remove("isLearner");
                }),
                CONF_CHANGE_ADD_NODE | CONF_CHANGE_ADD_LEARNER
                    if !is_known && !fields.is_empty() =>
                {
                    buckets.put(MEMBERS, &key, Value::Object(fields).to_string().into_bytes())
                }
                CONF_CHANGE_UPDATE_NODE => update_member(buckets, *member, |stored| {
                    stored.extend(fields.remove_entry("peerURLs"));
                }),
                CONF_CHANGE_REMOVE_NODE if buckets.remove(MEMBERS, &key) => {
                    buckets.put(MEMBERS_REMOVED, &key, b"removed".to_vec())
                }
                _ => Ok(()),
            }
        }
    }
}

/// Edits a member's JSON record. Does nothing if the record is missing or invalid.
fn update_member(
    buckets: &mut InMemoryBuckets,
    member: u64,
    edit: impl FnOnce(&mut Map<String, Value>),
) -> ApplyEntryResult {
    let key = member_key(member);
    let Some(mut stored) = buckets.get(MEMBERS, &key).and_then(parse_json_object) else {
        return Ok(());
    };
    edit(&mut stored);
    buckets.put(MEMBERS, &key, Value::Object(stored).to_string().into_bytes())
}

fn parse_json_object(json: &[u8]) -> Option<Map<String, Value>> {
    (json.len() <= MAX_MEMBER_JSON_BYTES).then(|| serde_json::from_slice(json).ok())?
}

fn member_key(member: u64) -> Vec<u8> {
    MemberId(member).to_string().into_bytes()
}
