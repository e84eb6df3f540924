//! The kinds of findings that the engine's checks report, apart from those in
//! [`crate::format::bolt::Problem`].
//!
//! Each kind is a constant and is listed in [`ALL`]. The tests inject a defect for every kind.

use etcdr_schemas::Subcommand;
use etcdr_schemas::report::{FindingKind, Severity};

/// The advice for findings in which the snapshot data itself is corrupt.
pub(crate) const CORRUPT_SNAPSHOT_ADVICE: &str = "Do not restore this snapshot. \
    Restore a different snapshot instead, and take a new snapshot now.";
const RESTORE_AGAIN_ADVICE: &str = "Do not start etcd on this data directory. If the cluster has \
    quorum, replace this member. Otherwise, restore into a new directory.";
const NO_ACTION_ADVICE: &str = "No action is needed.";

/// Defines a `FindingKind` constant for each entry, and the list `ALL` of those constants.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $severity:ident, $advice:expr
        $(, [$($command:expr),*])?;)*) => {
        $($(#[$doc])* pub const $name: FindingKind = FindingKind {
            code: $code,
            severity: Severity::$severity,
            advice: $advice,
            commands: &[$($($command),*)?],
        };)*

        /// All finding kinds that this module defines.
        pub const ALL: &[FindingKind] = &[$($name),*];
    };
}
pub(crate) use kinds;

kinds! {
    /// etcd's checksum at the end of the snapshot does not match the data.
    DIGEST = "snapshot.digest", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The file has no trailing checksum and is not a complete raw database.
    DIGEST_MISSING = "snapshot.digest.missing", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The file is a raw database, so it has no checksum to verify.
    DIGEST_NONE = "snapshot.digest.none", Notice,
        "Use `etcdr snapshot save` to take snapshots that include a checksum.",
        [(Subcommand::SnapshotSave, &[])];
    /// The file is truncated or too long.
    LENGTH = "snapshot.length", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The size or checksum of the snapshot data does not match the manifest.
    MANIFEST = "snapshot.manifest", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The database is missing, or lacks data that every etcd database has.
    RECORDS = "etcd.records", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A database record cannot be decoded.
    ROW = "etcd.row", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// Further findings were omitted from the report.
    MORE = "bolt.findings.more", Notice, NO_ACTION_ADVICE;
    /// The WAL belongs to a member that the database does not list.
    MEMBER_UNKNOWN = "member.unknown", Damage, RESTORE_AGAIN_ADVICE;
    /// The members in the database differ from those in the raft snapshot and the WAL.
    MEMBERS_DIFFER = "members.differ", Warning,
        "Before upgrading to etcd 3.6, run 3.5.26 or a later 3.5 release on all members. Then \
         restart each member once more, which corrects the member's database. etcd 3.5 tolerates \
         this mismatch, but 3.6 does not.";
    /// The last record of the WAL is torn, which means that it was only partially written.
    WAL_TORN = "wal.torn", Notice,
        "No action is needed unless `wal.length` is also reported. etcd truncates the record the \
         next time it starts.";
    /// The length field of the last WAL record points past the end of its segment.
    WAL_LENGTH = "wal.length", Warning,
        "If etcd does not start, replace this member. If the cluster has lost quorum, restore \
         this data directory with `etcdr restore --file DIR`.",
        [(Subcommand::Restore, &["--file", "DIR"])];
    /// There is data after the apparent end of the WAL.
    WAL_TRAILING = "wal.trailing", Warning,
        "Copy the data directory before starting etcd. On startup, etcd erases the data at the end \
         of the WAL. That data may include acknowledged writes.";
    /// The commit index is outside the range of entries in the WAL.
    WAL_COMMIT = "wal.commit", Damage, RESTORE_AGAIN_ADVICE;
    /// The database is older than the raft snapshot.
    INDEX_BEHIND = "db.index.behind", Damage, RESTORE_AGAIN_ADVICE;
    /// The database is ahead of the last entry in the WAL.
    INDEX_AHEAD = "db.index.ahead", Damage, RESTORE_AGAIN_ADVICE;
    /// Part of the file cannot be read from storage.
    UNREADABLE = "medium.unreadable", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A WAL record is corrupt.
    WAL_DAMAGED = "wal.damaged", Damage,
        "Do not start etcd on this data directory. If the cluster has quorum, replace this \
         member. Otherwise, restore from a snapshot or from another member's data.";
    /// The raft snapshot is corrupt.
    SNAP_DAMAGED = "snap.damaged", Damage,
        "Do not start etcd on this data directory. If the cluster has quorum, replace this \
         member. Otherwise, restore from a snapshot or from another member's data.";
    /// A raft snapshot file that etcd would skip at startup.
    SNAP_SKIPPED = "snap.skipped", Notice,
        "No action is needed for this file. etcd skips the file and starts from an older raft \
         snapshot or from the WAL.";
    /// There is no raft snapshot from which the WAL continues.
    SNAP_MISSING = "snap.missing", Damage,
        "Do not start etcd 3.6 or earlier on this data directory. If the cluster has quorum, \
         replace this member. Otherwise, restore from a snapshot or from another member's data. \
         etcd 3.7 can start without a raft snapshot.";
    /// The member has keys in etcd's v2 store.
    V2_KEYS = "store.v2_keys", Warning,
        "Keep a copy of the entire data directory, or migrate these keys to the v3 API. Snapshots \
         and restores never include v2 keys, and etcd 3.6 does not start on them.";
    /// Part of the data directory is missing.
    DIRECTORY = "directory.incomplete", Warning,
        "If this directory is a copy, copy the entire `member` directory again.";
    /// The raft snapshot has no voters.
    SNAP_VOTERS = "snap.voters", Damage, RESTORE_AGAIN_ADVICE;
}
