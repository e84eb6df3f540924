//! Tests that writes are verified even when the storage backend reports success.
//!
//! If the backend drops, truncates or corrupts an object, the writer must get an error, and no
//! incomplete snapshot may be listed. A table combines every kind of object with every fault.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use chrono::Duration;
use etcdr_repository::{
    AuditReportName, Error, Lineage, Location, PublicKey, Repository, Result, SigningKey, Slot,
    StoreFault, SweepOptions,
};
use etcdr_schemas::claim::{ClaimRecord, ClaimStage};
use etcdr_schemas::pause::PauseRecord;
use etcdr_schemas::report::PruneOutcome;
use etcdr_schemas::{AuditId, ClusterName, Diagnose, ExitCode, NoProgress};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use crate::support::silent_fault::{SilentFault, SilentFaultStore};
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, list_object_keys, save, test_hold,
    test_repository_info, test_retry_policy, test_seal_options, time_at_hour,
};

/// The operation that writes the object under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Init,
    Save,
    Hold,
    Delete,
    Report,
    Claim,
    Pause,
}

/// The expected result of an operation whose write fails silently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The operation returns an error that blames the backend, with the exit code for corruption.
    CorruptionError,
    /// The snapshot is not deleted, and is reported as withheld by the backend.
    Withheld,
    /// The save succeeds with the uploaded object, because its copy is missing or too short. A copy
    /// of the right size is trusted until it is read back, which gives a corruption error.
    UploadKept,
}

/// Every kind of object: its description, a substring and the suffix of its key, the operation that
/// writes it, and the expected outcome of a fault.
const OBJECT_KINDS: [(&str, &str, &str, Action, Outcome); 14] = [
    ("repository", "etcdr.json", ".json", Action::Init, Outcome::CorruptionError),
    ("image on its way", "/images/", ".part", Action::Save, Outcome::CorruptionError),
    ("image", "/images/", ".age", Action::Save, Outcome::UploadKept),
    ("manifest", "/manifests/", ".json", Action::Save, Outcome::CorruptionError),
    ("signature", "/manifests/", ".minisig", Action::Save, Outcome::CorruptionError),
    ("hold", "/holds/", ".json", Action::Hold, Outcome::CorruptionError),
    ("page of the ledger", "/pruned/", ".json", Action::Delete, Outcome::CorruptionError),
    ("note of a deletion", "/deleted/", ".json", Action::Delete, Outcome::Withheld),
    ("signature of that", "/deleted/", ".minisig", Action::Delete, Outcome::Withheld),
    ("report", "/reports/", ".json", Action::Report, Outcome::CorruptionError),
    ("signature of a report", "/reports/", ".minisig", Action::Report, Outcome::CorruptionError),
    ("claim", "/claims/hourly/", ".json", Action::Claim, Outcome::CorruptionError),
    ("claim of a cluster", "/claims/", "0000.json", Action::Claim, Outcome::CorruptionError),
    ("pause", "/claims/_pause/", ".json", Action::Pause, Outcome::CorruptionError),
];

/// A repository with signed snapshots on a backend that can fail silently.
struct Fixture {
    store: SilentFaultStore,
    keys: AgeKeys,
    repository: Repository,
    /// The hour of the next save.
    next_hour: AtomicU32,
}

impl Fixture {
    /// Creates a repository with one signed snapshot.
    async fn new() -> Self {
        let store = SilentFaultStore::default();
        let keys = AgeKeys::new();
        let repository = crate::support::init_test_repository(Arc::new(store.clone()), &keys).await;
        let (signer, public) = generate_signing_keys();
        let repository = repository.with_public_key(public).with_signer(Some(signer));
        save(
            &repository,
            1,
            &compressible_bytes(50_000),
            test_seal_options(&keys),
            repository.signer(),
        )
        .await
        .unwrap();
        Self { store, keys, repository, next_hour: AtomicU32::new(2) }
    }

    /// Performs `action`. Returns the outcome of the deletion for [`Action::Delete`], and `None`
    /// for other actions.
    async fn perform(&self, action: Action) -> Result<Option<PruneOutcome>> {
        let repository = &self.repository;
        let cluster = ClusterName::default();
        let lineage = Lineage { name: cluster.clone(), cluster_id: None };

        match action {
            Action::Init => {
                // Remove the existing repository's `etcdr.json`, so that the store can be
                // initialized again.
                let info = test_repository_info(&self.keys);
                let location = Location::memory();
                self.store.inner.delete(&Path::from("etcdr.json")).await.unwrap();
                let store = Arc::new(self.store.clone());
                Repository::init_on(store, &location, test_retry_policy(), info).await?;
            }
            Action::Save => {
                let options = test_seal_options(&self.keys);
                let hour = self.next_hour.fetch_add(1, Ordering::Relaxed);
                save(repository, hour, &compressible_bytes(60_000), options, repository.signer())
                    .await?;
            }
            Action::Hold => repository.hold(&cluster, &test_hold(1)).await?,
            Action::Delete => {
                let inventory = repository.inventory(&cluster).await?;
                let deletions = vec![(id_at_hour(1), "a test".to_owned())];
                let recorded = repository
                    .record_pruned(&cluster, &inventory, deletions, None, time_at_hour(9))
                    .await?;
                let outcome = repository
                    .delete_snapshot(&cluster, &id_at_hour(1), &recorded, time_at_hour(9), true)
                    .await?;
                return Ok(Some(outcome));
            }
            Action::Report => {
                let name = AuditReportName { audit: AuditId::new(time_at_hour(3), 7), sequence: 1 };
                let json = Bytes::from_static(b"{\"report\":1}\n");
                repository.write_report(&cluster, name, json, repository.signer()).await?;
            }
            Action::Claim => {
                let slot = Slot { lineage, schedule: "hourly".to_owned(), tick: time_at_hour(4) };
                assert!(
                    repository.write_claim(&slot, 0, &claim_record()).await?,
                    "nobody else is here"
                );
            }
            Action::Pause => {
                let record = PauseRecord {
                    instance: "me".to_owned(),
                    agent: "a".to_owned(),
                    written_at: time_at_hour(4),
                    pauses: Vec::new(),
                };
                assert!(repository.write_pause(&lineage, 0, &record).await?, "nobody else is here");
            }
        }
        Ok(None)
    }

    /// Asserts that exactly `expected_count` snapshots are listed, and that all are intact.
    async fn assert_snapshots_intact(&self, expected_count: usize, context: &str) {
        let cluster = ClusterName::default();
        let ids = self.repository.list(&cluster).await.unwrap().ids;
        assert_eq!(ids.len(), expected_count, "{context}");
        for id in ids {
            let loaded = self.repository.manifest(&cluster, &id).await.unwrap();
            self.repository.verify_object(&loaded.manifest.image, &NoProgress).await.unwrap();
        }
    }
}

fn generate_signing_keys() -> (SigningKey, PublicKey) {
    let pair = etcdr_repository::sign::generate().unwrap();
    let public = PublicKey::parse(&pair.public_file, "test").unwrap();
    (SigningKey::parse(&pair.secret_file, "test").unwrap(), public)
}

fn claim_record() -> ClaimRecord {
    ClaimRecord {
        instance: "me".to_owned(),
        agent: "a".to_owned(),
        member: None,
        written_at: time_at_hour(4),
        stage: ClaimStage::Working,
    }
}

#[track_caller]
fn assert_corruption_error(error: &Error, context: &str) {
    assert_eq!(error.exit_code(), ExitCode::Damaged, "{context}: {error}");
    let is_image_error = matches!(
        error,
        Error::ImageMissing { .. } | Error::SizeMismatch { .. } | Error::DigestMismatch { .. }
    );
    let is_write_mismatch = error.store_fault() == Some(StoreFault::NotAsWritten);
    assert!(is_image_error || is_write_mismatch, "{context}: {error}");
    assert!(error.to_string().len() < 300, "{context}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_is_verified_by_reading_it_back() {
    for (name, substring, suffix, action, outcome) in OBJECT_KINDS {
        for fault in SilentFault::WRITE_FAULTS {
            let fixture = Fixture::new().await;
            let context = format!("{fault:?} of {name}");

            fixture.store.inject_fault(fault, substring, suffix);
            let result = fixture.perform(action).await;
            assert!(fixture.store.clear_fault() > 0, "{context}: nothing was written");
            match (outcome, result) {
                (Outcome::UploadKept, result) if fault != SilentFault::FlipBit => {
                    result.unwrap_or_else(|error| panic!("{context}: {error}"));
                    fixture.assert_snapshots_intact(2, &context).await;
                    continue;
                }
                (Outcome::CorruptionError | Outcome::UploadKept, Err(error)) => {
                    assert_corruption_error(&error, &context);
                }
                (Outcome::Withheld, Ok(Some(PruneOutcome::Withheld))) => {}
                (_, other) => panic!("{context}: {other:?}"),
            }

            if action != Action::Init {
                fixture.assert_snapshots_intact(1, &context).await;

                // With the fault removed, the same action succeeds despite any leftover objects.
                let retry = match action {
                    // The corrupt object already occupies this sequence number.
                    Action::Claim | Action::Pause if fault != SilentFault::DropWrite => continue,
                    // No two signatures are equal, and the first attempt's signature already
                    // exists.
                    Action::Report => continue,
                    _ => fixture.perform(action).await,
                };
                retry.unwrap_or_else(|error| panic!("{context}, again: {error}"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_save_leaves_no_manifest() {
    for suffix in [".json", ".minisig"] {
        for fault in SilentFault::WRITE_FAULTS {
            let fixture = Fixture::new().await;
            let before = list_object_keys(&*fixture.store.inner).await;
            fixture.store.inject_fault(fault, "/manifests/", suffix);
            fixture.perform(Action::Save).await.unwrap_err();
            fixture.store.clear_fault();

            let mut remaining = list_object_keys(&*fixture.store.inner).await;
            // Snapshot data and its chunk checksums are orphans, which garbage collection deletes.
            let is_image_key = |key: &str| key.contains("/images/") || key.contains("/pieces/");
            remaining.retain(|key| !before.contains(key) && !is_image_key(key));
            // A signature without a manifest is also an orphan.
            let only_signatures = remaining.iter().all(|key| key.ends_with(".minisig"));
            assert!(
                remaining.is_empty() || (only_signatures && suffix == ".minisig"),
                "{fault:?}: {remaining:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_delete_is_not_reported_as_deleted() {
    let cluster = ClusterName::default();
    let fixture = Fixture::new().await;
    fixture.store.inject_fault(SilentFault::IgnoreDelete, "/manifests/", ".json");
    assert_eq!(fixture.perform(Action::Delete).await.unwrap(), Some(PruneOutcome::Withheld));
    assert!(fixture.store.clear_fault() > 0);
    fixture.assert_snapshots_intact(1, "a manifest that is kept").await;
    let remaining = list_object_keys(&*fixture.store.inner).await;
    assert!(remaining.iter().all(|key| !key.contains("/deleted/")), "{remaining:?}");

    fixture.perform(Action::Hold).await.unwrap();
    fixture.store.inject_fault(SilentFault::IgnoreDelete, "/holds/", "");
    let error = fixture.repository.release(&cluster, &id_at_hour(1)).await.unwrap_err();
    assert_corruption_error(&error, "a hold that is kept");
    fixture.store.clear_fault();
    assert!(fixture.repository.release(&cluster, &id_at_hour(1)).await.unwrap());

    assert_eq!(fixture.perform(Action::Delete).await.unwrap(), Some(PruneOutcome::Deleted));
    let inventory = fixture.repository.inventory(&cluster).await.unwrap();
    let now = time_at_hour(24 * 365);
    let options = SweepOptions { now, age: Duration::zero(), dry_run: false };
    fixture.store.inject_fault(SilentFault::IgnoreDelete, "/images/", "");
    let swept = fixture.repository.sweep(&cluster, &inventory, options).await.unwrap();
    assert!(fixture.store.clear_fault() > 0);
    assert_eq!(swept.withheld, 1, "{swept:?}");
    assert!(swept.objects.iter().any(|object| object.outcome == Some(PruneOutcome::Withheld)));
}

/// The manifest is written, but the backend then denies both reading it back and deleting it. The
/// error must not claim that the snapshot exists or that it does not.
#[tokio::test(flavor = "multi_thread")]
async fn commit_that_cannot_be_rolled_back_is_reported_as_uncertain() {
    let fixture = Fixture::new().await;
    let store = crate::support::fault::FaultStore::new(Arc::new(fixture.store.clone()));
    let shared = Arc::new(store.clone());
    let location = Location::memory();
    let repository = Repository::open_on(shared, &location, test_retry_policy()).await.unwrap();
    let save_at_hour = |hour| {
        let options = test_seal_options(&fixture.keys);
        let repository = repository.clone();
        async move { save(&repository, hour, &compressible_bytes(9_000), options, None).await }
    };
    save_at_hour(5).await.unwrap();

    let operations = {
        store.set_fault(None);
        save_at_hour(6).await.unwrap();
        store.operation_count()
    };

    // The last operation of a save reads the manifest back. This save also reads one more earlier
    // manifest than the previous save did. All later operations are attempts to roll back.
    let mode = crate::support::fault::FailureMode::PermissionDenied;
    store.set_fault(Some(crate::support::fault::Fault { from: operations, to: u64::MAX, mode }));
    let error = save_at_hour(7).await.unwrap_err();
    assert!(matches!(error, Error::CommitUnsure { .. }), "{error:?}");
    assert!(error.diagnosis().safe.contains("appears in the snapshot list"));
}
