//! Fuzzes WAL replay and salvage, using the input as a WAL segment, a list of requests and a
//! corrupt database.

use std::io::Cursor;
use std::path::Path;

use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::salvage::{
    Base, Condition, Replay, ReplayLimits, compare_with_wal, write_readable_records,
};
use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::wal::{Encoder, RecordKind, SEGMENT_NAME};
use etcdr_schemas::NoProgress;
use etcdr_schemas::pb::disk::Entry;
use etcdr_schemas::report::SalvageBase;
use prost::Message as _;

/// Checks that replaying a WAL and copying readable records always produce an intact database.
pub(crate) fn run(data: &[u8]) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    check_replay(dir.path(), data);
    check_replay(dir.path(), &encode_as_wal_segment(data));

    let path = dir.path().join("db");
    std::fs::write(&path, data).expect("a file");
    match write_readable_records(&path, Cursor::new(Vec::new()), &NoProgress) {
        Ok((out, _)) => {
            let db = Db::open(out.into_inner()).expect("a database");
            assert_eq!(structure::check(&db, 1, &NoProgress).expect("a check"), []);
        }
        Err(error) => assert!(matches!(error, Error::NotBolt { .. }), "{error}"),
    }
}

/// Splits `data` into requests, each prefixed by a length byte, and wraps them in an intact WAL
/// segment so that mutations reach the request decoder.
fn encode_as_wal_segment(mut data: &[u8]) -> Vec<u8> {
    let mut encoder = Encoder::default();
    let mut index = 0;
    while let Some((length, rest)) = data.split_first() {
        let (request, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        index += 1;
        let entry = Entry { r#type: 0, term: 2, index, data: Some(request.to_vec().into()) };
        encoder.push(RecordKind::Entry, Some(entry.encode_to_vec()));
        data = rest;
    }
    encoder.finish()
}

/// Replays a WAL segment onto an empty database, and checks that the result is intact.
fn check_replay(dir: &Path, segment: &[u8]) {
    std::fs::write(dir.join(SEGMENT_NAME), segment).expect("a file");
    let wal = Survey::from_dir(dir);
    let tail = wal.tail(0);
    let empty = Base::empty(dir).expect("an empty database");
    let limits = ReplayLimits { batch: 1 << 16, ..ReplayLimits::default() };
    let replay = Replay::run(empty, &wal, &tail, limits, dir, &NoProgress).expect("a replay");

    let report = replay.report();
    assert!(report.stop.is_some() || report.last_index.0 == tail.last, "entries were skipped");
    if report.revision.0 == 1 {
        return;
    }

    let (out, _) = replay.write(Cursor::new(Vec::new()), &NoProgress).expect("a database");
    let path = dir.join("replayed");
    std::fs::write(&path, out.into_inner()).expect("a file");
    let base = Base::open(SalvageBase::Database, &path, dir).expect("a database");
    let mut base = base.expect("a base");
    assert_eq!(base.facts().revision, report.revision);
    let condition = base.check(&NoProgress).expect("a check");
    assert!(!matches!(condition, Condition::Corrupt(_) | Condition::HasHoles(_)), "{condition:?}");
    compare_with_wal(&base, &wal, &NoProgress).expect("a comparison");
}
