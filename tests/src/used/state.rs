//! Reads the state of a large cluster with `etcdctl`, as the expected result of a restore.

use std::collections::BTreeSet;

use bytes::Bytes;
use etcdr_schemas::pb::etcd::{KeyValue, RangeResponse};
use prost::Message as _;

use crate::etcd::Cluster;

const TIMEOUT_FLAG: &str = "--command-timeout=120s";

/// The keys and leases of a cluster. Unlike [`crate::oracle::ClusterContents`], it is read with a
/// constant number of commands, and without encoding the values as JSON.
#[derive(Debug)]
pub struct KeyspaceState {
    /// The current revision.
    pub revision: i64,
    /// The HashKV, which covers the revision history too, and the compact revision.
    pub hash_kv: (u64, i64),
    /// Every key with its value, lease, version, and create and mod revisions, in key order.
    pub keys: Vec<KeyValue>,
    /// The IDs of all leases, in hexadecimal.
    pub leases: BTreeSet<String>,
}

impl KeyspaceState {
    /// Reads the current state of `cluster`.
    ///
    /// # Panics
    /// Panics if the cluster does not respond.
    #[must_use]
    pub fn read(cluster: &Cluster) -> Self {
        let hashes = cluster.ctl_json(&["endpoint", "hashkv", TIMEOUT_FLAG]);
        let hash_kv = &hashes[0]["HashKV"];
        let hash = hash_kv["hash"].as_u64().expect("a hash");
        let leases = cluster.ctl(&["lease", "list", TIMEOUT_FLAG]);
        Self {
            revision: hash_kv["header"]["revision"].as_i64().expect("a revision"),
            hash_kv: (hash, hash_kv["compact_revision"].as_i64().unwrap_or(0)),
            keys: Self::read_keys(cluster, ""),
            leases: leases.lines().skip(1).map(str::to_owned).collect(),
        }
    }

    /// Reads the current keys that start with `prefix`.
    ///
    /// # Panics
    /// Panics if the cluster does not respond.
    #[must_use]
    pub fn read_keys(cluster: &Cluster, prefix: &str) -> Vec<KeyValue> {
        let args = ["get", prefix, "--prefix", "--write-out=protobuf", TIMEOUT_FLAG];
        let output = cluster.ctl_at(cluster.endpoint(), &args).assert_ok();
        RangeResponse::decode(Bytes::from(output.stdout)).expect("a range response").kvs
    }

    /// Returns the keys that start with `prefix`.
    pub fn with_prefix<'s>(&'s self, prefix: &'s str) -> impl Iterator<Item = &'s KeyValue> {
        self.keys.iter().filter(move |entry| entry.key.starts_with(prefix.as_bytes()))
    }

    /// Asserts that `restored` has the same revision, keys and history.
    ///
    /// # Panics
    /// Panics at the first difference. The message contains no values.
    #[track_caller]
    pub fn assert_same_keys(&self, restored: &Self) {
        assert_eq!(restored.revision, self.revision, "the revision");
        for (expected, actual) in self.keys.iter().zip(&restored.keys) {
            assert!(actual == expected, "{:?} was restored as {:?}", expected.key, actual.key);
        }
        assert_eq!(restored.keys.len(), self.keys.len(), "the number of keys");
        assert_eq!(restored.hash_kv, self.hash_kv, "the HashKV");
    }

    /// Asserts that `restored` has the same revision, keys, history and leases.
    ///
    /// # Panics
    /// Panics at the first difference.
    #[track_caller]
    pub fn assert_same(&self, restored: &Self) {
        self.assert_same_keys(restored);
        let differing: Vec<_> = self.leases.symmetric_difference(&restored.leases).collect();
        assert!(differing.is_empty(), "only one side has the leases {differing:?}");
    }
}
