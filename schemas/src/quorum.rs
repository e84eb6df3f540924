//! The quorum status of a cluster, and the standard wording for reporting it.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The quorum status of an etcd cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quorum {
    /// Whether the cluster has quorum.
    pub held: bool,
    /// The number of voting members that respond.
    pub answering: u64,
    /// The number of voting members; 0 if unknown.
    pub voters: u64,
}

impl Quorum {
    /// Returns a summary such as `2 of 3 members reachable`, or `None` if the member list is
    /// unknown.
    #[must_use]
    pub fn responding(&self) -> Option<String> {
        let Self { answering, voters, .. } = *self;
        (voters > 0).then(|| format!("{answering} of {voters} members reachable"))
    }
}

/// Formats the status as `quorum: 2 of 3 members reachable` or `no quorum: 1 of 3 members
/// reachable`.
impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { held, answering, voters } = *self;
        let Some(responding) = self.responding() else {
            return f.write_str(if held {
                "quorum (member list unknown)"
            } else {
                "no quorum: the reachable member has no leader"
            });
        };

        let label = if held { "quorum" } else { "no quorum" };
        write!(f, "{label}: {responding}")?;

        if !held && answering.saturating_mul(2) > voters {
            f.write_str(", but no leader is elected")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_reports_quorum_and_reachable_members() {
        let cases = [
            ((false, 1, 3), "no quorum: 1 of 3 members reachable"),
            ((false, 2, 5), "no quorum: 2 of 5 members reachable"),
            ((false, 0, 3), "no quorum: 0 of 3 members reachable"),
            ((false, 3, 3), "no quorum: 3 of 3 members reachable, but no leader is elected"),
            ((false, 1, 0), "no quorum: the reachable member has no leader"),
            ((true, 2, 3), "quorum: 2 of 3 members reachable"),
        ];

        for ((held, answering, voters), text) in cases {
            assert_eq!(Quorum { held, answering, voters }.to_string(), text);
        }
    }
}
