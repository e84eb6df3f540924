//! Lists the defects that a drill can inject into its sandbox, and the check that must detect each.
//!
//! A check is only trustworthy if some defect makes it fail.

use std::time::Duration;

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{DrillScenario, DrillVerdict};

use super::names;

/// A defect that can be injected to test a drill check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Defect {
    /// The sandbox cannot be created.
    NoSandbox,
    /// The etcd binary is missing.
    NoEtcd,
    /// The requested snapshot does not exist.
    NoSnapshot,
    /// The database exceeds the size limit.
    TooLarge,
    /// The sandbox has too little disk space.
    NoSpace,
    /// The host has too little memory.
    NoMemory,
    /// The scenario exceeds its time limit.
    TimeLimit,
    /// One byte of the snapshot data is corrupt.
    ImageByte,
    /// An MVCC record is missing from the restored databases.
    RowRemoved,
    /// One member's data directory comes from a different restore.
    ForeignMember,
    /// One member was restored with a different cluster token.
    WrongToken,
    /// etcd exits on startup.
    EtcdDies,
    /// A member's WAL is corrupt.
    LogDamaged,
    /// etcd starts but never responds.
    EtcdHangs,
    /// The cluster has an extra member.
    MemberAdded,
    /// One member's data differs from the restored data.
    MemberDiffers,
    /// An etcd key is deleted.
    KeyDeleted,
    /// A lease is missing.
    LeaseDropped,
    /// An etcd user is missing.
    UserDropped,
    /// A NOSPACE alarm is active.
    AlarmRaised,
    /// The restore does not bump the revision.
    RevisionNotRaised,
    /// A key that the user expects is missing.
    ExpectedKeyMissing,
    /// A prefix has fewer keys than the user expects.
    ExpectedPrefixSmall,
    /// A user-defined check command fails.
    CommandFails,
    /// The members have no storage space left for writes.
    DiskFull,
    /// Two of three members are lost.
    QuorumLost,
    /// etcd is killed during the defragmentation check.
    EtcdKilled,
    /// One byte of the restored cluster's new snapshot is corrupt.
    SnapshotByte,
    /// A Kubernetes object cannot be decoded.
    KubernetesValue,
    /// The replacement member is never promoted to a voter.
    NotPromoted,
    /// The cluster keeps its quorum in the scenario that should lose it.
    QuorumKept,
    /// One member is not upgraded.
    NotUpgraded,
    /// The snapshot data stays intact in the scenario that should corrupt it.
    ImageSound,
    /// The decryption key stays available in the scenario that should lose it.
    KeyAtHand,
}

/// The description of a defect and the result that it must produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefectFacts {
    /// The defect that this entry describes.
    pub defect: Defect,
    /// The name that selects the defect with `--break`.
    pub name: &'static str,
    /// A human-readable description of the defect.
    pub what: &'static str,
    /// The name of the check that must detect the defect.
    pub check: &'static str,
    /// The scenario in which the defect is injected.
    pub scenario: DrillScenario,
    /// The verdict that the drill must reach. Only some defects indicate a bad backup.
    pub verdict: DrillVerdict,
}

/// Describes a defect that must make the `Latest` scenario report a bad backup.
const fn bad_backup_defect(
    defect: Defect,
    name: &'static str,
    what: &'static str,
    check: &'static str,
) -> DefectFacts {
    let scenario = DrillScenario::Latest;
    let verdict = DrillVerdict::BackupBad;
    DefectFacts { defect, name, what, check, scenario, verdict }
}

/// Marks a defect as a fault of the environment, which must never produce a verdict on the backup.
const fn as_environment_defect(facts: DefectFacts) -> DefectFacts {
    DefectFacts { verdict: DrillVerdict::NotCarriedOut, ..facts }
}

/// Assigns a defect to a scenario other than `Latest`.
const fn assign_to_scenario(scenario: DrillScenario, facts: DefectFacts) -> DefectFacts {
    DefectFacts { scenario, ..facts }
}

/// All defects, in the order of the checks that detect them.
pub const ALL: [DefectFacts; 34] = {
    use Defect::*;
    use DrillScenario::{CorruptLatest, LostKey, MemberLoss, NewVersion, QuorumLoss};
    [
        as_environment_defect(bad_backup_defect(
            NoSandbox,
            "no-sandbox",
            "the sandbox cannot be created",
            names::SANDBOX,
        )),
        as_environment_defect(bad_backup_defect(
            NoEtcd,
            "no-etcd",
            "the etcd binary is missing",
            names::BINARY,
        )),
        as_environment_defect(bad_backup_defect(
            NoSnapshot,
            "no-snapshot",
            "the snapshot does not exist",
            names::OPENED,
        )),
        as_environment_defect(bad_backup_defect(
            TooLarge,
            "too-large",
            "the database exceeds the size limit",
            names::SIZE,
        )),
        as_environment_defect(bad_backup_defect(
            NoSpace,
            "no-space",
            "the sandbox has too little disk space",
            names::SPACE,
        )),
        as_environment_defect(bad_backup_defect(
            NoMemory,
            "no-memory",
            "the host has too little memory",
            names::MEMORY,
        )),
        as_environment_defect(bad_backup_defect(
            TimeLimit,
            "time-limit",
            "the time limit is exceeded",
            names::TIME,
        )),
        bad_backup_defect(
            ImageByte,
            "image-byte",
            "a byte of the snapshot data is flipped",
            names::CONTENT,
        ),
        bad_backup_defect(
            RowRemoved,
            "row-removed",
            "a record is removed before etcd starts",
            names::HASH_SAVED,
        ),
        bad_backup_defect(
            ForeignMember,
            "foreign-member",
            "a member comes from a different restore",
            names::IDENTITY,
        ),
        bad_backup_defect(
            WrongToken,
            "wrong-token",
            "a member has a different cluster token",
            names::IDENTITY,
        ),
        as_environment_defect(bad_backup_defect(
            EtcdDies,
            "etcd-dies",
            "etcd exits on startup",
            names::BOOT,
        )),
        bad_backup_defect(LogDamaged, "log-damaged", "a member's WAL is corrupt", names::BOOT),
        bad_backup_defect(EtcdHangs, "etcd-hangs", "etcd never becomes healthy", names::HEALTHY),
        bad_backup_defect(
            MemberAdded,
            "member-added",
            "the cluster has an extra member",
            names::VOTERS,
        ),
        bad_backup_defect(
            MemberDiffers,
            "member-differs",
            "a member has inconsistent data",
            names::HASH_LIVE,
        ),
        bad_backup_defect(KeyDeleted, "key-deleted", "a key is deleted", names::KEYS),
        bad_backup_defect(LeaseDropped, "lease-dropped", "a lease is dropped", names::LEASES),
        bad_backup_defect(UserDropped, "user-dropped", "a user is dropped", names::AUTH),
        bad_backup_defect(AlarmRaised, "alarm-raised", "an alarm is raised", names::ALARMS),
        bad_backup_defect(
            RevisionNotRaised,
            "revision",
            "the revision is not bumped",
            names::COMPACTED,
        ),
        bad_backup_defect(
            ExpectedKeyMissing,
            "expected-key",
            "an expected key is missing",
            names::EXPECT_KEY,
        ),
        bad_backup_defect(
            ExpectedPrefixSmall,
            "expected-prefix",
            "a prefix has too few keys",
            names::EXPECT_PREFIX,
        ),
        bad_backup_defect(CommandFails, "command", "a custom check command fails", names::EXEC),
        as_environment_defect(bad_backup_defect(
            DiskFull,
            "disk-full",
            "the members' disk is full",
            names::WRITE,
        )),
        bad_backup_defect(
            QuorumLost,
            "quorum-lost",
            "two of three members are lost",
            names::FAILOVER,
        ),
        as_environment_defect(bad_backup_defect(
            EtcdKilled,
            "etcd-killed",
            "etcd is killed during defragmentation",
            names::DEFRAGMENT,
        )),
        bad_backup_defect(
            SnapshotByte,
            "snapshot-byte",
            "a byte of the restored cluster's new snapshot is flipped",
            names::SNAPSHOT,
        ),
        bad_backup_defect(
            KubernetesValue,
            "kubernetes-value",
            "a Kubernetes object cannot be decoded",
            names::KUBERNETES,
        ),
        assign_to_scenario(
            MemberLoss,
            bad_backup_defect(
                NotPromoted,
                "not-promoted",
                "the replacement member is never promoted",
                names::MEMBER,
            ),
        ),
        assign_to_scenario(
            QuorumLoss,
            bad_backup_defect(
                QuorumKept,
                "quorum-kept",
                "the cluster keeps its quorum",
                names::QUORUM,
            ),
        ),
        assign_to_scenario(
            NewVersion,
            bad_backup_defect(
                NotUpgraded,
                "not-upgraded",
                "one member is not upgraded",
                names::UPGRADE,
            ),
        ),
        assign_to_scenario(
            CorruptLatest,
            bad_backup_defect(
                ImageSound,
                "image-sound",
                "the snapshot data is left intact",
                names::DAMAGE,
            ),
        ),
        assign_to_scenario(
            LostKey,
            bad_backup_defect(
                KeyAtHand,
                "key-at-hand",
                "the decryption key is still available",
                names::KEY,
            ),
        ),
    ]
};

impl Defect {
    /// Returns this defect's entry in [`ALL`].
    #[must_use]
    pub fn facts(self) -> Option<&'static DefectFacts> {
        ALL.iter().find(|facts| facts.defect == self)
    }

    /// Returns the number of members that this defect requires, or `None` if any number works.
    pub(super) const fn required_member_count(self) -> Option<u32> {
        match self {
            Self::QuorumLost => Some(3),
            _ => None,
        }
    }
}

impl std::str::FromStr for Defect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let defect = ALL.iter().find(|facts| facts.name == text).map(|facts| facts.defect);
        let names = || ALL.map(|facts| facts.name).join(", ");
        defect.ok_or_else(|| format!("unknown defect {text:?}; valid values: all, {}", names()))
    }
}

/// Returns a snapshot name that matches nothing in any repository.
pub(super) fn nonexistent_snapshot_name() -> Option<SnapshotName> {
    "@1970-01-01T00:00:00Z".parse().ok()
}

/// The time limit that [`Defect::TimeLimit`] applies to the start of a frozen member.
pub(super) const INJECTED_TIME_LIMIT: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// `names::RAISED` has no defect of its own, because it fails together with `names::COMPACTED`.
    #[test]
    fn every_check_is_covered_by_a_defect() {
        let covered: BTreeSet<_> = ALL.iter().map(|facts| facts.check).collect();
        let all_checks: BTreeSet<_> = names::ALL.into_iter().collect();
        let uncovered: Vec<_> = all_checks.difference(&covered).collect();
        assert_eq!(uncovered, [&names::RAISED]);
        assert!(covered.is_subset(&all_checks));

        let defect_names: BTreeSet<_> = ALL.iter().map(|facts| facts.name).collect();
        assert_eq!(defect_names.len(), ALL.len());
        for facts in ALL {
            assert_eq!(facts.name.parse(), Ok(facts.defect));
        }
        assert!("all".parse::<Defect>().is_err());
    }
}
