//! Applies changes to the membership and the cluster version.
//!
//! A restore replaces the membership, and uses the old members only to infer names and peer URLs.
//! etcd's validation of membership changes is therefore not reproduced.

use etcdr_schemas::{EtcdVersion, MemberId};
use serde_json::{Map, Value};

use super::outcome::{ApplyError, ApplyResult};
use super::small_buckets::SmallBuckets;
use crate::format::buckets::cluster::VERSION;
use crate::format::buckets::{CLUSTER, MEMBERS, MEMBERS_REMOVED};
use crate::format::request::ClusterChange;
use crate::plan;

/// The maximum size of a member's JSON record.
const MAX_MEMBER_BYTES: usize = 1 << 16;

// The values of `raftpb.ConfChangeType`.
const ADD: u64 = 0;
const REMOVE: u64 = 1;
const UPDATE: u64 = 2;
const ADD_LEARNER: u64 = 3;

pub(super) fn cluster_version(buckets: &SmallBuckets) -> Option<EtcdVersion> {
    std::str::from_utf8(buckets.get(CLUSTER, VERSION)?).ok()?.parse().ok()
}

pub(super) fn apply(buckets: &mut SmallBuckets, change: &ClusterChange<'_>) -> ApplyResult {
    match change {
        ClusterChange::Version(version) => {
            plan::require_supported_version("cluster version", version).map_err(|_| {
                ApplyError::NotReproducible(
                    "the request upgrades the cluster to an unknown etcd version",
                )
            })?;
            buckets.put(CLUSTER, VERSION, version.to_vec())
        }
        ClusterChange::Attributes { member, json } => update_member(buckets, *member, |stored| {
            stored.extend(json.as_object().cloned().unwrap_or_default());
        }),
        ClusterChange::Membership { kind, member, json } => {
            let key = member_key(*member);
            let mut fields = parse_json_object(json).unwrap_or_default();
            let is_promotion = fields.remove("isPromote") == Some(Value::Bool(true));
            let is_known =
                [MEMBERS, MEMBERS_REMOVED].iter().any(|bucket| buckets.get(bucket, &key).is_some());

            match *kind {
                ADD if is_promotion => update_member(buckets, *member, |stored| {
                    stored.remove("isLearner");
                }),
                ADD | ADD_LEARNER if !is_known && !fields.is_empty() => {
                    buckets.put(MEMBERS, &key, Value::Object(fields).to_string().into_bytes())
                }
                UPDATE => update_member(buckets, *member, |stored| {
                    stored.extend(fields.remove_entry("peerURLs"));
                }),
                REMOVE if buckets.remove(MEMBERS, &key) => {
                    buckets.put(MEMBERS_REMOVED, &key, b"removed".to_vec())
                }
                _ => Ok(()),
            }
        }
    }
}

/// Edits a member's JSON record. Does nothing if the record is missing or invalid.
fn update_member(
    buckets: &mut SmallBuckets,
    member: u64,
    edit: impl FnOnce(&mut Map<String, Value>),
) -> ApplyResult {
    let key = member_key(member);
    let Some(mut stored) = buckets.get(MEMBERS, &key).and_then(parse_json_object) else {
        return Ok(());
    };
    edit(&mut stored);
    buckets.put(MEMBERS, &key, Value::Object(stored).to_string().into_bytes())
}

fn parse_json_object(json: &[u8]) -> Option<Map<String, Value>> {
    (json.len() <= MAX_MEMBER_BYTES).then(|| serde_json::from_slice(json).ok())?
}

fn member_key(member: u64) -> Vec<u8> {
    MemberId(member).to_string().into_bytes()
}
