//! The evidence about a database's lineage, read from a stream and with random access.

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::lineage::{Measured, measure};
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_schemas::Revision;
use etcdr_schemas::lineage::{Evidence, RecordRange, Relation, relate};

use crate::support::{
    Row, delete_record, etcd_database, meta_rows, pod_records, put_record, read_golden, with_digest,
};

fn scan(file: &[u8], chunk: usize, expected: Revision, wanted: &[RecordRange]) -> Measured {
    let mut scanner = SnapshotScanner::new().measuring(expected, wanted.to_vec());
    file.chunks(chunk).for_each(|chunk| scanner.push(chunk).unwrap());
    scanner.finish_measuring().unwrap().1.unwrap()
}

fn measure_rows(rows: Vec<Row>, wanted: &[RecordRange]) -> Measured {
    let file = with_digest(etcd_database(1024, rows, meta_rows(10_000)));
    let measured = measure(&Db::open(file.clone()).unwrap(), wanted).unwrap();
    assert_eq!(scan(&file, 1000, measured.state.revision, wanted), measured);
    measured
}

/// The free pages of these files contain old copies of records, which must not be counted.
#[test]
fn stream_yields_the_same_evidence_as_the_tree() {
    for name in ["busy-3.4.23", "busy-3.7.1", "compacted-3.6.14", "history-3.5.30"] {
        let file = read_golden(&format!("{name}.db"));
        let from_tree = measure(&Db::open(file.clone()).unwrap(), &[]).unwrap();
        let revision = from_tree.state.revision;
        assert_eq!(from_tree.state.fingerprint.ranges.last().unwrap().last, revision, "{name}");
        for chunk in [333, 4096, 32 << 10, usize::MAX] {
            assert_eq!(scan(&file, chunk, revision, &[]), from_tree, "{name} in chunks of {chunk}");
        }
    }
}

#[test]
fn any_changed_record_is_a_break() {
    let original = pod_records(300, 40);
    let earlier = measure_rows(original.clone(), &[]).state;
    let relate_to = |mut rows: Vec<Row>| {
        rows.push(put_record(900, 0, "/later", b"x"));
        relate(&earlier, &measure_rows(rows, &earlier.fingerprint.ranges).comparable())
    };
    assert_eq!(relate_to(original.clone()).relation, Relation::Continues);

    for index in (0..original.len()).step_by(13) {
        let revision = i64::try_from(index).unwrap() + 2;
        let replacements = [
            Some(put_record(revision, 0, "/other", b"x")),
            Some(delete_record(revision, 0, "/other")),
            None,
        ];
        for replacement in replacements {
            let mut rows = original.clone();
            rows.splice(index..=index, replacement);
            let verdict = relate_to(rows);
            assert!(verdict.is_break() && verdict.evidence == Evidence::Records, "{verdict:?}");
            assert!(verdict.shared_until < Some(Revision(revision)), "{verdict:?} at {revision}");
        }
    }
}

/// A digest of a few records would let a reader of the manifest test guesses at them.
#[test]
fn stored_ranges_cover_everything_and_are_never_small() {
    for count in [1, 15, 31, 32, 33, 47, 100, 1000] {
        let ranges = measure_rows(pod_records(count, 10), &[]).state.fingerprint.ranges;
        let total: u64 = ranges.iter().map(|range| range.records).sum();
        assert_eq!(total, count.cast_unsigned());
        assert!(ranges.len() == 1 || ranges.iter().all(|range| range.records >= 16), "{ranges:?}");
    }
}

#[test]
fn bump_record_and_kube_system_uid_are_found() {
    let namespace = |uid: &str| {
        let object = format!(r#"{{"metadata": {{"uid": "{uid}"}}}}"#);
        put_record(400, 0, "/registry/namespaces/kube-system", object.as_bytes())
    };
    let fingerprint = |uid| {
        let rows = [pod_records(300, 40), vec![namespace(uid), put_record(5000, 0, "", b"")]];
        measure_rows(rows.concat(), &[]).state.fingerprint
    };
    assert_eq!(fingerprint("a").last_bump, Some(Revision(5000)));
    assert!(fingerprint("a").kube_system.is_some());
    assert_ne!(fingerprint("a").kube_system, fingerprint("b").kube_system);
}
