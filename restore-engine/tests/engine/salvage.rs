//! Tests salvage in situations that a real etcd cannot produce on demand. The end-to-end tests
//! compare the WAL replay itself with etcd.

use std::io::Cursor;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::mvcc::{RowKey, key_of};
use etcdr_restore_engine::salvage::{
    Agreement, Base, Comparison, Replay, ReplayLimits, compare_with_wal, write_readable_records,
};
use etcdr_schemas::NoProgress;
use etcdr_schemas::report::{Salvage, SalvageBase, StopReason};

use crate::support::log::{
    AUTH_REVISION, WalBuilder, alarm, as_user, bytes_field, delete, enable_auth, message_field,
    mixed_requests, put, put_operation, txn, varint_field, write_and_survey,
};
use crate::support::{bucket_rows, build_database, meta_rows};

const NOSPACE: u64 = 1;
const CORRUPT: u64 = 2;

/// Replays a WAL on an empty database.
fn replay(log: &WalBuilder, limits: ReplayLimits) -> (Salvage, Db<Vec<u8>>) {
    let dir = tempfile::tempdir().unwrap();
    let wal = write_and_survey(dir.path(), &log.bytes());
    let base = Base::empty(dir.path()).unwrap();
    let replay = Replay::run(base, &wal, &wal.tail(0), limits, dir.path(), &NoProgress).unwrap();

    let report = replay.report();
    let (out, _) = replay.write(Cursor::new(Vec::new()), &NoProgress).unwrap();
    (report, Db::open(out.into_inner()).unwrap())
}

/// The effect of replaying a request.
#[derive(Debug, PartialEq, Clone, Copy)]
enum Outcome {
    Applied,
    Ignored,
    Stopped,
}

#[test]
fn a_replay_continues_where_the_cluster_version_removes_the_doubt() {
    let alice = |request| as_user("alice", AUTH_REVISION, request);
    let future_read = message_field(1, &[bytes_field(1, "a"), varint_field(4, 99)]);
    let denied_read = message_field(1, &[bytes_field(1, "b")]);
    let both_alarms = vec![alarm(true, NOSPACE), alarm(true, CORRUPT)];
    let auth_and_alarm = [enable_auth(), vec![alarm(true, NOSPACE)]].concat();
    let inverted = message_field(2, &[bytes_field(2, "b"), bytes_field(3, "a")]);
    let grant = message_field(1203, &[bytes_field(1, "writer"), inverted]);
    let add_bob = message_field(1100, &[bytes_field(1, "bob"), bytes_field(4, "YQ==")]);
    let no_password = message_field(1103, &[bytes_field(1, "bob")]);
    let root = |request| as_user("root", AUTH_REVISION, request);

    // Each request, and the first minor version on which it certainly changes no key.
    let cases = [
        (both_alarms, delete("z", ""), 6),
        (auth_and_alarm, alice(delete("z", "")), 6),
        (vec![], txn(6, &[future_read, put_operation("a")]), 7),
        (enable_auth(), alice(txn(6, &[denied_read, put_operation("a")])), 7),
        (enable_auth(), alice(txn(6, &[txn(4, &[put_operation("b")])])), 7),
        (enable_auth(), root(grant), 7),
        (vec![add_bob], no_password, 7),
    ];
    for (case, (setup, request, first_minor)) in cases.into_iter().enumerate() {
        for minor in 5..=8 {
            let version = message_field(1300, &[bytes_field(1, format!("3.{minor}.0"))]);
            let requests = [vec![version, put("z", "v")], setup.clone(), vec![request.clone()]];
            let log = WalBuilder::from_requests(&requests.concat());
            let (report, _) = replay(&log, ReplayLimits::default());

            assert_eq!(report.stop.is_none(), minor >= first_minor, "{case} on 3.{minor}");
            assert_eq!(report.revision.0, 2, "{case} on 3.{minor}");
        }
    }
}

#[test]
fn a_replay_stops_exactly_where_members_or_versions_could_differ() {
    use Outcome::{Applied, Ignored, Stopped};
    let alice = |request| as_user("alice", AUTH_REVISION, request);
    let future_read = || message_field(1, &[bytes_field(1, "a"), varint_field(4, 99)]);
    let nested_put = |key| txn(6, &[txn(4, &[put_operation(key)])]);
    let nospace = || vec![alarm(true, NOSPACE)];
    let both_alarms = || vec![alarm(true, NOSPACE), alarm(true, CORRUPT)];
    let auth_and_alarm = || [enable_auth(), nospace()].concat();
    let disable_auth = message_field(1011, &[]);
    let read_and_put =
        |key| alice(txn(6, &[message_field(1, &[bytes_field(1, key)]), put_operation("a")]));
    let delete_then_keep = [
        message_field(3, &[bytes_field(1, "z")]),
        message_field(2, &[bytes_field(1, "z"), varint_field(5, 1)]),
    ];

    let cases = [
        ("an unknown request", vec![], message_field(77, &[]), Stopped),
        ("bytes that are no request", vec![], vec![0xff; 3], Stopped),
        ("an untested etcd 3", vec![], message_field(1300, &[bytes_field(1, "3.99.0")]), Ignored),
        ("etcd 4", vec![], message_field(1300, &[bytes_field(1, "4.0.0")]), Stopped),
        ("a failing read and a put", vec![], txn(6, &[future_read(), put_operation("a")]), Stopped),
        ("a failing read alone", vec![], txn(6, &[future_read()]), Ignored),
        ("a nested one", vec![], txn(6, &[txn(4, &[future_read()]), put_operation("a")]), Ignored),
        ("an update of a deleted key", vec![], txn(6, &delete_then_keep), Stopped),
        ("a put without space", nospace(), put("a", "v"), Ignored),
        ("a delete without space", nospace(), delete("z", ""), Applied),
        ("a nested put without space", nospace(), nested_put("a"), Stopped),
        ("a put under both alarms", both_alarms(), put("a", "v"), Ignored),
        ("a delete under both alarms", both_alarms(), delete("z", ""), Stopped),
        (
            "one of them left",
            [both_alarms(), vec![alarm(false, CORRUPT)]].concat(),
            put("a", ""),
            Stopped,
        ),
        ("a permitted put", enable_auth(), alice(put("a", "v")), Applied),
        ("a denied put", enable_auth(), alice(put("b", "v")), Ignored),
        (
            "an outdated token",
            enable_auth(),
            as_user("root", AUTH_REVISION - 1, put("a", "v")),
            Ignored,
        ),
        ("no user", enable_auth(), put("a", "v"), Ignored),
        ("a permitted nested put", enable_auth(), alice(nested_put("a")), Applied),
        ("a denied nested put", enable_auth(), alice(nested_put("b")), Stopped),
        ("denied under an alarm", auth_and_alarm(), alice(delete("z", "")), Stopped),
        ("a permitted read and a put", enable_auth(), read_and_put("a"), Applied),
        ("a denied read and a put", enable_auth(), read_and_put("b"), Stopped),
        ("a denied change of auth under an alarm", auth_and_alarm(), alice(disable_auth), Stopped),
        ("one that changes nothing", auth_and_alarm(), message_field(1000, &[]), Ignored),
        (
            "a revocation of no lease",
            both_alarms(),
            message_field(9, &[varint_field(1, 5)]),
            Ignored,
        ),
        (
            "a compaction under both alarms",
            both_alarms(),
            message_field(7, &[varint_field(1, 2)]),
            Stopped,
        ),
        (
            "one of a future revision",
            both_alarms(),
            message_field(7, &[varint_field(1, 3)]),
            Ignored,
        ),
    ];

    for (name, setup, request, expected) in cases {
        let log = WalBuilder::from_requests(&[vec![put("z", "v")], setup, vec![request]].concat());
        let (report, db) = replay(&log, ReplayLimits::default());

        let outcome = match (&report.stop, report.revision.0) {
            (Some(_), _) => Stopped,
            (None, 2) => Ignored,
            (None, _) => Applied,
        };
        assert_eq!(outcome, expected, "{name}: {report:?}");
        assert_eq!(bucket_rows(&db, b"key").len(), 1 + usize::from(expected == Applied), "{name}");
        if let Some(stop) = report.stop {
            assert_eq!(
                (stop.reason, stop.entries_left),
                (StopReason::NotReproducible, 1),
                "{name}"
            );
        }
    }
}

#[test]
fn small_batches_and_a_temporary_file_give_the_same_database() {
    let log = WalBuilder::from_requests(&mixed_requests());
    let (expected, single_batch) = replay(&log, ReplayLimits::default());
    assert_eq!((expected.revision.0, &expected.stop), (17, &None));

    for (batch, loaded_keys) in [(1, usize::MAX), (500, usize::MAX), (1500, 600)] {
        let (report, db) = replay(&log, ReplayLimits { batch, loaded_keys, buffered_rows: 100 });
        assert_eq!(report, expected, "{batch} {loaded_keys}");
        assert!(db.source() == single_batch.source(), "{batch} {loaded_keys}");
    }

    // The range delete needs three keys at once.
    let (report, _) = replay(&log, ReplayLimits { batch: 1, loaded_keys: 400, buffered_rows: 100 });
    assert_eq!(report.stop.map(|stop| stop.entries_left), Some(4));
}

#[test]
fn entries_after_the_last_commit_are_included_and_counted() {
    let log =
        WalBuilder::from_requests(&[put("a", "v")]).append(&put("b", "v")).append(&put("c", "v"));
    let (report, _) = replay(&log, ReplayLimits::default());
    assert_eq!((report.revision.0, report.uncommitted_entries), (4, 2));
}

/// Builds an etcd 3.5 database for `member` at term 3, with the records that `requests` produce.
fn build_member_database(
    requests: &[Vec<u8>],
    index: u64,
    member: &str,
    page_size: u32,
) -> Vec<u8> {
    let (_, replayed) = replay(&WalBuilder::from_requests(requests), ReplayLimits::default());
    let buckets: [(&[u8], _); 4] = [
        (b"cluster", vec![(b"clusterVersion".to_vec(), b"3.5.0".to_vec())]),
        (b"key", bucket_rows(&replayed, b"key")),
        (b"members", vec![(member.as_bytes().to_vec(), b"{}".to_vec())]),
        (b"meta", meta_rows(index)),
    ];
    build_database(page_size, &buckets)
}

#[test]
fn a_base_agrees_only_with_the_wal_of_its_own_history() {
    let puts = |value: &str| (0..20).map(|n| put(&format!("k{n}"), value)).collect::<Vec<_>>();
    let txns = |key: &str| vec![txn(6, &[put_operation(key)]); 20];
    let log = |requests: &[Vec<u8>], term, first: usize| {
        let mut start = WalBuilder::new();
        start.term = term;
        start.index = first as u64;
        requests[first..].iter().fold(start, |log, request| log.append(request).commit())
    };
    let own = puts("own");
    let base = build_member_database(&own[..12], 12, "a1", 4096);
    // The entries up to 11 produce all records of the base, and `request` is entry 12.
    let ends_with = |request| [&own[1..12], &[request]].concat();
    let mismatch = || Agreement::Mismatch(String::new());

    let cases = [
        ("its own WAL", &base, log(&own, 3, 0), Agreement::Confirmed),
        ("a purged start", &base, log(&own, 3, 10), Agreement::Confirmed),
        ("purged up to the index", &base, log(&own, 3, 12), Agreement::NoEvidence),
        ("purged past the index", &base, log(&own, 3, 13), Agreement::NotCovered),
        ("a shorter WAL", &base, log(&own[..11], 3, 0), Agreement::NotCovered),
        ("another term", &base, log(&own, 4, 0), mismatch()),
        (
            "another member",
            &build_member_database(&own[..12], 12, "b2", 4096),
            log(&own, 3, 0),
            mismatch(),
        ),
        ("other values", &base, log(&puts("other"), 3, 5), mismatch()),
        ("other transactions", &base, log(&txns("x"), 3, 0), mismatch()),
        ("other transactions, purged", &base, log(&txns("x"), 3, 5), mismatch()),
        (
            "only writes without effect",
            &base,
            log(&vec![delete("x", ""); 20], 3, 5),
            Agreement::Unconfirmed,
        ),
        ("a lost range deletion", &base, log(&ends_with(delete("k1", "k3")), 3, 5), mismatch()),
        ("a lost repetition", &base, log(&ends_with(put("k11", "own")), 3, 5), mismatch()),
        (
            "a lost last row",
            &build_member_database(&own[..11], 12, "a1", 4096),
            log(&own, 3, 0),
            mismatch(),
        ),
        (
            "rows past the index",
            &build_member_database(&own[..14], 12, "a1", 4096),
            log(&own, 3, 0),
            mismatch(),
        ),
    ];

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    for (name, bytes, log, expected) in cases {
        std::fs::write(&path, bytes).unwrap();
        let base = Base::open(SalvageBase::Snapshot, &path, dir.path()).unwrap().unwrap();
        let actual =
            match compare_with_wal(&base, &write_and_survey(dir.path(), &log.bytes()), &NoProgress)
                .unwrap()
                .agreement
            {
                Agreement::Mismatch(_) => mismatch(),
                other => other,
            };
        assert_eq!(actual, expected, "{name}");
    }
}

/// Encodes a put of the key `a` with `ignore_value`.
fn keep(field_number: u64) -> Vec<u8> {
    message_field(field_number, &[bytes_field(1, "a"), varint_field(5, 1)])
}

/// Compares the result of `requests` with a WAL that lacks the first `purged` of them, after
/// flipping a bit in the last copy of the value `altered`.
fn compare_altered(requests: &[Vec<u8>], purged: usize, altered: Option<&str>) -> Comparison {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut bytes = build_member_database(requests, requests.len() as u64, "a1", 4096);
    if let Some(value) = altered {
        let offset = bytes.windows(value.len()).rposition(|it| it == value.as_bytes()).unwrap();
        bytes[offset] ^= 1;
    }
    std::fs::write(&path, bytes).unwrap();

    let mut log = WalBuilder::new();
    (log.term, log.index) = (3, purged as u64);
    let log = requests[purged..].iter().fold(log, |log, it| log.append(it).commit());
    let wal = write_and_survey(dir.path(), &log.bytes());
    let base = Base::open(SalvageBase::Database, &path, dir.path()).unwrap().unwrap();
    compare_with_wal(&base, &wal, &NoProgress).unwrap()
}

#[test]
fn an_altered_value_from_an_uncertain_request_is_never_confirmed() {
    // The condition, that no key from `p` to `q` exists, holds but cannot be reconstructed.
    let condition = [bytes_field(3, "p"), varint_field(4, 0), bytes_field(64, "q")];
    let branch = |field, operation| {
        message_field(6, &[message_field(1, &condition), bytes_field(field, operation)])
    };
    let write = |key| branch(2, put_operation(key));
    let unused_keep = || branch(3, keep(2));
    let old = || branch(2, message_field(2, &[bytes_field(1, "a"), bytes_field(2, "old")]));
    let filler = (0..40).map(|n| put(&format!("z{n}"), "later"));

    // The first request is purged. The flag is `true` if the WAL proves the alteration.
    let cases = [
        ("an older keep", vec![old(), unused_keep(), write("b")], true),
        ("an adjacent keep", vec![write("x"), write("y"), old(), unused_keep()], true),
        ("a keep before the creation", vec![write("x"), write("y"), unused_keep()], true),
        ("an adjacent keep of a purged key", vec![old(), write("y"), unused_keep()], false),
        ("the first entry", vec![old()], false),
    ];
    for (name, earlier, is_proved) in cases {
        let requests: Vec<_> =
            earlier.into_iter().chain([write("a")]).chain(filler.clone()).collect();
        let intact = compare_altered(&requests, 1, None);
        assert_eq!(
            (intact.agreement, intact.undecided_requests),
            (Agreement::Confirmed, 0),
            "{name}"
        );

        let altered = compare_altered(&requests, 1, Some("in a transaction"));
        assert_eq!(matches!(altered.agreement, Agreement::Mismatch(_)), is_proved, "{name}");
        assert!(is_proved || altered.undecided_requests > 0, "{name}");
    }
}

#[test]
fn an_inherited_value_is_compared_with_the_put_that_wrote_it() {
    for inherit in [keep(4), txn(6, &[keep(2)])] {
        let requests =
            [put("x", "1"), put("y", "2"), put("a", "the value"), inherit, put("z", "3")];
        // The number of purged entries, whether the value is altered, and whether that is evident.
        let cases = [
            (0, false, false),
            (3, false, false),
            (0, true, true),
            (1, true, true),
            (3, true, false),
        ];
        for (purged, is_altered, is_conflict) in cases {
            let agreement =
                compare_altered(&requests, purged, is_altered.then_some("the value")).agreement;
            assert_eq!(agreement != Agreement::Confirmed, is_conflict, "{purged}: {agreement:?}");
        }
    }
}

#[test]
fn zeroing_any_page_loses_only_its_rows_and_reports_them() {
    const PAGE_SIZE: usize = 1024;
    // Four of these records fill a page, so that no leaf has overflow pages.
    let requests: Vec<_> = (0..150).map(|n| put(&format!("key-{n:03}"), [b'v'; 195])).collect();
    let intact = build_member_database(&requests, 150, "a1", 1024);
    let all_records = bucket_rows(&Db::open(intact.clone()).unwrap(), b"key");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");

    let pages = (0..intact.len() / PAGE_SIZE).map(|page| page * PAGE_SIZE..(page + 1) * PAGE_SIZE);
    for zeroed in pages {
        let mut corrupt = intact.clone();
        corrupt[zeroed.clone()].fill(0);
        std::fs::write(&path, corrupt).unwrap();
        let (out, records) =
            write_readable_records(&path, Cursor::new(Vec::new()), &NoProgress).unwrap();

        let was_on_page = |message: &[u8]| {
            let key = key_of(message).unwrap();
            intact[zeroed.clone()].windows(key.len()).any(|bytes| bytes == key)
        };
        let (lost, kept): (Vec<_>, Vec<_>) =
            all_records.iter().cloned().partition(|row| was_on_page(&row.1));
        assert!(bucket_rows(&Db::open(out.into_inner()).unwrap(), b"key") == kept, "{zeroed:?}");

        let is_reported = |key: &[u8]| {
            let main = RowKey::parse(key).unwrap().main;
            records.lost_revisions.iter().any(|range| (range.first..=range.last).contains(&main))
                || records.is_end_lost && main > records.revision
        };
        assert!(lost.iter().all(|row| is_reported(&row.0)), "{zeroed:?}: {records:?}");
        assert!(!kept.iter().any(|row| is_reported(&row.0)), "{zeroed:?}: {records:?}");
    }
}
