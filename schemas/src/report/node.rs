//! The status of the supervisor (`etcdr node`).

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Message;
use crate::ids::{ClusterId, MemberId};
use crate::manifest::Member;
use crate::message::json::{Describe, OptionalNextFields};
use crate::node_phase::NodePhase;

/// The status of the supervisor (`etcdr node`). It is saved in the state directory, where `etcdr
/// node status` reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("next", "The recommended action; empty if none is needed."))]
pub struct NodeStatus {
    /// The current phase.
    pub phase: NodePhase,
    /// A one-sentence reason for the phase.
    pub why: String,
    /// The recommended action; empty if none is needed.
    #[serde(flatten, with = "OptionalNextFields")]
    pub next: Message,
    /// When the phase started.
    pub since: DateTime<Utc>,
    /// The process ID of the supervisor.
    pub etcdr_pid: u32,
    /// The process ID of etcd, while it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_pid: Option<i32>,
    /// The version of the etcd binary.
    pub etcd_version: String,
}

/// The report of `etcdr node status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatusReport {
    /// The status of the supervisor; absent if it has never run on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeStatus>,
    /// The member ID, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// The etcd cluster ID, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The last known member list.
    pub members: Vec<Member>,
}
