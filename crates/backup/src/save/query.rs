//! Runs the optional etcd queries that accompany a snapshot.
//!
//! The results add information to the manifest, but a snapshot does not depend on them. Each query
//! has a short timeout, and failures are recorded.

use std::time::Duration;

use etcdr_node::{Error as NodeError, response_timeout};
use etcdr_schemas::MemberId;
use etcdr_schemas::manifest::UnaskedQuestion;

/// The timeout for one optional query. Queries of the same kind run concurrently, so together they
/// delay a snapshot by a few seconds at most.
pub const ETCD_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// An optional etcd query that accompanies a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionalEtcdQuery {
    /// The status of the source member.
    Status,
    /// The list of cluster members.
    Members,
    /// The list of active alarms.
    Alarms,
    /// A linearizable read of the cluster's current revision.
    LinearizableRead,
    /// The status of a member other than the source.
    MemberStatus(MemberId),
    /// The revision up to which the source member has been compacted.
    CompactRevision,
    /// The HashKV of a member.
    HashKv(MemberId),
}

impl OptionalEtcdQuery {
    /// Returns the code that identifies this query in a manifest.
    pub(super) const fn manifest_code(self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Members => "members",
            Self::Alarms => "alarms",
            Self::LinearizableRead => "linearizable_read",
            Self::MemberStatus(_) => "member_status",
            Self::CompactRevision => "compact_revision",
            Self::HashKv(_) => "hash_kv",
        }
    }

    /// Returns the member that this query targets, if the query names one.
    const fn member(self) -> Option<MemberId> {
        match self {
            Self::MemberStatus(member) | Self::HashKv(member) => Some(member),
            _ => None,
        }
    }

    /// Returns the message that describes a failure of this query.
    fn failure_summary(self) -> String {
        match self {
            Self::Status => "cannot get the member's status".to_owned(),
            Self::Members => "cannot list the cluster members".to_owned(),
            Self::Alarms => "cannot list etcd's alarms".to_owned(),
            Self::LinearizableRead => {
                "cannot confirm that the member has the cluster's latest revision".to_owned()
            }
            Self::MemberStatus(member) => format!("member {member} is unreachable"),
            Self::CompactRevision => "cannot compare the members".to_owned(),
            Self::HashKv(member) => format!("cannot get the HashKV of member {member}"),
        }
    }
}

/// An optional etcd query that failed or timed out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedQuery {
    /// The query that failed.
    pub query: OptionalEtcdQuery,
    /// The error message.
    pub reason: String,
    /// Whether etcd rejected the request, in which case a retry would not help.
    pub(crate) is_rejected: bool,
}

impl FailedQuery {
    /// Creates a failure that is not a rejection by etcd.
    pub(crate) fn new(question: OptionalEtcdQuery, reason: impl Into<String>) -> Self {
        Self { query: question, reason: reason.into(), is_rejected: false }
    }

    /// Returns the ID of the unreachable member if this failure is from a member status query.
    pub fn unreachable_member(&self) -> Option<MemberId> {
        match self.query {
            OptionalEtcdQuery::MemberStatus(member) => Some(member),
            _ => None,
        }
    }

    /// Converts this failure to an entry of the manifest's `unasked` list.
    pub(crate) fn to_manifest_entry(&self) -> UnaskedQuestion {
        let reason = self.reason.chars().take(MAX_FAILURE_REASON_CHARS).collect();
        let question = self.query.manifest_code().to_owned();
        UnaskedQuestion { question, member_id: self.query.member(), reason }
    }

    /// Formats this failure as a message for the user.
    pub fn render_text(&self) -> String {
        format!("{}: {}", self.query.failure_summary(), self.reason)
    }
}

/// The maximum length of a failure reason in a manifest, in characters.
const MAX_FAILURE_REASON_CHARS: usize = 500;

/// Awaits `request` for at most [`ETCD_QUERY_TIMEOUT`], and attributes any failure to `query`.
pub async fn run_optional_query<T>(
    query: OptionalEtcdQuery,
    request: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, FailedQuery> {
    run_optional_query_within(query, ETCD_QUERY_TIMEOUT, request).await
}

/// Awaits `request` for at most `timeout`, and attributes any failure to `query`.
pub(crate) async fn run_optional_query_within<T>(
    query: OptionalEtcdQuery,
    timeout: Duration,
    request: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, FailedQuery> {
    match response_timeout(timeout, request).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => {
            let is_rejected = is_rejected_by_server(&error);
            Err(FailedQuery { query, reason: error.to_string(), is_rejected })
        }
        Err(_) => {
            let reason = format!("timed out after {} s", timeout.as_secs_f32());
            Err(FailedQuery { query, reason, is_rejected: false })
        }
    }
}

/// Returns `true` if etcd, or a proxy in front of it, responded and rejected the request.
fn is_rejected_by_server(error: &NodeError) -> bool {
    match error {
        NodeError::Unauthenticated { .. } | NodeError::Denied { .. } => true,
        NodeError::Rpc { .. } | NodeError::InvalidReply { .. } => true,
        // A learner rejects requests with the same status code as an unavailable server.
        NodeError::Unavailable { message, .. } => message.contains("learner"),
        _ => false,
    }
}
