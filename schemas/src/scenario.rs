//! Drill scenarios, which the configuration and the reports share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A drill scenario.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum DrillScenario {
    /// Simulates the loss of the whole cluster, and restores the snapshot.
    Latest,
    /// Simulates an accidental deletion, and restores a random second from the change archive.
    RandomSecond,
    /// Simulates the loss of one of three data directories, and replaces the member.
    MemberLoss,
    /// Simulates the loss of two of three data directories, and restores the snapshot.
    QuorumLoss,
    /// Simulates the loss of the primary repository, and restores from a replica.
    StoreLoss,
    /// Restores with only the repository URL and the decryption key.
    LostConfig,
    /// Restores the snapshot into an older etcd minor version.
    OldVersion,
    /// Restores the snapshot and upgrades the cluster to the next etcd minor version.
    NewVersion,
    /// Simulates corruption of the newest snapshot.
    CorruptLatest,
    /// Simulates a decryption key that cannot decrypt the newest snapshot.
    LostKey,
}

impl DrillScenario {
    /// Returns the name used on the command line and in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Latest => "latest",
            Self::RandomSecond => "random-second",
            Self::MemberLoss => "member-loss",
            Self::QuorumLoss => "quorum-loss",
            Self::StoreLoss => "store-loss",
            Self::LostConfig => "lost-config",
            Self::OldVersion => "old-version",
            Self::NewVersion => "new-version",
            Self::CorruptLatest => "corrupt-latest",
            Self::LostKey => "lost-key",
        }
    }
}
