//! Tests audits in process on each kind of storage backend: intact repositories, backend failures,
//! budgets, resumption and size limits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::{
    AuditReportName, Identities, Location, PublicKey, Repository, SigningKey, StoreOptions, layout,
    sign,
};
use etcdr_schemas::manifest::{Codec, Image, Manifest};
use etcdr_schemas::report::{
    AuditOrder, AuditOutcome, AuditReport, AuditSample, AuditState, AuditVerdict, Level,
};
use etcdr_schemas::{AuditId, ClusterName, NoProgress, Progress, Sha256Digest, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::audit::{
    self, AuditRequest, Audited, Budget, Destination, Limits, Selection, Stop, kinds,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutPayload};
use tokio::sync::watch;

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::s3::S3Server;
use crate::support::{
    AgeKeys, compressible_bytes, save, test_manifest, test_repository_info, test_seal_options,
    time_at_hour,
};

/// A counter that gives distinct IDs to audits that start in the same second.
static NONCE: AtomicU32 = AtomicU32::new(1);

pub(crate) fn request(selection: Selection) -> AuditRequest {
    AuditRequest {
        recipients: etcdr_setup::trust::TrustedRecipients::default(),
        memory: Memory::from_settings(&Settings::default()),
        cluster: ClusterName::default(),
        selection,
        resume: false,
        reverify: None,
        limits: Limits::default(),
        secondaries: Vec::new(),
        identities: Identities::none(),
        scratch_dir: None,
        destination: Destination::Repository(None),
        checkpoint: Duration::zero(),
        nonce: NONCE.fetch_add(1, Ordering::SeqCst),
        seed: 9,
        tool_version: "test".to_owned(),
    }
}

/// A clock that advances by one second each time it is read.
struct TickingClock(AtomicI64);

impl TickingClock {
    fn starting_at_hour(hour: u32) -> Self {
        Self(AtomicI64::new(time_at_hour(hour).timestamp()))
    }

    fn now(&self) -> DateTime<Utc> {
        DateTime::from_timestamp(self.0.fetch_add(1, Ordering::SeqCst), 0).unwrap()
    }
}

async fn audit(repository: &Repository, request: &AuditRequest, budget: &mut Budget) -> Audited {
    let ticking_clock = TickingClock::starting_at_hour(100);
    let (_stop_sender, receiver) = watch::channel(false);
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let clock = move || ticking_clock.now();
    audit::run(repository, request, budget, &clock, &mut Stop::new(receiver), &progress)
        .await
        .unwrap()
}

pub(crate) async fn audit_at_level(repository: &Repository, level: Level) -> AuditReport {
    let selection = Selection { level: Some(level), ..Selection::default() };
    audit(repository, &request(selection), &mut Budget::default()).await.report
}

fn finding_codes(report: &AuditReport) -> Vec<&str> {
    report.counts.keys().map(String::as_str).collect()
}

/// Saves `count` snapshots with real data, one hour apart.
pub(crate) async fn save_snapshots(repository: &Repository, keys: &AgeKeys, count: u32) {
    for hour in 0..count {
        let body = compressible_bytes(30_000 + hour as usize);
        let data = [body.clone(), Sha256Digest::of(&body).as_bytes().to_vec()].concat();
        save(repository, hour, &data, test_seal_options(keys), None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn intact_repository_passes_on_every_backend() {
    let keys = AgeKeys::new();
    let dir = tempfile::tempdir().unwrap();
    let server = S3Server::start().await;
    let disk = Location::directory(dir.path().join("repository"));
    let bucket = "s3://bucket/some/prefix".parse().unwrap();
    let memory = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    let disk = Repository::init(&disk, &StoreOptions::default(), test_repository_info(&keys))
        .await
        .unwrap();
    let s3 =
        Repository::init(&bucket, &server.options(), test_repository_info(&keys)).await.unwrap();

    for repository in [memory, disk, s3] {
        save_snapshots(&repository, &keys, 4).await;
        let report = audit_at_level(&repository, Level::Object).await;
        assert_eq!(report.verdict, AuditVerdict::Good, "{report:#?}");
        assert_eq!(report.state, AuditState::Complete);
        assert_eq!((report.totals.good, report.totals.chosen), (4, 4));
        assert_eq!(finding_codes(&report), Vec::<&str>::new());
        assert_eq!(report.inventory.snapshots, 4);
        assert_eq!(report.inventory.newest, Some(crate::support::id_at_hour(3)));
        assert_eq!(report.inventory.newest_verified, Some(crate::support::id_at_hour(3)));

        let (last, key) = audit::last(&repository, &ClusterName::default()).await.unwrap();
        assert_eq!(last, report);
        assert!(
            key.ends_with(&format!("reports/audits/{}-{:04}.json", report.audit, report.sequence))
        );

        // The next audit recognizes the stored reports and uses their results.
        let again = audit_at_level(&repository, Level::Manifest).await;
        assert_eq!(finding_codes(&again), Vec::<&str>::new());
        assert_eq!(again.inventory.never_verified, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_report_writes_nothing_and_denied_report_is_a_warning() {
    let keys = AgeKeys::new();
    let store = Arc::new(InMemory::new());
    let repository = crate::support::init_test_repository(store.clone(), &keys).await;
    save_snapshots(&repository, &keys, 2).await;
    let before = crate::support::list_object_keys(store.as_ref()).await;

    let without_report =
        AuditRequest { destination: Destination::Nowhere, ..request(Selection::default()) };
    let audited = audit(&repository, &without_report, &mut Budget::default()).await;
    assert_eq!(audited.key, None);
    assert_eq!(audited.report.verdict, AuditVerdict::Good);
    assert_eq!(crate::support::list_object_keys(store.as_ref()).await, before);

    // Simulate an S3 audit role that can read but not write.
    let server = S3Server::start().await;
    let bucket = "s3://bucket/prefix".parse().unwrap();
    let repository =
        Repository::init(&bucket, &server.options(), test_repository_info(&keys)).await.unwrap();
    save_snapshots(&repository, &keys, 2).await;
    server.interceptor.reject("PutObject", "AccessDenied", usize::MAX);

    let audited = audit(&repository, &request(Selection::default()), &mut Budget::default()).await;
    let report = audited.report;
    assert_eq!(audited.key, None);
    assert_eq!(finding_codes(&report), [kinds::REPORT_UNWRITTEN.code]);
    assert_eq!((report.verdict, report.totals.good), (AuditVerdict::Warnings, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn budget_is_respected_and_resuming_checks_each_snapshot_once() {
    let keys = AgeKeys::new();
    let repository = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    save_snapshots(&repository, &keys, 9).await;
    let sizes: Vec<u64> = {
        let listing = repository.list(&ClusterName::default()).await.unwrap();
        let (loaded, _) = repository.manifests(&ClusterName::default(), &listing.ids).await;
        loaded.iter().map(|loaded| loaded.manifest.image.stored_size).collect()
    };
    let limit = sizes.iter().max().unwrap() * 2 + 1;

    let selection = Selection { order: Some(AuditOrder::OldestVerified), ..Selection::default() };
    let mut covered = Vec::new();
    let mut audit_id = None;
    for run in 0.. {
        assert!(run < 9, "it does not come to an end");
        let request = AuditRequest { resume: true, ..request(selection) };
        let mut budget = Budget { bytes: Some(limit), ..Budget::default() };
        let audited = audit(&repository, &request, &mut budget).await;
        assert!(budget.used <= limit && budget.used > 0);
        assert_eq!(audited.resumed, run > 0);
        let report = audited.report;
        assert_eq!(*audit_id.get_or_insert(report.audit), report.audit);
        covered = report.results.iter().map(|result| result.id).collect();
        if report.state == AuditState::Complete {
            assert_eq!(report.totals.bytes_read, sizes.iter().sum::<u64>());
            break;
        }
        assert_eq!(report.state, AuditState::OutOfBudget);
        assert_eq!(report.results.len() + report.pending.len(), 9);
    }

    let ids: Vec<SnapshotId> = (0..9).rev().map(crate::support::id_at_hour).collect();
    assert_eq!(covered, ids, "each once, in order");

    // After a complete audit, a new one starts with the least recently verified snapshots.
    let request = AuditRequest { resume: true, ..request(selection) };
    let next = audit(&repository, &request, &mut Budget::default()).await;
    assert!(!next.resumed);
    assert_eq!(next.report.results.first().unwrap().id, ids[0]);

    let mut tiny_budget = Budget { bytes: Some(1), ..Budget::default() };
    let report =
        audit(&repository, &self::request(Selection::default()), &mut tiny_budget).await.report;
    assert_eq!((report.state, report.totals.bytes_read), (AuditState::OutOfBudget, 0));
    assert!(finding_codes(&report).contains(&kinds::BUDGET.code));

    let mut expired_budget = Budget { until: Some(time_at_hour(0)), ..Budget::default() };
    let report =
        audit(&repository, &self::request(Selection::default()), &mut expired_budget).await.report;
    assert_eq!((report.state, report.pending.len()), (AuditState::OutOfBudget, 9));
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_audit_resumes_from_its_last_report() {
    let keys = AgeKeys::new();
    let store = FaultStore::new(Arc::new(InMemory::new()));
    let repository = crate::support::init_test_repository(Arc::new(store.clone()), &keys).await;
    save_snapshots(&repository, &keys, 6).await;

    // Drop the audit's future at many points. As with a killed process, no further audit code runs.
    let operation_count = {
        store.set_fault(None);
        let without_report =
            AuditRequest { destination: Destination::Nowhere, ..request(Selection::default()) };
        audit(&repository, &without_report, &mut Budget::default()).await;
        store.operation_count()
    };

    let mut resumed_count = 0;
    for cutoff in (0..operation_count).step_by(3) {
        let selection = Selection { seed: Some(cutoff), ..Selection::default() };
        let request = request(selection);
        store.set_fault(Some(Fault { from: cutoff, to: u64::MAX, mode: FailureMode::Slow }));
        let mut budget = Budget::default();
        let cutoff_reached = async {
            while store.operation_count() <= cutoff {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            _ = audit(&repository, &request, &mut budget) => {}
            () = cutoff_reached => {}
        }
        store.set_fault(None);

        let request = AuditRequest { resume: true, ..request };
        let second = audit(&repository, &request, &mut Budget::default()).await;
        resumed_count += u32::from(second.resumed);
        let report = second.report;
        assert_eq!(report.state, AuditState::Complete);
        let covered: BTreeSet<_> = report.results.iter().map(|result| result.id).collect();
        assert_eq!((covered.len(), report.results.len()), (6, 6), "cut at {cutoff}");
        assert!(report.results.iter().all(|result| result.outcome == AuditOutcome::Good));
    }
    assert!(resumed_count > 0, "no audit was cut after its first report");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_backend_interrupts_the_audit_and_resume_retries() {
    let keys = AgeKeys::new();
    let server = S3Server::start().await;
    let bucket = "s3://bucket/prefix".parse().unwrap();
    let options = StoreOptions { retries: 0, ..server.options() };
    let repository =
        Repository::init(&bucket, &options, test_repository_info(&keys)).await.unwrap();
    save_snapshots(&repository, &keys, 6).await;

    // Only requests for snapshot data fail.
    server.interceptor.reject("HeadObject", "InternalError", usize::MAX);
    let report = audit_at_level(&repository, Level::Object).await;
    assert_eq!(report.state, AuditState::Interrupted);
    assert_eq!((report.results.len(), report.pending.len()), (0, 6));
    assert!(
        finding_codes(&report).contains(&kinds::UNCHECKED.code),
        "{:?}",
        finding_codes(&report)
    );

    server.interceptor.clear();
    let request = AuditRequest { resume: true, ..request(Selection::default()) };
    let report = audit(&repository, &request, &mut Budget::default()).await.report;
    assert_eq!((report.state, report.totals.good), (AuditState::Complete, 6));

    // A snapshot that fails with a permanent error is skipped.
    server.interceptor.reject_matching_keys("/images/", "HeadObject", "AccessDenied", 1);
    let report = audit_at_level(&repository, Level::Object).await;
    assert_eq!(
        (report.state, report.totals.good, report.totals.unchecked),
        (AuditState::Complete, 5, 1)
    );
    assert_eq!(report.verdict, AuditVerdict::Warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_audit_records_the_pending_snapshots() {
    let keys = AgeKeys::new();
    let repository = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    save_snapshots(&repository, &keys, 3).await;

    let (stop, receiver) = watch::channel(true);
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let clock = || time_at_hour(100);
    let request = request(Selection::default());
    let mut budget = Budget::default();
    let mut raised = Stop::new(receiver.clone());
    let early = audit::run(&repository, &request, &mut budget, &clock, &mut raised, &progress);
    assert!(matches!(early.await, Err(etcdr_upkeep::Error::AuditInterrupted)));

    // Stop the audit when verification starts. The second clock read is the budget check for the
    // first snapshot.
    stop.send_replace(false);
    let clock_reads = AtomicI64::new(0);
    let clock = move || {
        if clock_reads.fetch_add(1, Ordering::SeqCst) == 1 {
            stop.send_replace(true);
        }
        time_at_hour(100)
    };

    let audited =
        audit::run(&repository, &request, &mut budget, &clock, &mut Stop::new(receiver), &progress)
            .await
            .unwrap();
    assert_eq!(audited.report.state, AuditState::Interrupted);
    assert_eq!(audited.report.pending.len(), 3);
    let (last, _) = audit::last(&repository, &ClusterName::default()).await.unwrap();
    assert_eq!(last, audited.report);
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_are_trusted_only_with_a_valid_signature() {
    let keys = AgeKeys::new();
    let store = Arc::new(InMemory::new());
    let lenient = crate::support::init_test_repository(store.clone(), &keys).await;
    let pair = sign::generate().unwrap();
    let signer = || SigningKey::parse(&pair.secret_file, "s").unwrap();
    for hour in 0..3 {
        let data = compressible_bytes(30_000);
        save(&lenient, hour, &data, test_seal_options(&keys), Some(&signer())).await.unwrap();
    }
    let strict = lenient.clone().with_public_key(PublicKey::parse(&pair.public_file, "p").unwrap());

    // With a public key configured, an unsigned report is neither resumed nor trusted.
    let mut tiny_budget = Budget { bytes: Some(1), ..Budget::default() };
    let first = audit(&strict, &request(Selection::default()), &mut tiny_budget).await.report;
    assert_eq!(first.state, AuditState::OutOfBudget);

    let resume = |is_signed: bool| AuditRequest {
        resume: true,
        destination: Destination::Repository(is_signed.then(signer)),
        ..request(Selection::default())
    };
    let mut tiny_budget = Budget { bytes: Some(1), ..Budget::default() };
    let second = audit(&strict, &resume(true), &mut tiny_budget).await;
    assert!(!second.resumed);
    assert!(finding_codes(&second.report).contains(&kinds::REPORT_UNSIGNED.code));

    // A signed report is resumed.
    let third = audit(&strict, &resume(true), &mut Budget::default()).await;
    assert!(third.resumed && third.report.state == AuditState::Complete);

    // A modified report, or a report copied to another key, is rejected and counts as corruption.
    let cluster = ClusterName::default();
    let name = AuditReportName { audit: third.report.audit, sequence: third.report.sequence };
    let key = layout::report(&cluster, name);
    let bytes = store.get(&key).await.unwrap().bytes().await.unwrap().to_vec();
    let mut forged = bytes.clone();
    let offset = forged.windows(6).position(|window| window == b"\"good\"").unwrap();
    forged[offset + 1] ^= 0x20;
    store.put(&key, PutPayload::from(forged)).await.unwrap();
    let report = audit(&strict, &resume(true), &mut Budget::default()).await.report;
    assert_eq!(report.verdict, AuditVerdict::Damaged);
    assert_eq!(report.counts[kinds::REPORT_SIGNATURE.code], 1);

    store.put(&key, PutPayload::from(bytes.clone())).await.unwrap();
    let other = AuditReportName { audit: AuditId::new(time_at_hour(1_000), 1), sequence: 1 };
    let good = [layout::report(&cluster, name), layout::report_signature(&cluster, name)];
    let copies = [layout::report(&cluster, other), layout::report_signature(&cluster, other)];
    for (from, to) in good.iter().zip(&copies) {
        store.copy(from, to).await.unwrap();
    }
    let report = audit(&strict, &resume(true), &mut Budget::default()).await.report;
    assert_eq!(report.counts[kinds::REPORT_SIGNATURE.code], 1, "{:?}", report.counts);
    assert!(audit::last(&strict, &cluster).await.is_err());
    assert!(audit::last(&lenient, &cluster).await.is_err(), "it is not the one its name says");
}

/// With 10,000 manifests that lack their data, the report counts all findings but lists only some,
/// so that it stays small.
#[tokio::test(flavor = "multi_thread")]
async fn report_size_is_bounded_for_ten_thousand_manifests() {
    const COUNT: u32 = 10_000;
    let keys = AgeKeys::new();
    let store = Arc::new(InMemory::new());
    let repository = crate::support::init_test_repository(store.clone(), &keys).await;
    let cluster = ClusterName::default();

    let mut previous = None;
    for n in 0..COUNT {
        let id = crate::support::id_at_hour(n);
        let codec = Codec::default();
        let image = Image {
            key: layout::image(&cluster, &id, &codec).to_string(),
            plain_size: 4_128,
            plain_sha256: Some(Sha256Digest::of(b"x")),
            stored_size: 4_128,
            stored_sha256: Sha256Digest::of(b"x"),
            codec,
            chunk_list: None,
        };
        let manifest = Manifest {
            previous_manifest_sha256: previous,
            ..test_manifest(&id, &[0; 4_128], image)
        };
        let json = manifest.to_json().unwrap();
        previous = Some(Sha256Digest::of(&json));
        store.put(&layout::manifest(&cluster, &id), PutPayload::from(json)).await.unwrap();
    }

    let unknown_keys = (0..3_000).map(|n| Path::from(format!("default/else/{n}")));
    for key in unknown_keys {
        store.put(&key, PutPayload::from("x")).await.unwrap();
    }

    let selection = Selection { sample: Some(AuditSample::PerMille(100)), ..Selection::default() };
    let mut request = request(selection);
    request.checkpoint = Duration::hours(1);
    request.recipients.lists.push(repository.info().recipients.clone());
    let ticking_clock = TickingClock::starting_at_hour(100_000);
    let clock = move || ticking_clock.now();
    let (_stop_sender, receiver) = watch::channel(false);
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let (mut budget, mut stop) = (Budget::default(), Stop::new(receiver));
    let audited =
        audit::run(&repository, &request, &mut budget, &clock, &mut stop, &progress).await.unwrap();
    let report = audited.report;

    assert_eq!(report.inventory.snapshots, u64::from(COUNT));
    assert_eq!(report.counts["image.missing"], u64::from(COUNT));
    assert_eq!(report.counts["image.plain"], u64::from(COUNT));
    assert_eq!(report.counts["object.unknown"], 3_000);
    assert_eq!(report.counts.keys().filter(|code| code.contains("chain")).count(), 0);
    assert_eq!((report.totals.chosen, report.totals.damaged), (1_000, 1_000));
    assert_eq!(report.totals.bytes_read, 0);

    // There are four kinds of findings: the three above, and snapshots dated after their storage
    // time.
    assert!(report.findings.len() <= 4_000, "{}", report.findings.len());
    let stored = store.head(&Path::from(audited.key.unwrap())).await.unwrap();
    assert!(stored.size < 2 << 20, "the report has {} bytes", stored.size);
}

/// A recovery saves a suspect snapshot of the lost cluster, and retention keeps it forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_suspect_snapshot_is_a_note_once_a_later_one_is_healthy() {
    use etcdr_schemas::report::Severity::{Notice, Warning};

    // Each snapshot, oldest first, as its etcd cluster and whether it is suspect.
    let cases: [(&[(u64, bool)], &[_], _); 5] = [
        (&[(1, false), (1, true)], &[Warning], AuditVerdict::Warnings),
        (&[(1, true), (1, false)], &[Notice], AuditVerdict::Good),
        (&[(1, false), (1, true), (2, false)], &[Notice], AuditVerdict::Good),
        (&[(1, false), (1, true), (2, true)], &[Warning, Warning], AuditVerdict::Warnings),
        (&[(1, true), (2, false), (2, true)], &[Warning, Notice], AuditVerdict::Warnings),
    ];
    let keys = AgeKeys::new();
    let body = compressible_bytes(1000);
    let data = [body.clone(), Sha256Digest::of(&body).as_bytes().to_vec()].concat();

    for (snapshots, severities, verdict) in cases {
        let store = Arc::new(InMemory::new());
        let repository = crate::support::init_test_repository(store.clone(), &keys).await;
        let mut previous = None;
        for (hour, (cluster_id, is_suspect)) in (0..).zip(snapshots) {
            let saved = save(&repository, hour, &data, test_seal_options(&keys), None).await;
            let mut manifest = saved.unwrap();
            manifest.cluster_id = Some(etcdr_schemas::ClusterId(*cluster_id));
            manifest.suspect.extend(is_suspect.then(|| "no quorum".to_owned()));
            manifest.previous_manifest_sha256 = previous;
            let json = serde_json::to_vec(&manifest).unwrap();
            previous = Some(Sha256Digest::of(&json));
            let key = layout::manifest(&manifest.cluster, &manifest.id);
            store.put(&key, json.into()).await.unwrap();
        }

        let report = audit_at_level(&repository, Level::Object).await;
        let suspects = report.findings.iter().filter(|it| it.code == kinds::SUSPECT.code);
        assert_eq!(suspects.map(|it| it.severity).collect::<Vec<_>>(), severities, "{snapshots:?}");
        assert_eq!(report.verdict, verdict, "{snapshots:?}: {:?}", report.findings);
    }
}
