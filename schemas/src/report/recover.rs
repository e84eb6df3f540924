//! The report of `etcdr recover`.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::objects::Comparison;
use crate::ids::{ClusterId, RaftIndex, Term};
use crate::notice::Unevaluated;
use crate::revision::Revision;

/// The report of `etcdr recover`: the diagnosis, the recovery points and the steps that were run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverReport {
    /// The name of this host's member.
    pub host: String,
    /// The diagnosis as a stable code, such as `quorum_lost`.
    ///
    /// - Serving with this member: `healthy`, `api_server_down`, `objects_deleted`, `peer_down`,
    ///   `stale_peers`, `no_space`, `corrupt_alarm`.
    ///
    /// - Serving without this member: `member_lost`, `member_starting`, `replaced`, `stopped`.
    ///
    /// - Needs a restore: `quorum_lost`, `empty_cluster`.
    ///
    /// - Uncertain: `behind`, `other_cluster`, `peer_is_newer`, `peers_unqueryable`,
    ///   `archive_advancing`.
    ///
    /// - The host has a problem: `address_changed`, `no_saved_files`, `files_lost`,
    ///   `files_missing`, `other_authorities`, `kubelet_stopped`, `certificates_expired`,
    ///   `disk_full`.
    ///
    /// - The host runs an API server whose etcd is on other hosts: `etcd_elsewhere`.
    ///
    /// - The host has the copy that `--rehearsal` has restored: `rehearsal`.
    ///
    /// A cluster that serves after a reset is `empty_cluster`, and one that serves after a rollback
    /// or fork is `behind`, even if its revision has overtaken the backups.
    #[serde(default)]
    pub situation: String,
    /// The findings, one sentence each.
    pub found: Vec<String>,
    /// The state of each member, starting with this host's.
    #[serde(default)]
    pub members: Vec<RecoverMember>,
    /// What to do if a restore is not the right action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instead: Option<Instead>,
    /// The recovery points in the repository, starting with the default source.
    #[serde(rename = "moments")]
    pub points: Vec<RecoverPoint>,
    /// The databases on this host that a recovery can start from, one sentence each.
    pub survivors: Vec<String>,
    /// The data that is restored, or would be restored with `--yes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<RecoverSource>,
    /// The keys that a restore removes and recreates. Present if a source is named or with
    /// `--dry-run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// With `--dry-run`: the steps that `--yes` would run.
    pub plan: Vec<String>,
    /// The steps that were run; empty if nothing was changed.
    pub steps: Vec<RecoverStep>,
    /// The duration of the whole command, including the diagnosis. Present if steps were run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub milliseconds: Option<u64>,
    /// Whether this host's control plane was recovered and confirmed to work.
    pub running: bool,
    /// The remaining manual steps, in order.
    ///
    /// If `recover` cannot confirm the restart of the controller manager, scheduler or kubelet, it
    /// lists the restart as a follow-up task in the report's `next` field.
    pub next: Vec<String>,
    /// The commands to run next, in order, each with its host.
    ///
    /// If you must choose a side, `instructions` lists alternatives rather than steps, and
    /// `instead` contains a command that changes nothing.
    #[serde(default)]
    pub instructions: Vec<RecoverInstruction>,
    /// The reason why this host's etcd does not serve its data, and the steps to try before
    /// `instructions`. Absent if etcd serves, if the data is lost or corrupt, or if a source or an
    /// action is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<RecoverCause>,
    /// The data that could not be evaluated and may be newer than the source; absent if there is
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unevaluated: Vec<Unevaluated>,
    /// The start of an interrupted recovery that is not resumed, because the cluster may have
    /// advanced since. Absent if there is no such recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned_recovery: Option<DateTime<Utc>>,
}

/// The reason why a member does not serve, although its data may be intact.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverCause {
    /// The cause as a stable code. Newer versions may add others.
    ///
    /// - The disk: `not_mounted`, `data_moved`, `disk_read_only`, `disk_full`.
    ///
    /// - The service: `held`, `runtime_stopped`, `kubelet_stopped`, `duplicate_manifest`,
    ///   `image_unavailable`, `unit_masked`, `user_missing`, `dependency_failed`,
    ///   `program_missing`, `condition_failed`, `setup_failed`, `stopped`, `starting`.
    ///
    /// - k3s and RKE2: `token_mismatch`, `files_newer`.
    ///
    /// - etcd: `certificates_expired`, `peer_certificate`, `flag_rejected`, `database_locked`,
    ///   `frozen`, `etcd_too_old`, `exited`, `unknown`, and the symptoms `killed` and
    ///   `start_limit`.
    ///
    /// - The other members: `peer_urls_blocked`, `peers_down`.
    pub code: String,
    /// The cause in words, followed by the reason if etcd must not be started.
    pub summary: String,
    /// Whether etcd may run on this host's data: `safe`, or `unverified` if the data cannot be
    /// compared with the backups. Any other value is a reason not to start etcd: `held`,
    /// `later_restore`, `other_cluster`, `other_data`, `not_a_member`, `force_new_cluster`,
    /// `behind` or `log_behind`.
    pub start: String,
    /// The steps that replace no data, in order. They start etcd only if `start` allows it.
    pub steps: Vec<RecoverInstruction>,
}

/// The state of an etcd member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverMember {
    /// The member's name.
    pub name: String,
    /// `serving`, `no_quorum`, `not_ready`, `unqueryable`, `refused` or `unreachable`.
    pub state: String,
    /// The member's cluster ID. For this host, the cluster ID, revision, term and index may be read
    /// from disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The member's revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The member's last raft term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_term: Option<Term>,
    /// The member's last raft index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<RaftIndex>,
}

/// The data that a recovery restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverSource {
    /// A name for `--to`, or a directory for `--from`.
    pub name: String,
    /// The revision of the source, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The number of known changes that the source lacks. A revision bump is not counted. If a
    /// restore lies in between, only the changes since that restore are known.
    pub revisions_given_up: u64,
}

/// Commands to run on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverInstruction {
    /// The member name of the host; absent if `why` specifies where to run the commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The explanation.
    pub why: String,
    /// The commands, quoted for a POSIX shell. Stop at the first one that fails.
    pub commands: Vec<String>,
}

/// An alternative to a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Instead {
    /// The reason, and anything else that must be done.
    pub why: String,
    /// The command.
    pub command: String,
}

/// A recovery point in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverPoint {
    /// The name to pass to `--to`.
    pub name: String,
    /// The time of the recovery point.
    pub at: DateTime<Utc>,
    /// The revision of the recovery point, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// A description of the recovery point.
    pub what: String,
}

/// A completed step of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoverStep {
    /// A description of the step.
    pub what: String,
    /// The duration, in milliseconds.
    pub milliseconds: u64,
}
