//! Decides whether a cluster has quorum, from what its members say. Pure.

use etcdr_schemas::Quorum;

/// What became of a linearizable read, which needs quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// It was answered.
    Answered,
    /// There was no answer in time, or etcd could not answer.
    Failed,
    /// It was not asked, or refused for a reason that has nothing to do with quorum.
    NotAsked,
}

/// What is known of a cluster's voting members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voices {
    /// Voting members; 0 when they are not known.
    pub voters: usize,
    /// Those of them that answer.
    pub answering: usize,
    /// Whether one of those that answer knows a leader; `None` when none said.
    pub leader: Option<bool>,
}

/// Whether there is quorum; `None` when nothing speaks for or against it.
///
/// A leader that has lost its quorum steps down within an election timeout, and its followers
/// forget it. So a member that knows a leader is a sign of quorum, unless a read fails at the same
/// time and too few members answer.
#[must_use]
pub fn judge(read: Read, voices: Voices) -> Option<Quorum> {
    let Voices { voters, answering, leader } = voices;
    let most = answering.saturating_mul(2) > voters;
    let held = match (read, leader) {
        (Read::Answered, _) => true,
        (_, Some(false)) => false,
        (Read::NotAsked, Some(true)) => true,
        (Read::Failed, Some(true)) => voters == 0 || most,
        (Read::Failed, None) if voters > 0 && !most => false,
        (Read::Failed | Read::NotAsked, None) => return None,
    };
    let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
    Some(Quorum { held, answering: count(answering), voters: count(voters) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_judged_by_reads_leaders_and_voices() {
        use Read::{Answered, Failed, NotAsked};
        let table = [
            // Read, voters, answering, leader, expected.
            (Answered, 3, 1, Some(true), Some(true)), // the others cannot be reached from here
            (Answered, 0, 0, None, Some(true)),
            (Failed, 3, 1, Some(false), Some(false)), // two of three are down
            (Failed, 3, 1, Some(true), Some(false)),  // just now: it has not noticed yet
            (Failed, 3, 2, Some(true), Some(true)),   // the member that read is starved
            (Failed, 3, 3, Some(false), Some(false)), // they do not reach one another
            (Failed, 1, 1, Some(true), Some(true)),   // a single one, and starved
            (Failed, 0, 1, Some(true), Some(true)),   // members are not known
            (Failed, 3, 0, None, Some(false)),
            (Failed, 0, 0, None, None),
            (NotAsked, 3, 1, Some(true), Some(true)),
            (NotAsked, 0, 1, Some(true), Some(true)), // a learner is asked
            (NotAsked, 0, 1, Some(false), Some(false)),
            (NotAsked, 3, 0, None, None),
        ];
        for (read, voters, answering, leader, expected) in table {
            let quorum = judge(read, Voices { voters, answering, leader });
            let held = quorum.map(|quorum| quorum.held);
            assert_eq!(held, expected, "{read:?} {voters} {answering} {leader:?}");
        }
    }
}
