//! Compares the MVCC view with an in-memory model on random revision histories.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::scan::{View, hash_kv, key_space};
use etcdr_restore_engine::{Error, status};
use etcdr_schemas::Revision;
use etcdr_schemas::report::Severity;
use proptest::prelude::*;

use super::model::{ModelStore, Op};
use crate::semantic::examine_both;

/// One step of a generated history.
#[derive(Debug, Clone)]
enum Step {
    Txn(Vec<Op>),
    /// A compaction, given by its distance from the current revision, whether it keeps a tombstone
    /// at the compact revision, and the maximum number of records that it removes.
    Compact(i64, bool, usize),
}

fn any_op() -> impl Strategy<Value = Op> {
    let value = || proptest::collection::vec(any::<u8>(), 0..90);
    prop_oneof![
        3 => (0u8..12, value(), any::<u8>())
            .prop_map(|(key, value, lease)| Op::Put(key, value, lease)),
        1 => (0u8..12).prop_map(Op::Delete),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => proptest::collection::vec(any_op(), 1..6).prop_map(Step::Txn),
        1 => (0i64..6, any::<bool>(), prop_oneof![Just(usize::MAX), 0usize..4])
            .prop_map(|(distance, keep, batch)| Step::Compact(distance, keep, batch)),
    ]
}

fn build_store(steps: &[Step]) -> ModelStore {
    let mut store = ModelStore::new();
    for step in steps {
        match step {
            Step::Txn(ops) => store.txn(ops),
            // etcd finishes a compaction before it starts the next one.
            Step::Compact(revisions_back, keeps_tombstone, batch) => {
                if store.scheduled == store.finished {
                    store.compact(store.revision - revisions_back, *keeps_tombstone, *batch);
                }
            }
        }
    }
    store
}

/// Each live key with its value, create revision, mod revision, version and lease.
type KeySpace = BTreeMap<Vec<u8>, (Vec<u8>, i64, i64, i64, i64)>;

fn read_state(view: &View<'_, Vec<u8>>, revision: i64) -> KeySpace {
    let mut state = KeySpace::new();
    let mut last = None;
    view.state(Some(Revision(revision)), &mut |row| {
        let kv = row.kv;
        assert!(last < Some(row.at), "not in order of revision");
        last = Some(row.at);
        let facts =
            (kv.value.to_vec(), kv.create_revision.0, kv.mod_revision.0, kv.version, kv.lease);
        assert!(state.insert(kv.key.to_vec(), facts).is_none(), "a key came twice");
        Ok(ControlFlow::Continue(()))
    })
    .unwrap();
    state
}

fn expected_state(store: &ModelStore, revision: i64) -> KeySpace {
    let state = store.state(revision).into_values();
    let entry = |change: super::model::Change| {
        let put = change.put.unwrap();
        (change.key.into_bytes(), (put.value, put.create, change.main, put.version, put.lease))
    };
    state.map(entry).collect()
}

/// Writes `store` as a database, and asserts that all readers agree with the model.
fn assert_matches_model(store: &ModelStore, page_size: u32, workers: usize) {
    let bytes = store.database(page_size);
    let db = Db::open(bytes.clone()).unwrap();
    let view = View::open(&db, workers).unwrap();

    let oldest = store.compacted().max(1);
    for revision in oldest..=store.revision {
        assert_eq!(
            read_state(&view, revision),
            expected_state(store, revision),
            "state at {revision}"
        );
        let hash = hash_kv(&db, Some(Revision(revision)), workers).unwrap();
        assert_eq!(hash.hash, store.hash_kv(revision), "HashKV at {revision}");
        let space = key_space(&db, Some(Revision(revision)), workers).unwrap();
        assert_eq!((space.hash, space.live_keys), (hash, store.state(revision).len() as u64));
    }
    for revision in [oldest - 1, store.revision + 1].into_iter().filter(|revision| *revision > 0) {
        let result = view.state(Some(Revision(revision)), &mut |_| panic!("a row"));
        assert!(matches!(result, Err(Error::NotCovered { .. })), "{revision}");
    }

    let mut rows = Vec::new();
    view.rows(&mut |row| {
        rows.push((row.at, row.kv.key.to_vec()));
        Ok(ControlFlow::Continue(()))
    })
    .unwrap();
    assert_eq!(rows.len(), store.rows.len());

    let actual_status = status(&db, workers).unwrap();
    let mut hashed_bytes = Vec::new();
    let buckets = store.buckets();
    for (name, rows) in &buckets {
        hashed_bytes.extend_from_slice(name);
        rows.iter().for_each(|(key, value)| hashed_bytes.extend([key.as_slice(), value].concat()));
    }
    let row_count = buckets.iter().map(|(_, rows)| rows.len() as u64).sum::<u64>();
    assert_eq!(
        (actual_status.hash, actual_status.rows),
        (crc32c::crc32c(&hashed_bytes), row_count)
    );
    assert_eq!(actual_status.live_keys, store.state(i64::MAX).len() as u64);
    assert_eq!(actual_status.revision.0, store.rows.last().map_or(0, |row| row.main));
    assert_eq!(actual_status, status(&db, 2).unwrap());

    let examined = examine_both(&bytes, None, workers);
    assert_eq!(examined.structure.findings, []);
    let semantic = examined.semantic.unwrap();
    // A partial compaction leaves superseded records behind, so notices are allowed.
    let serious: Vec<_> =
        semantic.findings.iter().filter(|finding| finding.severity > Severity::Notice).collect();
    assert!(serious.is_empty(), "{serious:?}");
    let contents = semantic.contents.unwrap();
    assert_eq!(contents.live.keys, store.state(i64::MAX).len() as u64);
    assert_eq!(contents.rows, store.rows.len() as u64);
    assert_eq!(contents.hash_kv.unwrap().hash, store.hash_kv(store.revision));
    let attached = store
        .state(i64::MAX)
        .into_values()
        .filter(|change| change.put.as_ref().unwrap().lease != 0);
    assert_eq!(contents.leases.attached_keys, attached.count() as u64);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn random_history_matches_the_model(
        steps in proptest::collection::vec(any_step(), 1..50),
        page_size in prop::sample::select(&[1024u32, 4096][..]),
        workers in 1usize..4,
    ) {
        assert_matches_model(&build_store(&steps), page_size, workers);
    }
}

#[test]
fn empty_and_fully_deleted_stores_match_the_model() {
    assert_matches_model(&ModelStore::new(), 4096, 2);
    for keeps_tombstone in [false, true] {
        let mut store = ModelStore::new();
        store.txn(&[Op::Put(1, b"x".to_vec(), 0), Op::Put(2, vec![], 1)]);
        store.txn(&[Op::Delete(1), Op::Delete(2)]);
        assert_matches_model(&store, 4096, 2);
        store.compact(3, keeps_tombstone, usize::MAX);
        assert_matches_model(&store, 4096, 2);
    }
}

/// The history exceeds one read window and one thread's share of pages, and its leaves are far
/// apart.
#[test]
fn large_history_matches_the_model() {
    let mut store = ModelStore::new();
    for n in 0..6000u32 {
        let key = u8::try_from(n * 7919 % 251).unwrap();
        store.revision += 1;
        let main = store.revision;
        let previous = store.rows.iter().rev().find(|row| row.key == format!("/k/{key}")).cloned();
        let previous = previous.and_then(|row| row.put);
        let (create, version) = previous.map_or((main, 1), |put| (put.create, put.version + 1));
        let value = vec![key; usize::from(key) * 40];
        let put = Some(super::model::Version { create, version, value, lease: 0 });
        let change = super::model::Change { main, sub: 0, key: format!("/k/{key}"), put };
        store.changes.push(change.clone());
        store.rows.push(change);
    }

    let last = store.revision;
    let check = |store: &ModelStore| {
        let bytes = store.database(1024);
        let db = Db::open(bytes.clone()).unwrap();
        for revision in [store.compacted().max(2), last / 2 + 1000, last] {
            for workers in [1, 3] {
                let hash = hash_kv(&db, Some(Revision(revision)), workers).unwrap();
                assert_eq!(hash.hash, store.hash_kv(revision), "{revision}");
            }
        }
        let view = View::open(&db, 2).unwrap();
        assert_eq!(read_state(&view, last), expected_state(store, last));
        let examined = examine_both(&bytes, None, 2);
        assert_eq!(examined.structure.findings, []);
        assert_eq!(examined.semantic.unwrap().findings, []);
    };
    check(&store);
    store.compact(last / 2, true, usize::MAX);
    check(&store);
}
