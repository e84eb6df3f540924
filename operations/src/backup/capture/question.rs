//! Questions to etcd besides the snapshot stream. Their answers make a snapshot better, and none of
//! them is needed to take it: each has a short deadline, and one that fails is recorded.

use std::time::Duration;

use etcdr_node::Error as NodeError;
use etcdr_schemas::MemberId;
use etcdr_schemas::manifest::UnaskedQuestion;

/// Longest wait for one answer. The questions of one kind are asked at once, so that all of them
/// together delay a snapshot by a few seconds at most.
pub const PATIENCE: Duration = Duration::from_secs(2);

/// What is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// The source's account of itself.
    Status,
    /// The members of the cluster.
    Members,
    /// The alarms that are raised.
    Alarms,
    /// The revision that the cluster has reached.
    LinearizableRead,
    /// Another member's account of itself.
    MemberStatus(MemberId),
    /// Up to where history is dropped.
    CompactRevision,
    /// A member's hash of its rows.
    HashKv(MemberId),
}

impl Question {
    /// As the manifest names it.
    const fn code(self) -> &'static str {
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

    const fn member(self) -> Option<MemberId> {
        match self {
            Self::MemberStatus(member) | Self::HashKv(member) => Some(member),
            _ => None,
        }
    }

    /// What is not known without an answer.
    fn unknown(self) -> String {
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

/// A question without an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoAnswer {
    pub(crate) question: Question,
    pub(crate) reason: String,
    /// Whether etcd answered, and the answer was that it will not: another try would be of no use.
    pub(crate) refused: bool,
}

impl NoAnswer {
    pub(crate) fn new(question: Question, reason: impl Into<String>) -> Self {
        Self { question, reason: reason.into(), refused: false }
    }

    /// The member that did not answer for its status.
    pub(crate) fn silent_member(&self) -> Option<MemberId> {
        match self.question {
            Question::MemberStatus(member) => Some(member),
            _ => None,
        }
    }

    /// For the manifest.
    pub(crate) fn record(&self) -> UnaskedQuestion {
        let reason = self.reason.chars().take(MAX_REASON).collect();
        let question = self.question.code().to_owned();
        UnaskedQuestion { question, member_id: self.question.member(), reason }
    }

    /// For people.
    pub(crate) fn sentence(&self) -> String {
        format!("{}: {}", self.question.unknown(), self.reason)
    }
}

/// Most characters of a reason that are recorded.
const MAX_REASON: usize = 500;

/// Asks one question and waits for the answer no longer than [`PATIENCE`].
pub(crate) async fn ask<T>(
    question: Question,
    answer: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NoAnswer> {
    ask_for(question, PATIENCE, answer).await
}

/// Asks one question that may take longer.
pub(crate) async fn ask_for<T>(
    question: Question,
    patience: Duration,
    answer: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NoAnswer> {
    match tokio::time::timeout(patience, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) => {
            let refused = is_refusal(&error);
            Err(NoAnswer { question, reason: error.to_string(), refused })
        }
        Err(_) => {
            let reason = format!("timed out after {} s", patience.as_secs_f32());
            Err(NoAnswer { question, reason, refused: false })
        }
    }
}

/// Whether etcd, or a proxy before it, answered that it will not answer.
fn is_refusal(error: &NodeError) -> bool {
    match error {
        NodeError::Unauthenticated { .. } | NodeError::Denied { .. } => true,
        NodeError::Rpc { .. } | NodeError::InvalidReply { .. } => true,
        // A learner says so with the code of an outage.
        NodeError::Unavailable { message, .. } => message.contains("learner"),
        _ => false,
    }
}
