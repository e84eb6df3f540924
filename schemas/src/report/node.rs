//! What `etcdr node` says of itself.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::MessagePart;
use crate::ids::{ClusterId, MemberId};
use crate::manifest::Member;
use crate::node_phase::NodePhase;

/// What a node does. It keeps this in its state folder, where `etcdr node status` reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    /// What it does.
    pub phase: NodePhase,
    /// Why, in one sentence.
    pub why: String,
    /// What a person can do about it; empty when nothing is needed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next: String,
    /// The parts of `next`; absent if it is plain text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_parts: Vec<MessagePart>,
    /// Since when.
    pub since: DateTime<Utc>,
    /// Process id of the etcdr that wrote this.
    pub etcdr_pid: u32,
    /// Process id of etcd while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_pid: Option<i32>,
    /// Version of the etcd program.
    pub etcd_version: String,
}

/// `etcdr node status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatusReport {
    /// What the node does; absent when none ever ran here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeStatus>,
    /// Id of the member, as far as it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<MemberId>,
    /// Id of its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// All members, as they were last seen.
    pub members: Vec<Member>,
}
