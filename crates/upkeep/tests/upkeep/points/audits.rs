//! Tests that audits and `verify --stream` read the change archive, and claim only what they read.

use std::collections::BTreeSet;
use std::sync::Arc;

use etcdr_backup::archive::Finder;
use etcdr_backup::archive::reading::check;
use etcdr_backup::reports::upkeep::UpkeepReader;
use etcdr_repository::Identities;
use etcdr_schemas::report::{
    ArchiveAudit, AuditReport, AuditSample, AuditState, AuditVerdict, Finding, Level, Severity,
};
use etcdr_schemas::{NoProgress, Progress};
use etcdr_upkeep::audit::{self, AuditRequest, Budget, Selection, Stop};
use futures_util::FutureExt as _;
use object_store::{ObjectStore, ObjectStoreExt as _};
use tokio::sync::watch;

use super::world::Step::{Archive, BeginTimeline, Delete, Deny, FlipBit, Overwrite, Save};
use super::world::{Step, TestRepository, after, at_second, live, now};
use super::{OLD, RESTORED};
use crate::audit::request;
use crate::support::list_object_keys;

/// Returns a timeline with merged segments of ten revisions from 11 to 90, and then `more`. `now`
/// needs the last two. Revision N is written at second N.
fn timeline_and(more: &[Step]) -> Vec<Step> {
    let segment = |first: i64| Archive(live(OLD, 0, first..=first + 9, first).packed());
    let mut steps = vec![Save(OLD, 10, 10, 0), BeginTimeline(OLD, 0, None), Save(OLD, 70, 70, 0)];
    steps.extend((11..90).step_by(10).map(segment));
    [&steps, more].concat()
}

fn at_level(level: Level) -> AuditRequest {
    request(Selection { level: Some(level), ..Selection::default() })
}

async fn run_audit(
    fixture: &TestRepository,
    request: &AuditRequest,
    max_bytes: Option<u64>,
) -> (AuditReport, ArchiveAudit) {
    let (_sender, receiver) = watch::channel(false);
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let (budget, stop) =
        (&mut Budget { bytes: max_bytes, ..Budget::default() }, &mut Stop::new(receiver));
    let audited = audit::run(&fixture.repository, request, budget, &now, stop, &progress);
    let report = audited.await.unwrap().report;
    let archive = report.archive.clone().unwrap();
    (report, archive)
}

/// Returns the codes of the warnings and the damage in the change archive.
fn problems(findings: &[Finding]) -> Vec<&str> {
    let problems = findings.iter().filter(|finding| finding.severity > Severity::Notice);
    problems.filter_map(|finding| finding.code.strip_prefix("stream.")).collect()
}

/// Returns the first revision of each merged segment that has been verified.
fn verified(archive: &ArchiveAudit) -> BTreeSet<i64> {
    archive.verified.iter().flat_map(|range| (range.first.0..=range.last.0).step_by(10)).collect()
}

/// Returns the total size of the segments, from an audit at a level that no test continues.
async fn total_size(fixture: &TestRepository) -> u64 {
    run_audit(fixture, &at_level(Level::Semantic), Some(0)).await.1.pending_bytes
}

/// Returns the size of the segments that an audit has read.
fn segment_bytes(report: &AuditReport) -> u64 {
    report.totals.bytes_read - report.results.iter().map(|result| result.bytes).sum::<u64>()
}

#[tokio::test]
async fn audit_and_verify_report_the_same_defects() {
    let short = || Archive(live(OLD, 0, 81..=90, 81));
    let next = |etcd, first: i64| Archive(live(etcd, 0, first..=first + 1, first).anchored_at(90));
    let fork = || [BeginTimeline(OLD, 50_000, None), Archive(live(RESTORED, 50_000, 81..=82, 81))];
    // The defect, the findings, the numbers of valid, damaged and unchecked segments, and the last
    // second that `now` could reach if damage stops it.
    let cases = [
        (vec![], vec![], [8, 0, 0], None),
        (vec![FlipBit("/packs/", 21)], vec!["damaged"], [7, 1, 0], None),
        (vec![FlipBit("/packs/", 71)], vec!["damaged"], [7, 1, 0], Some(70)),
        (vec![FlipBit("/packs/", 81)], vec!["damaged"], [7, 1, 0], Some(80)),
        (vec![short(), FlipBit("/packs/", 81)], vec!["damaged"], [8, 1, 0], None),
        (vec![Overwrite("/packs/", 81)], vec!["damaged"], [7, 1, 0], Some(80)),
        (vec![Delete("/packs/", 71)], vec!["hole", "unanchored"], [7, 0, 0], Some(70)),
        (vec![Deny("/packs/", 11), Deny("/packs/", 21)], vec!["unchecked"], [6, 0, 2], None),
        (vec![Deny("/packs/", 71)], vec!["unchecked"], [7, 0, 1], None),
        (
            vec![Deny("/packs/", 11), Delete("/packs/", 41)],
            vec!["hole", "unanchored", "unchecked"],
            [6, 0, 1],
            None,
        ),
        (vec![next(OLD, 91), next(OLD, 93)], vec![], [10, 0, 0], None),
        (
            vec![next(OLD, 91), next(RESTORED, 93), next(RESTORED, 95)],
            vec!["differs", "unanchored"],
            [11, 0, 0],
            Some(92),
        ),
        (fork().to_vec(), vec![], [9, 0, 0], None),
        ([&fork()[..], &[FlipBit("/forked/", 0)]].concat(), vec!["damaged"], [8, 1, 0], None),
        (vec![Deny("/histories/", 0)], vec!["unchecked"], [8, 0, 0], None),
    ];
    for (defect, codes, counts, restorable_until) in cases {
        let fixture = TestRepository::build(&timeline_and(&defect)).await;
        let TestRepository { repository, cluster, .. } = &fixture;
        let restorable_until = restorable_until.map(at_second);

        for level in [Level::Object, Level::Content] {
            let (report, archive) = run_audit(&fixture, &at_level(level), None).await;
            assert_eq!(problems(&report.findings), codes, "{defect:?}: {report:#?}");
            assert_eq!([archive.valid, archive.damaged, archive.unchecked], counts, "{defect:?}");
            assert_eq!((report.state, archive.pending), (AuditState::Complete, 0));

            let identities = Identities::none();
            let finder = Finder::new(repository, cluster, &identities, now());
            let verified =
                check::check(&finder, level, &(Arc::new(NoProgress) as _)).await.unwrap();
            assert_eq!(problems(&verified.findings), codes, "{defect:?}");
            assert_eq!(verified.ok, report.verdict != AuditVerdict::Damaged, "{report:#?}");

            let upkeep = UpkeepReader::default().read_from(repository, cluster, &[], now()).await;
            let damage = upkeep.unwrap().audit.unwrap().damaged_changes;
            assert_eq!(damage.map(|it| it.restorable_until), restorable_until, "{defect:?}");
            assert_eq!(audit::last(repository, cluster).await.unwrap().0, report);
        }
    }
}

#[tokio::test]
async fn limited_audits_start_with_now_and_then_continue_the_last_one() {
    let fixture = TestRepository::build(&timeline_and(&[FlipBit("/packs/", 31)])).await;
    let one = total_size(&fixture).await / 8 + 50;
    let (report, archive) = run_audit(&fixture, &at_level(Level::Object), Some(one)).await;
    assert_eq!((verified(&archive), archive.pending, archive.pending_needed), ([71].into(), 7, 1));
    assert_eq!(report.state, AuditState::OutOfBudget);
    assert!(report.counts.contains_key("audit.budget"), "no snapshot was checked");

    // Each audit reads what `now` needs, what was damaged, and two more segments.
    let expected: [(&[i64], _); 4] = [
        (&[51, 61, 71, 81], 0),
        (&[41, 51, 61, 71, 81], 1),
        (&[11, 21, 71, 81], 1),
        (&[11, 21, 51, 61, 71, 81], 1),
    ];
    for (verified_so_far, damaged) in expected {
        let selection = Selection { sample: Some(AuditSample::Count(2)), ..Selection::default() };
        let (report, archive) = run_audit(&fixture, &request(selection), None).await;
        assert!(verified(&archive).iter().eq(verified_so_far), "{archive:?}");
        assert_eq!((archive.damaged, problems(&report.findings).len() as u64), (damaged, damaged));
    }

    let (report, _) = run_audit(&fixture, &at_level(Level::Object), None).await;
    assert_eq!(segment_bytes(&report), total_size(&fixture).await, "no limit, so it reads all");
}

#[tokio::test]
async fn changes_before_a_rollback_come_right_after_those_of_now() {
    let mut steps =
        timeline_and(&[Save(RESTORED, 100, 30, 0), BeginTimeline(RESTORED, 1, after(7, 0, true))]);
    let segment = |first: i64| Archive(live(RESTORED, 1, first..=first + 9, first + 70).packed());
    steps.extend([segment(31), segment(41), Save(RESTORED, 120, 50, 0), segment(51)]);
    let fixture = TestRepository::build(&steps).await;
    let TestRepository { repository, cluster, .. } = &fixture;
    let newest = repository.list(cluster).await.unwrap().ids[0];
    let snapshot = repository.manifest(cluster, &newest).await.unwrap().manifest.image.stored_size;
    let limit = snapshot + total_size(&fixture).await * 5 / 22;

    let (_, archive) = run_audit(&fixture, &at_level(Level::Object), Some(limit)).await;
    let ranges = archive.verified.iter().map(|it| (it.timeline.number, it.first.0, it.last.0));
    assert_eq!(ranges.collect::<Vec<_>>(), [(0, 71, 71), (1, 51, 51)]);
    assert_eq!((archive.pending, archive.pending_needed), (9, 1));
}

#[tokio::test]
async fn resumed_audit_reads_each_segment_once_and_keeps_its_findings() {
    let fixture = TestRepository::build(&timeline_and(&[FlipBit("/packs/", 81)])).await;
    let limit = Some(total_size(&fixture).await / 8 + 50);
    let resume = || AuditRequest { resume: true, ..at_level(Level::Object) };
    for (pending, verdict) in [(7, AuditVerdict::Warnings), (6, AuditVerdict::Damaged)] {
        let (report, archive) = run_audit(&fixture, &resume(), limit).await;
        assert_eq!((archive.pending, report.verdict), (pending, verdict), "{report:#?}");
    }

    let (report, archive) = run_audit(&fixture, &resume(), None).await;
    assert_eq!((report.state, problems(&report.findings)), (AuditState::Complete, vec!["damaged"]));
    assert_eq!((archive.valid, archive.damaged), (7, 1));
    assert_eq!(segment_bytes(&report), total_size(&fixture).await);
}

#[tokio::test]
async fn snapshots_and_segments_share_a_limit_that_neither_fits_in() {
    let saves: Vec<_> = (11..60).map(|second| Save(OLD, second, second, 0)).collect();
    let fixture = TestRepository::build(&timeline_and(&saves)).await;
    let limit = total_size(&fixture).await * 3 / 4;
    let (report, archive) = run_audit(&fixture, &at_level(Level::Object), Some(limit)).await;
    assert!(report.totals.good > 0 && !report.pending.is_empty(), "{report:#?}");
    assert!(archive.valid > 2 && archive.pending > 0, "{archive:?}");
    assert!(report.totals.bytes_read <= limit);
}

#[tokio::test]
async fn limit_that_fits_one_snapshot_checks_one_without_a_warning() {
    let fixture = TestRepository::build(&timeline_and(&[])).await;
    let (full, _) = run_audit(&fixture, &at_level(Level::Object), None).await;
    let snapshot = full.results.iter().map(|result| result.bytes).max().unwrap();
    let segment = segment_bytes(&full) / 8;

    for (limit, unread) in [(snapshot, 2), (snapshot + segment + 50, 1)] {
        let (report, archive) = run_audit(&fixture, &at_level(Level::Object), Some(limit)).await;
        assert!(!report.counts.contains_key("audit.budget"), "{report:#?}");
        assert_eq!((report.totals.good, archive.pending_needed), (1, unread), "{limit}");
    }
}

/// Deletes the short segments when the audit starts to read bodies.
struct MergingAgent(Arc<dyn ObjectStore>);

impl Progress for MergingAgent {
    fn begin(&self, _: &str, _: Option<u64>) {
        let merge = async {
            for key in list_object_keys(&*self.0).await.iter().filter(|key| key.contains("/live/"))
            {
                self.0.delete(&key.as_str().into()).await.unwrap();
            }
        };
        merge.now_or_never().unwrap();
    }
    fn advance(&self, _: u64) {}
    fn end(&self) {}
}

#[tokio::test]
async fn segment_that_is_merged_during_an_audit_is_no_finding() {
    // A small segment would be read together with its header.
    let large = Archive(live(OLD, 0, 91..=30_000, 91));
    let fixture = TestRepository::build(&timeline_and(&[large])).await;
    let progress: Arc<dyn Progress> = Arc::new(MergingAgent(fixture.store.clone()));
    let (_sender, receiver) = watch::channel(false);
    let (budget, stop) = (&mut Budget::default(), &mut Stop::new(receiver));
    let request = at_level(Level::Object);
    let audited = audit::run(&fixture.repository, &request, budget, &now, stop, &progress);
    let AuditReport { findings, archive, .. } = audited.await.unwrap().report;
    assert_eq!(problems(&findings), [""; 0]);
    assert_eq!(archive.map(|it| (it.segments, it.valid, it.damaged_changes)), Some((8, 8, None)));
}
