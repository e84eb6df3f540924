//! Names of the checks. They are a contract: reports, metrics and people's scripts use them.

/// There is a private place for the restored members.
pub const SANDBOX: &str = "sandbox";
/// The sandbox has room.
pub const SPACE: &str = "space";
/// The snapshot is not larger than was allowed.
pub const SIZE: &str = "limit.size";
/// There is memory, and no more is needed than was allowed.
pub const MEMORY: &str = "limit.memory";
/// The scenario ends in time.
pub const TIME: &str = "limit.time";
/// There is an etcd of the right version.
pub const BINARY: &str = "etcd.binary";

/// The snapshot is found, and opens with the keys at hand.
pub const OPENED: &str = "snapshot.opens";
/// All bytes of the image are those that were saved.
pub const CONTENT: &str = "snapshot.content";
/// The newest external snapshot is the right choice and holds new data. This check only runs on
/// files, where `--break` is refused, so it is not in [`ALL`].
pub const FRESH: &str = "snapshot.fresh";
/// The restored data give the HashKV that the live members gave.
pub const HASH_SAVED: &str = "hashkv.saved";
/// Each data directory belongs to the one new cluster.
pub const IDENTITY: &str = "members.identity";

/// Every member starts.
pub const BOOT: &str = "etcd.boots";
/// Every member serves.
pub const HEALTHY: &str = "etcd.healthy";

/// The members are those that were planned, and all vote.
pub const VOTERS: &str = "members.voters";
/// Every member gives the HashKV that was computed from its files.
pub const HASH_LIVE: &str = "hashkv.members";
/// Live keys, in all and by prefix.
pub const KEYS: &str = "keys";
/// Leases, with their times to live.
pub const LEASES: &str = "leases";
/// Users, roles, and whether a password is asked for.
pub const AUTH: &str = "auth";
/// No alarm is raised.
pub const ALARMS: &str = "alarms";
/// Whoever watches from an old revision is told that it is gone.
pub const COMPACTED: &str = "revision.compacted";
/// New revisions lie above all that clients may have seen.
pub const RAISED: &str = "revision.raised";
/// A key of the user's.
pub const EXPECT_KEY: &str = "expect.key";
/// A prefix of the user's.
pub const EXPECT_PREFIX: &str = "expect.prefix";
/// A command of the user's.
pub const EXEC: &str = "exec";
/// A write is accepted, and every member reads it.
pub const WRITE: &str = "write";
/// The cluster does without one of three members, which comes back and catches up.
pub const FAILOVER: &str = "failover";
/// The members can be defragmented.
pub const DEFRAGMENT: &str = "defragment";
/// The restored cluster can be backed up.
pub const SNAPSHOT: &str = "snapshot.again";
/// Values of Kubernetes' objects decode.
pub const KUBERNETES: &str = "kubernetes";

/// A lost member is replaced.
pub const MEMBER: &str = "member.replaced";
/// What is left of a cluster without quorum takes no write.
pub const QUORUM: &str = "quorum.lost";
/// The members are upgraded one by one.
pub const UPGRADE: &str = "upgrade";
/// A damaged image is named as damaged.
pub const DAMAGE: &str = "damage.named";
/// A missing key is named before anything is fetched.
pub const KEY: &str = "key.named";

/// All of them, in the order in which they are made.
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
