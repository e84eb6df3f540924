//! Random incidents, routine deletions, gaps and compactions, checked against the test's record.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::workload::Rng;
use serde_json::json;

use super::incidents::{run_listed, undelete};
use crate::stream::{grant_lease, start_archiving, wait_for_archive};

const NAMESPACES: [&str; 3] = ["a", "b", "c"];

/// A cluster, and the last value that each of its keys has had.
struct Record {
    cluster: Cluster,
    rng: Rng,
    live: BTreeMap<String, String>,
    deleted: BTreeMap<String, String>,
}

impl Record {
    fn write(&mut self, key: &str) {
        let uid = self.rng.next_u64().to_string();
        let value = json!({"metadata": {"uid": uid}}).to_string();
        self.cluster.put(key, &value);
        self.live.insert(key.to_owned(), value);
    }

    fn delete(&mut self, key: &str) {
        self.cluster.ctl(&["del", key]);
        self.deleted.extend(self.live.remove_entry(key));
    }

    /// Creates or updates a Secret. A deleted name is not used again.
    fn edit(&mut self) {
        let namespace = NAMESPACES[self.rng.below(3)];
        let key = format!("/registry/secrets/{namespace}/s{}", self.rng.below(8));
        let has_namespace = self.live.contains_key(&format!("/registry/namespaces/{namespace}"));
        if has_namespace && !self.deleted.contains_key(&key) {
            self.write(&key);
        }
    }

    fn secrets(&self, prefix: &str) -> Vec<String> {
        let prefix = format!("/registry/secrets/{prefix}");
        self.live.keys().filter(|key| key.starts_with(&prefix)).cloned().collect()
    }

    fn delete_some_secret(&mut self) {
        let keys = self.secrets("");
        if let Some(key) = keys.get(self.rng.below(keys.len())) {
            self.delete(key);
        }
    }

    fn delete_namespace(&mut self) {
        let namespace = NAMESPACES[self.rng.below(2)];
        let key = format!("/registry/namespaces/{namespace}");
        if self.live.contains_key(&key) {
            self.cluster.put(&key, json!({"metadata": {"deletionTimestamp": "x"}}).to_string());
            for secret in self.secrets(&format!("{namespace}/")) {
                self.delete(&secret);
            }
            self.delete(&key);
        }
    }

    fn churn(&mut self) {
        let lease = grant_lease(&self.cluster);
        let name = self.rng.next_u64();
        self.cluster.ctl(&["put", &format!("/registry/locks/c/{name}"), "held", &lease]);
        self.cluster.ctl(&["lease", "revoke", lease.trim_start_matches("--lease=")]);
        self.cluster.put(&format!("/registry/events/c/{name}"), "{}");
        self.cluster.ctl(&["del", &format!("/registry/events/c/{name}")]);
    }

    fn compact(&self) {
        self.cluster.put("/a", "1");
        self.cluster.put("/a", "2");
        self.cluster.ctl(&["compact", "--physical", &self.cluster.revision().to_string()]);
    }

    /// Asserts that each key has its last value. Returns the number of keys that are missing.
    fn check(&self, seed: u64) -> usize {
        let stored = self.cluster.ctl_json(&["get", "/registry/", "--prefix"]);
        let stored = stored["kvs"].as_array().unwrap();
        for pair in stored {
            let [key, value] = ["key", "value"].map(|field| {
                String::from_utf8(STANDARD.decode(pair[field].as_str().unwrap()).unwrap()).unwrap()
            });
            let expected = self.live.get(&key).or(self.deleted.get(&key));
            assert_eq!(Some(&value), expected, "seed {seed}: {key}");
        }
        self.live.len() + self.deleted.len() - stored.len()
    }
}

fn check_seed(seed: u64) {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let (live, deleted) = Default::default();
    let mut record = Record { cluster, rng: Rng(seed), live, deleted };
    for namespace in NAMESPACES {
        record.write(&format!("/registry/namespaces/{namespace}"));
    }
    for step in 0..60 {
        match if step < 15 { 0 } else { record.rng.below(24) } {
            0..10 => record.edit(),
            10..16 => record.delete_some_secret(),
            16..19 => record.churn(),
            19 => record.delete_namespace(),
            20..22 => {
                wait_for_archive(&record.cluster, &agents);
                record.compact();
                backup.save();
            }
            _ => {
                wait_for_archive(&record.cluster, &agents);
                agents[0].kill();
                record.delete_some_secret();
                record.compact();
                agents[0].start(&backup);
                wait_for_archive(&record.cluster, &agents);
            }
        }
    }
    wait_for_archive(&record.cluster, &agents);

    // Named objects come back in one run, wherever each was lost.
    let named: Vec<_> = record.deleted.keys().filter(|key| key.contains("/c/")).cloned().collect();
    let missing = record.check(seed);
    if !named.is_empty() {
        undelete(&backup, &named.join(" ")).assert_ok();
        assert_eq!(record.check(seed), missing - named.len(), "seed {seed}");
    }

    // Each preview leads to one incident, and none to an outdated value or a routine deletion.
    while let missing @ 1.. = record.check(seed) {
        let preview = backup.run(&["undelete", "/registry/", "--prefix", "-o", "json"]).json();
        run_listed(&backup, &preview["pinned_command"]).assert_ok();
        assert!(record.check(seed) < missing, "seed {seed}: {preview}");
    }
}

#[test]
#[ignore = "extended: agents that are restarted"]
fn random_incidents_are_undone_with_their_last_values() {
    check_seed(0);
}

#[test]
#[ignore = "long: more histories"]
fn many_random_incidents_are_undone_with_their_last_values() {
    for seed in 1..9 {
        check_seed(seed);
    }
}
