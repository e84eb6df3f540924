//! Determines whether a cluster has quorum from its members' responses, without I/O.

use etcdr_schemas::Quorum;
use etcdr_schemas::manifest::Member;

use crate::client::Status;

/// The outcome of a linearizable read, which succeeds only with quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The read succeeded.
    Answered,
    /// The read timed out, or etcd was unable to serve it.
    Failed,
    /// The read was not attempted, or was rejected for a reason unrelated to quorum.
    NotAsked,
}

/// A summary of the responses from a cluster's voting members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterResponses {
    /// The number of voting members, or 0 if the member list is unknown.
    pub voters: usize,
    /// The number of voting members that responded.
    pub answering: usize,
    /// Whether any responding member reports a leader, or `None` if no member reported its status.
    pub leader: Option<bool>,
}

impl VoterResponses {
    /// Counts the voters among `members`, and those of them that have reported one of `statuses`.
    pub fn count<'a>(members: &[Member], statuses: impl IntoIterator<Item = &'a Status>) -> Self {
        let voters = || members.iter().filter(|member| !member.learner);
        let mut responses = Self { voters: voters().count(), answering: 0, leader: None };
        for status in statuses {
            responses.answering += usize::from(voters().any(|voter| voter.id == status.member_id));
            responses.leader = responses.leader.max(Some(status.leader.is_some()));
        }
        responses
    }
}

/// Returns the cluster's quorum status, or `None` if there is no evidence either way.
///
/// A leader that loses quorum steps down within an election timeout, and its followers then report
/// no leader. A member that reports a leader is therefore evidence of quorum, unless the read
/// failed and no majority of the voters responded.
#[must_use]
pub fn evaluate_quorum(read: ReadOutcome, responses: VoterResponses) -> Option<Quorum> {
    let VoterResponses { voters, answering, leader } = responses;
    let has_majority = answering.saturating_mul(2) > voters;
    let held = match (read, leader) {
        (ReadOutcome::Answered, _) => true,
        (_, Some(false)) => false,
        (ReadOutcome::NotAsked, Some(true)) => true,
        (ReadOutcome::Failed, Some(true)) => voters == 0 || has_majority,
        (ReadOutcome::Failed, None) if voters > 0 && !has_majority => false,
        (ReadOutcome::Failed | ReadOutcome::NotAsked, None) => return None,
    };

    let to_u64 = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
    Some(Quorum { held, answering: to_u64(answering), voters: to_u64(voters) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_derived_from_read_outcome_leader_and_responding_voters() {
        use ReadOutcome::{Answered, Failed, NotAsked};
        let table = [
            // Read, voters, answering, leader, expected.
            (Answered, 3, 1, Some(true), Some(true)), // this host cannot reach the others
            (Answered, 0, 0, None, Some(true)),
            (Failed, 3, 1, Some(false), Some(false)), // two of three members are down
            (Failed, 3, 1, Some(true), Some(false)),  // the member has not noticed the loss yet
            (Failed, 3, 2, Some(true), Some(true)),   // the queried member is overloaded
            (Failed, 3, 3, Some(false), Some(false)), // the members cannot reach each other
            (Failed, 1, 1, Some(true), Some(true)),   // the only member is overloaded
            (Failed, 0, 1, Some(true), Some(true)),   // the member list is unknown
            (Failed, 3, 0, None, Some(false)),
            (Failed, 0, 0, None, None),
            (NotAsked, 3, 1, Some(true), Some(true)),
            (NotAsked, 0, 1, Some(true), Some(true)), // the queried member is a learner
            (NotAsked, 0, 1, Some(false), Some(false)),
            (NotAsked, 3, 0, None, None),
        ];

        for (read, voters, answering, leader, expected) in table {
            let quorum = evaluate_quorum(read, VoterResponses { voters, answering, leader });
            let held = quorum.map(|quorum| quorum.held);
            assert_eq!(held, expected, "{read:?} {voters} {answering} {leader:?}");
        }
    }
}
