//! Sends a seeded random history of requests to etcd. Many of the requests fail on purpose.
//!
//! The history avoids requests whose effect differs between members or etcd versions, because a
//! replay stops at them. The restore engine's tests cover those requests.

use std::collections::BTreeSet;

use etcdr_tests::etcd::free_port;
use etcdr_tests::gateway::{Gateway, encode_base64};
use etcdr_tests::workload::Rng;
use serde_json::{Value, json};

use super::assumptions::{LastChanges, depends_on_state};

/// The password of the users `root` and `alice`.
pub(super) const PASSWORD: &str = "a-password";
const ROLES: [&str; 3] = ["reader", "writer", "root"];

/// A generator of random requests, with the cluster state that it needs to track.
pub(super) struct RandomHistory {
    rng: Rng,
    root: Gateway,
    /// A connection as an unprivileged user, or `None` while authentication is disabled.
    alice: Option<Gateway>,
    has_accounts: bool,
    /// The alarm that is currently raised, if any.
    alarm: Option<&'static str>,
    /// The ID of the learner that was added to the cluster, if any.
    learner: Option<Value>,
    /// The revision of the last marker write.
    revision: usize,
    last_changes: LastChanges,
}

impl RandomHistory {
    pub(super) fn new(endpoint: &str, seed: u64) -> Self {
        let root = Gateway::new(endpoint);
        Self {
            rng: Rng(seed),
            last_changes: LastChanges::new(&root),
            root,
            alice: None,
            has_accounts: false,
            alarm: None,
            learner: None,
            revision: 1,
        }
    }

    pub(super) const fn is_auth_enabled(&self) -> bool {
        self.alice.is_some()
    }

    /// Returns the keys that were last changed by a request whose outcome the WAL may not show.
    pub(super) const fn uncertain_keys(&self) -> &BTreeSet<Vec<u8>> {
        &self.last_changes.uncertain_keys
    }

    /// Sends about `steps` requests, and ends with a successful write.
    pub(super) fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            match self.rng.below(100) {
                0..25 => self.send_as_any_user("kv/put", Self::random_put),
                25..32 => self.send_as_any_user("kv/deleterange", Self::random_delete),
                32..62 => self.send_txn(),
                62..74 => self.change_lease(),
                74..77 => self.compact(),
                77..90 => self.change_accounts(),
                90..94 => self.toggle_auth(),
                94..96 => self.toggle_learner(),
                _ if self.alarm.is_none() => self.raise_alarm(),
                _ => {}
            }

            if self.chance_one_in(6) {
                self.clear_alarm();
            }
        }

        self.clear_alarm();
        self.write_marker();
    }

    /// Returns `true` with a probability of one in `count`.
    fn chance_one_in(&mut self, count: usize) -> bool {
        self.rng.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.rng.below(items.len())]
    }

    /// Writes a marker key, so that etcd saves its consistent index.
    ///
    /// etcd 3.4 saves the index only with a write. Without a write, a restarted etcd applies
    /// rejected requests again, and a later lease grant or alarm disarm lets them succeed.
    fn write_marker(&mut self) {
        let request =
            json!({"key": encode_base64("marker"), "value": encode_base64(self.rng.bytes(8))});
        let response = self.send_write(None, "kv/put", &request);
        let revision = response["header"]["revision"].as_str();
        self.revision = revision.map_or(self.revision, |text| text.parse().unwrap());
    }

    /// Returns `alice`'s connection half of the time, if auth is enabled and no alarm is raised.
    fn maybe_unprivileged_user(&mut self) -> Option<Gateway> {
        self.alice.clone().filter(|_| self.alarm.is_none() && self.chance_one_in(2))
    }

    /// Sends a generated request as `root` or as the unprivileged user, and ignores the response.
    fn send_as_any_user(&mut self, path: &str, request: fn(&mut Self) -> Value) {
        let user = self.maybe_unprivileged_user();
        let request = request(self);
        self.send_write(user, path, &request);
    }

    /// Sends a request that may change keys, as `user` or else as `root`.
    fn send_write(&mut self, user: Option<Gateway>, path: &str, request: &Value) -> Value {
        let response = user.as_ref().unwrap_or(&self.root).send(path, request);
        let may_be_rejected = user.is_some() || self.alarm.is_some();
        self.last_changes.update(&self.root, may_be_rejected || depends_on_state(request));
        response
    }

    fn random_key(&mut self) -> String {
        encode_base64(format!("{}{}", self.pick(&["a", "b", "c"]), self.rng.below(6)))
    }

    fn random_range(&mut self) -> Value {
        let (key, end) = match self.rng.below(12) {
            0 => ("c2", "\0"),
            1 => ("a", "b"),
            2 => ("a3", "b3"),
            3 => ("b1", "b4"),
            _ => return json!({"key": self.random_key()}),
        };
        json!({"key": encode_base64(key), "range_end": encode_base64(end)})
    }

    fn random_value(&mut self) -> String {
        let length = self.rng.below(3000);
        if self.chance_one_in(3) {
            encode_base64(self.rng.bytes(length))
        } else {
            encode_base64(self.pick(&["", "x", "y"]))
        }
    }

    fn random_lease_id(&mut self) -> i64 {
        self.pick(&[1, 2, 3, 0x7123_4567_89ab_cdef])
    }

    fn random_put(&mut self) -> Value {
        let key = self.random_key();
        // etcd panics if a transaction deletes an open-ended range and then updates a key in it.
        let can_update = !(2..6).any(|number| key == encode_base64(format!("c{number}")));
        match self.rng.below(10) {
            0 if can_update => json!({"key": key, "ignore_value": true}),
            1 if can_update => {
                json!({"key": key, "value": self.random_value(), "ignore_lease": true})
            }
            2 => json!({"key": key, "value": self.random_value(), "prev_kv": true}),
            3..6 => {
                let value = self.random_value();
                json!({"key": key, "value": value, "lease": self.random_lease_id().to_string()})
            }
            _ => json!({"key": key, "value": self.random_value()}),
        }
    }

    fn random_delete(&mut self) -> Value {
        let mut request = self.random_range();
        request["prev_kv"] = self.chance_one_in(4).into();
        request
    }

    fn random_compare(&mut self) -> Value {
        let mut compare = self.random_range();
        compare["result"] = self.pick(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]).into();
        let revision = if self.chance_one_in(3) { 0 } else { self.rng.below(self.revision + 9) };
        let (target, field, operand) = match self.rng.below(5) {
            0 => ("VERSION", "version", self.rng.below(4).to_string()),
            1 => ("CREATE", "create_revision", revision.to_string()),
            2 => ("MOD", "mod_revision", revision.to_string()),
            3 => ("LEASE", "lease", self.rng.below(3).to_string()),
            _ => ("VALUE", "value", encode_base64(self.pick(&["", "x", "y"]))),
        };

        compare["target"] = target.into();
        compare[field] = operand.into();
        compare
    }

    fn send_txn(&mut self) {
        let user = self.maybe_unprivileged_user();
        let is_flat = user.is_some() || self.alarm.is_some();
        let request = self.random_txn(0, is_flat);
        self.send_write(user, "kv/txn", &request);
    }

    /// Generates a transaction. If `is_flat`, it has no nested transactions, reads or leases.
    fn random_txn(&mut self, depth: usize, is_flat: bool) -> Value {
        let compares: Vec<_> = (0..self.rng.below(3)).map(|_| self.random_compare()).collect();
        let mut branch = || -> Vec<_> {
            (0..self.rng.below(4)).map(|_| self.random_operation(depth, is_flat)).collect()
        };
        json!({"compare": compares, "success": branch(), "failure": branch()})
    }

    fn random_operation(&mut self, depth: usize, is_flat: bool) -> Value {
        match self.rng.below(8) {
            0 if depth > 0 => {
                let revision = self.rng.below(self.revision * 2).to_string();
                json!({"request_range": {"key": self.random_key(), "revision": revision}})
            }
            0 if !is_flat => json!({"request_range": self.random_range()}),
            1 => json!({"request_delete_range": self.random_delete()}),
            2 | 3 if !is_flat && depth < 3 => {
                json!({"request_txn": self.random_txn(depth + 1, false)})
            }
            _ if is_flat => {
                json!({"request_put": {"key": self.random_key(), "value": self.random_value()}})
            }
            _ => json!({"request_put": self.random_put()}),
        }
    }

    fn change_lease(&mut self) {
        if self.chance_one_in(3) {
            return self.send_as_any_user(
                "lease/revoke",
                |this| json!({"ID": this.random_lease_id().to_string()}),
            );
        }
        let request =
            json!({"ID": self.random_lease_id().to_string(), "TTL": 3600 + self.rng.below(100)});
        let _ = self.root.send("lease/grant", &request);
        self.write_marker();
    }

    fn compact(&mut self) {
        let revision = (self.revision + 6).saturating_sub(self.rng.below(20)).max(1);
        let _ = self.root.send("kv/compaction", &json!({"revision": revision, "physical": true}));
    }

    fn raise_alarm(&mut self) {
        let alarm = self.pick(&["NOSPACE", "NOSPACE", "CORRUPT"]);
        let request = json!({"action": "ACTIVATE", "memberID": 7, "alarm": alarm});
        self.root.call("maintenance/alarm", &request);
        self.alarm = Some(alarm);
    }

    fn clear_alarm(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            let request = json!({"action": "DEACTIVATE", "memberID": 7, "alarm": alarm});
            self.root.call("maintenance/alarm", &request);
            self.write_marker();
        }
    }

    fn toggle_learner(&mut self) {
        if let Some(id) = self.learner.take() {
            self.root.call("cluster/member/remove", &json!({"ID": id}));
        } else {
            let peer = format!("http://127.0.0.1:{}", free_port());
            let added = self
                .root
                .send("cluster/member/add", &json!({"peerURLs": [peer], "isLearner": true}));
            self.learner = added["member"].get("ID").cloned();
        }
    }

    fn change_accounts(&mut self) {
        let role = self.pick(&ROLES[..2]);
        let user = self.pick(&["alice", "alice", "bob"]);
        let mut permission = self.random_range();
        let (path, request) = match self.rng.below(14) {
            0 => ("user/add", json!({"name": "bob", "options": {"no_password": true}})),
            1 => ("user/delete", json!({"name": "bob"})),
            2 => ("user/grant", json!({"user": "bob", "role": self.pick(&ROLES)})),
            3 | 4 => ("user/grant", json!({"user": user, "role": role})),
            5 => ("user/revoke", json!({"name": user, "role": role})),
            6 | 7 => ("role/add", json!({"name": role})),
            8 => ("role/delete", json!({"role": role})),
            9 => {
                permission["role"] = role.into();
                ("role/revoke", permission)
            }
            _ => {
                permission["permType"] = self.pick(&["READ", "WRITE", "READWRITE"]).into();
                ("role/grant", json!({"name": role, "perm": permission}))
            }
        };

        let caller = self.maybe_unprivileged_user().filter(|_| self.chance_one_in(3));
        let _ = caller.as_ref().unwrap_or(&self.root).send(&format!("auth/{path}"), &request);
    }

    fn toggle_auth(&mut self) {
        if self.alice.take().is_some() {
            self.root.call("auth/disable", &json!({}));
            self.root = self.root.login("root", PASSWORD);
            return;
        }

        if !std::mem::replace(&mut self.has_accounts, true) {
            self.create_accounts();
        }

        self.root.call("auth/enable", &json!({}));
        self.root = self.root.login("root", PASSWORD);
        self.alice = Some(self.root.login("alice", PASSWORD));
    }

    fn create_accounts(&mut self) {
        let permission = json!({
            "permType": "READWRITE",
            "key": encode_base64("a"),
            "range_end": encode_base64("b2"),
        });
        for (path, request) in [
            ("user/add", json!({"name": "root", "password": "replaced"})),
            ("user/changepw", json!({"name": "root", "password": PASSWORD})),
            ("user/grant", json!({"user": "root", "role": "root"})),
            ("user/add", json!({"name": "alice", "password": PASSWORD})),
            ("role/add", json!({"name": "writer"})),
            ("role/grant", json!({"name": "writer", "perm": permission})),
            ("user/grant", json!({"user": "alice", "role": "writer"})),
        ] {
            let _ = self.root.send(&format!("auth/{path}"), &request);
        }
    }
}
