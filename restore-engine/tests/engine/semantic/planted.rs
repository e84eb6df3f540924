//! Injects one defect for every finding code, and checks that the expected verification level
//! reports it and that no lower level does.

use std::collections::BTreeSet;

use etcdr_restore_engine::bolt::page::FREELIST;
use etcdr_restore_engine::bolt::{Db, Meta};
use etcdr_restore_engine::semantic::{self};
use etcdr_restore_engine::stream::{ExpectedChecksum, HashVerifier, SnapshotScanner};
use etcdr_restore_engine::{Error, buckets, check, findings};
use etcdr_schemas::NoProgress;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{Finding, Level};

use super::model::{Change, ModelStore, Op, Version};
use crate::semantic::examine_both;
use crate::support::corruptible::{
    COUNT_OFFSET, CorruptibleDb, ELEMENTS_OFFSET, FLAGS_OFFSET, OVERFLOW_OFFSET,
};
use crate::support::{GOLDEN_FILES, Row, build_database, put_record, read_golden, with_digest};

/// A snapshot file to verify, and the manifest to compare it with.
struct TestSnapshot {
    file: Vec<u8>,
    manifest: Option<Manifest>,
}

impl From<Vec<u8>> for TestSnapshot {
    fn from(file: Vec<u8>) -> Self {
        Self { file, manifest: None }
    }
}

/// Computes the checksum after the corruption, so that only the level under test can detect it.
impl From<CorruptibleDb> for TestSnapshot {
    fn from(database: CorruptibleDb) -> Self {
        with_digest(database.bytes).into()
    }
}

/// A finding code, the level that must report it, and a function that builds a snapshot with the
/// defect.
struct Defect {
    code: &'static str,
    level: Level,
    inject: fn() -> TestSnapshot,
}

const fn defect(code: &'static str, level: Level, inject: fn() -> TestSnapshot) -> Defect {
    Defect { code, level, inject }
}

/// Returns the valid store into which semantic defects are injected. It has leases and Kubernetes
/// objects, and was never compacted.
fn base_store() -> ModelStore {
    let mut store = ModelStore::new();
    for n in 0..40u8 {
        store.txn(&[Op::Put(n % 9, json_value(n), n % 3), Op::Put(n % 9 + 20, json_value(n), 0)]);
        if n % 5 == 4 {
            store.txn(&[Op::Delete(n % 9)]);
        }
    }
    store
}

fn json_value(n: u8) -> Vec<u8> {
    format!("{{\"kind\":\"Thing\",\"number\":{n}}}\n").into_bytes()
}

fn compacted_store(keeps_tombstone: bool, batch: usize) -> ModelStore {
    let mut store = base_store();
    store.compact(20, keeps_tombstone, batch);
    store
}

/// Returns the snapshot file of `store` after applying `change` to its buckets.
fn with_changed_buckets(
    store: &ModelStore,
    change: impl FnOnce(&mut Vec<(&'static [u8], Vec<Row>)>),
) -> Vec<u8> {
    let mut buckets = store.buckets();
    change(&mut buckets);
    with_digest(build_database(1024, &buckets))
}

/// Returns a snapshot of the base store after applying `change` to one bucket.
fn change_bucket(name: &[u8], change: impl FnOnce(&mut Vec<Row>)) -> TestSnapshot {
    change_bucket_in(&base_store(), name, change)
}

fn change_bucket_in(
    store: &ModelStore,
    name: &[u8],
    change: impl FnOnce(&mut Vec<Row>),
) -> TestSnapshot {
    let apply_change = |buckets: &mut Vec<(&'static [u8], Vec<Row>)>| {
        let (_, rows) = buckets.iter_mut().find(|(existing, _)| *existing == name).unwrap();
        change(rows);
        rows.sort();
    };
    with_changed_buckets(store, apply_change).into()
}

/// Returns a snapshot of the base store in which `key` in the bucket `name` is set to `value`.
fn set_entry(name: &'static [u8], key: &[u8], value: &[u8]) -> TestSnapshot {
    let key = key.to_vec();
    let value = value.to_vec();
    change_bucket(name, move |rows| {
        rows.retain(|(existing, _)| *existing != key);
        rows.push((key, value));
    })
}

/// Returns a snapshot of the base store after applying `change` to its MVCC records.
fn change_records(change: impl FnOnce(&mut Vec<Change>)) -> TestSnapshot {
    change_records_in(base_store(), change)
}

fn change_records_in(mut store: ModelStore, change: impl FnOnce(&mut Vec<Change>)) -> TestSnapshot {
    change(&mut store.rows);
    with_digest(store.database(1024)).into()
}

/// Returns the first put of a key's third version, and its index.
fn third_version(rows: &mut [Change]) -> (&mut Change, usize) {
    let version = |row: &Change| row.put.as_ref().map_or(0, |put| put.version);
    let index = rows.iter().position(|row| version(row) == 3).unwrap();
    (&mut rows[index], index)
}

fn third_version_put(rows: &mut [Change]) -> &mut Version {
    third_version(rows).0.put.as_mut().unwrap()
}

fn revision_key(main: i64) -> Vec<u8> {
    put_record(main, 0, "", b"").0
}

/// Returns a snapshot of `store` with a matching manifest, after applying `change` to the
/// manifest's JSON.
fn with_manifest(store: &ModelStore, change: impl FnOnce(&mut serde_json::Value)) -> TestSnapshot {
    let mut json: serde_json::Value = serde_json::from_str(MANIFEST).unwrap();
    let file = with_digest(store.database(1024));
    let db = Db::open(file.clone()).unwrap();
    let hash = store.hash_kv(store.revision);
    let id = format!("20261122T070000Z-r{:020}-1a2b3c4d", store.revision);

    json["id"] = id.into();
    json["revision"] = store.revision.into();
    json["db_size"] = db.size().into();
    json["image"]["plain_size"] = (db.size() + 32).into();
    json["hash_kv"] = serde_json::json!({
        "revision": store.revision,
        "compact_revision": store.compacted(),
        "hash": hash,
        "agreed": [],
    });
    if store.compacted() > 0 {
        json["compact_revision"] = store.compacted().into();
    }

    change(&mut json);
    let manifest = Manifest::from_json(&serde_json::to_vec(&json).unwrap()).unwrap();
    TestSnapshot { file, manifest: Some(manifest) }
}

const MANIFEST: &str = r#"{
    "format": 1, "kind": "full", "id": "", "cluster": "default", "members": [],
    "source": { "endpoint": "http://a:2379", "server_version": "3.5.30" },
    "revision": 0, "raft_term": 3, "raft_index": 77, "db_size": 0,
    "started_at": "2026-11-22T07:00:00Z", "finished_at": "2026-11-22T07:00:01Z",
    "image": {
        "key": "default/x", "plain_size": 0, "stored_size": 1, "codec": {},
        "plain_sha256": "0000000000000000000000000000000000000000000000000000000000000000",
        "stored_sha256": "0000000000000000000000000000000000000000000000000000000000000000"
    },
    "alarms": [], "tool_version": "0"
}"#;

/// Encodes a user with one role as etcd's protobuf message.
fn encode_user(name: &str, role: &str) -> Vec<u8> {
    let field = |number: u8, text: &str| {
        [&[number << 3 | 2, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
    };
    [field(1, name), field(3, role)].concat()
}

const CONTENT_DEFECTS: [Defect; 4] = [
    defect("snapshot.digest", Level::Content, || {
        let mut file = with_digest(base_store().database(1024));
        file[5000] ^= 1;
        file.into()
    }),
    defect("snapshot.digest.missing", Level::Content, || {
        let mut file = with_digest(base_store().database(1024));
        file.truncate(file.len() - 7);
        // The file is neither a whole number of pages nor long enough to contain a checksum.
        file.into()
    }),
    defect("snapshot.digest.none", Level::Content, || base_store().database(1024).into()),
    defect("snapshot.length", Level::Content, || {
        let mut file = with_digest(base_store().database(1024));
        file.truncate(file.len() - 2000);
        file.into()
    }),
];

const PAGE_DEFECTS: [Defect; 17] = [
    defect("bolt.meta.invalid", Level::Structure, || {
        CorruptibleDb::new().overwrite(1, 30, &[1]).into()
    }),
    defect("bolt.meta.header", Level::Structure, || {
        CorruptibleDb::new().overwrite(0, FLAGS_OFFSET, &[2]).into()
    }),
    defect("bolt.page.id", Level::Structure, || corrupt_leaf(0, &[0xee])),
    defect("bolt.page.kind", Level::Structure, || {
        corrupt_leaf(FLAGS_OFFSET, &[FREELIST.to_le_bytes()[0]])
    }),
    defect("bolt.page.overflow", Level::Structure, || corrupt_leaf(OVERFLOW_OFFSET, &[0xff])),
    defect("bolt.page.shared", Level::Structure, || corrupt_leaf(OVERFLOW_OFFSET, &[1])),
    defect("bolt.page.empty", Level::Structure, || corrupt_leaf(COUNT_OFFSET, &[0, 0])),
    defect("bolt.element.bounds", Level::Structure, || corrupt_leaf(COUNT_OFFSET, &[0xff, 0])),
    // A lower count drops the last elements, which leaves their data unaccounted for.
    defect("bolt.element.gap", Level::Structure, || corrupt_leaf(COUNT_OFFSET, &[2, 0])),
    defect("bolt.element.flags", Level::Structure, || corrupt_leaf(ELEMENTS_OFFSET, &[2])),
    defect("bolt.bucket.nested", Level::Structure, || corrupt_leaf(ELEMENTS_OFFSET, &[1])),
    defect("bolt.key.size", Level::Structure, || corrupt_leaf(ELEMENTS_OFFSET + 8, &[0; 4])),
    defect("bolt.key.order", Level::Structure, || corrupt_leaf_key(1, 6, &[9])),
    defect("bolt.key.parent", Level::Structure, || corrupt_leaf_key(0, 6, &[0, 0])),
    defect("bolt.key.next", Level::Structure, || {
        let database = CorruptibleDb::new();
        let leaf = database.sample_leaf();
        let last = database.node(database.sample_leaf()).count() - 1;
        database.overwrite_key(leaf, last, 0, &[1]).into()
    }),
    defect("etcd.key.malformed", Level::Structure, || corrupt_leaf_key(1, 8, b"-")),
    defect("bolt.page.range", Level::Structure, || {
        let database = CorruptibleDb::new();
        let (branch, _) = database.lowest_branch_and_leaf();
        let high_water_mark = database.meta().high_water_mark;
        database.overwrite(branch, ELEMENTS_OFFSET + 8, &high_water_mark.to_le_bytes()).into()
    }),
];

fn corrupt_leaf(offset: usize, bytes: &[u8]) -> TestSnapshot {
    let database = CorruptibleDb::new();
    let leaf = database.sample_leaf();
    database.overwrite(leaf, offset, bytes).into()
}

fn corrupt_leaf_key(index: u16, offset: usize, bytes: &[u8]) -> TestSnapshot {
    let database = CorruptibleDb::new();
    let leaf = database.sample_leaf();
    database.overwrite_key(leaf, index, offset, bytes).into()
}

const BUCKET_AND_FREELIST_DEFECTS: [Defect; 12] = [
    defect("bolt.bucket.header", Level::Structure, || {
        corrupt_root(ELEMENTS_OFFSET + 12, &[15, 0, 0, 0])
    }),
    defect("bolt.bucket.plain", Level::Structure, || corrupt_root(ELEMENTS_OFFSET, &[0])),
    defect("bolt.bucket.count", Level::Structure, || {
        let names: Vec<_> = (0..1025).map(|n| format!("b{n:04}").into_bytes()).collect();
        let buckets: Vec<_> = names.iter().map(|name| (name.as_slice(), vec![])).collect();
        with_digest(build_database(4096, &buckets)).into()
    }),
    defect("bolt.page.unreachable", Level::Structure, || {
        let unused = CorruptibleDb::new().meta().high_water_mark;
        CorruptibleDb::new().with_unused_pages(2).with_freelist(&[unused]).into()
    }),
    defect("bolt.meta.freelist", Level::Structure, || {
        let past_end = |meta: Meta| Meta { freelist: Some(meta.high_water_mark), ..meta };
        CorruptibleDb::new().with_meta(past_end).into()
    }),
    defect("bolt.freelist.page", Level::Structure, || {
        CorruptibleDb::new().with_meta(|meta| Meta { freelist: Some(meta.root), ..meta }).into()
    }),
    defect("bolt.freelist.duplicate", Level::Structure, || {
        with_freelist(1, |unused| vec![unused, unused])
    }),
    defect("bolt.freelist.order", Level::Structure, || {
        with_freelist(2, |unused| vec![unused + 1, unused])
    }),
    defect("bolt.freelist.range", Level::Structure, || with_freelist(0, |unused| vec![unused + 9])),
    defect("bolt.freelist.reachable", Level::Structure, || {
        let leaf = CorruptibleDb::new().sample_leaf();
        CorruptibleDb::new().with_freelist(&[leaf]).into()
    }),
    defect("bolt.freelist.count", Level::Structure, || {
        let unused = CorruptibleDb::new().meta().high_water_mark;
        CorruptibleDb::new().with_freelist(&[]).overwrite(unused, COUNT_OFFSET, &[0xf0, 0]).into()
    }),
    defect("bolt.findings.more", Level::Structure, || {
        CorruptibleDb::new().with_unused_pages(300).with_freelist(&[]).into()
    }),
];

fn corrupt_root(offset: usize, bytes: &[u8]) -> TestSnapshot {
    let database = CorruptibleDb::new();
    let root = database.meta().root;
    database.overwrite(root, offset, bytes).into()
}

fn with_freelist(unused: u64, ids: fn(u64) -> Vec<u64>) -> TestSnapshot {
    let high_water_mark = CorruptibleDb::new().meta().high_water_mark;
    CorruptibleDb::new().with_unused_pages(unused).with_freelist(&ids(high_water_mark)).into()
}

/// Defects that prevent reading the database's metadata, such as its revision and Raft index.
const METADATA_DEFECTS: [Defect; 2] = [
    defect("etcd.records", Level::Structure, || {
        with_digest(build_database(1024, &[(b"meta", vec![])])).into()
    }),
    defect("etcd.row", Level::Structure, || {
        set_entry(buckets::META, b"consistent_index", b"short")
    }),
];

const RECORD_DEFECTS: [Defect; 15] = [
    defect("etcd.row", Level::Semantic, || {
        change_bucket(buckets::KEY, |rows| rows[30].1 = b"\x0a\xff".to_vec())
    }),
    defect("mvcc.row.twice", Level::Semantic, || {
        change_bucket(buckets::KEY, |rows| {
            let (mut key, value) = rows[30].clone();
            key.push(b't');
            rows.push((key, value));
        })
    }),
    defect("mvcc.row.revision", Level::Semantic, || {
        change_bucket(buckets::KEY, |rows| {
            let mut wrong = third_version(&mut base_store().rows).0.clone();
            let index = rows.iter().position(|row| *row == wrong.row()).unwrap();
            wrong.main += 1;
            rows[index].1 = wrong.row().1;
        })
    }),
    defect("mvcc.row.sub", Level::Semantic, || {
        change_records(|rows| {
            let index = rows.iter().rposition(|row| row.sub == 1).unwrap();
            rows[index].sub = 2;
        })
    }),
    defect("mvcc.revision.gap", Level::Semantic, || {
        change_records(|rows| {
            let last = rows.iter().map(|row| row.main).max().unwrap();
            let key = "/new".to_owned();
            let put = Version { create: last + 2, version: 1, value: vec![], lease: 0 };
            rows.push(Change { main: last + 2, sub: 0, key, put: Some(put) });
        })
    }),
    defect("mvcc.row.bump", Level::Semantic, || {
        change_bucket_in(&compacted_store(true, usize::MAX), buckets::KEY, |rows| {
            rows.push((revision_key(1000), Vec::new()));
        })
    }),
    defect("mvcc.key.empty", Level::Semantic, || {
        change_records(|rows| third_version(rows).0.key.clear())
    }),
    defect("mvcc.tombstone.shape", Level::Semantic, || {
        change_bucket(buckets::KEY, |rows| {
            let row = rows.iter_mut().find(|(key, _)| key.len() == 18).unwrap();
            row.1.extend(b"\x10\x02");
        })
    }),
    defect("mvcc.tombstone.orphan", Level::Semantic, || {
        change_records(|rows| {
            let main = rows.iter().map(|row| row.main).max().unwrap() + 1;
            rows.push(Change { main, sub: 0, key: "/never".into(), put: None });
        })
    }),
    defect("mvcc.version", Level::Semantic, || {
        change_records(|rows| third_version_put(rows).version = 0)
    }),
    defect("mvcc.generation", Level::Semantic, || {
        change_records(|rows| third_version_put(rows).version += 1)
    }),
    defect("semantic.findings.more", Level::Semantic, || {
        change_records(|rows| {
            let puts = rows.iter_mut().filter_map(|row| row.put.as_mut());
            puts.for_each(|put| put.version += 5);
        })
    }),
    defect("kubernetes.value", Level::Semantic, || {
        change_records(|rows| {
            let last = rows.iter_mut().rfind(|row| row.put.is_some()).unwrap();
            last.put.as_mut().unwrap().value = b"{\"kind\":".to_vec();
        })
    }),
    defect("kubernetes.unchecked", Level::Semantic, || {
        change_records(|rows| {
            let last = rows.iter_mut().rfind(|row| row.put.is_some()).unwrap();
            last.put.as_mut().unwrap().value = b"\x01k9s an invented encoding".to_vec();
        })
    }),
    defect("kubernetes.sealed", Level::Semantic, || {
        change_records(|rows| {
            let last = rows.iter_mut().rfind(|row| row.put.is_some()).unwrap();
            last.put.as_mut().unwrap().value =
                [b"k8s:enc:aescbc:v1:key1:".as_slice(), &[7; 48]].concat();
        })
    }),
];

const COMPACTION_DEFECTS: [Defect; 6] = [
    defect("mvcc.compaction.leftover", Level::Semantic, || {
        let mut store = base_store();
        store.compact(20, true, 1);
        store.finished = store.scheduled;
        with_digest(store.database(1024)).into()
    }),
    defect("mvcc.compaction.unfinished", Level::Semantic, || {
        with_digest(compacted_store(true, 1).database(1024)).into()
    }),
    defect("mvcc.compaction.order", Level::Semantic, || {
        let mut store = compacted_store(true, usize::MAX);
        store.finished = Some(22);
        with_digest(store.database(1024)).into()
    }),
    defect("mvcc.compaction.tail", Level::Semantic, || {
        let mut store = compacted_store(true, usize::MAX);
        let next_revision = store.revision + 1;
        store.scheduled = Some(next_revision);
        store.finished = Some(next_revision);
        with_digest(store.database(1024)).into()
    }),
    defect("mvcc.compaction.beyond", Level::Semantic, || {
        let mut store = compacted_store(true, usize::MAX);
        let next_revision = store.revision + 1;
        store.scheduled = Some(next_revision);
        store.finished = Some(next_revision);
        store.revision = next_revision;
        with_manifest(&store, |_| {})
    }),
    defect("hashkv.not-compared", Level::Semantic, || {
        with_manifest(&base_store(), |json| json["hash_kv"]["compact_revision"] = 9.into())
    }),
];

const OTHER_DEFECTS: [Defect; 21] = [
    defect("hashkv.differs", Level::Semantic, || {
        with_manifest(&base_store(), |json| json["hash_kv"]["hash"] = 1.into())
    }),
    defect("manifest.facts", Level::Semantic, || {
        with_manifest(&base_store(), |json| json["raft_index"] = 78.into())
    }),
    defect("lease.row", Level::Semantic, || {
        set_entry(buckets::LEASE, &1i64.to_be_bytes(), b"\x08\x02")
    }),
    defect("lease.dangling", Level::Semantic, || change_bucket(buckets::LEASE, Vec::clear)),
    defect("alarm.row", Level::Semantic, || set_entry(buckets::ALARM, b"\x08\x01\x10\x09", b"")),
    defect("alarm.nospace", Level::Semantic, || {
        set_entry(buckets::ALARM, b"\x08\x01\x10\x01", b"")
    }),
    defect("alarm.corrupt", Level::Semantic, || {
        set_entry(buckets::ALARM, b"\x08\x01\x10\x02", b"")
    }),
    defect("auth.row", Level::Semantic, || set_entry(buckets::AUTH, b"authEnabled", b"yes")),
    defect("auth.role.missing", Level::Semantic, || {
        set_entry(buckets::AUTH_USERS, b"anna", &encode_user("anna", "reader"))
    }),
    defect("auth.root.missing", Level::Semantic, || {
        set_entry(buckets::AUTH, b"authEnabled", b"\x01")
    }),
    defect("member.row", Level::Semantic, || set_entry(buckets::MEMBERS, b"2", b"{\"id\":3}")),
    defect("member.none", Level::Semantic, || change_bucket(buckets::MEMBERS, Vec::clear)),
    defect("cluster.row", Level::Semantic, || {
        set_entry(buckets::CLUSTER, b"clusterVersion", b"new")
    }),
    defect("cluster.downgrade", Level::Semantic, || {
        let json = br#"{"target-version":"3.5.0","enabled":true}"#;
        set_entry(buckets::CLUSTER, b"downgrade", json)
    }),
    defect("etcd.bucket.unknown", Level::Semantic, || {
        with_changed_buckets(&base_store(), |buckets| buckets.push((b"zebra", vec![]))).into()
    }),
    defect("meta.consistent-index", Level::Semantic, || {
        set_entry(buckets::META, b"consistent_index", &[0; 8])
    }),
    defect("meta.term", Level::Semantic, || set_entry(buckets::META, b"term", &[0; 8])),
    defect("meta.conf-state", Level::Semantic, || set_entry(buckets::META, b"confState", b"{}")),
    defect("meta.storage-version", Level::Semantic, || {
        set_entry(buckets::META, b"storageVersion", b"9.9.9")
    }),
    defect("etcd.version.untested", Level::Semantic, || {
        set_entry(buckets::META, b"storageVersion", b"3.8.0")
    }),
    defect("etcd.contents.unknown", Level::Semantic, || {
        change_bucket(buckets::META, |rows| {
            rows.push((b"storageVersion".to_vec(), b"3.8.0".to_vec()));
            rows.push((b"zone".to_vec(), Vec::new()));
        })
    }),
];

fn all_defects() -> impl Iterator<Item = &'static Defect> {
    let tables: [&[Defect]; 7] = [
        &CONTENT_DEFECTS,
        &PAGE_DEFECTS,
        &BUCKET_AND_FREELIST_DEFECTS,
        &METADATA_DEFECTS,
        &RECORD_DEFECTS,
        &COMPACTION_DEFECTS,
        &OTHER_DEFECTS,
    ];
    tables.into_iter().flatten()
}

/// Finding codes that other tests cover, with the file that contains each test.
const CODES_TESTED_ELSEWHERE: [(&str, &str); 24] = [
    // These defects prevent the file from being opened.
    ("bolt.meta.size", "database/defects.rs"),
    ("bolt.meta.root", "database/defects.rs"),
    ("bolt.meta.high-water-mark", "database/defects.rs"),
    // These defects need handcrafted pages or a sparse file.
    ("bolt.page.depth", "database/defects.rs"),
    ("bolt.page.size", "database/defects.rs"),
    // These codes are reported only for streams, and have their own tests below.
    ("bolt.page.lost", "semantic/planted.rs"),
    ("snapshot.manifest", "semantic/planted.rs"),
    // These defects need a complete data directory.
    ("member.unknown", "restore.rs"),
    ("wal.torn", "restore.rs"),
    ("wal.commit", "restore.rs"),
    ("db.index.behind", "restore.rs"),
    ("db.index.ahead", "restore.rs"),
    ("snap.voters", "restore.rs"),
    ("snap.skipped", "restore.rs"),
    ("snap.missing", "restore.rs"),
    ("members.differ", "restore.rs"),
    // These defects need `inspect` on a data directory or on a failing disk.
    ("wal.damaged", "inspect.rs"),
    ("wal.length", "wal_damage.rs"),
    ("wal.trailing", "wal_damage.rs"),
    ("snap.damaged", "inspect.rs"),
    ("directory.incomplete", "inspect.rs"),
    ("medium.unreadable", "inspect.rs"),
    // This finding needs a member that serves the v2 API.
    ("store.v2_keys", "../../../tests/tests/e2e/snapshot_save/v2_keys.rs"),
    // This finding needs four million leases, so a unit test covers it.
    ("lease.unchecked", "../../src/check/semantic/small_buckets.rs"),
];

/// Returns the findings that `level` reports, without those of the lower levels.
fn findings_at_level(level: Level, snapshot: &TestSnapshot) -> Vec<Finding> {
    let TestSnapshot { file, manifest } = snapshot;
    match level {
        Level::Manifest | Level::Object => Vec::new(),
        Level::Content => {
            check::file(file.as_slice(), level, &NoProgress).unwrap().content.findings
        }
        Level::Structure => check::structure(file.as_slice(), 1, &NoProgress).unwrap().findings,
        Level::Semantic => {
            let examined = examine_both(file.as_slice(), manifest.as_ref(), 2);
            examined.semantic.map(|semantic| semantic.findings).unwrap_or_default()
        }
    }
}

#[test]
fn every_defect_is_reported_at_its_level_and_no_lower() {
    for Defect { code, level, inject } in all_defects() {
        let snapshot = inject();
        let reported = findings_at_level(*level, &snapshot);
        let finding = reported.iter().find(|finding| finding.code == *code);
        let finding = finding.unwrap_or_else(|| panic!("{code} at {level}: {reported:?}"));

        assert!(!finding.place.is_empty() && !finding.message.is_empty(), "{finding:?}");
        assert!(finding.advice.to_string().ends_with('.'), "{finding:?}");

        for lower_level in Level::ALL.into_iter().filter(|lower_level| lower_level < level) {
            let early_findings = findings_at_level(lower_level, &snapshot);
            assert!(
                early_findings.is_empty(),
                "{code} at {lower_level} already: {early_findings:?}"
            );
        }
    }
}

/// The stores into which the defects are injected must be valid to begin with.
#[test]
fn valid_snapshots_have_no_findings() {
    for store in
        [base_store(), compacted_store(true, usize::MAX), compacted_store(false, usize::MAX)]
    {
        let snapshot = with_manifest(&store, |_| {});
        for level in Level::ALL {
            assert_eq!(findings_at_level(level, &snapshot), [], "{level}");
        }

        let examined = examine_both(&snapshot.file, snapshot.manifest.as_ref(), 1);
        let contents = examined.semantic.unwrap().contents.unwrap();
        assert_eq!(contents.hash_kv_matches, Some(true));
        assert!(contents.kubernetes);
        assert_eq!(contents.resources.named[0].name, "things");
    }

    let intact = CorruptibleDb::new().bytes;
    assert_eq!(findings_at_level(Level::Structure, &with_digest(intact).into()), []);
}

#[test]
fn every_finding_code_is_tested() {
    let tested_here: BTreeSet<_> = all_defects().map(|defect| defect.code).collect();
    let elsewhere: BTreeSet<_> = CODES_TESTED_ELSEWHERE.iter().map(|(code, _)| *code).collect();

    let problem_source = include_str!("../../../src/format/bolt/problem.rs");
    let quoted = problem_source.split('"').skip(1).step_by(2);
    let bolt = quoted.filter(|text| text.starts_with("bolt.") || text.starts_with("etcd."));
    let kinds = findings::ALL.iter().chain(semantic::kinds::ALL).map(|kind| kind.code);
    let all_codes: BTreeSet<_> = bolt.chain(kinds).collect();
    assert!(all_codes.len() > 80, "{}", all_codes.len());

    let missing: Vec<_> = all_codes
        .iter()
        .filter(|code| !tested_here.contains(*code) && !elsewhere.contains(*code))
        .collect();
    assert!(missing.is_empty(), "no defect is planted for {missing:?}");
    let unknown: Vec<_> =
        tested_here.iter().chain(&elsewhere).filter(|code| !all_codes.contains(*code)).collect();
    assert!(unknown.is_empty(), "nothing finds {unknown:?}");

    for (code, file) in CODES_TESTED_ELSEWHERE {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engine").join(file);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(&format!("\"{code}\"")), "{code} in {file}");
    }
}

#[test]
fn real_files_have_no_findings() {
    for name in GOLDEN_FILES {
        let examined = examine_both(&read_golden(name), None, 2);
        assert_eq!(examined.structure.findings, [], "{name}");
        let semantic = examined.semantic.unwrap();
        assert_eq!(semantic.findings, [], "{name}");
        let contents = semantic.contents.unwrap();
        assert!(contents.live.keys > 0 && !contents.kubernetes, "{name}: {contents:?}");
    }
}

/// A stream cannot be rewound, so a page that the scanner did not recognize as a leaf is lost.
#[test]
fn scanner_reports_a_leaf_with_the_wrong_page_type_as_lost() {
    let database = CorruptibleDb::new();
    let mut id = database.key_bucket_root();
    while !database.node(id).is_leaf() {
        id = database.node(id).child(database.node(id).count() - 1).unwrap().child;
    }
    let file =
        with_digest(database.overwrite(id, FLAGS_OFFSET, &[FREELIST.to_le_bytes()[0]]).bytes);

    let mut scanner = SnapshotScanner::new();
    scanner.push(&file).unwrap();
    let Err(Error::Page { problem, .. }) = scanner.finish() else { panic!("it was not lost") };
    assert_eq!(problem.code(), "bolt.page.lost");
}

#[test]
fn checksum_mismatch_with_the_manifest_is_reported() {
    let file = with_digest(base_store().database(1024));
    let sha256 = etcdr_schemas::Sha256Digest::of(b"another file");
    let expected =
        ExpectedChecksum { size: file.len() as u64, sha256, checked: HashVerifier::Here };
    let chunks = std::iter::once(Ok(bytes::Bytes::from(file)));
    let content = check::content(chunks, Some(expected), &NoProgress).unwrap();
    let codes: Vec<_> = content.findings.iter().map(|finding| finding.code.as_str()).collect();
    assert_eq!(codes, ["snapshot.manifest"]);
}
