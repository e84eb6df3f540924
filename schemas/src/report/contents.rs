//! Statistics about the contents of a database.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::revision::Revision;

/// A summary of a database's contents, produced at level `semantic`. Lists are sorted largest first
/// and limited in length; the remainder is totaled in `other`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Contents {
    /// The number of records in the keyspace: one for each change that has not been compacted.
    pub rows: u64,
    /// The number of live (not deleted) keys and the size of their values.
    pub live: Tally,
    /// The computed HashKV, at the revision recorded in the manifest or, if there is none, at the
    /// current revision.
    pub hash_kv: Option<OfflineHash>,
    /// Whether the computed HashKV matches the live members' value in the manifest; absent if they
    /// could not be compared.
    pub hash_kv_matches: Option<bool>,
    /// Whether the database contains Kubernetes objects.
    pub kubernetes: bool,
    /// Live objects by resource. For custom and aggregated types, the API group follows the name.
    pub resources: Breakdown,
    /// Live objects by namespace, excluding cluster-scoped objects.
    pub namespaces: Breakdown,
    /// Live keys that are not Kubernetes objects, by first path segment.
    pub prefixes: Breakdown,
    /// Live values under the Kubernetes prefixes, by encoding.
    pub encodings: Vec<Counted>,
    /// The encryption-at-rest keys used by live values. Those values cannot be read without them.
    pub encryption_keys: Vec<EncryptionKey>,
    /// A summary of the leases.
    pub leases: LeaseSummary,
    /// A summary of the users and roles.
    pub auth: AuthSummary,
}

/// A number of keys and the size of their values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tally {
    /// The number of keys.
    pub keys: u64,
    /// The total size of their values, in bytes.
    pub bytes: u64,
}

impl Tally {
    /// Adds the keys and bytes of `other` to this tally, saturating on overflow.
    pub fn add(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// The totals for one named group of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Counted {
    /// The name of the group.
    pub name: String,
    /// The number of keys.
    pub keys: u64,
    /// The total size of their values, in bytes.
    pub bytes: u64,
}

/// A HashKV computed from a database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OfflineHash {
    /// The revision at which the hash was computed.
    pub revision: Revision,
    /// The compact revision of the hash; -1 if the database was never compacted.
    pub compact_revision: i64,
    /// The hash value.
    pub hash: u32,
}

/// Key counts by group, limited in length.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Breakdown {
    /// The largest groups, in descending order.
    pub named: Vec<Counted>,
    /// The total of all remaining groups.
    pub other: Tally,
}

/// An encryption-at-rest key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EncryptionKey {
    /// The provider and version, such as `aescbc:v1` or `kms:v2`.
    pub provider: String,
    /// The name of the key or KMS plugin.
    pub key: String,
    /// The number of live values encrypted with this key.
    pub values: u64,
}

/// A summary of the leases in a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeaseSummary {
    /// The number of leases.
    pub count: u64,
    /// The number of live keys attached to those leases.
    pub attached_keys: u64,
    /// Leases that live keys refer to but that do not exist. Those with the most keys come first;
    /// the list is limited in length.
    pub dangling: Vec<DanglingLease>,
    /// The number of live keys that refer to a missing lease.
    pub dangling_keys: u64,
}

/// A lease that keys refer to but that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DanglingLease {
    /// The lease ID, in hex as etcdctl prints it.
    pub id: String,
    /// The number of live keys that refer to the lease.
    pub keys: u64,
}

/// A summary of the users and roles in a database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuthSummary {
    /// Whether authentication is enabled. A restored cluster requires the same passwords.
    pub enabled: bool,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
}
