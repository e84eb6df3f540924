//! Defines the names of the drill checks. Reports, metrics and user scripts depend on them, so they
//! must not change.

/// Checks that a private directory can be created for the restored members.
pub(crate) const SANDBOX: &str = "sandbox";
/// Checks that the sandbox has enough disk space.
pub(crate) const SPACE: &str = "space";
/// Checks that the database does not exceed the size limit.
pub(crate) const SIZE: &str = "limit.size";
/// Checks that the estimated memory use fits both the host and the memory limit.
pub(crate) const MEMORY: &str = "limit.memory";
/// Checks that the scenario finishes within the time limit.
pub const TIME: &str = "limit.time";
/// Checks that an etcd binary of the required version is available.
pub const BINARY: &str = "etcd.binary";

/// Checks that the snapshot exists and can be opened with the available decryption keys.
pub(crate) const OPENED: &str = "snapshot.opens";
/// Checks that the snapshot data is identical to the data that was saved, and that its records are
/// valid, as `recover` does for its source.
pub(crate) const CONTENT: &str = "snapshot.content";
/// Checks that the newest external snapshot was chosen correctly and contains new data. This check
/// is listed only when it finds a problem.
///
/// It is not in [`ALL`], because external snapshots do not support `--break`.
pub const FRESH: &str = "snapshot.fresh";
/// Checks that the restored data has the HashKV of the live members, if one was recorded.
pub(crate) const HASH_SAVED: &str = "hashkv.saved";
/// Checks that every data directory has the planned cluster ID and member ID.
pub const IDENTITY: &str = "members.identity";

/// Checks that every member starts.
pub(crate) const BOOT: &str = "etcd.boots";
/// Checks that every member serves requests.
pub(crate) const HEALTHY: &str = "etcd.healthy";

/// Checks that the membership matches the restore plan and that all members are voters.
pub(crate) const VOTERS: &str = "members.voters";
/// Checks that every member reports the HashKV that was computed from the restored files.
pub(crate) const HASH_LIVE: &str = "hashkv.members";
/// Checks the number of live keys, in total and for the 20 largest prefixes. Warns if the cluster
/// had v2 keys.
pub const KEYS: &str = "keys";
/// Checks the leases and their TTLs. Leases that expired after etcd started may be missing.
pub(crate) const LEASES: &str = "leases";
/// Checks the users, the roles, and whether authentication is enabled.
pub const AUTH: &str = "auth";
/// Checks that no alarm is active.
pub(crate) const ALARMS: &str = "alarms";
/// Checks that a watch from a revision before the restore fails with a compaction error.
pub(crate) const COMPACTED: &str = "revision.compacted";
/// Checks that new revisions are higher than any that clients may have seen.
pub(crate) const RAISED: &str = "revision.raised";
/// Checks that a snapshot has the server token. It is listed only for the data of k3s or RKE2.
pub(crate) const TOKEN: &str = "server.token";
/// Checks that the host files of the snapshots have the cluster's CA, its service account key and
/// the keys of encrypted values. It is listed only for other Kubernetes data.
pub(crate) const FILES: &str = "cluster.files";
/// Checks that a user-specified key exists.
pub(crate) const EXPECT_KEY: &str = "expect.key";
/// Checks the number of keys under a user-specified prefix.
pub(crate) const EXPECT_PREFIX: &str = "expect.prefix";
/// Checks that a user-specified command succeeds.
pub const EXEC: &str = etcdr_schemas::report::DrillCheck::EXEC;
/// Checks that a write succeeds and is visible on every member.
pub(crate) const WRITE: &str = "write";
/// Checks that the cluster survives the failure of one of three members, and that the member
/// catches up after a restart.
pub const FAILOVER: &str = "failover";
/// Checks that the members can be defragmented.
pub const DEFRAGMENT: &str = "defragment";
/// Checks that the restored cluster can be backed up.
pub const SNAPSHOT: &str = "snapshot.again";
/// With `--kubernetes`, checks that the cluster has as many undecodable values as the backup.
pub(crate) const KUBERNETES: &str = "kubernetes";

/// Checks that a lost member can be replaced.
pub const MEMBER: &str = "member.replaced";
/// Checks that a cluster without quorum rejects writes.
pub(crate) const QUORUM: &str = "quorum.lost";
/// Checks that the members can be upgraded one at a time.
pub(crate) const UPGRADE: &str = "upgrade";
/// Checks that corrupt snapshot data is reported as corrupt.
pub(crate) const DAMAGE: &str = "damage.named";
/// Checks that a missing decryption key is reported before any download.
pub const KEY: &str = "key.named";

/// The names of all checks except [`FRESH`], `server.token` and `cluster.files`, in the order in
/// which they run.
pub const ALL: [&str; 33] = [
    SANDBOX,
    BINARY,
    OPENED,
    SIZE,
    SPACE,
    MEMORY,
    TIME,
    CONTENT,
    HASH_SAVED,
    IDENTITY,
    BOOT,
    HEALTHY,
    VOTERS,
    HASH_LIVE,
    KEYS,
    LEASES,
    AUTH,
    ALARMS,
    COMPACTED,
    EXPECT_KEY,
    EXPECT_PREFIX,
    EXEC,
    WRITE,
    RAISED,
    FAILOVER,
    DEFRAGMENT,
    SNAPSHOT,
    KUBERNETES,
    MEMBER,
    QUORUM,
    UPGRADE,
    DAMAGE,
    KEY,
];
