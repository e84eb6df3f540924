//! Whether a cluster has quorum, and the one sentence that says that it has none.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How many members answer, and whether they can agree on anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quorum {
    /// Whether the cluster has quorum.
    pub held: bool,
    /// Voting members that answer.
    pub answering: u64,
    /// Voting members; 0 when they are not known.
    pub voters: u64,
}

impl Quorum {
    /// Returns how many members respond, such as `2 of 3 members answer`, if they are known.
    #[must_use]
    pub fn responding(&self) -> Option<String> {
        let Self { answering, voters, .. } = *self;
        let verb = if answering == 1 { "answers" } else { "answer" };
        (voters > 0).then(|| format!("{answering} of {voters} members {verb}"))
    }
}

/// `no quorum: 1 of 3 members answers`, or how many of them there are where it is held.
impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { held, answering, voters } = *self;
        let Some(responding) = self.responding() else {
            return f.write_str(if held {
                "quorum, of members that are not known"
            } else {
                "no quorum: the member that answers knows no leader"
            });
        };
        let lost = if held { "quorum" } else { "no quorum" };
        write!(f, "{lost}: {responding}")?;
        if !held && answering.saturating_mul(2) > voters {
            f.write_str(", and none of them knows a leader")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_that_is_lost_is_said_in_one_sentence() {
        let cases = [
            ((false, 1, 3), "no quorum: 1 of 3 members answers"),
            ((false, 2, 5), "no quorum: 2 of 5 members answer"),
            ((false, 0, 3), "no quorum: 0 of 3 members answer"),
            ((false, 3, 3), "no quorum: 3 of 3 members answer, and none of them knows a leader"),
            ((false, 1, 0), "no quorum: the member that answers knows no leader"),
            ((true, 2, 3), "quorum: 2 of 3 members answer"),
        ];
        for ((held, answering, voters), text) in cases {
            assert_eq!(Quorum { held, answering, voters }.to_string(), text);
        }
    }
}
