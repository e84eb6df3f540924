//! Tests that the evidence for a period shows no day or audit as better than its reports prove.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::Error;
use etcdr_backup::reports::period::{self, Period};
use etcdr_repository::{AuditReportName, Repository, SigningKey, layout, sign};
use etcdr_schemas::report::PeriodResult::{
    Failed, NoDrill, NotTested, Passed, Pending, Unknown, Unverified, Warnings,
};
use etcdr_schemas::report::ReportSignature::{Invalid, NotChecked, Unsigned, Valid};
use etcdr_schemas::report::{DrillPeriod, Level, Named as _, PeriodResult};
use etcdr_schemas::{AuditId, ClusterName, DrillId};
use etcdr_setup::found_keys::find_public_keys;
use etcdr_setup::settings::Settings;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::audit::{audit_at_level, save_snapshots};
use crate::drill_reports::report;
use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::{AgeKeys, init_test_repository, list_object_keys};

/// An in-memory repository, and a directory with the key pairs `signing`, `drill` and `other`.
struct Fixture {
    store: Arc<FaultStore>,
    repository: Repository,
    keys: TempDir,
    now: DateTime<Utc>,
}

impl Fixture {
    async fn new() -> Self {
        let store = Arc::new(FaultStore::new(Arc::new(InMemory::new())));
        let repository = init_test_repository(store.clone(), &AgeKeys::new()).await;
        let now = store.head(&layout::REPOSITORY.into()).await.unwrap().last_modified;

        let keys = tempfile::tempdir().unwrap();
        for name in ["signing", "drill", "other"] {
            let pair = sign::generate().unwrap();
            std::fs::write(keys.path().join(format!("{name}.key")), pair.secret_file).unwrap();
            std::fs::write(keys.path().join(format!("{name}.pub")), pair.public_file).unwrap();
        }
        Self { store, repository, keys, now }
    }

    fn time(&self, days_ago: i64, hour: u32) -> DateTime<Utc> {
        (self.now - TimeDelta::days(days_ago))
            .date_naive()
            .and_hms_opt(hour, 0, 0)
            .unwrap()
            .and_utc()
    }

    fn key(&self, name: &str) -> Option<SigningKey> {
        let file = self.keys.path().join(format!("{name}.key"));
        (!name.is_empty()).then(|| SigningKey::read(&file).unwrap())
    }

    /// Stores a drill report. `kind` is a verdict or the name of a defect.
    async fn write_drill(&self, time: DateTime<Utc>, kind: &str, signer: &str) {
        let mut report = report(&self.repository, time, "summary");
        match kind {
            "truncated" => report = json!("{"),
            "foreign" => report["cluster"] = "other".into(),
            "future" => report["ended_at"] = "2100-01-01T00:00:00Z".into(),
            "no_restore" => report["scenarios"][0]["rto_seconds"] = Value::Null,
            "slow" => {
                report["scenarios"][0]["rto_seconds"] = 99.into();
                report["scenarios"][0]["rpo"] = json!({"age_seconds": 7});
            }
            "warned" => {
                report["verdict"] = "proven_with_warnings".into();
                report["scenarios"][0]["checks"] = json!([
                    {"name": "a", "outcome": "warning", "expected": "", "found": ""},
                    {"name": "b", "outcome": "passed", "expected": "", "found": ""},
                    {"name": "c", "outcome": "warning", "expected": "", "found": ""},
                ]);
            }
            verdict => report["verdict"] = verdict.into(),
        }
        let (cluster, key) = (ClusterName::default(), self.key(signer));
        let (drill, json) = (DrillId::new(time, 7), report.to_string().into());
        self.repository.write_report(&cluster, drill, json, key.as_ref()).await.unwrap();
    }

    /// Reads the last `days` days and today, with the `repository` settings that name a key file.
    async fn read(&self, days: i64, keys: &[(&str, &str)]) -> Result<DrillPeriod, Error> {
        let mut config = json!({"repository": {"url": "file:///unused"}});
        for (setting, file) in keys {
            config["repository"][setting] = json!(self.keys.path().join(file));
        }
        let config = etcdr_schemas::config::parse(config).unwrap();
        let found_keys = find_public_keys(&config).0;
        let settings = Settings { config, found_keys: found_keys.clone(), ..Settings::default() };
        let repository = match settings.public_key().unwrap() {
            Some(key) => self.repository.clone().with_public_key(key),
            None => self.repository.clone().with_found_keys(found_keys),
        };

        let from = self.time(days, 0).date_naive();
        let period = Period::new(Some(from), None, self.now.date_naive()).unwrap();
        period::read(&settings, &repository, &ClusterName::default(), period, self.now).await
    }
}

const CONFIGURED: &[(&str, &str)] = &[("public_key", "signing.pub")];
const FOUND: &[(&str, &str)] = &[("signing_key", "signing.key")];

#[tokio::test(flavor = "multi_thread")]
async fn each_day_has_the_worst_result_that_its_reports_allow() {
    // The reports of a day with their signers, and its result with a configured key, with a key
    // that is only found, and without a key.
    type Reports = &'static [(&'static str, &'static str)];
    let cases: [(Reports, [PeriodResult; 3]); 15] = [
        (&[("proven", "drill")], [Passed, Passed, Unverified]),
        (&[("proven", "signing")], [Passed, Passed, Unverified]),
        (&[("proven", "")], [Unknown, Unverified, Unverified]),
        (&[("proven", "other")], [Unknown, Unknown, Unverified]),
        (&[("proven_with_warnings", "drill")], [Warnings, Warnings, Unverified]),
        (&[], [NoDrill; 3]),
        (&[("not_carried_out", "drill")], [NotTested; 3]),
        (&[("no_restore", "drill")], [NotTested; 3]),
        (&[("not_carried_out", "drill"), ("proven", "drill")], [Warnings, Warnings, Unverified]),
        (&[("backup_bad", "drill"), ("proven", "drill")], [Failed; 3]),
        (&[("backup_bad", ""), ("proven", "drill")], [Unknown, Failed, Failed]),
        (&[("proven", "drill"), ("proven", "")], [Unknown, Unverified, Unverified]),
        (&[("proven", "drill"), ("truncated", "drill")], [Unknown; 3]),
        (&[("foreign", "drill")], [Unknown; 3]),
        (&[("future", "drill")], [Unknown; 3]),
    ];
    let fixture = Fixture::new().await;
    for (days_ago, (reports, _)) in (1..=15).rev().zip(cases) {
        for (hour, (kind, signer)) in (1..).zip(reports) {
            fixture.write_drill(fixture.time(days_ago, hour), kind, signer).await;
        }
    }

    let signatures = [
        [Valid, Valid, Unsigned, Invalid],
        [Valid, Valid, Unsigned, Invalid],
        [NotChecked, NotChecked, Unsigned, NotChecked],
    ];
    for (index, keys) in [CONFIGURED, FOUND, &[]].into_iter().enumerate() {
        let period = fixture.read(15, keys).await.unwrap();
        let results: Vec<_> = period.days.iter().map(|day| day.result).collect();
        let expected: Vec<_> = cases.iter().map(|it| it.1[index]).chain([Pending]).collect();
        assert_eq!((results, period.result), (expected, Failed), "{keys:?}");

        let states: Vec<_> = period.drills().take(4).map(|drill| drill.signature).collect();
        assert_eq!(states, signatures[index], "{keys:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_period_is_read_and_nothing_before_it() {
    let fixture = Fixture::new().await;
    for days_ago in 1..=92 {
        fixture.write_drill(fixture.time(days_ago, 0), "slow", "drill").await;
    }
    fixture.write_drill(fixture.time(1, 23), "proven", "drill").await;
    fixture.write_drill(fixture.time(93, 23), "backup_bad", "drill").await;

    let period = fixture.read(92, CONFIGURED).await.unwrap();
    assert_eq!((period.result, period.count_signatures()), (Passed, (93, 93)));
    let figures =
        |day: usize| (period.days[day].recovery_seconds, period.days[day].data_loss_seconds);
    assert_eq!([figures(0), figures(91)], [(Some(99.0), Some(7)), (Some(99.0), None)]);
    assert_eq!(fixture.read(93, CONFIGURED).await.unwrap().result, Failed);
}

#[tokio::test(flavor = "multi_thread")]
async fn fresh_backup_at_each_drill_does_not_hide_the_time_between_the_drills() {
    let fixture = Fixture::new().await;
    for (days_ago, hour, kind, signer) in [
        (3, 2, "slow", "drill"),
        (2, 2, "slow", "drill"),
        (2, 12, "slow", "other"),
        (1, 2, "warned", "drill"),
    ] {
        fixture.write_drill(fixture.time(days_ago, hour), kind, signer).await;
    }

    let period = fixture.read(3, CONFIGURED).await.unwrap();
    let seconds = period.days.iter().take(3).map(|day| day.unprotected.unwrap().seconds());
    assert_eq!(seconds.collect::<Vec<_>>(), [22 * 3600 + 7, 24 * 3600, 46 * 3600 + 7]);
    assert_eq!(period.longest_unprotected().unwrap().to, fixture.now);

    let warnings = period.drills().flat_map(|drill| &drill.warnings);
    assert_eq!(warnings.map(|check| check.name.as_str()).collect::<Vec<_>>(), ["a", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_report_is_unknown_and_an_outage_is_an_error() {
    let fixture = Fixture::new().await;
    fixture.write_drill(fixture.time(1, 1), "proven", "drill").await;
    fixture.store.set_fault(None);
    assert_eq!(fixture.read(1, CONFIGURED).await.unwrap().result, Passed);

    // The last two requests read the report and its signature.
    let report = fixture.store.operation_count() - 2;
    for from in [report, report + 1] {
        for mode in [FailureMode::PermissionDenied, FailureMode::NotFound] {
            fixture.store.set_fault(Some(Fault { from, to: u64::MAX, mode }));
            let period = fixture.read(1, CONFIGURED).await.unwrap();
            assert_eq!((period.days[0].result, period.count_signatures()), (Unknown, (0, 1)));
        }
    }

    for (from, mode) in [(0, FailureMode::PermissionDenied), (report, FailureMode::ServerError)] {
        fixture.store.set_fault(Some(Fault { from, to: u64::MAX, mode }));
        assert!(fixture.read(1, CONFIGURED).await.is_err(), "{mode:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_audit_counts_with_its_last_report_and_not_with_the_drill_key() {
    let fixture = Fixture::new().await;
    save_snapshots(&fixture.repository, &AgeKeys::new(), 1).await;
    let template = json!(audit_at_level(&fixture.repository, Level::Object).await.report());
    for key in list_object_keys(&*fixture.store).await.iter().filter(|it| it.contains("/reports/"))
    {
        fixture.store.delete(&key.as_str().into()).await.unwrap();
    }

    // The days since the audit started and since the report was written, and the report.
    let reports = [
        (9, 9, 1, "damaged", "complete", "signing"),
        (8, 5, 1, "good", "complete", "signing"),
        (4, 4, 1, "good", "running", "signing"),
        (4, 4, 2, "damaged", "complete", "signing"),
        (3, 3, 1, "good", "interrupted", "signing"),
        (2, 2, 1, "good", "complete", "drill"),
        (1, -9, 1, "good", "complete", "signing"),
    ];
    for (started, written, sequence, verdict, state, signer) in reports {
        let audit = AuditId::new(fixture.time(started, 1), 1);
        let mut report = template.clone();
        report["audit"] = json!(audit);
        report["sequence"] = sequence.into();
        report["written_at"] = json!(fixture.time(written, 2));
        report["verdict"] = verdict.into();
        report["state"] = state.into();
        let (name, key) = (AuditReportName { audit, sequence }, fixture.key(signer));
        let (cluster, json) = (ClusterName::default(), report.to_string().into());
        fixture.repository.write_report(&cluster, name, json, key.as_ref()).await.unwrap();
    }

    for keys in [CONFIGURED, FOUND] {
        let period = fixture.read(5, keys).await.unwrap();
        let audits: Vec<_> = period.audits.iter().map(|it| (it.result, it.signature)).collect();
        let expected = [
            (Passed, Valid),
            (Failed, Valid),
            (NotTested, Valid),
            (Unknown, Invalid),
            (Unknown, Valid),
        ];
        assert_eq!((audits, period.result), (expected.into(), Failed), "{keys:?}");
    }
}
