//! Tests that `inspect` reports accurately on valid and corrupt databases, and reads as much of a
//! corrupt one as possible.

use std::fs;
use std::io::{self, Cursor};
use std::path::Path;

use etcdr_restore_engine::bolt::page::Node;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::bolt::{Db, Meta, Root};
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::scan::live_keys;
use etcdr_schemas::pb::disk::{RaftSnapshot, SnapFile};
use etcdr_schemas::report::InspectReport;
use etcdr_schemas::report::inspect::{DigestState, Form};
use etcdr_schemas::{MemberId, NoProgress, ReadAt, Revision};
use prost::Message as _;

use crate::support::{
    GOLDEN_FILES, bucket_rows, etcd_database, meta_rows, pod_records, put_record, read_golden,
};

const OPTIONS: Options = Options { meta: None, prefix_depth: 2, top: 10 };

fn inspect_with_options(bytes: &[u8], options: Options) -> InspectReport {
    let form = Form::RawDatabase;
    inspect::database("x".into(), form, bytes, |_| false, options, &NoProgress).unwrap()
}

fn inspect_bytes(bytes: &[u8]) -> InspectReport {
    inspect_with_options(bytes, OPTIONS)
}

/// Computes the hash of `etcdutl snapshot status` with a simple reference implementation.
fn status_hash(db: &Db<Vec<u8>>) -> u32 {
    let mut crc = 0;
    for bucket in db.buckets().unwrap() {
        crc = crc32c::crc32c_append(crc, &bucket.name);
        for (key, value) in bucket_rows(db, &bucket.name) {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &key), &value);
        }
    }
    crc
}

#[test]
fn reports_on_real_files_match_other_readers() {
    for name in GOLDEN_FILES {
        let db = Db::open(read_golden(name)).unwrap();
        let report = inspect_bytes(&read_golden(name));
        assert!(report.ok && report.findings.is_empty(), "{name}: {:?}", report.findings);
        let facts = facts(&db).unwrap();
        let keys = report.keys.unwrap();
        assert_eq!(
            (keys.revision, keys.compact_revision),
            (facts.revision, facts.compact_revision)
        );
        assert_eq!(report.raft.consistent_index, facts.raft_index);
        assert_eq!(report.raft.term, facts.raft_term);
        assert_eq!(keys.live_keys, live_keys(&db, None).unwrap(), "{name}");

        let status = report.status.unwrap();
        assert_eq!(status.hash, status_hash(&db), "{name}");

        let mut total = 0;
        for bucket in &report.buckets {
            let rows = bucket_rows(&db, bucket.name.as_bytes());
            let bytes = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
            assert_eq!(
                (bucket.rows, bucket.key_bytes + bucket.value_bytes),
                (rows.len() as u64, bytes)
            );
            total += bucket.rows;
        }
        assert_eq!((status.total_rows, status.total_size), (total, db.size()));

        assert_eq!(report.cluster.members.len(), 1, "{name}");
        let space = report.space.unwrap();
        assert_eq!(space.in_use + space.free, space.size);
        assert_eq!(space.behind, 32);
    }
}

#[test]
fn users_leases_and_versions_are_reported() {
    let report = inspect_bytes(&read_golden("busy-3.5.30.db"));
    assert_eq!((report.auth.users, report.auth.roles, report.auth.enabled), (2, 1, false));
    assert_eq!(report.leases.count, 1);
    assert_eq!((report.leases.by_ttl[0].ttl_seconds, report.leases.by_ttl[0].count), (3600, 1));
    assert_eq!(report.cluster.version.as_deref(), Some("3.5.0"));
    assert!(report.raft.conf_state.unwrap().contains("voters"));
    let prefixes = report.prefixes.unwrap();
    let pods = prefixes.by_bytes.iter().find(|prefix| prefix.prefix == "/registry/pods/").unwrap();
    assert_eq!((pods.live_keys, pods.revisions), (40, 40));
}

/// Page counts must add up to the file size with several buckets, deep trees and overflow pages.
#[test]
fn page_counts_add_up_at_every_page_size() {
    for page_size in [1024, 4096, 16384] {
        let mut records = pod_records(3000, 200);
        records.push(put_record(9000, 0, "/big", &vec![b'b'; 100_000]));
        let bytes = etcd_database(page_size, records, meta_rows(9));
        let report = inspect_bytes(&bytes);

        let space = report.space.unwrap();
        assert_eq!(
            (space.size, space.in_use, space.free),
            (bytes.len() as u64, bytes.len() as u64, 0)
        );

        let tree_pages: u64 = report
            .buckets
            .iter()
            .map(|bucket| bucket.leaf_pages + bucket.branch_pages + bucket.overflow_pages)
            .sum();
        // The three extra pages are the two meta pages and the root page.
        assert_eq!((tree_pages + 3) * u64::from(page_size), space.size);

        let key = report.buckets.iter().find(|bucket| bucket.name == "key").unwrap();
        assert!(key.depth >= 2 && key.fill_percent > 50.0, "{key:?}");
        assert_eq!(report.status.unwrap().hash, status_hash(&Db::open(bytes).unwrap()));
    }
}

/// A branch page of the `key` bucket and the key range that it covers.
struct BranchPage {
    page: u64,
    first_key: Vec<u8>,
    /// The first key of the next sibling, or `None` for the last branch.
    next_key: Option<Vec<u8>>,
    children: u64,
}

/// Returns the second branch page below the root of the `key` bucket.
fn second_branch(bytes: &[u8], page_size: usize) -> BranchPage {
    let db = Db::open(bytes).unwrap();
    let Root::Page(root) = db.bucket(b"key").unwrap().unwrap().root else { panic!("inline") };
    let node = |id: u64| {
        let offset = usize::try_from(id).unwrap() * page_size;
        Node::parse(&bytes[offset..offset + page_size]).unwrap()
    };
    let child = node(root).child(1).unwrap();
    let next_key = node(root).child(2).ok().map(|next| next.key.to_vec());
    let children = u64::from(node(child.child).count());
    assert!(!node(child.child).is_leaf(), "the tree is too flat");
    BranchPage { page: child.child, first_key: child.key.to_vec(), next_key, children }
}

fn parse_main_revision(raw: &[u8]) -> i64 {
    i64::from_be_bytes(raw[..8].try_into().unwrap())
}

#[test]
fn corrupt_branch_reports_the_lost_revisions_and_pages() {
    let mut bytes = etcd_database(1024, pod_records(2000, 100), meta_rows(9));
    let intact = inspect_bytes(&bytes);
    let lost = second_branch(&bytes, 1024);
    let offset = usize::try_from(lost.page).unwrap() * 1024;
    bytes[offset + 8..offset + 16].fill(0);

    let report = inspect_bytes(&bytes);
    assert!(!report.ok);
    let finding = &report.findings[0];
    assert_eq!(finding.code, "bolt.page.kind");
    let place = format!("page {} (byte {offset}), bucket key", lost.page);
    assert_eq!(finding.place, place);

    let next = lost.next_key.as_deref().map(parse_main_revision).unwrap();
    let expected = format!(
        "; unreadable as a result: revisions from {} up to but not including {next} (at most {} \
         child pages)",
        parse_main_revision(&lost.first_key),
        lost.children
    );
    assert!(finding.message.ends_with(&expected), "{} / {expected}", finding.message);

    // Each record has its own revision, so the number of lost records is known.
    let lost_revisions = u64::try_from(next - parse_main_revision(&lost.first_key)).unwrap();
    let record_count = |report: &InspectReport| report.keys.as_ref().unwrap().revisions;
    assert_eq!(record_count(&report), record_count(&intact) - lost_revisions);

    let recovery = report.recovery.unwrap();
    assert_eq!((recovery.lost_parts, recovery.stray_pages), (1, lost.children));
    assert_eq!(recovery.stray_revisions, lost_revisions);
    assert_eq!(recovery.newest_stray_revision, Some(Revision(next - 1)));
    assert_eq!(report.status, None);
}

#[test]
fn unreadable_pages_are_reported_and_the_rest_is_read() {
    let mut bytes = etcd_database(1024, pod_records(2000, 100), meta_rows(9));
    let total = inspect_bytes(&bytes).keys.unwrap().revisions;
    // Overwrite the start of every tenth page with garbage.
    let pages = bytes.len() / 1024;
    let corrupt_pages: Vec<_> = (5..pages).step_by(10).collect();
    for page in &corrupt_pages {
        bytes[page * 1024..page * 1024 + 200].fill(0xa5);
    }

    let report = inspect_bytes(&bytes);
    let recovery = report.recovery.unwrap();
    assert!(recovery.lost_parts >= 20, "{recovery:?}");
    let read = report.keys.unwrap().revisions;
    assert!(read > total / 2 && read < total, "{read} of {total}");
    assert!(read + recovery.stray_revisions > total * 8 / 10, "{read} {recovery:?}");

    let listed =
        report.findings.iter().filter(|finding| finding.message.contains("unreadable as a result"));
    assert!(listed.count() >= 20, "{:#?}", report.findings);
}

#[test]
fn truncated_file_is_read_up_to_its_end() {
    let bytes = etcd_database(1024, pod_records(800, 100), meta_rows(9));
    for pages in [3, 10, 50, bytes.len() / 1024 - 1] {
        let report = inspect_bytes(&bytes[..pages * 1024 + 100]);
        assert!(!report.ok);
        let codes: Vec<_> = report.findings.iter().map(|finding| finding.code.as_str()).collect();
        assert!(codes.contains(&"bolt.meta.high-water-mark"), "{codes:?}");
        let recovery = report.recovery.unwrap();
        // Leaves are written before the root, so they are found even though the root was cut off.
        assert!(recovery.stray_pages + 2 >= pages as u64, "{pages}: {recovery:?}");
    }
}

#[test]
fn pages_are_reported_even_without_meta_pages() {
    let mut bytes = read_golden("busy-3.5.30.db");
    bytes[..4096 * 2].fill(0);
    let report = inspect_bytes(&bytes);
    assert!(!report.ok && report.space.is_none());
    let recovery = report.recovery.unwrap();
    assert!(!recovery.stray_roots.is_empty() && recovery.stray_revisions >= 40, "{recovery:?}");
    assert_eq!(recovery.newest_stray_revision, Some(Revision(53)));
}

/// The newer meta page points to a corrupt root, and the older one to the previous, valid tree.
#[test]
fn older_meta_page_is_checked_and_can_be_selected() {
    let mut bytes = etcd_database(1024, pod_records(300, 100), meta_rows(9));
    let before = inspect_bytes(&bytes);

    let old = *Db::open(bytes.as_slice()).unwrap().meta();
    let root = old.high_water_mark;
    bytes.extend_from_slice(&[0x77; 1024]);
    let newer = Meta { root, high_water_mark: root + 1, txid: old.txid + 1, ..old };
    let page = newer.txid % 2;
    let offset = usize::try_from(page).unwrap() * 1024;
    bytes[offset..offset + 80].copy_from_slice(&newer.encode(page));

    let report = inspect_bytes(&bytes);
    assert!(!report.ok);
    assert!(
        report.findings[0].message.contains("unreadable as a result: all buckets"),
        "{:?}",
        report.findings
    );

    let other = report.recovery.unwrap().other_meta.unwrap();
    assert!(other.sound);
    let total_rows =
        |report: &InspectReport| report.buckets.iter().map(|bucket| bucket.rows).sum::<u64>();
    assert_eq!(
        (other.page, other.txid, other.rows_read),
        (1 - page, old.txid, total_rows(&before))
    );

    let options = Options { meta: Some(usize::try_from(1 - page).unwrap()), ..OPTIONS };
    let from_older_meta = inspect_with_options(&bytes, options);
    assert!(from_older_meta.ok, "{:?}", from_older_meta.findings);
    assert_eq!(total_rows(&from_older_meta), total_rows(&before));
    let used: Vec<_> =
        from_older_meta.metas.iter().filter(|meta| meta.used).map(|meta| meta.page).collect();
    assert_eq!(used, [1 - page]);
}

#[test]
fn current_and_removed_members_are_reported() {
    let member = br#"{"id":5,"peerURLs":["http://a:1"],"name":"a","isLearner":true,
        "clientURLs":["http://a:2"]}"#;
    let mut writer = Writer::create(Cursor::new(Vec::new()), 4096).unwrap();
    let alarm = (vec![0x08, 0x05, 0x10, 0x01], vec![]);
    let rows: [(&[u8], Vec<crate::support::Row>); 6] = [
        (b"alarm", vec![alarm]),
        (b"auth", vec![(b"authEnabled".to_vec(), vec![1])]),
        (
            b"cluster",
            vec![(b"downgrade".to_vec(), br#"{"target-version":"3.5.0","enabled":true}"#.to_vec())],
        ),
        (b"key", vec![]),
        (b"members", vec![(b"5".to_vec(), member.to_vec()), (b"6".to_vec(), b"{".to_vec())]),
        (b"members_removed", vec![(b"be1b32b7b1ce69d".to_vec(), b"removed".to_vec())]),
    ];

    for (name, rows) in rows {
        writer.bucket(name).unwrap();
        rows.iter().for_each(|(key, value)| writer.row(key, value).unwrap());
    }

    let report = inspect_bytes(&writer.finish().unwrap().into_inner());
    assert_eq!(report.cluster.members[0].id, MemberId(5));
    assert!(report.cluster.members[0].learner);
    assert_eq!(report.cluster.removed, [MemberId(0x0be1_b32b_7b1c_e69d)]);
    assert!(report.cluster.downgrade.unwrap().enabled && report.auth.enabled);
    assert_eq!(
        (report.alarms[0].kind.as_str(), report.alarms[0].member_id),
        ("NOSPACE", MemberId(5))
    );
    let codes: Vec<_> = report.findings.iter().map(|finding| finding.code.as_str()).collect();
    assert_eq!(codes, ["etcd.row"], "a member that is no JSON");
}

#[test]
fn local_file_is_verified_against_its_checksum() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snap.db");
    let mut bytes = read_golden("history-3.5.30.db");
    let inspect_file = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let report = inspect::file(&path, OPTIONS, &NoProgress).unwrap();
        (report.form, report.digest, report.ok)
    };

    assert_eq!(inspect_file(&bytes), (Form::SnapshotFile, DigestState::Matches, true));
    // Corrupt a value, which only the checksum can detect.
    let offset = bytes.windows(4).position(|window| window == b"bee2").unwrap();
    bytes[offset] ^= 1;
    assert_eq!(inspect_file(&bytes), (Form::SnapshotFile, DigestState::Differs, false));
    bytes.truncate(bytes.len() - 32);
    assert_eq!(inspect_file(&bytes), (Form::RawDatabase, DigestState::None, true));
}

/// A file with one byte that cannot be read, as on a disk with a bad sector.
struct FileWithBadSector {
    bytes: Vec<u8>,
    bad_offset: u64,
}

impl ReadAt for FileWithBadSector {
    fn size(&self) -> u64 {
        self.bytes.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if (offset..offset + buf.len() as u64).contains(&self.bad_offset) {
            return Err(io::Error::other("bad sector"));
        }
        self.bytes.read_exact_at(buf, offset)
    }
}

#[test]
fn bad_sector_is_reported_and_the_rest_is_read() {
    let bytes = etcd_database(4096, pod_records(8000, 400), meta_rows(9));
    let total = inspect_bytes(&bytes).keys.unwrap().revisions;

    let disk = FileWithBadSector { bytes, bad_offset: 1_000_000 };
    let form = Form::RawDatabase;
    let report = inspect::database("x".into(), form, disk, |_| true, OPTIONS, &NoProgress).unwrap();
    assert!(report.findings.iter().any(|finding| finding.code == "medium.unreadable"));
    let read = report.keys.unwrap().revisions;
    assert!(read < total && read > total * 8 / 10, "{read} of {total}");
}

/// Creates a data directory from a golden database and from a WAL and a Raft snapshot in the fuzz
/// corpus.
fn create_data_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let member = dir.path().join("member");
    fs::create_dir_all(member.join("snap")).unwrap();
    fs::create_dir_all(member.join("wal")).unwrap();
    fs::write(member.join("snap/db"), read_golden("busy-3.5.30.db")).unwrap();
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus");
    let wal = member.join("wal/0000000000000000-0000000000000000.wal");
    fs::copy(corpus.join("wal/real-3.5.30"), wal).unwrap();
    let snap = member.join("snap/0000000000000002-000000000000000a.snap");
    fs::copy(corpus.join("snap/real-3.5.30"), snap).unwrap();
    dir
}

/// Inspects a data directory. Returns the finding codes and the full report.
fn inspect_data_dir(dir: &Path) -> (Vec<String>, InspectReport) {
    let report = inspect::data_dir(dir, None, OPTIONS, &NoProgress).unwrap();
    (report.findings.iter().map(|finding| finding.code.clone()).collect(), report)
}

fn flip_bit(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn parts_of_a_data_directory_are_reported_independently() {
    let dir = create_data_dir();
    let member = dir.path().join("member");
    let (_, intact_report) = inspect_data_dir(dir.path());
    let log = intact_report.log.unwrap();
    assert!(log.segments == 1 && log.last_index > log.first_index, "{log:?}");
    assert!(intact_report.raft_snapshot.unwrap().index.0 > 0);

    flip_bit(&member.join("wal/0000000000000000-0000000000000000.wal"), 300);
    let (codes, report) = inspect_data_dir(dir.path());
    assert!(codes.contains(&"wal.damaged".to_owned()) && report.log.is_none(), "{codes:?}");
    assert!(report.keys.is_some() && report.raft_snapshot.is_some());

    // etcd fails to start on a Raft snapshot that has a valid checksum but no membership data.
    let path = member.join("snap/0000000000000002-000000000000000a.snap");
    let intact = fs::read(&path).unwrap();
    let stored = SnapFile::decode(intact.as_slice()).unwrap().data.unwrap();
    let raft = RaftSnapshot::decode(stored).unwrap();
    let data = RaftSnapshot { data: Some("no JSON".into()), ..raft }.encode_to_vec();
    let snap = SnapFile { crc: crc32c::crc32c(&data), data: Some(data.into()) };
    fs::write(&path, snap.encode_to_vec()).unwrap();
    let (codes, report) = inspect_data_dir(dir.path());
    assert!(codes.contains(&"snap.damaged".to_owned()), "{codes:?}");
    assert!(report.raft_snapshot.is_none() && report.keys.is_some());
    fs::write(&path, intact).unwrap();

    flip_bit(&path, 50);
    let (codes, report) = inspect_data_dir(dir.path());
    assert!(codes.contains(&"snap.skipped".to_owned()), "{codes:?}");
    assert!(report.raft_snapshot.is_none() && report.keys.is_some());

    fs::remove_dir_all(member.join("wal")).unwrap();
    let (codes, _) = inspect_data_dir(dir.path());
    assert!(codes.contains(&"directory.incomplete".to_owned()), "{codes:?}");

    let without_db = create_data_dir();
    fs::remove_file(without_db.path().join("member/snap/db")).unwrap();
    let (codes, report) = inspect_data_dir(without_db.path());
    assert!(codes.contains(&"etcd.records".to_owned()) && report.log.is_some(), "{codes:?}");
}
