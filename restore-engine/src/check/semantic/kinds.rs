//! The kinds of findings that the `semantic` verification level reports.

use etcdr_schemas::Subcommand;
use etcdr_schemas::report::{FindingKind, Severity};

use crate::findings::{CORRUPT_SNAPSHOT_ADVICE, kinds};

const NO_ACTION_ADVICE: &str = "No action is needed.";
const COMPARE_HASH_KV_ADVICE: &str = "Compare the HashKV of the live members with \
    `etcdctl endpoint hashkv --cluster`. One of them may have lost a write.";
const RESTORE_ADVICE: &str =
    "Restore with `etcdr restore`, which rewrites this record. Other tools may leave it unchanged.";

kinds! {
    /// Two records have the same revision and sub-revision.
    ROW_TWICE = "mvcc.row.twice", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The mod revision stored in a record differs from the revision of the record.
    ROW_REVISION = "mvcc.row.revision", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A sub-revision is missing from a transaction.
    ROW_SUB = "mvcc.row.sub", Warning, COMPARE_HASH_KV_ADVICE;
    /// A revision after the compact revision has no record.
    REVISION_GAP = "mvcc.revision.gap", Warning, COMPARE_HASH_KV_ADVICE;
    /// An empty record that a restore wrote to bump the revision.
    ROW_BUMP = "mvcc.row.bump", Notice, NO_ACTION_ADVICE;
    /// A record has an empty key.
    KEY_EMPTY = "mvcc.key.empty", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A tombstone contains fields other than the key.
    TOMBSTONE_SHAPE = "mvcc.tombstone.shape", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A tombstone deletes a key that did not exist.
    TOMBSTONE_ORPHAN = "mvcc.tombstone.orphan", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The version and create revision of a record are impossible at its revision.
    VERSION = "mvcc.version", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The version and create revision of a record are inconsistent with the key's previous record.
    GENERATION = "mvcc.generation", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A record remains that a finished compaction should have removed.
    LEFTOVER = "mvcc.compaction.leftover", Warning,
        "No action is needed, because etcd ignores this record. To remove it, use `etcdr restore \
         --history current`.",
        [(Subcommand::Restore, &["--history", "current"])];
    /// A compaction was still in progress.
    UNFINISHED = "mvcc.compaction.unfinished", Notice,
        "No action is needed. etcd finishes the compaction the next time it starts.";
    /// The last finished compaction is newer than the last scheduled compaction.
    COMPACTION_ORDER = "mvcc.compaction.order", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The compact revision is higher than the last record, although this etcd version keeps the
    /// final tombstones. That proves no loss, because another version may have compacted.
    COMPACTION_BEYOND = "mvcc.compaction.beyond", Warning,
        "No action is needed if the cluster has had no write since it was upgraded or restored. \
         Otherwise, compare the members with `etcdctl endpoint hashkv --cluster`.";
    /// The compact revision is higher than the last record, because the compaction removed the
    /// final tombstones.
    COMPACTION_TAIL = "mvcc.compaction.tail", Notice, NO_ACTION_ADVICE;

    /// The HashKV of the snapshot differs from the value that the live members reported.
    HASH_DIFFERS = "hashkv.differs", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// The HashKV in the snapshot manifest cannot be compared with the snapshot data.
    HASH_NOT_COMPARED = "hashkv.not-compared", Notice, NO_ACTION_ADVICE;
    /// The metadata in the database differs from the snapshot manifest.
    MANIFEST_DIFFERS = "manifest.facts", Damage, CORRUPT_SNAPSHOT_ADVICE;

    /// A lease record is invalid.
    LEASE_ROW = "lease.row", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A key is attached to a lease that does not exist.
    LEASE_DANGLING = "lease.dangling", Warning,
        "Overwrite or delete these keys. These keys never expire. Also, a put request with \
         ignore_lease on any of them sends every etcd member into a crash loop.";
    /// Lease references were not checked, because the database has too many leases.
    LEASES_UNCHECKED = "lease.unchecked", Notice, NO_ACTION_ADVICE;
    /// An alarm record is invalid.
    ALARM_ROW = "alarm.row", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A member has an active NOSPACE alarm.
    ALARM_NOSPACE = "alarm.nospace", Notice,
        "If you restore this snapshot, use `etcdr restore`, which clears the alarm. If you \
         restore with another tool, the cluster is read-only until you run `etcdctl alarm \
         disarm`.",
        [(Subcommand::Restore, &[])];
    /// A member has an active CORRUPT alarm.
    ALARM_CORRUPT = "alarm.corrupt", Warning,
        "Check which member the alarm was raised for. If possible, use a snapshot from a different \
         member.";
    /// A user, role or authentication setting record is invalid.
    AUTH_ROW = "auth.row", Damage, CORRUPT_SNAPSHOT_ADVICE;
    /// A user has a role that does not exist.
    AUTH_ROLE_MISSING = "auth.role.missing", Warning,
        "Recreate the role if the user needs its permissions, or revoke the role with `etcdctl \
         user revoke-role`.";
    /// Authentication is enabled, but there is no root user with the root role.
    AUTH_ROOT_MISSING = "auth.root.missing", Warning,
        "Use a different snapshot, or restore with --drop-auth. Otherwise, no user can administer \
         the restored cluster or take snapshots of it.";
    /// A member record is invalid.
    MEMBER_ROW = "member.row", Damage, RESTORE_ADVICE,
        [(Subcommand::Restore, &[])];
    /// The database lists no members.
    MEMBER_NONE = "member.none", Warning, RESTORE_ADVICE,
        [(Subcommand::Restore, &[])];
    /// A record in the `cluster` bucket is invalid.
    CLUSTER_ROW = "cluster.row", Damage, RESTORE_ADVICE,
        [(Subcommand::Restore, &[])];
    /// A cluster downgrade was in progress.
    DOWNGRADE = "cluster.downgrade", Notice,
        "Restore with `etcdr restore`, which cancels the downgrade. If you restore with another \
         tool, the cluster continues the downgrade.",
        [(Subcommand::Restore, &[])];
    /// The database contains a bucket that no supported etcd version uses.
    BUCKET_UNKNOWN = "etcd.bucket.unknown", Notice, NO_ACTION_ADVICE;
    /// The consistent index (the last applied raft index) is missing or zero.
    META_INDEX = "meta.consistent-index", Warning, RESTORE_ADVICE,
        [(Subcommand::Restore, &[])];
    /// The raft term is zero.
    META_TERM = "meta.term", Warning, RESTORE_ADVICE,
        [(Subcommand::Restore, &[])];
    /// The stored raft configuration is invalid or lists no voting members.
    META_CONF_STATE = "meta.conf-state", Warning,
        "No action is needed. etcd never reads this record, and `etcdr restore` rewrites it.",
        [(Subcommand::Restore, &[])];
    /// The storage version is not that of any etcd 3.
    META_STORAGE_VERSION = "meta.storage-version", Warning,
        "Upgrade etcdr, or restore with the etcdutl of the release that wrote the data.";
    /// The data is from an untested etcd version, and all of its contents are known.
    VERSION_UNTESTED = "etcd.version.untested", Notice,
        "Run a drill with that etcd version, and upgrade etcdr when you can.";
    /// The data of an untested etcd version has a bucket, a key or a field that is not known.
    CONTENTS_UNKNOWN = "etcd.contents.unknown", Warning,
        "Upgrade etcdr. Until then, export the snapshot and restore it with the etcdutl of that \
         etcd release.";

    /// The value of a Kubernetes key breaks the rules of its encoding.
    KUBERNETES_VALUE = "kubernetes.value", Warning,
        "Repair or delete this object, because the API server cannot decode it. After a restore, \
         check that you can list objects of this type.";
    /// The value of a Kubernetes key has an unknown encoding, or exceeds a limit of the decoder.
    KUBERNETES_UNCHECKED = "kubernetes.unchecked", Notice,
        "Upgrade etcdr to check this value. A restore preserves it, whatever its encoding is.";
    /// Kubernetes values are encrypted at rest.
    KUBERNETES_SEALED = "kubernetes.sealed", Notice,
        "Back up the EncryptionConfiguration (or the KMS key) separately, and store it as securely \
         as this backup. You cannot read the encrypted values without the encryption key.";

    /// Further findings were counted but not listed.
    MORE = "semantic.findings.more", Notice, NO_ACTION_ADVICE;
}
