//! Defects that a drill plants in its own sandbox, and the check that must find each. A check that
//! nothing breaks does not exist.

use std::time::Duration;

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{DrillScenario, DrillVerdict};

use super::names;

/// A defect that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Defect {
    /// The sandbox cannot be made.
    NoSandbox,
    /// There is no etcd.
    NoEtcd,
    /// The snapshot is not there.
    NoSnapshot,
    /// The database is larger than was allowed.
    TooLarge,
    /// The sandbox has no room.
    NoSpace,
    /// There is too little memory.
    NoMemory,
    /// The time is over.
    TimeLimit,
    /// A byte of the image is another one.
    ImageByte,
    /// A row is gone.
    RowRemoved,
    /// A member's directory comes from another restore.
    ForeignMember,
    /// A member was restored with another token.
    WrongToken,
    /// etcd ends at its start.
    EtcdDies,
    /// The log of a member is damaged.
    LogDamaged,
    /// etcd starts, and never answers.
    EtcdHangs,
    /// There is one member more.
    MemberAdded,
    /// One member holds other data than was restored.
    MemberDiffers,
    /// A key is deleted.
    KeyDeleted,
    /// A lease is gone.
    LeaseDropped,
    /// A user is gone.
    UserDropped,
    /// An alarm is raised.
    AlarmRaised,
    /// The revision is where it was.
    RevisionNotRaised,
    /// A key that the user expects is missing.
    ExpectedKeyMissing,
    /// A prefix has fewer keys than the user expects.
    ExpectedPrefixSmall,
    /// A command of the user's fails.
    CommandFails,
    /// The disk of the members is full.
    DiskFull,
    /// Two of three members are lost.
    QuorumLost,
    /// etcd is killed while it is defragmented.
    EtcdKilled,
    /// The snapshot of the new cluster is damaged.
    SnapshotByte,
    /// A value of Kubernetes' does not decode.
    KubernetesValue,
    /// The new member never votes.
    NotPromoted,
    /// Two of three members are left.
    QuorumKept,
    /// One member stays at the old version.
    NotUpgraded,
    /// The image that should be damaged is sound.
    ImageSound,
    /// The key that should be lost is there.
    KeyAtHand,
}

/// What is known of a defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefectFacts {
    /// The defect.
    pub defect: Defect,
    /// How it is typed.
    pub name: &'static str,
    /// What is planted, for people.
    pub what: &'static str,
    /// The check that must find it.
    pub check: &'static str,
    /// The scenario in which it is planted.
    pub scenario: DrillScenario,
    /// What the drill must come to. Only some defects are the backup's.
    pub verdict: DrillVerdict,
}

const fn row(
    defect: Defect,
    name: &'static str,
    what: &'static str,
    check: &'static str,
) -> DefectFacts {
    let (scenario, verdict) = (DrillScenario::Latest, DrillVerdict::BackupBad);
    DefectFacts { defect, name, what, check, scenario, verdict }
}

/// One of the surroundings: it must never sound like a verdict on the backup.
const fn other(row: DefectFacts) -> DefectFacts {
    DefectFacts { verdict: DrillVerdict::NotCarriedOut, ..row }
}

const fn of(scenario: DrillScenario, row: DefectFacts) -> DefectFacts {
    DefectFacts { scenario, ..row }
}

/// All defects, in the order of the checks that find them.
pub const ALL: [DefectFacts; 34] = {
    use Defect::*;
    use DrillScenario::{CorruptLatest, LostKey, MemberLoss, NewVersion, QuorumLoss};
    [
        other(row(NoSandbox, "no-sandbox", "the sandbox cannot be created", names::SANDBOX)),
        other(row(NoEtcd, "no-etcd", "the etcd binary is missing", names::BINARY)),
        other(row(NoSnapshot, "no-snapshot", "the snapshot does not exist", names::OPENED)),
        other(row(TooLarge, "too-large", "the database exceeds the size limit", names::SIZE)),
        other(row(NoSpace, "no-space", "the sandbox has too little disk space", names::SPACE)),
        other(row(NoMemory, "no-memory", "the host has too little memory", names::MEMORY)),
        other(row(TimeLimit, "time-limit", "the time limit is exceeded", names::TIME)),
        row(ImageByte, "image-byte", "a byte of the snapshot data is flipped", names::CONTENT),
        row(RowRemoved, "row-removed", "a record is removed before etcd starts", names::HASH_SAVED),
        row(
            ForeignMember,
            "foreign-member",
            "a member comes from a different restore",
            names::IDENTITY,
        ),
        row(WrongToken, "wrong-token", "a member has a different cluster token", names::IDENTITY),
        other(row(EtcdDies, "etcd-dies", "etcd exits on startup", names::BOOT)),
        row(LogDamaged, "log-damaged", "a member's WAL is corrupt", names::BOOT),
        row(EtcdHangs, "etcd-hangs", "etcd never becomes healthy", names::HEALTHY),
        row(MemberAdded, "member-added", "the cluster has an extra member", names::VOTERS),
        row(MemberDiffers, "member-differs", "a member has inconsistent data", names::HASH_LIVE),
        row(KeyDeleted, "key-deleted", "a key is deleted", names::KEYS),
        row(LeaseDropped, "lease-dropped", "a lease is dropped", names::LEASES),
        row(UserDropped, "user-dropped", "a user is dropped", names::AUTH),
        row(AlarmRaised, "alarm-raised", "an alarm is raised", names::ALARMS),
        row(RevisionNotRaised, "revision", "the revision is not bumped", names::COMPACTED),
        row(ExpectedKeyMissing, "expected-key", "an expected key is missing", names::EXPECT_KEY),
        row(
            ExpectedPrefixSmall,
            "expected-prefix",
            "a prefix has too few keys",
            names::EXPECT_PREFIX,
        ),
        row(CommandFails, "command", "a custom check command fails", names::EXEC),
        other(row(DiskFull, "disk-full", "the members' disk is full", names::WRITE)),
        row(QuorumLost, "quorum-lost", "two of three members are lost", names::FAILOVER),
        other(row(
            EtcdKilled,
            "etcd-killed",
            "etcd is killed during defragmentation",
            names::DEFRAGMENT,
        )),
        row(
            SnapshotByte,
            "snapshot-byte",
            "a byte of the restored cluster's new snapshot is flipped",
            names::SNAPSHOT,
        ),
        row(
            KubernetesValue,
            "kubernetes-value",
            "a Kubernetes object cannot be decoded",
            names::KUBERNETES,
        ),
        of(
            MemberLoss,
            row(
                NotPromoted,
                "not-promoted",
                "the replacement member is never promoted",
                names::MEMBER,
            ),
        ),
        of(
            QuorumLoss,
            row(QuorumKept, "quorum-kept", "the cluster keeps its quorum", names::QUORUM),
        ),
        of(
            NewVersion,
            row(NotUpgraded, "not-upgraded", "one member is not upgraded", names::UPGRADE),
        ),
        of(
            CorruptLatest,
            row(ImageSound, "image-sound", "the snapshot data is left intact", names::DAMAGE),
        ),
        of(
            LostKey,
            row(KeyAtHand, "key-at-hand", "the decryption key is still available", names::KEY),
        ),
    ]
};

impl Defect {
    /// What is known of it.
    #[must_use]
    pub fn facts(self) -> Option<&'static DefectFacts> {
        ALL.iter().find(|row| row.defect == self)
    }

    /// Members that the cluster must have for it.
    pub(super) const fn members(self) -> Option<u32> {
        match self {
            Self::QuorumLost => Some(3),
            _ => None,
        }
    }
}

impl std::str::FromStr for Defect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = ALL.iter().find(|row| row.name == text).map(|row| row.defect);
        let names = || ALL.map(|row| row.name).join(", ");
        found.ok_or_else(|| format!("unknown defect {text:?}; valid values: all, {}", names()))
    }
}

/// The name of a snapshot that nobody has.
pub(super) fn no_snapshot() -> Option<SnapshotName> {
    "@1970-01-01T00:00:00Z".parse().ok()
}

/// The time that a scenario gets when it should be over too early.
pub(super) const TOO_SHORT: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// `names::RAISED` is broken together with `names::COMPACTED`.
    #[test]
    fn each_check_has_a_defect_that_it_must_find() {
        let broken: BTreeSet<_> = ALL.iter().map(|row| row.check).collect();
        let all: BTreeSet<_> = names::ALL.into_iter().collect();
        let unbroken: Vec<_> = all.difference(&broken).collect();
        assert_eq!(unbroken, [&names::RAISED]);
        assert!(broken.is_subset(&all));
        let typed: BTreeSet<_> = ALL.iter().map(|row| row.name).collect();
        assert_eq!(typed.len(), ALL.len());
        for row in ALL {
            assert_eq!(row.name.parse(), Ok(row.defect));
        }
        assert!("all".parse::<Defect>().is_err());
    }
}
