//! Tests the operations directly, without the command line.
//!
//! Snapshots are saved from a running etcd or imported from a file that etcd wrote. They are then
//! verified, audited, inspected, exported, restored and pruned. The repository is in memory or in a
//! local directory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use chrono::{DateTime, Duration, Utc};
use etcdr_backup::export::{self, Destination};
use etcdr_backup::save::import::{self, ImportRequest, TakenAt};
use etcdr_backup::save::{self, AgreementPolicy, AlwaysCommit, SaveRequest};
use etcdr_backup::verify;
use etcdr_node::ConnectOptions;
use etcdr_platform::collection::FileSelection;
use etcdr_recovery::{inspect, restore};
use etcdr_repository::{
    Identities, Location, Recipients, Repository, SealOptions, SnapshotName, StoreOptions, keys,
    unpack,
};
use etcdr_restore_engine::inspect::Options;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};
use etcdr_schemas::config::{AgreementConfig, Config, Retention};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{AuditVerdict, Checked, Level};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, NoProgress, Progress};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::trust::memory::Memory;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::wording;
use etcdr_upkeep::audit::{self, AuditRequest, Budget, Limits, Stop};
use etcdr_upkeep::doctor;
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};
use tokio::sync::watch;

fn snapshot_file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../restore-engine/tests/data/history-3.5.30.db")
}

fn now() -> DateTime<Utc> {
    "2026-11-22T07:00:00Z".parse().unwrap()
}

fn no_progress() -> Arc<dyn Progress> {
    Arc::new(NoProgress)
}

fn repository_info(recipient: String) -> RepositoryInfo {
    RepositoryInfo {
        format: etcdr_schemas::repository::FORMAT,
        repository_id: "0123456789abcdef0123456789abcdef".to_owned(),
        created_at: now(),
        recipients: vec![recipient],
        unencrypted: false,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    }
}

/// An encrypted in-memory repository with its decryption key.
struct RepositoryFixture {
    repository: Repository,
    identities: Identities,
    cluster: ClusterName,
    latest: SnapshotName,
}

impl RepositoryFixture {
    async fn new() -> Self {
        let pair = keys::generate();
        let info = repository_info(pair.recipient);
        let options = StoreOptions::default();
        Self {
            repository: Repository::init(&Location::memory(), &options, info).await.unwrap(),
            identities: Identities::parse(&pair.identity_file, "test").unwrap(),
            cluster: ClusterName::default(),
            latest: "latest".parse().unwrap(),
        }
    }

    async fn import(&self) -> Manifest {
        let recipients: Option<Recipients> = self.repository.default_recipients().unwrap();
        let request = ImportRequest {
            cluster: self.cluster.clone(),
            label: "a file".to_owned(),
            seal: SealOptions::new(recipients),
            signing_key: None,
            nonce: 7,
            tool_version: "test".to_owned(),
            taken_at: TakenAt::Unknown,
        };

        let chunks = Box::new(unpack::open(&snapshot_file()).unwrap());
        let saved = import::import(&self.repository, request, chunks, &now, &no_progress()).await;
        saved.unwrap().manifest
    }

    async fn export(
        &self,
        destination: Destination,
        stop: &StopFlag,
    ) -> Result<(), etcdr_upkeep::Error> {
        let Self { repository, identities, cluster, latest } = self;
        let id = repository.resolve(cluster, latest, now()).await.unwrap();
        let progress = no_progress();
        let exported =
            export::snapshot(repository, cluster, id, identities, destination, &progress, stop);
        let exported = exported.await?;
        assert_eq!(exported.size, snapshot_file().metadata().unwrap().len());
        Ok(())
    }
}

fn restore_options(root: &Path) -> RestoreOptions {
    let target = |name: &str| Target {
        name: name.to_owned(),
        data_dir: root.join(name),
        wal_dir: None,
        advertise: None,
    };
    RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse("a=http://h:1,b=http://h:2").unwrap(),
        token: "t".to_owned(),
        targets: vec![target("a"), target("b")],
        target_version: None,
        bump: Bump::AUTO,
        mark_compacted: false,
        replace: false,
        skip_hash_check: false,
        keep_alarms: false,
        selection: Selection::default(),
        owner: None,
        has_receipt_in_volume: false,
        pinned_name: None,
        repository_flags: String::new(),
        now: now(),
    }
}

#[tokio::test]
async fn imported_snapshot_verifies_and_exports_unchanged() {
    let fixture = RepositoryFixture::new().await;
    let manifest = fixture.import().await;
    let RepositoryFixture { repository, identities, cluster, .. } = &fixture;

    for level in Level::ALL {
        let id = &manifest.id;
        let progress = no_progress();
        let verified =
            verify::snapshot(repository, cluster, id, level, identities, &progress, now()).await;
        assert!(verified.unwrap().ok, "{level}");
    }

    let options = Options { meta: None, prefix_depth: 2, top: 10 };
    let inspected =
        inspect::snapshot(repository, cluster, &manifest.id, identities, options, &no_progress())
            .await;
    assert_eq!(inspected.unwrap().subject, manifest.id.to_string());

    let dir = tempfile::tempdir().unwrap();
    let output_path = dir.path().join("out.db");
    fixture
        .export(Destination::file(output_path.clone()).unwrap(), &StopFlag::default())
        .await
        .unwrap();
    assert_eq!(std::fs::read(&output_path).unwrap(), std::fs::read(snapshot_file()).unwrap());

    let error = Destination::file(output_path).err().unwrap();
    assert_eq!(error.diagnosis().safe, wording("restore.target-untouched"));
}

#[tokio::test]
async fn interrupted_export_fails_and_leaves_no_file() {
    let fixture = RepositoryFixture::new().await;
    fixture.import().await;
    let dir = tempfile::tempdir().unwrap();
    let stop = StopFlag::default();
    stop.raise();

    let destination = Destination::file(dir.path().join("out.db")).unwrap();
    let error = fixture.export(destination, &stop).await.unwrap_err();
    assert_eq!(
        (error.exit_code(), error.to_string().as_str()),
        (ExitCode::Interrupted, wording("command.interrupted"))
    );
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);

    struct FullDisk;
    impl io::Write for FullDisk {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let destination = Destination::stream(Box::new(FullDisk));
    let error = fixture.export(destination, &StopFlag::default()).await.unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Failed);
}

#[tokio::test]
async fn snapshot_and_file_restore_to_the_same_result() {
    let fixture = RepositoryFixture::new().await;
    let manifest = fixture.import().await;
    let RepositoryFixture { repository, identities, cluster, .. } = &fixture;

    let memory = Memory::from_settings(&Settings::default());
    let by_name =
        restore::open_snapshot(repository, cluster, manifest.id, identities, &memory, now())
            .await
            .unwrap();
    let by_image = restore::open_image(repository, &manifest, identities).await.unwrap();
    let by_file = restore::open_file(snapshot_file(), false, Identities::none()).await.unwrap();

    let mut results = Vec::new();
    for opened in [by_name, by_image, by_file] {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(opened.source().facts.revision, manifest.revision);
        let planned = opened.plan(restore_options(dir.path())).unwrap();
        assert_eq!(planned.report().revision, manifest.revision);
        planned.preflight().unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0, "nothing is written before");

        let receipt = planned.carry_out(Arc::new(now), no_progress(), &StopFlag::default()).await;
        let receipt = receipt.unwrap();

        // The IDs depend only on the restored data, not on where it was read from.
        let plan = &receipt.plan;
        results.push((
            receipt.hash_kv.hash,
            receipt.live_keys,
            plan.cluster_id,
            plan.content_sha256,
        ));
        for name in ["a", "b"] {
            assert!(dir.path().join(name).join("member/snap/db").is_file());
        }
    }
    assert!(results.windows(2).all(|pair| pair[0] == pair[1]), "{results:?}");
}

#[tokio::test]
async fn interrupted_restore_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let stop = StopFlag::default();
    stop.raise();

    let planned = restore::open_file(snapshot_file(), false, Identities::none())
        .await
        .unwrap()
        .plan(restore_options(dir.path()))
        .unwrap();
    let error = planned.carry_out(Arc::new(now), no_progress(), &stop).await.unwrap_err();
    assert!(error.to_string().contains(wording("command.interrupted")), "{error}");

    let exists = ["a", "b"].map(|name| dir.path().join(name).exists());
    assert_eq!(exists, [false, false]);
}

#[tokio::test]
async fn prune_requires_a_rule_and_keeps_the_newest_snapshot() {
    let fixture = RepositoryFixture::new().await;
    fixture.import().await;
    let RepositoryFixture { repository, cluster, .. } = &fixture;

    let dry_run_prune = async |keep_last| {
        let policy = Retention { keep_last, ..Retention::default() };
        let memory = Memory::from_settings(&Settings::default());
        let grace = Span::days(1);
        let changes = Span::days(7);
        let rules = Rules { retention: &policy, grace, changes };
        prune::run(repository, cluster, rules, &memory, now(), Mode::DryRun, WhenFull::Fail).await
    };

    assert!(matches!(dry_run_prune(None).await, Err(etcdr_upkeep::Error::NoRule)));
    let report = dry_run_prune(Some(1)).await.unwrap();
    assert_eq!((report.totals.kept, report.totals.deleted), (1, 0));
}

#[tokio::test]
async fn snapshot_of_a_live_member_passes_an_audit() {
    let fixture = RepositoryFixture::new().await;
    let RepositoryFixture { repository, identities, cluster, .. } = &fixture;
    let dir = tempfile::tempdir().unwrap();
    let live = Cluster::new(newest(), 1, dir.path());
    live.ctl(&["put", "/key", "value"]);

    let request = SaveRequest {
        cluster: cluster.clone(),
        endpoints: vec![ConnectOptions::new(live.endpoint())],
        max_lag: 1000,
        stall_timeout: std::time::Duration::from_secs(30),
        seal: SealOptions::new(repository.default_recipients().unwrap()),
        signing_key: None,
        nonce: 8,
        tool_version: "test".to_owned(),
        files: FileSelection::default(),
        trigger: None,
        pace: None,
        agreement: AgreementPolicy::new(&AgreementConfig::default(), true),
    };
    let saved =
        save::save(repository, request, None, &now, &no_progress(), &AlwaysCommit).await.unwrap();
    let manifest = &saved.first().unwrap().manifest;
    assert_eq!(manifest.revision.0, live.revision());

    let request = AuditRequest {
        recipients: etcdr_setup::trust::TrustedRecipients::default(),
        memory: Memory::from_settings(&Settings::default()),
        cluster: cluster.clone(),
        selection: audit::Selection { level: Some(Level::Semantic), ..audit::Selection::default() },
        resume: false,
        reverify: None,
        limits: Limits::default(),
        secondaries: Vec::new(),
        identities: identities.clone(),
        scratch_dir: None,
        destination: audit::Destination::Repository(None),
        checkpoint: Duration::zero(),
        nonce: 9,
        seed: 1,
        tool_version: "test".to_owned(),
    };

    let (_stopper, stop) = watch::channel(false);
    let budget = &mut Budget::default();
    let stop = &mut Stop::new(stop);
    let audited =
        audit::run(repository, &request, budget, &now, stop, &no_progress()).await.unwrap();
    let report = audited.report;
    assert_eq!((report.totals.good, report.totals.damaged), (1, 0), "{:?}", report.findings);
    assert_eq!(report.verdict, AuditVerdict::Good, "{:?}", report.findings);
    assert!(audited.key.is_some(), "the report is stored");
}

#[tokio::test]
async fn doctor_reports_passed_failed_and_skipped_checks() {
    let dir = tempfile::tempdir().unwrap();
    let live = Cluster::new(newest(), 1, &dir.path().join("live"));
    let location: Location = dir.path().join("store").display().to_string().parse().unwrap();
    let info = RepositoryInfo {
        unencrypted: true,
        recipients: Vec::new(),
        ..repository_info(String::new())
    };
    Repository::init(&location, &StoreOptions::default(), info).await.unwrap();

    let mut config = Config::default();
    config.repository.url = location.to_string();
    config.etcd.endpoint = live.endpoint().to_owned();

    let examine = async |config: &Config| {
        let settings = Settings::new(config.clone(), BTreeMap::new()).unwrap();
        doctor::examine(&settings, Path::new("/no/manifests"), "0123456789abcdef", &now).await
    };
    let result_of = |checks: &[etcdr_schemas::report::ConfigCheck], name: &str| {
        checks.iter().find(|check| check.name == name).map(|check| check.result)
    };

    let checks = examine(&config).await;
    assert_eq!(result_of(&checks, "etcd.connect"), Some(Checked::Passed), "{checks:?}");
    assert!(checks.iter().all(|check| check.result != Checked::Failed), "{checks:?}");

    drop(live);
    let checks = examine(&config).await;
    assert_eq!(result_of(&checks, "etcd.connect"), Some(Checked::Failed), "{checks:?}");
    assert_eq!(result_of(&checks, "etcd.alarms"), Some(Checked::Skipped), "{checks:?}");
}
