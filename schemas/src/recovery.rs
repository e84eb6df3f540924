//! The records that supervisors use to agree on a new cluster after a permanent loss of quorum.
//!
//! The records are stored in the repository under the ID of the lost cluster. A recovered cluster
//! has a new ID, so earlier records do not apply to it.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, MemberId, RaftIndex, SnapshotId};
use crate::manifest::Member;

/// The maximum size of a loss declaration or a recovery plan, in bytes.
pub const MAX_RECOVERY_BYTES: u64 = 256 << 10;

/// The format version of loss declarations and recovery plans.
pub const RECOVERY_FORMAT: u32 = 1;

/// An operator's statement that the data of an ended lineage is not wanted back, which clears its
/// alarm. Stored as `<cluster>/recovery/accepted/<last snapshot>.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossAcceptance {
    /// The format version.
    pub format: u32,
    /// The last snapshot before the loss.
    pub last_snapshot: SnapshotId,
    /// The time of the statement.
    pub accepted_at: DateTime<Utc>,
}

/// A declaration that a member's data is lost, written after its supervisor has checked the disk.
/// Stored as `<cluster>/recovery/<cluster id>/lost/<member id>.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossDeclaration {
    /// The format version. Always 1.
    pub format: u32,
    /// The etcd cluster ID.
    pub cluster_id: ClusterId,
    /// The member ID.
    pub member_id: MemberId,
    /// The last member list that the supervisor saw.
    pub members: Vec<Member>,
    /// The cluster's raft index at the time of that member list; 0 if unknown.
    #[serde(default)]
    pub raft_index: RaftIndex,
    /// The ID of the repository that the declaration was written to. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// The problem that the supervisor found.
    pub why: String,
    /// When the declaration was written.
    pub declared_at: DateTime<Utc>,
}

/// The plan that all supervisors restore from, stored as `<cluster>/recovery/<cluster
/// id>/plan.json`. Each lost cluster has one plan, which is never modified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryPlan {
    /// The format version. Always 1.
    pub format: u32,
    /// The ID of the lost etcd cluster.
    pub lost: ClusterId,
    /// The ID of the repository that the plan was written to. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// The snapshot to restore.
    pub snapshot: SnapshotId,
    /// The cluster token of the new cluster.
    pub token: String,
    /// The amount by which the revision is bumped.
    pub bump: i64,
    /// The ID of the new cluster, derived from the members, token, snapshot and revision bump. A
    /// supervisor that computes another ID has restored different data and does not start etcd.
    pub cluster_id: ClusterId,
    /// The members of the new cluster, with their new IDs.
    pub members: Vec<Member>,
    /// The names of the members that the operator excluded. They can join later.
    pub given_up: Vec<String>,
    /// When the plan was written.
    pub planned_at: DateTime<Utc>,
}
