//! Reads the entire contents of a cluster with `etcdctl`, to check that a restore preserves them.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::etcd::Cluster;

/// The keys, leases, users and roles of a cluster at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterContents {
    /// Every key with its value, lease, version, and create and mod revisions.
    pub keys: BTreeMap<String, Value>,
    /// Every lease with its granted TTL and its keys.
    pub leases: BTreeMap<String, Value>,
    /// Every user with their roles, and every role with its permissions.
    pub auth: BTreeMap<String, Value>,
}

impl ClusterContents {
    /// Reads the current contents of `cluster`.
    ///
    /// # Panics
    /// Panics if the cluster does not respond.
    #[must_use]
    pub fn read(cluster: &Cluster) -> Self {
        Self {
            keys: keys_at(cluster, None),
            leases: read_leases(cluster),
            auth: read_auth(cluster),
        }
    }

    /// Describes up to five entries that differ from `other`, for use in assertion messages.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Vec<String> {
        let maps = [
            ("key", &self.keys, &other.keys),
            ("lease", &self.leases, &other.leases),
            ("auth", &self.auth, &other.auth),
        ];

        let mut differences = Vec::new();
        for (kind, ours, theirs) in maps {
            let names = ours.keys().chain(theirs.keys().filter(|name| !ours.contains_key(*name)));
            for name in names.filter(|name| ours.get(*name) != theirs.get(*name)) {
                let our_value = describe_value(ours.get(name));
                let their_value = describe_value(theirs.get(name));
                differences.push(format!("{kind} {name}: {our_value} / {their_value}"));
            }
        }

        differences.truncate(5);
        differences
    }

    /// Asserts that `other` has the same contents.
    ///
    /// # Panics
    /// Panics if the contents differ. The message lists the first differences.
    #[track_caller]
    pub fn assert_same(&self, other: &Self) {
        let difference = self.difference(other);
        assert!(difference.is_empty(), "before / after:\n{}", difference.join("\n"));
        assert_eq!(self, other);
    }
}

fn describe_value(value: Option<&Value>) -> String {
    let text = value.map_or_else(|| "absent".to_owned(), Value::to_string);
    text.chars().take(200).collect()
}

/// Returns all keys at `revision`, or at the current revision if it is `None`.
///
/// # Panics
/// Panics if the cluster does not respond.
#[must_use]
pub fn keys_at(cluster: &Cluster, revision: Option<i64>) -> BTreeMap<String, Value> {
    let revision_flag = format!("--rev={}", revision.unwrap_or(0));
    let response = cluster.ctl_json(&["get", "", "--prefix", &revision_flag]);
    let kvs = response["kvs"].as_array().cloned().unwrap_or_default();
    kvs.into_iter().map(|kv| (kv["key"].as_str().unwrap_or_default().to_owned(), kv)).collect()
}

fn read_leases(cluster: &Cluster) -> BTreeMap<String, Value> {
    let text = cluster.ctl(&["lease", "list"]);
    let ids = text.lines().filter(|line| line.len() >= 15 && !line.contains(' '));
    let ids = ids.map(|line| line.trim().to_owned());

    let mut leases = BTreeMap::new();
    for id in ids {
        let mut lease = cluster.ctl_json(&["lease", "timetolive", &id, "--keys"]);
        let mut keys = lease["keys"].as_array().cloned().unwrap_or_default();
        keys.sort_by_key(ToString::to_string);
        let granted = lease["granted-ttl"].take();
        leases.insert(id, serde_json::json!({ "granted": granted, "keys": keys }));
    }
    leases
}

fn read_auth(cluster: &Cluster) -> BTreeMap<String, Value> {
    let mut entries = BTreeMap::new();
    for kind in ["user", "role"] {
        for name in cluster.ctl(&[kind, "list"]).lines() {
            let mut response = cluster.ctl_json(&[kind, "get", name]);
            if let Some(map) = response.as_object_mut() {
                map.remove("header");
            }
            entries.insert(format!("{kind} {name}"), response);
        }
    }
    entries
}
