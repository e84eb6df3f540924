//! Decides which differences from etcd a salvage may leave if it notes an assumption. Section 9.4
//! of the restore engine's FORMATS.md lists them.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::gateway::{Gateway, encode_base64};
use serde_json::{Value, json};

/// The assumptions that a salvage noted, and the facts about the history that limit them.
pub(super) struct Assumptions<'a> {
    /// Whether records that are older than the WAL are assumed to be correct.
    pub(super) old_records: bool,
    /// Whether the records are assumed to reflect the outcome of uncertain requests.
    pub(super) outcomes: bool,
    /// The last revision that the member may have without a WAL entry.
    pub(super) seeded_revision: i64,
    pub(super) compact_revision: i64,
    /// The keys that were last changed by an uncertain request.
    pub(super) uncertain_keys: &'a BTreeSet<Vec<u8>>,
}

impl Assumptions<'_> {
    /// Returns `true` if `key` may differ from etcd's. `found` and `expected` are the revisions of
    /// its records, or `None` where the key does not exist.
    pub(super) fn cover(&self, key: &[u8], found: Option<i64>, expected: Option<i64>) -> bool {
        let is_old = found.max(expected) <= Some(self.seeded_revision);
        // Compaction removes the tombstone that would show whether a request deleted the key.
        let may_be_deleted = found.is_none() && expected <= Some(self.compact_revision);

        self.old_records && is_old
            || self.outcomes && (self.uncertain_keys.contains(key) || may_be_deleted)
    }
}

/// Tracks the kind of request that last changed each key of a running member.
pub(super) struct LastChanges {
    /// The `mod_revision` of each key.
    revisions: BTreeMap<Vec<u8>, Value>,
    pub(super) uncertain_keys: BTreeSet<Vec<u8>>,
}

impl LastChanges {
    pub(super) fn new(root: &Gateway) -> Self {
        Self { revisions: read_revisions(root).unwrap(), uncertain_keys: BTreeSet::new() }
    }

    /// Attributes all changes since the previous call to one request.
    pub(super) fn update(&mut self, root: &Gateway, is_uncertain: bool) {
        // A member with a CORRUPT alarm rejects writes as well as reads.
        let Some(revisions) = read_revisions(root) else { return };

        for key in revisions.keys().chain(self.revisions.keys()) {
            if revisions.get(key) == self.revisions.get(key) {
                continue;
            }
            if is_uncertain {
                self.uncertain_keys.insert(key.clone());
            } else {
                self.uncertain_keys.remove(key);
            }
        }
        self.revisions = revisions;
    }
}

fn read_revisions(root: &Gateway) -> Option<BTreeMap<Vec<u8>, Value>> {
    let all = encode_base64("\0");
    let response = root.send("kv/range", &json!({"key": all, "range_end": all, "keys_only": true}));
    response.get("header")?;

    let keys = response["kvs"].as_array().into_iter().flatten();
    let decode = |kv: &Value| STANDARD.decode(kv["key"].as_str().unwrap()).unwrap();
    Some(keys.map(|kv| (decode(kv), kv["mod_revision"].clone())).collect())
}

/// Returns `true` if the effect of a request depends on keys, leases or revisions.
pub(super) fn depends_on_state(request: &Value) -> bool {
    // `target` belongs to a comparison, and `ID` to the revocation of a lease.
    const FIELDS: [&str; 7] =
        ["target", "range_end", "ignore_value", "ignore_lease", "lease", "ID", "revision"];
    match request {
        Value::Array(items) => items.iter().any(depends_on_state),
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| FIELDS.contains(&name.as_str()) || depends_on_state(value)),
        _ => false,
    }
}

#[test]
fn each_assumption_covers_only_its_own_differences() {
    let uncertain_keys = BTreeSet::from([b"uncertain".to_vec()]);
    // The key, its revision in the result and in etcd, and whether the assumption about old records
    // and the one about outcomes cover that difference.
    let cases = [
        ("certain", Some(5), Some(5), [true, false]),
        ("certain", Some(5), None, [true, false]),
        ("certain", Some(5), Some(15), [false, false]),
        ("certain", Some(15), Some(15), [false, false]),
        ("certain", Some(15), None, [false, false]),
        ("certain", None, Some(20), [false, true]),
        ("certain", None, Some(21), [false, false]),
        ("uncertain", Some(30), Some(30), [false, true]),
        ("uncertain", Some(5), Some(30), [false, true]),
        ("uncertain", Some(30), None, [false, true]),
    ];
    for (key, found, expected, is_covered) in cases {
        let cover = |old_records, outcomes| {
            let assumptions = Assumptions {
                old_records,
                outcomes,
                seeded_revision: 10,
                compact_revision: 20,
                uncertain_keys: &uncertain_keys,
            };
            assumptions.cover(key.as_bytes(), found, expected)
        };
        let context = format!("{key} {found:?} {expected:?}");
        assert_eq!([cover(true, false), cover(false, true)], is_covered, "{context}");
        assert!(!cover(false, false), "{context}");
    }
}

#[test]
fn only_unconditional_puts_and_deletes_are_independent_of_the_state() {
    let put = json!({"key": "a", "value": "lease", "prev_kv": true});
    let txn = |when, put: &Value| json!({"compare": when, "success": [{"request_put": put}]});
    for (request, expected) in [
        (txn(json!([]), &put), false),
        (txn(json!([{"key": "a", "target": "MOD"}]), &put), true),
        (txn(json!([]), &json!({"key": "a", "ignore_value": true})), true),
        (json!({"key": "a", "range_end": "b"}), true),
        (put, false),
    ] {
        assert_eq!(depends_on_state(&request), expected, "{request}");
    }
}
