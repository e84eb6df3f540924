//! The names of etcd's buckets and of the well-known keys in them.

/// The bucket for the key space, which maps each revision to a `KeyValue`.
pub const KEY: &[u8] = b"key";
/// The bucket for etcd's raft position, compaction markers and storage version.
pub const META: &[u8] = b"meta";
/// The bucket of leases, keyed by lease ID.
pub const LEASE: &[u8] = b"lease";
/// The bucket of active alarms.
pub const ALARM: &[u8] = b"alarm";
/// The bucket that records whether authentication is enabled, and the auth revision.
pub const AUTH: &[u8] = b"auth";
/// The bucket of users, keyed by name.
pub const AUTH_USERS: &[u8] = b"authUsers";
/// The bucket of roles, keyed by name.
pub(crate) const AUTH_ROLES: &[u8] = b"authRoles";
/// The bucket of members, keyed by member ID in unpadded lowercase hex.
pub const MEMBERS: &[u8] = b"members";
/// The bucket of members that were removed from the cluster.
pub const MEMBERS_REMOVED: &[u8] = b"members_removed";
/// The bucket for the cluster version and the downgrade state.
pub const CLUSTER: &[u8] = b"cluster";

/// All buckets, in the order in which they are stored.
pub const ALL: [&[u8]; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

/// Keys in the `meta` bucket.
pub mod meta {
    /// The raft index of the last entry applied to the database, as a big-endian `u64`.
    pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
    /// The raft term of the last applied entry, as a big-endian `u64`. Since etcd 3.5.
    pub const TERM: &[u8] = b"term";
    /// The raft voters as JSON. Written since etcd 3.5, but no version reads it.
    pub const CONF_STATE: &[u8] = b"confState";
    /// The storage schema version as text. Since etcd 3.6.
    pub const STORAGE_VERSION: &[u8] = b"storageVersion";
    /// The revision of the most recently accepted compaction, in the 17-byte encoding.
    pub const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
    /// The revision of the most recently finished compaction, in the 17-byte encoding.
    pub const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";
}

/// Keys in the `auth` bucket.
pub mod auth {
    /// A single byte that is 1 if authentication is enabled.
    pub const ENABLED: &[u8] = b"authEnabled";
    /// A big-endian `u64` that is incremented by each change to users or roles.
    pub const REVISION: &[u8] = b"authRevision";
}

/// Keys in the `cluster` bucket.
pub mod cluster {
    /// The cluster version as text.
    pub const VERSION: &[u8] = b"clusterVersion";
    /// The state of a requested downgrade, as JSON. Since etcd 3.5.
    pub const DOWNGRADE: &[u8] = b"downgrade";
}

/// Formats a bucket name for display, escaping bytes that are not printable ASCII.
#[must_use]
pub fn display(name: &[u8]) -> String {
    name.escape_ascii().to_string()
}
