//! The phases of the supervisor (`etcdr node`) and the transitions between them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The current phase of the supervisor (`etcdr node`).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NodePhase {
    /// Checking the data directory, and whether an etcd process is using it.
    Checking,
    /// etcd is running.
    Running,
    /// Adding this host to the cluster as a new member.
    Joining,
    /// The cluster has lost quorum: waiting for the other members or for a plan, then restoring.
    Recovering,
    /// Waiting to retry after a check failed or etcd exited.
    Waiting,
    /// Idle until an operator intervenes.
    Resting,
    /// Shutting down, along with etcd.
    Stopping,
}

impl NodePhase {
    /// Returns the name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Checking => "checking",
            Self::Running => "running",
            Self::Joining => "joining",
            Self::Recovering => "recovering",
            Self::Waiting => "waiting",
            Self::Resting => "resting",
            Self::Stopping => "stopping",
        }
    }
}

use NodePhase::{Checking, Joining, Recovering, Resting, Running, Stopping, Waiting};

/// All phase transitions, as `(from, condition, to)`. In addition, every phase can change to
/// `Stopping`.
pub(crate) const TRANSITIONS: &[(NodePhase, &str, NodePhase)] = &[
    (Checking, "the data is intact, or this is the first start", Running),
    (Checking, "an etcd started by a previous supervisor is still using the data", Running),
    (Checking, "a check could not be completed", Waiting),
    (Checking, "the data is lost or corrupt, and `on_data_loss` is `join` or `recover`", Joining),
    (Checking, "the data is lost or corrupt, and `on_data_loss` is `fail`", Resting),
    (Running, "etcd exited unexpectedly", Waiting),
    (Running, "the member was removed from the cluster", Resting),
    (Joining, "the member was added to the cluster and the old data was moved aside", Running),
    (Joining, "the state of the cluster does not allow a join", Resting),
    (Joining, "a problem on this host blocks the join", Waiting),
    (Joining, "the other members have no quorum, and `on_data_loss` is `recover`", Recovering),
    (
        Recovering,
        "the other members regained quorum, or this member had already started from the plan",
        Joining,
    ),
    (Recovering, "the data specified in the plan was restored", Running),
    (Recovering, "the plan cannot be applied yet", Waiting),
    (Recovering, "the other members belong to a different cluster", Resting),
    (Running, "the cluster was recovered without this member", Joining),
    (Joining, "an operator runs `etcdr node retry` or `etcdr node adopt`", Checking),
    (Recovering, "an operator runs `etcdr node retry` or `etcdr node adopt`", Checking),
    (Waiting, "an operator runs `etcdr node replace`", Joining),
    (Waiting, "the retry delay has elapsed", Checking),
    (Resting, "an operator runs `etcdr node retry`", Checking),
    (Resting, "an operator runs `etcdr node replace`", Joining),
    (Resting, "`etcdr node adopt` cannot update the state directory", Waiting),
];

impl NodePhase {
    /// Returns `true` if the supervisor may change from this phase to `next`.
    #[must_use]
    pub fn may_become(self, next: Self) -> bool {
        next == self
            || next == Stopping
            || TRANSITIONS.iter().any(|&(from, _, to)| (from, to) == (self, next))
    }
}
