//! The table of what differs between etcd versions.
//!
//! Code asks whether a version [has](EtcdVersion::has) a behavior, and compares no version numbers.

use super::EtcdVersion;

/// A behavior that etcd has had since some release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    /// While authentication is disabled, any token is accepted. See `AuthInfoFromCtx` in etcd's
    /// `auth/store.go`.
    IgnoresTokenWithoutAuth,
    /// A compaction keeps the tombstones at exactly the compact revision (FORMATS.md 2.3).
    KeepsLastTombstones,
    /// A learner streams snapshots.
    LearnerServesSnapshots,
    /// The database has the Raft term of its consistent index.
    StoresRaftTerm,
    /// Members can apply `AuthStatus`. Older ones may panic on it.
    AppliesAuthStatus,
    /// The cached hashes of compactions are reliable. In 3.5.5 to 3.5.9, a hash was wrong if a
    /// restart had interrupted the compaction (etcd issue 15919).
    CachesCompactionHashes,
    /// The v2 API is gone.
    LacksV2Api,
    /// The database has a storage version.
    StoresStorageVersion,
    /// The member list is read from the database, and not from the WAL.
    ReadsMembersFromDatabase,
    /// Lease checkpoints are stored without a flag.
    StoresLeaseCheckpoints,
    /// `etcdutl snapshot status` counts live keys instead of records.
    StatusCountsLiveKeys,
    /// Every active alarm applies, and so do permissions. Earlier, only the most recently changed
    /// alarm applied, and raising one bypassed authorization.
    CombinesAlarms,
    /// No `.snap` file is read at startup. The snapshot record in the WAL is enough.
    IgnoresRaftSnapshotFiles,
    /// Every member checks the reads of a transaction. Earlier, the members that did not respond to
    /// the client removed them first.
    ChecksReadsOnAllMembers,
    /// Permissions are checked for nested transactions and for the lease and `prev_kv` of a put, an
    /// admin may use any lease, a permission needs a valid range, and an empty password is stored
    /// without a hash. Earlier minor versions received these rules one patch release at a time.
    HasUniformAuthRules,
}

impl Behavior {
    /// Returns the first releases of etcd 3 with this behavior, as minor and patch numbers. A
    /// backported change has one for each minor version. All later minor versions have it too.
    const fn first_releases(self) -> &'static [(u16, u16)] {
        match self {
            Self::IgnoresTokenWithoutAuth => &[(4, 28), (5, 10)],
            Self::KeepsLastTombstones => &[(4, 34), (5, 16)],
            Self::LearnerServesSnapshots | Self::StoresRaftTerm | Self::AppliesAuthStatus => {
                &[(5, 0)]
            }
            Self::CachesCompactionHashes => &[(5, 10)],
            Self::LacksV2Api
            | Self::StoresStorageVersion
            | Self::ReadsMembersFromDatabase
            | Self::StoresLeaseCheckpoints
            | Self::StatusCountsLiveKeys
            | Self::CombinesAlarms => &[(6, 0)],
            Self::IgnoresRaftSnapshotFiles
            | Self::ChecksReadsOnAllMembers
            | Self::HasUniformAuthRules => &[(7, 0)],
        }
    }

    /// Returns `true` if `version` is a version with this behavior, and `false` for any other text.
    #[must_use]
    pub fn is_in(self, version: &str) -> bool {
        version.parse().is_ok_and(|version: EtcdVersion| version.has(self))
    }
}

impl EtcdVersion {
    /// Returns `true` if this version has `behavior`. For a cluster version, which has no patch
    /// number, this means that every member has it.
    #[must_use]
    pub fn has(self, behavior: Behavior) -> bool {
        for &(minor, patch) in behavior.first_releases().iter().rev() {
            if (self.major, self.minor) >= (3, minor) {
                return self >= Self { major: 3, minor, patch };
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backported_behavior_begins_with_its_own_patch_in_each_minor_version() {
        for (version, expected) in [
            ("2.9.99", false),
            ("3.3.99", false),
            ("3.4.27", false),
            ("3.4.28", true),
            ("3.5.0", false),
            ("3.5.9", false),
            ("3.5.10", true),
            ("3.6.0", true),
            ("3.10.0", true),
            ("4.0.0", true),
            ("not_decided", false),
        ] {
            assert_eq!(Behavior::IgnoresTokenWithoutAuth.is_in(version), expected, "{version}");
        }
    }
}
