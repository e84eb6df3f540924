//! Compares restores that use the summary of a replay with restores that read its output.

use std::io::Cursor;
use std::sync::{Arc, Mutex};

use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::mvcc::TakeRow;
use etcdr_restore_engine::replay::{FirstPass, ReplayTarget, RowSource, complete_replay};

use super::*;

struct Changes(Vec<Row>, BTreeMap<i64, i64>);

impl RowSource for Changes {
    fn rows(&mut self, _: Revision, visit: &mut TakeRow<'_>) -> Result<(), Error> {
        self.0.iter().try_for_each(|(key, message)| visit(RowKey::parse(key).unwrap(), message))
    }

    fn can_be_read_with_base(&self) -> bool {
        true
    }
    fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.1
    }
}

#[derive(Default)]
struct Stages(Mutex<Vec<(&'static str, u64)>>);

impl Progress for Stages {
    fn begin(&self, stage: &'static str, _: Option<u64>) {
        self.0.lock().unwrap().push((stage, 0));
    }
    fn advance(&self, bytes: u64) {
        self.0.lock().unwrap().last_mut().unwrap().1 += bytes;
    }
    fn end(&self) {}
}

/// The number of a key, and the size and the lease of its value, or `None` for a deletion.
type Change = (usize, Option<(usize, i64)>);

fn record((main, (number, put)): (i64, &Change)) -> Row {
    let kind = ["masterleases", "events", "pods", "minions"][number % 4];
    let mut record =
        KeyValue { key: format!("/registry/{kind}/{number}").into(), ..KeyValue::default() };
    if let Some((size, lease)) = *put {
        let value = format!("k8s:enc:aesgcm:v1:key{}:{}", size % 2, "v".repeat(size)).into();
        record = KeyValue {
            create_revision: main,
            mod_revision: main,
            version: 1,
            value,
            lease,
            ..record
        };
    }
    (
        RowKey { main: Revision(main), sub: 0, tombstone: put.is_none() }.encode(),
        record.encode_to_vec(),
    )
}

/// Replays the second half of `changes` on the first, and compacts all but the last `uncompacted`.
/// The snapshot has the leases 1 to 7.
fn replay(changes: &[Change], uncompacted: i64) -> (Vec<u8>, History, Option<WrittenRecords>) {
    let mut saved: Vec<_> = (2..).zip(changes).map(record).collect();
    let archived = saved.split_off(changes.len() / 2);
    let [snapshot, at] =
        [saved.len(), changes.len()].map(|len| Revision(i64::try_from(len).unwrap() + 1));
    let leases = (1..8).map(|id| lease_row(id, 15)).collect();
    let base = Db::open(build_snapshot(1024, saved, leases, None)).unwrap();

    let compacted = Some(Revision((at.0 - uncompacted).max(2)));
    let target = ReplayTarget { at, compacted, snapshot, hashed: Some((snapshot, 2)) };
    let source = &mut Changes(archived, BTreeMap::new());
    let first = FirstPass::read(&base, source, at, &NoProgress).unwrap();
    assert_eq!(first.facts().unwrap(), facts(&base).unwrap());
    let (replayed, summary) =
        complete_replay(&first, source, target, true, Cursor::new(Vec::new()), &NoProgress)
            .unwrap();
    (replayed.out.into_inner(), target.history(), summary)
}

fn any_changes() -> impl Strategy<Value = Vec<Change>> {
    let put = proptest::option::weighted(0.8, (0usize..900, 0i64..12));
    proptest::collection::vec((0usize..24, put), 2..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn summary_changes_neither_the_file_nor_the_receipt_and_leaves_one_pass(
        changes in any_changes(),
        uncompacted in prop_oneof![Just(0), 1i64..120],
        bump in prop_oneof![Just(Bump::None), Just(Bump::By(1000))],
    ) {
        let (raw, history, summary) = replay(&changes, uncompacted);
        let stages = Stages::default();

        let (summarized, _) = restore_summarized(&raw, history, summary, bump, &stages).unwrap();
        let (read, _) = restore_summarized(&raw, history, None, bump, &NoProgress).unwrap();

        prop_assert!(summarized.bytes == read.bytes);
        let counts = |it: RestoreReceipt| (it.rebuilt, it.kubernetes, it.dangling_leases);
        prop_assert_eq!(counts(summarized.receipt), counts(read.receipt));
        let (first_stage, _) = stages.0.into_inner().unwrap()[0];
        prop_assert_eq!(first_stage, "read");
    }
}

#[test]
fn value_that_changes_on_the_disk_after_the_replay_is_detected() {
    let (mut raw, history, summary) = replay(&[(1, Some((99, 0))), (2, Some((99, 0)))], 0);
    let value = raw.windows(9).position(|bytes| bytes == [b'v'; 9]).unwrap();
    raw[value] ^= 1;

    let error = restore_summarized(&raw, history, summary, Bump::None, &NoProgress).err().unwrap();
    assert!(matches!(error, Error::SelfCheck { .. }), "{error}");
}

#[test]
fn search_of_a_point_in_time_reports_both_passes() {
    let file = build_snapshot(1024, pod_records(50, 900), vec![], None);
    let source = Arc::new(|at, take: &mut TakeRow<'_>| take(RowKey::put(at, 0), b"\x0a\x01a"));
    let changes = scan::Changes { source, after: Revision(98), up_to: Revision(99) };
    let stages = Arc::new(Stages::default());

    let rows = scan::Rows::open(file, Some(changes), 1).unwrap().with_progress(stages.clone());
    rows.select(&|_, _| None::<((), usize)>, &mut drop).unwrap();

    let stages = stages.0.lock().unwrap();
    assert!(matches!(stages[..], [("search", 20_000..), ("changes", 20)]), "{stages:?}");
}

#[test]
fn snapshot_and_changes_advance_one_stage() {
    let base = Db::open(build_snapshot(1024, Vec::new(), Vec::new(), None)).unwrap();
    let change = record((2, &(0, Some((100, 0)))));
    let bytes = base.size() + (change.0.len() + change.1.len()) as u64;

    let stages = Stages::default();
    let source = &mut Changes(vec![change], BTreeMap::new());
    FirstPass::read(&base, source, Revision(2), &stages).unwrap();
    assert_eq!(stages.0.into_inner().unwrap(), [("load", bytes)]);
}
