//! Tests recording a prune, and finding the last prune, audit and drill at a constant cost.

#![expect(clippy::disallowed_methods, reason = "the store's clock is the real one")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::reports::audits;
use etcdr_backup::reports::upkeep::UpkeepReader;
use etcdr_repository::layout::{self, KeyKind};
use etcdr_repository::{AuditReportName, ListingScope, Repository};
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{
    AuditReport, AuditVerdict, Level, Named as _, PruneReport, Upkeep, UpkeepOutcome, UpkeepRun,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{AuditId, ClusterName, DrillId, ExitCode, NoticeKind};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};
use etcdr_upkeep::{Error, exit_code};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::audit::{audit_at_level, save_snapshots};
use crate::support::s3::S3Server;
use crate::support::{AgeKeys, init_test_repository, list_object_keys, test_repository_info};

/// An in-memory store that counts reads, listings and listed entries.
#[derive(Debug, Default)]
struct CountingStore {
    inner: InMemory,
    counts: Arc<[AtomicUsize; 3]>,
}

impl CountingStore {
    /// Returns the numbers of reads, listings and listed entries since the previous call.
    fn take_counts(&self) -> [usize; 3] {
        self.counts.each_ref().map(|count| count.swap(0, Ordering::SeqCst))
    }

    fn count_listing(
        &self,
        entries: BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.counts[1].fetch_add(1, Ordering::SeqCst);
        let counts = Arc::clone(&self.counts);
        entries.inspect(move |_| _ = counts[2].fetch_add(1, Ordering::SeqCst)).boxed()
    }
}

impl std::fmt::Display for CountingStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CountingStore")
    }
}

#[async_trait::async_trait]
impl ObjectStore for CountingStore {
    async fn put_opts(&self, key: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(key, body, opts).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(key, opts).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.counts[0].fetch_add(1, Ordering::SeqCst);
        self.inner.get_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count_listing(self.inner.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count_listing(self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

/// A repository with two snapshots, whose reports are stored as every version has stored them.
struct Fixture {
    store: Arc<CountingStore>,
    repository: Repository,
    cluster: ClusterName,
    audit: AuditReport,
    now: DateTime<Utc>,
}

impl Fixture {
    async fn new() -> Self {
        let keys = AgeKeys::new();
        let store = Arc::new(CountingStore::default());
        let repository = init_test_repository(store.clone(), &keys).await;
        save_snapshots(&repository, &keys, 2).await;

        let audit = audit_at_level(&repository, Level::Object).await;
        for key in list_object_keys(&*store).await.iter().filter(|key| key.contains("/reports/")) {
            store.delete(&key.as_str().into()).await.unwrap();
        }
        Self { store, repository, cluster: ClusterName::default(), audit, now: Utc::now() }
    }

    fn minutes_ago(&self, minutes: i64) -> DateTime<Utc> {
        self.now - TimeDelta::minutes(minutes)
    }

    /// Stores the reports of an audit and a drill that started at `time`. They are invalid if
    /// `verdict` is `None`.
    async fn put_reports(&self, time: DateTime<Utc>, verdict: Option<AuditVerdict>) {
        let name = AuditReportName { audit: AuditId::new(time, 7), sequence: 1 };
        let bodies = verdict.map(|verdict| {
            let AuditReportName { audit, sequence } = name;
            let report =
                AuditReport { audit, sequence, verdict, written_at: time, ..self.audit.clone() };
            let drill = crate::drill_reports::report(&self.repository, time, "passed");
            [serde_json::to_string(&report.report()).unwrap(), drill.to_string()]
        });

        let drill_key = layout::report(&self.cluster, DrillId::new(time, 7));
        let keys = [layout::report(&self.cluster, name), drill_key];
        for (key, body) in keys.iter().zip(bodies.unwrap_or_default()) {
            self.store.put(key, body.into()).await.unwrap();
        }
    }

    async fn read(&self, reader: &mut UpkeepReader) -> (Upkeep, [usize; 3]) {
        self.store.take_counts();
        let upkeep = reader.read_from(&self.repository, &self.cluster, &[], self.now).await;
        (upkeep.unwrap(), self.store.take_counts())
    }
}

async fn run_prune(
    repository: &Repository,
    cluster: &ClusterName,
    keep_last: u32,
    mode: Mode<'_>,
) -> Result<PruneReport, Error> {
    let retention = Retention { keep_last: Some(keep_last), ..Retention::default() };
    let rules = Rules { retention: &retention, grace: Span::days(1), changes: Span::days(7) };
    let memory = Memory::from_settings(&Settings::default());
    prune::run(repository, cluster, rules, &memory, Utc::now(), mode, WhenFull::Fail).await
}

const EXECUTE: Mode<'static> = Mode::Execute { by: None };

#[tokio::test(flavor = "multi_thread")]
async fn reading_upkeep_costs_the_same_after_a_day_and_after_a_year() {
    for (interval_hours, newest_minutes_ago) in [(1, 20), (24, 20), (24, 23 * 60)] {
        let fixture = Fixture::new().await;
        let newest = fixture.minutes_ago(newest_minutes_ago);
        let mut costs = Vec::new();
        for hours in [0..24, 24..365 * 24] {
            for hour in hours.step_by(interval_hours) {
                // Older reports are only listed, so their contents do not matter.
                let verdict = (hour == 0).then_some(AuditVerdict::Good);
                fixture.put_reports(newest - TimeDelta::hours(hour), verdict).await;
            }
            run_prune(&fixture.repository, &fixture.cluster, 5, EXECUTE).await.unwrap();

            let mut reader = UpkeepReader::default();
            let (upkeep, first_cost) = fixture.read(&mut reader).await;
            assert_eq!(upkeep.audit, Some(UpkeepRun::new(newest, UpkeepOutcome::Ok)));
            assert!(upkeep.drill.is_some() && upkeep.prune.is_some(), "{upkeep:?}");
            assert_eq!(fixture.read(&mut reader).await, (upkeep, [1, 2, 0]), "a refresh");
            costs.push(first_cost);
        }
        assert_eq!(costs[0], costs[1], "every {interval_hours} h");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_valid_report_is_found_at_any_age() {
    for days in [0, 3, 100, 1000] {
        let fixture = Fixture::new().await;
        let mut reader = UpkeepReader::default();
        assert_eq!(fixture.read(&mut reader).await.0, Upkeep::default());

        let time = fixture.minutes_ago(days * 24 * 60 + 90);
        fixture.put_reports(time - TimeDelta::days(1), Some(AuditVerdict::Good)).await;
        fixture.put_reports(time, Some(AuditVerdict::Damaged)).await;
        fixture.put_reports(fixture.minutes_ago(10), None).await;
        for days_ahead in 1..9 {
            let future = fixture.now + TimeDelta::days(days_ahead);
            fixture.put_reports(future, Some(AuditVerdict::Good)).await;
        }

        let damaged = Some(UpkeepRun::new(time, UpkeepOutcome::Damaged));
        for reader in [&mut reader, &mut UpkeepReader::default()] {
            let (upkeep, _) = fixture.read(reader).await;
            assert_eq!(upkeep.audit, damaged, "{days} days");
            assert_eq!(upkeep.drill.map(|run| run.at), Some(time + TimeDelta::seconds(40)));
        }

        fixture.put_reports(fixture.minutes_ago(5), Some(AuditVerdict::Warnings)).await;
        let (upkeep, _) = fixture.read(&mut reader).await;
        assert_eq!(upkeep.audit.map(|run| run.outcome), Some(UpkeepOutcome::Warnings));
    }
}

/// The snapshots saved since the last audit are in no report, which must not make a prune, an
/// audit or an agent search all reports for them.
#[tokio::test(flavor = "multi_thread")]
async fn old_audit_reports_are_not_searched_for_new_snapshots() {
    let mut fixture = Fixture::new().await;
    fixture.audit.results.clear();
    let saved_at = crate::support::time_at_hour(0);
    let mut reads = Vec::new();
    for days in [1..30, 30..365] {
        for day in days {
            fixture.put_reports(saved_at - TimeDelta::days(day), Some(AuditVerdict::Good)).await;
        }
        let Fixture { repository, cluster, store, .. } = &fixture;
        let objects = repository.list_objects(cluster, ListingScope::Everything).await.unwrap();
        store.take_counts();
        let now = crate::support::time_at_hour(2);
        audits::read_snapshot_results(repository, cluster, &objects, now).await.unwrap();
        reads.push(store.take_counts()[0]);
    }
    assert_eq!(reads[0], reads[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn prunes_share_one_record_that_no_audit_or_prune_objects_to() {
    let fixture = Fixture::new().await;
    let Fixture { repository, cluster, store, .. } = &fixture;
    let before = list_object_keys(&**store).await;

    run_prune(repository, cluster, 5, Mode::DryRun).await.unwrap();
    run_prune(repository, cluster, 0, EXECUTE).await.unwrap_err();
    run_prune(repository, &"mistyped".parse().unwrap(), 5, EXECUTE).await.unwrap_err();
    assert_eq!(list_object_keys(&**store).await, before);

    for _ in 0..3 {
        let report = run_prune(repository, cluster, 5, EXECUTE).await.unwrap();
        assert_eq!((report.totals.deleted, report.totals.swept), (0, 0));
        let expected = UpkeepRun::new(report.decided_at, UpkeepOutcome::Ok);
        assert_eq!(fixture.read(&mut UpkeepReader::default()).await.0.prune, Some(expected));
    }
    let mut added = list_object_keys(&**store).await;
    added.retain(|key| !before.contains(key));
    // The example prune policy allows writes under `claims/_check/`.
    assert_eq!(added, ["default/claims/_check/last-prune.json"]);
    let key = Path::from(added[0].as_str());
    assert_eq!(layout::classify(cluster, &key), KeyKind::Reserved);
    assert_eq!(audit_at_level(repository, Level::Object).await.findings, []);

    let future = r#"{"at": "2999-01-01T00:00:00Z", "outcome": "ok"}"#;
    for invalid in [String::new(), future.to_owned(), " ".repeat(1 << 20)] {
        store.put(&key, invalid.into()).await.unwrap();
        assert_eq!(fixture.read(&mut UpkeepReader::default()).await.0.prune, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_has_the_result_and_a_denied_record_is_only_a_note() {
    let keys = AgeKeys::new();
    let server = S3Server::start().await;
    let location = "s3://bucket/p".parse().unwrap();
    let info = test_repository_info(&keys);
    let repository = Repository::init(&location, &server.options(), info).await.unwrap();
    let cluster = ClusterName::default();
    let outcome = async || repository.last_prune(&cluster).await.unwrap().map(|run| run.outcome);

    run_prune(&repository, &cluster, 5, EXECUTE).await.unwrap();
    assert_eq!(outcome().await, None, "an empty repository stays empty");
    save_snapshots(&repository, &keys, 2).await;

    server.interceptor.reject_matching_keys("last-prune", "PutObject", "AccessDenied", 1);
    let report = run_prune(&repository, &cluster, 5, EXECUTE).await.unwrap();
    assert!(report.notices.iter().any(|notice| notice.is(NoticeKind::PruneNotRecorded)));
    assert_eq!((exit_code::of_prune(&report), outcome().await), (ExitCode::Done, None));

    server.interceptor.reject("ListObjectsV2", "AccessDenied", 1);
    run_prune(&repository, &cluster, 5, EXECUTE).await.unwrap_err();
    assert_eq!(outcome().await, Some(UpkeepOutcome::Incomplete));

    server.interceptor.reject_matching_keys("pruned/", "PutObject", "AccessDenied", 100);
    run_prune(&repository, &cluster, 1, EXECUTE).await.unwrap();
    assert_eq!(outcome().await, Some(UpkeepOutcome::Warnings));
}
