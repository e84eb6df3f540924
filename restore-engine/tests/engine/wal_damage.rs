//! Tests that a corrupt WAL yields exactly the trustworthy entries, and that every loss is
//! reported.

use std::ops::ControlFlow;

use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::wal::{Encoder, RecordKind, SEGMENT_NAME};
use etcdr_schemas::NoProgress;
use etcdr_schemas::report::StopReason::{
    self, CorruptRecord, DataAfterEnd, Gap, TornRecord, Unreadable,
};

use crate::support::log::{WalBuilder, put, write_and_survey};
use crate::support::{etcd_database, meta_rows, pod_records};

fn requests(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| put(&format!("k{n}"), vec![b'v'; 1100 + 37 * n])).collect()
}

/// Returns the offset at which the entry after the first `count` starts.
fn offset_after(count: usize) -> usize {
    WalBuilder::from_requests(&requests(count)).bytes().len()
}

/// Returns the requests after `index` and, if the WAL is corrupt, the reason why reading stopped.
fn read_tail(wal: &Survey, index: u64) -> (Vec<Vec<u8>>, Option<StopReason>) {
    let tail = wal.tail(index);
    let mut payloads = Vec::new();
    wal.read(&tail, index + 1..=tail.last, &mut |entry| {
        payloads.push(entry.data.clone().unwrap_or_default().to_vec());
        Ok(ControlFlow::Continue(()))
    })
    .unwrap();
    (payloads, tail.damage.map(|damage| damage.reason))
}

#[test]
fn a_wal_cut_at_any_sector_yields_its_complete_entries() {
    let dir = tempfile::tempdir().unwrap();
    let requests = requests(20);
    let whole = WalBuilder::from_requests(&requests).bytes();
    let end_of_entry =
        |n: usize| WalBuilder::from_requests(&requests[..n]).append(&requests[n]).bytes().len();
    let entry_ends: Vec<_> = (0..20).map(end_of_entry).collect();
    let state_ends: Vec<_> = (0..=20).map(offset_after).collect();

    for cut in (0..whole.len()).step_by(512) {
        let complete = entry_ends.iter().filter(|end| **end <= cut).count();
        let is_between_records = entry_ends.contains(&cut) || state_ends.contains(&cut);
        // The file is shorter, or it was preallocated and its last sectors were never written.
        for length in [cut, whole.len() + 4096] {
            let mut segment = whole[..cut].to_vec();
            segment.resize(length, 0);

            let (payloads, damage) = read_tail(&write_and_survey(dir.path(), &segment), 0);
            assert_eq!(payloads, requests[..complete], "cut at {cut} of {length}");
            assert_eq!(damage.is_none(), is_between_records, "cut at {cut} of {length}");
        }
    }
}

#[test]
fn damage_ends_the_tail_unless_the_database_is_past_it() {
    type Case = (&'static str, fn(&mut [u8]), StopReason);
    // Each case corrupts entry 5 of 10.
    let cases: [Case; 5] = [
        ("a flipped bit", |entry| entry[300] ^= 1, CorruptRecord),
        ("a zeroed sector", |entry| entry[20..1100].fill(0), TornRecord),
        ("a zeroed length", |entry| entry[..8].fill(0), DataAfterEnd),
        ("a huge length", |entry| entry[..8].fill(0x41), TornRecord),
        ("an unknown record type", |entry| entry[9] = 9, CorruptRecord),
    ];
    let dir = tempfile::tempdir().unwrap();
    let requests = requests(10);

    for (name, damage, reason) in cases {
        let mut segment = WalBuilder::from_requests(&requests).bytes();
        damage(&mut segment[offset_after(4)..]);
        let wal = write_and_survey(dir.path(), &segment);

        assert_eq!(read_tail(&wal, 1), (requests[1..4].to_vec(), Some(reason)), "{name}");
        assert_eq!(read_tail(&wal, 4), (vec![], Some(reason)), "{name}");
        assert_eq!(wal.tail(1).commit, 4, "{name}: a later commit must not count");
        assert_eq!(wal.stop_after(4, wal.tail(4).damage.unwrap()).entries_left, 6, "{name}");
        assert_eq!(read_tail(&wal, 5), (requests[5..].to_vec(), None), "{name}");
    }
}

#[test]
fn the_tail_follows_the_rules_of_raft() {
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|key| put(key, "value"));
    let start = || WalBuilder::from_requests(std::slice::from_ref(&a)).append(&b).append(&c);
    let after_snapshot = start().snapshot(9, 3).new_leader_after(9).commit().append(&d);
    let cases = [
        ("uncommitted entries count", start(), 0, vec![&a, &b, &c], None),
        ("an overwrite", start().new_leader_after(1).append(&d), 0, vec![&a, &d], None),
        ("an own snapshot", start().snapshot(1, 2).append(&d), 2, vec![&c, &d], None),
        ("a missing entry", start().new_leader_after(4).append(&d), 1, vec![&b, &c], Some(Gap)),
        ("the database is ahead", start(), 4, vec![], Some(Gap)),
        (
            "the start was purged",
            WalBuilder::new().new_leader_after(5).append(&a),
            3,
            vec![],
            Some(Gap),
        ),
        ("before a leader's snapshot", after_snapshot.clone(), 0, vec![&a], Some(Gap)),
        ("after a leader's snapshot", after_snapshot, 9, vec![&d], None),
        ("an abandoned snapshot", start().snapshot(9, 3).append(&d), 2, vec![&c, &d], None),
    ];

    let dir = tempfile::tempdir().unwrap();
    for (name, log, index, expected, damage) in cases {
        let expected = expected.into_iter().cloned().collect();
        assert_eq!(
            read_tail(&write_and_survey(dir.path(), &log.bytes()), index),
            (expected, damage),
            "{name}"
        );
    }
}

#[test]
fn an_overwrite_after_damage_removes_the_entries_that_it_replaced() {
    let requests = requests(5);
    let stale = WalBuilder::from_requests(&requests[..1]).append(&requests[1]).append(&requests[2]);
    let offset = stale.bytes().len();
    let mut segment = stale.append(&requests[3]).new_leader_after(2).append(&requests[4]).bytes();
    segment[offset + 300] ^= 1;

    let dir = tempfile::tempdir().unwrap();
    let wal = write_and_survey(dir.path(), &segment);
    assert_eq!(read_tail(&wal, 0), (requests[..2].to_vec(), Some(CorruptRecord)));
}

#[test]
fn wal_records_inside_a_value_are_never_replayed() {
    let forged = WalBuilder::from_requests(&[put("forged", "value")]).bytes();
    let dir = tempfile::tempdir().unwrap();
    // One of these paddings aligns the forged frames.
    for padding in 0..8 {
        let value = [vec![b'x'; 100 + padding], forged.clone(), vec![b'y'; 50]].concat();
        let mut segment =
            WalBuilder::from_requests(&[put("carrier", value), put("next", "value")]).bytes();
        segment[WalBuilder::new().bytes().len() + 60] ^= 1;

        assert_eq!(
            read_tail(&write_and_survey(dir.path(), &segment), 0),
            (vec![], Some(CorruptRecord))
        );
    }
}

#[test]
fn missing_and_empty_segments_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(read_tail(&Survey::from_dir(&dir.path().join("missing")), 0).1, Some(Unreadable));
    assert_eq!(read_tail(&Survey::from_dir(dir.path()), 0).1, Some(Unreadable));

    let first = WalBuilder::from_requests(&requests(3)).bytes();
    let second = dir.path().join("0000000000000001-0000000000000004.wal");
    std::fs::write(&second, [0; 4096]).unwrap();
    assert_eq!(
        read_tail(&write_and_survey(dir.path(), &first), 0),
        (requests(3), Some(Unreadable))
    );

    // The second segment's checksum does not continue from the first segment.
    let mut unrelated = Encoder::default();
    unrelated.push(RecordKind::Crc, None);
    std::fs::write(&second, unrelated.finish()).unwrap();
    assert_eq!(
        read_tail(&write_and_survey(dir.path(), &first), 0),
        (requests(3), Some(CorruptRecord))
    );
}

#[test]
fn inspect_reports_what_etcd_would_reject_or_erase() {
    type Case = (fn(&mut [u8]), &'static [&'static str]);
    let cases: [Case; 4] = [
        (|_| {}, &[]),
        (|rest| rest[20..].fill(0), &["wal.torn"]),
        (|rest| rest[..8].fill(0x41), &["wal.length", "wal.trailing", "wal.torn"]),
        (|rest| rest[..8].fill(0), &["wal.trailing"]),
    ];
    let dir = tempfile::tempdir().unwrap();
    let member = dir.path().join("member");
    std::fs::create_dir_all(member.join("wal")).unwrap();
    std::fs::create_dir_all(member.join("snap")).unwrap();
    std::fs::write(member.join("snap/db"), etcd_database(4096, pod_records(2, 10), meta_rows(2)))
        .unwrap();

    for (damage, expected) in cases {
        let mut segment = WalBuilder::from_requests(&requests(5)).bytes();
        damage(&mut segment[offset_after(3)..]);
        std::fs::write(member.join("wal").join(SEGMENT_NAME), segment).unwrap();

        let options = Options { meta: None, prefix_depth: 2, top: 10 };
        let report = inspect::data_dir(dir.path(), None, options, &NoProgress).unwrap();
        let codes = report.findings.iter().map(|finding| finding.code.as_str());
        assert_eq!(codes.filter(|code| code.starts_with("wal.")).collect::<Vec<_>>(), expected);
    }
}
