//! Tests that every snapshot stays decryptable throughout a key rotation, and that the new key
//! alone decrypts all of them afterwards.
//!
//! The storage backend fails from each operation onward, loses a response, or silently mishandles
//! writes.

#![expect(clippy::disallowed_methods, reason = "the store's clock is the real one")]

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::Utc;
use etcdr_repository::keys::{AgePair, generate};
use etcdr_repository::{
    Identities, Location, Recipients, Repository, SealOptions, SigningKey, sign,
};
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{PruneAction, PruneRule, RotateOutcome, RotatedSnapshot};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, NoProgress, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::Error;
use etcdr_upkeep::keys::{RotateRequest, Rotated};
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::silent_fault::{SilentFault, SilentFaultStore};
use crate::support::{
    id_at_hour, incompressible_bytes, list_object_keys, read_image_to_end, save, test_hold,
    test_retry_policy,
};

/// The hours at which the test snapshots are taken.
const HOURS: std::ops::RangeInclusive<u32> = 1..=3;
/// The hour of the snapshot that has a hold.
const HELD_HOUR: u32 = 2;

/// A repository with signed snapshots that are encrypted to the `old` key.
struct Fixture {
    repository: Repository,
    old: AgePair,
    new: AgePair,
    signer: SigningKey,
}

fn snapshot_data(hour: u32) -> Vec<u8> {
    incompressible_bytes(90_000, hour)
}

impl Fixture {
    async fn new(store: Arc<dyn ObjectStore>) -> Self {
        let (old, new) = (generate(), generate());
        let keys = crate::support::AgeKeys {
            recipients: Recipients::parse(&[&old.recipient]).unwrap(),
            identities: Identities::none(),
        };
        let pair = sign::generate().unwrap();
        let signer = || SigningKey::parse(&pair.secret_file, "test").unwrap();
        let repository =
            crate::support::init_test_repository(store, &keys).await.with_signer(Some(signer()));
        // As in the command, the snapshots are then re-encrypted side by side.
        let repository = repository.with_fast_downloads();

        for hour in HOURS {
            let options = SealOptions { level: 1, ..crate::support::test_seal_options(&keys) };
            save(&repository, hour, &snapshot_data(hour), options, Some(&signer())).await.unwrap();
        }
        repository.hold(&ClusterName::default(), &test_hold(HELD_HOUR)).await.unwrap();
        let signer = signer();
        Self { repository, old, new, signer }
    }

    /// Opens the repository without any cached state, as another process would.
    async fn reopen(&self, store: Arc<dyn ObjectStore>) -> Repository {
        Repository::open_on(store, &Location::memory(), test_retry_policy()).await.unwrap()
    }

    async fn rotate(&self, seed: u64) -> Result<Rotated, Error> {
        let both_keys = format!("{}{}", self.old.identity_file, self.new.identity_file);
        let request = RotateRequest {
            repository: &self.repository,
            clusters: &[ClusterName::default()],
            identities: &Identities::parse(&both_keys, "test").unwrap(),
            recipients: &Recipients::parse(&[&self.new.recipient]).unwrap(),
            are_named: true,
            signing_key: Some(&self.signer),
            untried: false,
            memory: &Memory::from_settings(&Settings::default()),
            seed,
            tool_version: "test",
        };
        request.run(&Utc::now, &NoProgress).await
    }

    /// Asserts that every hour has an intact snapshot that the old or new key decrypts, and that
    /// the hold is in place.
    ///
    /// Returns the number of snapshots, and the number that only the old key decrypts.
    async fn assert_readable(&self, repository: &Repository, context: &str) -> (usize, usize) {
        let cluster = ClusterName::default();
        let ids = repository.list(&cluster).await.unwrap().ids;
        let holds = repository.holds(&cluster, Utc::now()).await.unwrap();

        let mut by_hour: BTreeMap<i64, Vec<SnapshotId>> = BTreeMap::new();
        let mut old_key_count = 0;
        for snapshot in &ids {
            let manifest = repository.manifest(&cluster, snapshot).await.unwrap().manifest;
            let identities =
                |pair: &AgePair| Identities::parse(&pair.identity_file, "test").unwrap();
            let image = match repository.open_image(&manifest.image, &identities(&self.new)).await {
                Ok(image) => image,
                Err(_) => {
                    old_key_count += 1;
                    repository.open_image(&manifest.image, &identities(&self.old)).await.unwrap()
                }
            };
            let hour =
                HOURS.into_iter().find(|hour| id_at_hour(*hour).time() == snapshot.time()).unwrap();
            let (bytes, error) = read_image_to_end(&image).await;
            assert_eq!(
                (bytes == snapshot_data(hour), error),
                (true, None),
                "{context}: {snapshot}"
            );
            by_hour.entry(hour.into()).or_default().push(*snapshot);
        }

        assert_eq!(by_hour.len(), HOURS.count(), "{context}: {ids:?}");
        let is_held =
            by_hour[&i64::from(HELD_HOUR)].iter().all(|snapshot| holds.contains_key(snapshot));
        assert!(is_held, "{context}: {holds:?}");
        (ids.len(), old_key_count)
    }

    /// Completes the rotation, and asserts that only re-encrypted snapshots remain.
    async fn finish_rotation(&self, context: &str) {
        let result = self.rotate(999).await.unwrap();
        assert!(result.failure.is_none(), "{context}: {result:?}");
        let counts = self.assert_readable(&self.repository, context).await;
        assert_eq!(counts, (HOURS.count(), 0), "{context}: {result:?}");

        let again = self.rotate(1000).await.unwrap().report;
        assert_eq!((again.snapshots.len(), again.current), (0, 3), "{context}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exhaustive loop"]
async fn backend_failure_at_any_operation_loses_no_snapshot() {
    for (how, step) in [(FailureMode::ServerError, 2), (FailureMode::ResponseLost, 5)] {
        let mut fail_at = 0;
        let mut failure_count = 0;
        loop {
            let inner = Arc::new(InMemory::new());
            let store = FaultStore::new(inner.clone());
            let fixture = Fixture::new(Arc::new(store.clone())).await;

            // Either fail permanently, which simulates a killed process, or lose one response.
            let to = if how == FailureMode::ServerError { u64::MAX } else { fail_at + 1 };
            store.set_fault(Some(Fault { from: fail_at, to, mode: how }));
            let result = fixture.rotate(fail_at).await;
            let is_past_end = store.operation_count() <= fail_at;
            store.set_fault(None);

            let context = format!("{how:?} from {fail_at} on");
            failure_count +=
                usize::from(result.is_err() || result.is_ok_and(|result| result.failure.is_some()));
            fixture.assert_readable(&fixture.reopen(inner).await, &context).await;
            fixture.finish_rotation(&context).await;
            if is_past_end {
                break;
            }
            fail_at += step;
        }

        assert!(fail_at > 60, "{how:?} ended at {fail_at}");
        assert!(
            failure_count > 25 || how == FailureMode::ResponseLost,
            "{how:?} failed {failure_count} times"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupted_writes_lose_no_snapshot() {
    let kinds = [
        ("/images/", ".part"),
        ("/images/", ".age"),
        ("/pieces/", ".sha256"),
        ("/holds/", ".json"),
        ("/manifests/", ".minisig"),
        ("/manifests/", ".json"),
        ("/pruned/", ".json"),
        ("/deleted/", ".json"),
    ];
    for lie in SilentFault::WRITE_FAULTS {
        for (substring, suffix) in kinds {
            let context = format!("{lie:?} {substring}*{suffix}");
            let store = SilentFaultStore::default();
            let fixture = Fixture::new(Arc::new(store.clone())).await;
            store.inject_fault(lie, substring, suffix);

            let result = fixture.rotate(1).await;
            assert!(store.clear_fault() > 0, "{context}: nothing was written");

            let reports_success = result.is_ok_and(|result| {
                let is_rotated = |row: &RotatedSnapshot| row.outcome == RotateOutcome::Rotated;
                result.failure.is_none() && result.report.snapshots.iter().all(is_rotated)
            });
            // If the copy to the final key is missing or short, the snapshot keeps its upload.
            let keeps_upload = suffix == ".age" && lie != SilentFault::FlipBit;
            assert_eq!(reports_success, keeps_upload, "{context}: nobody heard of it");
            fixture.assert_readable(&fixture.repository, &context).await;
            fixture.finish_rotation(&context).await;
        }
    }
}

/// The storage backend fails to delete the old snapshots. A replica is in the same state after it
/// receives copies of re-encrypted snapshots.
#[tokio::test(flavor = "multi_thread")]
async fn prune_deletes_replaced_snapshots_and_counts_each_once() {
    let store = SilentFaultStore::default();
    let fixture = Fixture::new(Arc::new(store.clone())).await;
    store.inject_fault(SilentFault::IgnoreDelete, "/manifests/", ".json");
    let result = fixture.rotate(1).await.unwrap();
    assert!(store.clear_fault() > 0 && result.failure.is_none(), "{result:?}");
    let is_withheld = |row: &RotatedSnapshot| row.outcome == RotateOutcome::Withheld;
    assert!(result.report.snapshots.iter().all(is_withheld), "{result:?}");
    assert_eq!(fixture.assert_readable(&fixture.repository, "both are there").await, (6, 3));

    let policy = Retention { keep_last: Some(3), ..Retention::default() };
    let cluster = ClusterName::default();
    let memory = Memory::from_settings(&Settings::default());
    let grace = Span::days(1);
    let mode = Mode::Execute { by: None };
    let now = Utc::now();
    let rules = Rules { retention: &policy, grace, changes: Span::days(7) };
    let pruned =
        prune::run(&fixture.repository, &cluster, rules, &memory, now, mode, WhenFull::Fail);
    let pruned = pruned.await.unwrap();
    let deleted: Vec<_> =
        pruned.snapshots.iter().filter(|row| row.action == PruneAction::Delete).collect();
    assert_eq!(deleted.len(), 2, "{pruned:?}");
    assert!(deleted.iter().all(|row| row.reasons[0].rule == PruneRule::Replaced), "{pruned:?}");
    assert_eq!(fixture.assert_readable(&fixture.repository, "the held one stays").await, (4, 1));
    fixture.finish_rotation("the rest").await;
}

/// Each rotation reads the originals before another has deleted them, as in a primary repository
/// and its replica.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_was_reencrypted_twice_counts_once() {
    for has_other_key in [false, true] {
        let store = Arc::new(InMemory::new());
        let mut fixture = Fixture::new(store.clone()).await;
        let second = Arc::new(store.fork());
        fixture.rotate(1).await.unwrap();

        let signer = SigningKey::parse(&sign::generate().unwrap().secret_file, "test").unwrap();
        fixture.repository = fixture.reopen(second.clone()).await.with_signer(Some(signer));
        if has_other_key {
            fixture.new = generate();
        }
        fixture.rotate(2).await.unwrap();
        for key in list_object_keys(&*store).await {
            let key = key.into();
            let bytes = store.get(&key).await.unwrap().bytes().await.unwrap();
            second.put(&key, bytes.into()).await.unwrap();
        }

        let (cluster, memory) =
            (ClusterName::default(), Memory::from_settings(&Settings::default()));
        let retention = &Retention { keep_last: Some(3), ..Retention::default() };
        let rules = Rules { retention, grace: Span::days(1), changes: Span::days(7) };
        let (repository, mode) = (&fixture.repository, Mode::Execute { by: None });
        let pruned =
            prune::run(repository, &cluster, rules, &memory, Utc::now(), mode, WhenFull::Fail);
        let pruned = pruned.await.unwrap();

        let ids = repository.list(&cluster).await.unwrap().ids;
        let count = |hour| ids.iter().filter(|id| id.time() == id_at_hour(hour).time()).count();
        // Both copies of the second snapshot are held.
        let expected = if has_other_key { [2, 2, 2] } else { [1, 2, 1] };
        assert_eq!([1, 2, 3].map(count), expected, "{pruned:?}");
    }
}

/// An attacker with write access stores a snapshot that claims to replace an existing one.
#[tokio::test(flavor = "multi_thread")]
async fn forged_replacement_is_not_accepted() {
    let fixture = Fixture::new(Arc::new(InMemory::new())).await;
    let cluster = ClusterName::default();
    let new = crate::support::AgeKeys {
        recipients: Recipients::parse(&[&fixture.new.recipient]).unwrap(),
        identities: Identities::none(),
    };

    // The forged snapshot has the same time and the new recipient, but different contents.
    let forged_id = SnapshotId::new(id_at_hour(1).time(), id_at_hour(1).revision(), 77);
    let options = crate::support::test_seal_options(&new);
    let upload = fixture.repository.begin_image(&cluster, options, forged_id.time(), 77, (), 0);
    let mut upload = upload.await.unwrap();
    upload.write(snapshot_data(9).into()).await.unwrap();
    let (staged, ()) = upload.finish().await.unwrap();
    let stored = fixture.repository.publish_image(staged, &forged_id).await.unwrap();
    let uploaded = fixture.repository.read_back(&stored).await.unwrap();
    let original = fixture.repository.manifest(&cluster, &id_at_hour(1)).await.unwrap().manifest;
    let image = uploaded.describe(original.image.plain_sha256);
    let forged = etcdr_schemas::manifest::Manifest {
        id: forged_id,
        image,
        replaces: Some(id_at_hour(1)),
        ..original
    };
    fixture.repository.commit_without_relinking(forged, None).await.unwrap();

    let result = fixture.rotate(1).await.unwrap();
    assert!(result.failure.is_none(), "{result:?}");
    let row = result.report.snapshots.iter().find(|row| row.id == id_at_hour(1)).unwrap();
    assert_eq!(row.outcome, RotateOutcome::Rotated);
    let replacement = row.replaced_by.unwrap();
    assert_ne!(replacement, forged_id);

    let manifest = fixture.repository.manifest(&cluster, &replacement).await.unwrap().manifest;
    let identity = Identities::parse(&fixture.new.identity_file, "test").unwrap();
    let image = fixture.repository.open_image(&manifest.image, &identity).await.unwrap();
    assert!(read_image_to_end(&image).await.0 == snapshot_data(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_does_not_start_without_the_required_keys() {
    let fixture = Fixture::new(Arc::new(InMemory::new())).await;
    let recipients = Recipients::parse(&[&fixture.new.recipient]).unwrap();
    let memory = Memory::from_settings(&Settings::default());
    let old = Identities::parse(&fixture.old.identity_file, "test").unwrap();
    let none = Identities::none();
    let clusters = [ClusterName::default()];
    let request = RotateRequest {
        repository: &fixture.repository,
        clusters: &clusters,
        identities: &old,
        recipients: &recipients,
        are_named: false,
        signing_key: Some(&fixture.signer),
        untried: false,
        memory: &memory,
        seed: 1,
        tool_version: "test",
    };

    let before = fixture.repository.list(&clusters[0]).await.unwrap().ids;
    let error = request.run(&Utc::now, &NoProgress).await.unwrap_err();
    assert!(matches!(error, Error::UntriedRecipients { .. }), "{error}");
    let unsigned = RotateRequest { signing_key: None, ..request };
    let error = unsigned.run(&Utc::now, &NoProgress).await.unwrap_err();
    assert!(matches!(error, Error::NoSigningKey), "{error}");
    let without_identity =
        RotateRequest { identities: &none, signing_key: Some(&fixture.signer), ..unsigned };
    let error = without_identity.run(&Utc::now, &NoProgress).await.unwrap_err();
    assert!(matches!(error, Error::NoIdentity), "{error}");
    assert_eq!(fixture.repository.list(&clusters[0]).await.unwrap().ids, before);

    let planned = without_identity.plan().await.unwrap();
    assert_eq!((planned.snapshots.len(), planned.current), (3, 0));

    // With `untried`, the rotation does not need the new decryption key.
    let untried = RotateRequest { identities: &old, untried: true, ..without_identity };
    let result = untried.run(&Utc::now, &NoProgress).await.unwrap();
    assert!(result.failure.is_none(), "{result:?}");
    assert_eq!(fixture.assert_readable(&fixture.repository, "untried").await, (3, 0));
}
