//! Tests rebuilt databases against a model of the full revision history.
//!
//! At every revision that it still covers, a rebuilt database must return the same data as its
//! source, minus the excluded keys. No excluded data may remain in the file.
//!
//! The tests generate random histories with transactions, deletions, re-created keys, leases and
//! compactions. They store each history as etcd would, restore it with a random selection, and read
//! the result back record by record.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bytes::Bytes;
use chrono::{DateTime, TimeZone, Utc};
use etcdr_restore_engine::bolt::{Db, patch};
use etcdr_restore_engine::durable::Disk;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::mvcc::{RowKey, key_of};
use etcdr_restore_engine::plan::{Bump, RestoreOptions, RestoreRequest, Selection, Target, plan};
use etcdr_restore_engine::restore::{SourceBytes, WrittenRecords, preflight, restore};
use etcdr_restore_engine::stream::{ExpectedChecksum, HashVerifier, RestoreSource};
use etcdr_restore_engine::{Error, check, scan};
use etcdr_schemas::pb::etcd::KeyValue;
use etcdr_schemas::report::{DropReason, History, RestoreReceipt};
use etcdr_schemas::{Diagnose, ExitCode, NoProgress, Progress, Revision};
use proptest::prelude::*;
use prost::Message as _;
use tempfile::TempDir;

use crate::support::{
    GOLDEN_FILES, Row, bucket_rows, etcd_database, meta_rows, pod_records, put_record, read_golden,
    with_digest,
};

mod replayed;

fn unix_time(seconds: i64) -> DateTime<Utc> {
    Utc.timestamp_opt(seconds, 0).unwrap()
}

/// The current time in these tests, in seconds since the Unix epoch.
const NOW: i64 = 1_800_000_000;

fn restore_request(file: &[u8], dir: &Path, selection: Selection) -> RestoreRequest {
    let source = RestoreSource::inspect("test".into(), file.to_vec(), None, false).unwrap();
    let options = RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse("m=http://127.0.0.1:2380").unwrap(),
        token: "fresh".into(),
        targets: vec![Target {
            name: "m".into(),
            data_dir: dir.join("m"),
            wal_dir: None,
            advertise: None,
        }],
        target_version: None,
        bump: Bump::None,
        mark_compacted: false,
        replace: false,
        skip_hash_check: false,
        keep_alarms: false,
        selection,
        owner: None,
        has_receipt_in_volume: false,
        pinned_name: None,
        repository_flags: String::new(),
        now: unix_time(NOW),
    };
    RestoreRequest { source, options, notices: Vec::new(), salvage: None, discarded_period: None }
}

/// The receipt of a restore and the bytes of the restored database.
struct RestoreOutput {
    receipt: RestoreReceipt,
    bytes: Vec<u8>,
}

impl RestoreOutput {
    fn db(&self) -> Db<Vec<u8>> {
        Db::open(self.bytes.clone()).unwrap()
    }
}

/// Plans and executes a restore, and asserts that the resulting data directory is valid.
fn execute_request(file: &[u8], request: RestoreRequest) -> Result<RestoreOutput, Error> {
    let chunks: Vec<_> = file.chunks(5000).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
    let data_dir = request.options.targets[0].data_dir.clone();
    let receipt = restore(
        &Disk::default(),
        &plan(request)?,
        SourceBytes::Chunks(chunks.into_iter()),
        None,
        &|| unix_time(NOW),
        &NoProgress,
    )?;

    let verdict = check::data_dir(&data_dir, None, &NoProgress).unwrap();
    assert_eq!(verdict.findings, []);
    Ok(RestoreOutput { receipt, bytes: fs::read(data_dir.join("member/snap/db")).unwrap() })
}

/// Restores `file` into a temporary directory, and asserts that no temporary files remain.
fn restore_with(file: &[u8], selection: Selection) -> Result<RestoreOutput, Error> {
    let dir = TempDir::new().unwrap();
    let restored = execute_request(file, restore_request(file, dir.path(), selection))?;

    let names: Vec<_> =
        fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names.len(), 3, "the member and two receipts: {names:?}");
    Ok(restored)
}

/// Returns a selection that rebuilds the database without excluding anything.
fn full_rebuild() -> Selection {
    Selection { rebuild: true, ..Selection::default() }
}

// Reference model

/// One change of one key in a transaction.
#[derive(Debug, Clone)]
enum Op {
    Put { lease: i64 },
    Delete,
}

/// Transactions in order, starting at revision 2. Each operation is paired with an index into
/// [`KEYS`].
type Transactions = Vec<Vec<(usize, Op)>>;

const KEYS: [&str; 6] = ["/a/1", "/a/2", "/b/1", "/b/22", "c", "/a"];

/// The live keys and their values, indexed by revision.
type States = Vec<BTreeMap<String, KeyValue>>;

/// Removes deletions of keys that do not exist. etcd stores no record and creates no revision for
/// them.
fn remove_no_op_deletes(transactions: Transactions) -> Transactions {
    let mut live_keys = BTreeSet::new();
    let mut keep = |(key, op): &(usize, Op)| match op {
        Op::Put { .. } => {
            live_keys.insert(*key);
            true
        }
        Op::Delete => live_keys.remove(key),
    };

    let mut kept = Vec::new();
    for mut transaction in transactions {
        transaction.retain(&mut keep);
        kept.push(transaction);
    }
    kept.retain(|transaction| !transaction.is_empty());
    kept
}

/// Returns the state of the key space at every revision.
fn states_by_revision(transactions: &Transactions) -> States {
    let mut states: States = vec![BTreeMap::new(), BTreeMap::new()];
    for (number, transaction) in transactions.iter().enumerate() {
        let main = i64::try_from(number).unwrap() + 2;
        let mut state = states.last().unwrap().clone();
        for (sub, (key, op)) in transaction.iter().enumerate() {
            let key = KEYS[*key].to_owned();
            match op {
                Op::Delete => drop(state.remove(&key)),
                Op::Put { lease } => {
                    let old = state.get(&key);
                    let new = KeyValue {
                        key: key.clone().into(),
                        create_revision: old.map_or(main, |old| old.create_revision),
                        mod_revision: main,
                        version: old.map_or(1, |old| old.version + 1),
                        value: format!("{main}.{sub}").into(),
                        lease: *lease,
                    };
                    state.insert(key, new);
                }
            }
        }
        states.push(state);
    }
    states
}

/// Returns the MVCC records that etcd stores for `transactions`, before any compaction.
fn history_records(transactions: &Transactions) -> Vec<Row> {
    let mut records = Vec::new();
    let mut state: BTreeMap<String, (i64, i64)> = BTreeMap::new();
    for (number, transaction) in transactions.iter().enumerate() {
        let main = i64::try_from(number).unwrap() + 2;
        for (sub, (key, op)) in (0..).zip(transaction) {
            let key = KEYS[*key].to_owned();
            let tombstone = matches!(op, Op::Delete);
            let row = RowKey { main: Revision(main), sub, tombstone };
            let value = match op {
                Op::Delete => {
                    state.remove(&key);
                    KeyValue { key: key.into(), ..KeyValue::default() }
                }
                Op::Put { lease } => {
                    let (create, version) = state
                        .get(&key)
                        .map_or((main, 1), |(created, version)| (*created, version + 1));
                    state.insert(key.clone(), (create, version));
                    KeyValue {
                        key: key.into(),
                        create_revision: create,
                        mod_revision: main,
                        version,
                        value: format!("{main}.{sub}").into(),
                        lease: *lease,
                    }
                }
            };
            records.push((row.encode(), value.encode_to_vec()));
        }
    }
    records
}

fn main_revision(row: &Row) -> i64 {
    RowKey::parse(&row.0).unwrap().main.0
}

fn record_key(row: &Row) -> Vec<u8> {
    key_of(&row.1).unwrap().to_vec()
}

/// Returns the records that survive a compaction at revision `compact`. If `keep_tombstone` is set,
/// tombstones at that revision survive too, as in newer etcd versions.
fn compact_records(rows: Vec<Row>, compact: i64, keep_tombstone: bool) -> Vec<Row> {
    let mut newest: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for row in rows.iter().filter(|row| main_revision(row) <= compact) {
        newest.insert(record_key(row), row.0.clone());
    }
    let survives = |row: &Row| {
        let tombstone = RowKey::parse(&row.0).unwrap().tombstone;
        main_revision(row) > compact
            || (newest[&record_key(row)] == row.0
                && (!tombstone || (keep_tombstone && main_revision(row) == compact)))
    };
    rows.into_iter().filter(survives).collect()
}

/// Replays `rows` and returns the live keys at `revision`.
fn state_at(rows: &[Row], revision: i64) -> BTreeMap<String, KeyValue> {
    let mut state = BTreeMap::new();
    for (raw, message) in rows {
        let row = RowKey::parse(raw).unwrap();
        if row.main.0 > revision {
            break;
        }
        let value = KeyValue::decode(message.as_slice()).unwrap();
        let key = String::from_utf8(value.key.to_vec()).unwrap();
        if row.tombstone { drop(state.remove(&key)) } else { drop(state.insert(key, value)) }
    }
    state.remove("");
    state
}

fn lease_row(id: i64, ttl: i64) -> Row {
    use etcdr_schemas::pb::disk::Lease;
    let lease = Lease { id: Some(id), ttl: Some(ttl), remaining_ttl: None };
    (id.to_be_bytes().to_vec(), lease.encode_to_vec())
}

/// Builds a snapshot file with the given records and leases, an alarm, and authentication enabled.
fn build_snapshot(
    page_size: u32,
    rows: Vec<Row>,
    leases: Vec<Row>,
    compact: Option<i64>,
) -> Vec<u8> {
    let mut meta_bucket = meta_rows(9);
    if let Some(compact) = compact {
        let marker = RowKey::put(Revision(compact), 0).encode();
        meta_bucket.push((b"finishedCompactRev".to_vec(), marker.clone()));
        meta_bucket.push((b"scheduledCompactRev".to_vec(), marker));
        meta_bucket.sort();
    }

    let member = (b"be1b32b7b1ce69d".to_vec(), br#"{"id":1,"name":"a"}"#.to_vec());
    let user = (b"root".to_vec(), b"\x0a\x04root".to_vec());
    let enabled = vec![
        (b"authEnabled".to_vec(), vec![1]),
        (b"authRevision".to_vec(), 7u64.to_be_bytes().to_vec()),
    ];
    with_digest(crate::support::build_database(
        page_size,
        &[
            (b"alarm", vec![(b"\x08\x01\x10\x01".to_vec(), vec![])]),
            (b"auth", enabled),
            (b"authRoles", vec![(b"reader".to_vec(), b"\x0a\x06reader".to_vec())]),
            (b"authUsers", vec![user]),
            (b"cluster", vec![(b"clusterVersion".to_vec(), b"3.5.0".to_vec())]),
            (b"key", rows),
            (b"lease", leases),
            (b"members", vec![member]),
            (b"meta", meta_bucket),
        ],
    ))
}

fn any_operation() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => Just(Op::Put { lease: 0 }),
        2 => (1i64..6).prop_map(|lease| Op::Put { lease }),
        2 => Just(Op::Delete),
    ]
}

fn any_transactions() -> impl Strategy<Value = Transactions> {
    let transaction = proptest::collection::btree_map(0..KEYS.len(), any_operation(), 1..4);
    let transactions =
        proptest::collection::vec(transaction.prop_map(|ops| ops.into_iter().collect()), 1..25);
    transactions.prop_map(remove_no_op_deletes)
}

fn any_selection() -> impl Strategy<Value = Selection> {
    let prefix = prop_oneof![Just("/a/"), Just("/a"), Just("/b/"), Just("c"), Just("/b/2")];
    let prefixes = proptest::collection::vec(prefix.prop_map(str::to_owned), 0..3);
    (prefixes, any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(prefixes, only, current, drop_leases, drop_expired, drop_auth)| Selection {
            rebuild: true,
            only_prefixes: if only { prefixes.clone() } else { Vec::new() },
            exclude_prefixes: if only { Vec::new() } else { prefixes },
            history: if current { History::Current } else { History::All },
            drop_leases,
            drop_expired,
            expired_at: None,
            // Leases 1 and 2 have a TTL of 100 seconds and have expired. The others have 1000
            // seconds.
            taken_at: Some(unix_time(NOW - 500)),
            drop_auth,
            kubernetes: false,
        },
    )
}

/// Returns `true` if `selection` excludes `key`, given the latest state `newest`.
fn is_excluded(key: &str, newest: &BTreeMap<String, KeyValue>, selection: &Selection) -> bool {
    let has_prefix = |prefix: &String| key.starts_with(prefix.as_str());
    let only = &selection.only_prefixes;
    let has_expired_lease = newest.get(key).is_some_and(|value| matches!(value.lease, 1 | 2));
    (!only.is_empty() && !only.iter().any(has_prefix))
        || selection.exclude_prefixes.iter().any(has_prefix)
        || (selection.drop_expired && has_expired_lease)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "extended: exhaustive loop"]
    fn rebuilt_database_matches_the_model_minus_excluded_keys(
        transactions in any_transactions(),
        selection in any_selection(),
        page_size in prop_oneof![Just(1024u32), Just(4096), Just(16384)],
        compact in proptest::option::of((0usize..1000, any::<bool>())),
        bump_revision in any::<bool>(),
    ) {
        let states = states_by_revision(&transactions);
        let current = i64::try_from(states.len()).unwrap() - 1;
        let revision = |seed: usize| 1 + i64::try_from(seed).unwrap() % current;
        let compact = compact.map(|(seed, keep_tombstone)| (revision(seed), keep_tombstone));
        let mut source_rows = history_records(&transactions);
        if let Some((compact, keep_tombstone)) = compact {
            source_rows = compact_records(source_rows, compact, keep_tombstone);
        }
        // Lease 5 is missing, so any live key that references it has a dangling lease.
        let leases = (1..5).map(|id| lease_row(id, if id < 3 { 100 } else { 1000 })).collect();
        let compact_revision = compact.map(|(revision, _)| revision);
        let file = build_snapshot(page_size, source_rows.clone(), leases, compact_revision);
        let revision = facts(&Db::open(file.clone()).unwrap()).unwrap().revision;

        let dir = TempDir::new().unwrap();
        let mut request = restore_request(&file, dir.path(), selection.clone());
        if bump_revision {
            request.options.bump = Bump::By(1000);
            request.options.mark_compacted = true;
        }
        let restored = match execute_request(&file, request) {
            Ok(restored) => restored,
            Err(Error::Request { message }) => {
                // The request is rejected only if a prefix matches no record.
                let unmatched = |prefix: &String| {
                    !source_rows.iter().any(|row| record_key(row).starts_with(prefix.as_bytes()))
                };
                prop_assert!(selection.only_prefixes.iter().any(unmatched), "{}", message);
                return Ok(());
            }
            Err(error) => return Err(TestCaseError::fail(error.to_string())),
        };

        let db = restored.db();
        let facts = facts(&db).unwrap();
        prop_assert_eq!(facts.revision.0, revision.0 + if bump_revision { 1000 } else { 0 });
        prop_assert_eq!(facts.page_size, page_size);
        let written = bucket_rows(&db, b"key");

        let newest = &states[states.len() - 1];
        let expected = |revision: i64| {
            let mut state = states[usize::try_from(revision).unwrap()].clone();
            state.retain(|key, _| !is_excluded(key, newest, &selection));
            for value in state.values_mut().filter(|_| selection.drop_leases) {
                value.lease = 0;
            }
            state
        };
        let oldest = match selection.history {
            History::Current => current,
            History::All => compact.map_or(1, |(compact, _)| compact),
        };
        for revision in oldest..=current {
            prop_assert_eq!(state_at(&written, revision), expected(revision), "at {}", revision);
        }
        if selection.history == History::Current {
            let kept = written.iter().filter(|row| !record_key(row).is_empty()).count();
            prop_assert_eq!(kept, expected(current).len());
            prop_assert!(facts.compact_revision >= Some(revision));
        } else if !bump_revision {
            let expected = compact.map(|(revision, _)| Revision(revision));
            prop_assert_eq!(facts.compact_revision, expected);
        }

        let remaining_leases: BTreeSet<i64> = bucket_rows(&db, b"lease")
            .iter()
            .map(|(id, _)| i64::from_be_bytes(id.as_slice().try_into().unwrap()))
            .collect();
        let live = expected(current);
        let referenced = live.values().map(|value| value.lease).filter(|id| *id != 0);
        let referenced: BTreeSet<i64> = referenced.collect();
        prop_assert!(
            referenced.is_subset(&remaining_leases),
            "{:?} of {:?}",
            referenced,
            remaining_leases
        );
        let mut expected_leases: BTreeSet<i64> = referenced;
        if !selection.drop_leases {
            expected_leases.extend([3, 4]);
            if !selection.drop_expired {
                expected_leases.extend([1, 2]);
            }
        }
        prop_assert_eq!(remaining_leases, expected_leases);

        let rebuilt = restored.receipt.rebuilt.as_ref().unwrap();
        let dropped_rows: u64 = rebuilt.dropped.iter().map(|dropped| dropped.rows).sum();
        prop_assert_eq!(rebuilt.rows_read, source_rows.len() as u64);
        prop_assert_eq!(rebuilt.rows_kept + dropped_rows, rebuilt.rows_read);
        let dropped_keys: u64 = rebuilt.dropped.iter().map(|dropped| dropped.keys).sum();
        if !rebuilt.dropped.is_empty() {
            prop_assert_eq!(dropped_keys, (newest.len() - live.len()) as u64);
        }
        prop_assert_eq!(restored.receipt.live_keys, live.len() as u64);
        prop_assert_eq!(bucket_rows(&db, b"authUsers").is_empty(), selection.drop_auth);
    }

    #[test]
    #[ignore = "extended: exhaustive loop"]
    fn rebuild_without_exclusions_matches_a_plain_restore(
        transactions in any_transactions(),
        compact in proptest::option::of((0usize..1000, any::<bool>())),
    ) {
        let mut source_rows = history_records(&transactions);
        let current = i64::try_from(transactions.len()).unwrap() + 1;
        let revision = |seed: usize| 1 + i64::try_from(seed).unwrap() % current;
        let compact = compact.map(|(seed, keep_tombstone)| (revision(seed), keep_tombstone));
        if let Some((compact, keep_tombstone)) = compact {
            source_rows = compact_records(source_rows, compact, keep_tombstone);
        }
        let leases = vec![lease_row(2, 100)];
        let compact_revision = compact.map(|(revision, _)| revision);
        let file = build_snapshot(4096, source_rows, leases, compact_revision);

        let selections = [Selection::default(), full_rebuild()];
        let [plain, rebuilt] = selections.map(|selection| restore_with(&file, selection).unwrap());
        prop_assert_eq!(plain.receipt.hash_kv, rebuilt.receipt.hash_kv);
        prop_assert_eq!(&plain.receipt.dangling_leases, &rebuilt.receipt.dangling_leases);
        let content = |restored: &RestoreOutput| {
            let db = restored.db();
            let names = db.buckets().unwrap().into_iter().map(|bucket| bucket.name);
            names
                .map(|name| (name.clone(), rows_without_member_ids(&db, &name)))
                .collect::<Vec<_>>()
        };
        prop_assert_eq!(content(&plain), content(&rebuilt));

        let oldest = compact.map_or(1, |(compact, _)| compact);
        for revision in oldest..=current {
            let target = Some(Revision(revision));
            let hash = |restored: &RestoreOutput| scan::hash_kv(&restored.db(), target, 2).unwrap();
            prop_assert_eq!(hash(&plain), hash(&rebuilt), "at {}", revision);
        }
    }
}

/// Returns a bucket's entries without member IDs. The IDs depend on the restored content, so they
/// differ after a rebuild.
fn rows_without_member_ids(db: &Db<Vec<u8>>, bucket: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = bucket_rows(db, bucket);
    match bucket {
        b"members" => rows.iter_mut().for_each(|row| *row = Default::default()),
        b"meta" => rows.retain(|(key, _)| key != b"confState"),
        _ => {}
    }
    rows
}

#[test]
fn rebuild_preserves_the_contents_of_real_files() {
    for name in GOLDEN_FILES {
        let file = read_golden(name);
        let [plain, rebuilt] = [Selection::default(), full_rebuild()]
            .map(|selection| restore_with(&file, selection).unwrap());
        assert_eq!(plain.receipt.hash_kv, rebuilt.receipt.hash_kv, "{name}");
        assert_eq!(plain.receipt.live_keys, rebuilt.receipt.live_keys, "{name}");
        assert!(rebuilt.bytes.len() < plain.bytes.len(), "{name}");
        for bucket in plain.db().buckets().unwrap() {
            let both = [&plain, &rebuilt]
                .map(|restored| rows_without_member_ids(&restored.db(), &bucket.name));
            assert_eq!(both[0], both[1], "{name}");
        }

        assert!(plain.receipt.rebuilt.is_none());
        let report = rebuilt.receipt.rebuilt.unwrap();
        assert_eq!((report.dropped.len(), report.rows_kept), (0, report.rows_read));
        assert_eq!(report.bytes, rebuilt.bytes.len() as u64);
    }
}

#[test]
fn rebuild_is_deterministic() {
    let file = read_golden("busy-3.5.30.db");
    let rebuild_once = || {
        restore_with(&file, Selection { exclude_prefixes: vec!["/a".into()], ..full_rebuild() })
            .unwrap()
    };
    assert!(rebuild_once().bytes == rebuild_once().bytes);
}

/// Deleted values remain in a database's free pages until those pages are reused.
#[test]
fn rebuild_discards_data_in_free_pages() {
    let secret = b"the password that was deleted";
    let mut records = pod_records(20, 300);
    records.push(put_record(30, 0, "/registry/secrets/a/b", secret));
    let raw_db = etcd_database(4096, records, meta_rows(9));
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("db");
    fs::write(&path, &raw_db).unwrap();

    // Simulate a deletion and a compaction: the record is gone, but a free page still contains it.
    let replace = [(b"key".to_vec(), pod_records(20, 300))].into();
    patch::apply(&path, &patch::Patch { replace, ..patch::Patch::default() }).unwrap();
    let file = with_digest(fs::read(&path).unwrap());

    let contains_secret = |bytes: &[u8]| bytes.windows(secret.len()).any(|window| window == secret);
    assert!(
        contains_secret(&restore_with(&file, Selection::default()).unwrap().bytes),
        "the defect is not planted"
    );
    assert!(!contains_secret(&restore_with(&file, full_rebuild()).unwrap().bytes));

    // Records excluded by a prefix do not remain in the file either.
    let file = with_digest(raw_db);
    let excluding =
        Selection { exclude_prefixes: vec!["/registry/secrets/".into()], ..full_rebuild() };
    assert!(contains_secret(&restore_with(&file, full_rebuild()).unwrap().bytes));
    assert!(!contains_secret(&restore_with(&file, excluding).unwrap().bytes));
}

#[test]
fn rebuilt_file_is_compact_for_every_value_size() {
    for size in [100, 1000, 2100, 3000, 5000, 6500, 9000, 14_000] {
        let records = pod_records(i64::try_from(2_000_000 / size).unwrap(), size);
        let payload: usize = records.iter().map(|(key, value)| key.len() + value.len() + 16).sum();
        let file = with_digest(etcd_database(4096, records, meta_rows(9)));
        let bytes = restore_with(&file, full_rebuild()).unwrap().bytes.len();
        let waste = (bytes - payload) * 100 / bytes;
        assert!(waste <= 25, "values of {size}: {waste} % of {bytes} bytes hold nothing");
    }
}

#[test]
fn every_restore_recreates_missing_leases() {
    let leased_record = |main, key: &str, lease| {
        let value = KeyValue {
            key: key.to_owned().into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease,
            ..KeyValue::default()
        };
        (RowKey::put(Revision(main), 0).encode(), value.encode_to_vec())
    };
    // Leases 7, 8 and 9 are missing. Two live keys reference 7, only a superseded record references
    // 8, and only a deleted key references 9.
    let records = vec![
        leased_record(2, "a", 7),
        leased_record(3, "b", 7),
        leased_record(4, "c", 8),
        put_record(5, 0, "c", b"x"),
        leased_record(6, "d", 9),
        crate::support::delete_record(7, 0, "d"),
        leased_record(8, "e", 3),
    ];
    let file = build_snapshot(4096, records, vec![lease_row(3, 60), lease_row(12, 60)], None);

    for selection in [Selection::default(), full_rebuild()] {
        let restored = restore_with(&file, selection).unwrap();
        let report = restored.receipt.dangling_leases.clone().unwrap();
        assert_eq!((report.count, report.keys, report.ids), (1, 2, vec!["7".to_owned()]));
        let expected_leases =
            vec![lease_row(3, 60), lease_row(7, report.ttl_seconds), lease_row(12, 60)];
        assert_eq!(bucket_rows(&restored.db(), b"lease"), expected_leases);
        assert!(restored.receipt.changes.iter().any(|change| change.contains("missing lease")));
    }

    // Tools that rebuild a database from its keys may omit the `lease` bucket entirely.
    let file = with_digest(crate::support::build_database(
        4096,
        &[(b"key", vec![leased_record(2, "a", 7)]), (b"meta", meta_rows(3))],
    ));
    for selection in [Selection::default(), full_rebuild()] {
        let restored = restore_with(&file, selection).unwrap();
        assert_eq!(bucket_rows(&restored.db(), b"lease").len(), 1);
    }

    let without_dangling = restore_with(&read_golden("busy-3.5.30.db"), full_rebuild()).unwrap();
    assert_eq!(without_dangling.receipt.dangling_leases, None);
}

#[test]
fn revision_does_not_decrease_if_the_last_records_are_excluded() {
    let records = vec![
        put_record(2, 0, "/keep/a", b"x"),
        put_record(3, 0, "/drop/a", b"x"),
        put_record(4, 1, "/drop/b", b"x"),
    ];
    let file = build_snapshot(4096, records, vec![], None);
    let excluding = Selection { exclude_prefixes: vec!["/drop/".into()], ..full_rebuild() };
    let restored = restore_with(&file, excluding.clone()).unwrap();
    assert_eq!(restored.receipt.rebuilt.as_ref().unwrap().revision_held_at, Some(Revision(4)));
    assert_eq!(restored.receipt.live_keys, 1);
    let last = bucket_rows(&restored.db(), b"key").pop().unwrap();
    assert_eq!(last, (RowKey::put(Revision(4), 0).encode(), vec![]));

    // Restoring the result again keeps the placeholder record and does not count it as a key.
    let second_restore = restore_with(
        &with_digest(restored.bytes),
        Selection { exclude_prefixes: vec!["/x".into()], ..full_rebuild() },
    );
    let second_restore = second_restore.unwrap();
    assert_eq!(second_restore.receipt.live_keys, 1);
    assert_eq!(second_restore.receipt.rebuilt.unwrap().revision_held_at, None);
    assert!(
        second_restore
            .receipt
            .changes
            .iter()
            .any(|change| change.contains("no keys start with /x"))
    );

    let current = Selection { history: History::Current, ..excluding };
    let restored = restore_with(&file, current).unwrap();
    let facts = facts(&restored.db()).unwrap();
    assert_eq!((facts.revision, facts.compact_revision), (Revision(4), Some(Revision(4))));
    assert_eq!(bucket_rows(&restored.db(), b"key").len(), 1);
}

#[test]
fn kubernetes_profile_drops_api_server_leases() {
    let object = |main, key: &str, value: &str, lease| {
        let value = KeyValue {
            key: key.to_owned().into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            value: value.to_owned().into(),
            lease,
        };
        (RowKey::put(Revision(main), 0).encode(), value.encode_to_vec())
    };
    let records = vec![
        object(2, "/registry/masterleases/10.0.0.1", "k8s\0", 1),
        object(3, "/registry/masterleases/10.0.0.2", "k8s\0", 2),
        object(4, "/registry/events/default/e", "k8s\0", 2),
        object(5, "/registry/minions/node-1", "k8s\0", 0),
        object(6, "/registry/secrets/a/b", "k8s:enc:kms:v2:key1:xx", 0),
        object(7, "/registry/leases/kube-node-lease/node-1", "k8s\0", 0),
        object(8, "/registry/masterleases/10.0.0.1", "k8s\0", 3),
        object(9, "compact_rev_key", "5", 0),
        object(10, "/registry/peerserverleases/apiserver-a", "k8s\0", 5),
    ];
    let leases = (1..6).map(|id| lease_row(id, 15)).collect();
    let file = build_snapshot(4096, records, leases, None);

    // Without their leases, the API server keys would never expire, and API servers would send
    // requests to hosts that no longer exist.
    let without_leases =
        restore_with(&file, Selection { drop_leases: true, ..Selection::default() }).unwrap();
    let kept: Vec<_> =
        state_at(&bucket_rows(&without_leases.db(), b"key"), 10).into_keys().collect();
    assert_eq!(kept.len(), 5, "{kept:?}");
    assert!(kept.iter().all(|key| !key.contains("masterleases") && !key.contains("serverleases")));
    assert!(bucket_rows(&without_leases.db(), b"lease").is_empty());

    let restored =
        restore_with(&file, Selection { kubernetes: true, ..Selection::default() }).unwrap();
    let kept: Vec<_> = state_at(&bucket_rows(&restored.db(), b"key"), 10).into_keys().collect();
    assert_eq!(kept.len(), 5, "{kept:?}");
    assert!(kept.iter().all(|key| !key.contains("masterleases") && !key.contains("serverleases")));
    // An event still uses lease 2, and lease 4 never belonged to an API server.
    let remaining_leases: Vec<_> =
        bucket_rows(&restored.db(), b"lease").into_iter().map(|(id, _)| id[7]).collect();
    assert_eq!(remaining_leases, [2, 4]);

    let report = restored.receipt.rebuilt.unwrap();
    assert_eq!(report.leases_dropped, 3);
    let dropped = report.dropped.iter().find(|dropped| dropped.rows > 1).unwrap();
    assert_eq!(dropped.prefix.as_deref(), Some("/registry/masterleases/"));
    assert_eq!((dropped.reason, dropped.keys, dropped.rows), (DropReason::Prefix, 2, 3));

    let facts = restored.receipt.kubernetes.unwrap();
    assert_eq!(facts.encryption_keys[0].key, "key1");
    assert_eq!(facts.objects["nodes"], 1);
    assert!(restored.receipt.plan.checklist[0].why.contains("key1"));
}

/// Restores `raw` for Kubernetes as a database that this process wrote. Also returns whether the
/// file itself became the restored database.
fn restore_written(raw: &[u8], bump: Bump) -> (RestoreOutput, bool) {
    restore_summarized(raw, History::All, None, bump, &NoProgress).unwrap()
}

fn restore_summarized(
    raw: &[u8],
    history: History,
    summary: Option<WrittenRecords>,
    bump: Bump,
    progress: &dyn Progress,
) -> Result<(RestoreOutput, bool), Error> {
    let dir = TempDir::new().unwrap();
    let source_file = dir.path().join("written");
    fs::write(&source_file, raw).unwrap();
    let inode = source_file.metadata().unwrap().ino();

    let selection = Selection { kubernetes: true, history, ..Selection::default() };
    let mut request = restore_request(raw, dir.path(), selection);
    let checked = HashVerifier::ByWriter(history);
    let sha256 = request.source.sha256;
    request.source.expected = Some(ExpectedChecksum { size: raw.len() as u64, sha256, checked });
    (request.options.bump, request.options.mark_compacted) = (bump, bump != Bump::None);

    let bytes: SourceBytes<std::iter::Empty<_>> = SourceBytes::File(source_file);
    let plan = plan(request)?;
    let receipt =
        restore(&Disk::default(), &plan, bytes, summary.as_ref(), &|| unix_time(NOW), progress)?;
    let database = dir.path().join("m/member/snap/db");
    let output = RestoreOutput { receipt, bytes: fs::read(&database).unwrap() };
    Ok((output, database.metadata().unwrap().ino() == inode))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Lease 4 does not exist, and has to be recreated.
    #[test]
    fn written_database_is_patched_to_the_records_of_a_rewrite(
        puts in proptest::collection::vec(
            (proptest::bool::weighted(0.2), 0usize..900, 0i64..5),
            1..150,
        ),
        is_bumped: bool,
    ) {
        let record = |(main, (is_api_server, size, lease)): (i64, (bool, usize, i64))| {
            let kind = if is_api_server { "masterleases" } else { "events" };
            let value = KeyValue {
                key: format!("/registry/{kind}/{main}").into(),
                create_revision: main,
                mod_revision: main,
                version: 1,
                value: vec![b'v'; size].into(),
                lease,
            };
            (RowKey::put(Revision(main), 0).encode(), value.encode_to_vec())
        };
        let leases = (1..4).map(|id| lease_row(id, 15)).collect();
        let file = build_snapshot(1024, (2..).zip(puts).map(record).collect(), leases, None);
        let raw = &file[..file.len() - 32];
        let bump = if is_bumped { Bump::By(1000) } else { Bump::None };

        let (patched, is_same_file) = restore_written(raw, bump);

        let dir = TempDir::new().unwrap();
        let selection = Selection { kubernetes: true, ..Selection::default() };
        let mut request = restore_request(&file, dir.path(), selection);
        (request.options.bump, request.options.mark_compacted) = (bump, is_bumped);
        let rewritten = execute_request(&file, request).unwrap();
        prop_assert!(is_same_file);
        for bucket in [b"key".as_slice(), b"lease", b"meta"] {
            let expected = bucket_rows(&rewritten.db(), bucket);
            prop_assert_eq!(bucket_rows(&patched.db(), bucket), expected);
        }
        let dropped = |output: RestoreOutput| output.receipt.rebuilt.unwrap().dropped;
        prop_assert_eq!(dropped(patched), dropped(rewritten));
    }
}

#[test]
fn alarms_are_cleared_unless_keep_alarms_is_set() {
    let file = build_snapshot(4096, pod_records(3, 10), vec![], None);
    for (keep_alarms, rebuilt) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = TempDir::new().unwrap();
        let selection = if rebuilt { full_rebuild() } else { Selection::default() };
        let mut request = restore_request(&file, dir.path(), selection);
        request.options.keep_alarms = keep_alarms;
        let restored = execute_request(&file, request).unwrap();
        assert_eq!(bucket_rows(&restored.db(), b"alarm").is_empty(), !keep_alarms);
        let warnings = restored.receipt.plan.warnings.join("\n");
        assert!(
            warnings.contains(if keep_alarms { "are kept" } else { "restore clears" }),
            "{warnings}"
        );
    }
}

#[test]
fn drop_auth_removes_users_and_roles_and_advances_the_auth_revision() {
    let file = build_snapshot(4096, pod_records(3, 10), vec![], None);
    let restored =
        restore_with(&file, Selection { drop_auth: true, ..Selection::default() }).unwrap();
    let db = restored.db();
    assert_eq!(
        bucket_rows(&db, b"auth"),
        [(b"authRevision".to_vec(), 8u64.to_be_bytes().to_vec())]
    );
    assert!(bucket_rows(&db, b"authUsers").is_empty() && bucket_rows(&db, b"authRoles").is_empty());
    let report = restored.receipt.rebuilt.unwrap();
    assert_eq!((report.users_dropped, report.roles_dropped), (1, 1));
    let plain = restore_with(&file, Selection::default()).unwrap();
    assert_eq!(plain.receipt.hash_kv, restored.receipt.hash_kv);
}

#[test]
fn only_prefix_that_matches_no_key_is_a_usage_error() {
    let file = build_snapshot(4096, pod_records(3, 10), vec![], None);
    let only = |prefixes: &[&str]| Selection {
        only_prefixes: prefixes.iter().map(|&prefix| prefix.to_owned()).collect(),
        ..Selection::default()
    };
    let error = restore_with(&file, only(&["/registry/", "registry/"])).err().unwrap();
    assert_eq!(error.exit_code(), ExitCode::Usage);
    assert!(error.to_string().contains("\"registry/\""), "{error}");
    restore_with(&file, only(&["/registry/"])).unwrap();
}

#[test]
fn snapshots_from_a_later_major_version_are_rejected() {
    let snapshot_with_version = |bucket: &[u8], key: &[u8], version: &str| {
        let mut meta_bucket = meta_rows(9);
        let row = (key.to_vec(), version.as_bytes().to_vec());
        let mut cluster = vec![];
        if bucket == b"meta" {
            meta_bucket.push(row);
        } else {
            cluster.push(row);
        }
        meta_bucket.sort();
        with_digest(crate::support::build_database(
            4096,
            &[(b"cluster", cluster), (b"key", pod_records(2, 10)), (b"meta", meta_bucket)],
        ))
    };

    for version in ["4.0.0", "5.1.0"] {
        for (bucket, key) in
            [(&b"meta"[..], &b"storageVersion"[..]), (b"cluster", b"clusterVersion")]
        {
            for selection in [Selection::default(), full_rebuild()] {
                let error = restore_with(&snapshot_with_version(bucket, key, version), selection)
                    .err()
                    .unwrap();
                assert!(matches!(error, Error::Newer { .. }), "{error}");
                assert_eq!(error.exit_code(), ExitCode::Failed);
                assert!(
                    error.to_string().contains(version)
                        && error.diagnosis().next.to_string().contains("downgrade")
                );
            }
        }
    }

    restore_with(&snapshot_with_version(b"meta", b"storageVersion", "3.7.0"), full_rebuild())
        .unwrap();
}

#[test]
fn rebuild_requires_twice_the_disk_space() {
    let dir = TempDir::new().unwrap();
    let file = read_golden("busy-3.5.30.db");
    let stat = rustix::fs::statvfs(dir.path()).unwrap();
    let free = stat.f_bavail * stat.f_frsize;
    let run_preflight = |selection| {
        let mut request = restore_request(&file, dir.path(), selection);
        request.source.facts.db_size = free / 3 * 2;
        preflight(&plan(request).unwrap())
    };
    run_preflight(Selection::default()).unwrap();
    assert!(matches!(run_preflight(full_rebuild()), Err(Error::NoSpace { .. })));
}

/// A branch key is greater than the first key of its child. An ordered scan does not notice this,
/// but etcd would look up the earlier keys in the wrong page.
#[test]
fn corrupt_page_tree_is_rejected_even_if_all_records_are_readable() {
    let mut corrupt = etcd_database(4096, pod_records(200, 400), meta_rows(9));
    let pages = corrupt.len() / 4096;
    let branch =
        (2..pages).map(|page| page * 4096).find(|offset| corrupt[offset + 8] == 1).unwrap();
    let element = branch + 16 + 16;
    let read_u32 = |offset: usize| {
        u32::from_le_bytes(corrupt[offset..offset + 4].try_into().unwrap()) as usize
    };
    let end = element + read_u32(element) + read_u32(element + 4);
    corrupt[end - 1] = 0xff;

    let file = with_digest(corrupt);
    for selection in [Selection::default(), full_rebuild()] {
        let error = restore_with(&file, selection).err().unwrap();
        assert!(matches!(error, Error::Damaged { .. }), "{error}");
    }
}
