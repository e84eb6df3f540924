//! Tests that a copied snapshot is either byte-identical or absent, whichever backend fails.
//!
//! The tests use two in-memory repositories. The target fails at each operation in turn or
//! silently corrupts writes, and the source returns corrupt data.

use std::sync::Arc;

use etcdr_repository::{
    Error, Location, PublicKey, Repository, Result, SigningKey, StoreFault, TransferError,
};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use etcdr_schemas::{ClusterName, NoProgress, SnapshotId};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::silent_fault::{SilentFault, SilentFaultStore};
use crate::support::{
    AgeKeys, id_at_hour, incompressible_bytes, list_object_keys, read_image_to_end, save,
    test_repository_info, test_retry_policy, test_seal_options, time_at_hour,
};

type Store = Arc<dyn ObjectStore>;

/// A snapshot size that needs more than one part in an upload to a local backend.
const SNAPSHOT_BYTES: usize = 3 << 20;

/// Initializes a repository whose ID differs from the source repository's ID.
async fn init_replica(store: Store, keys: &AgeKeys) -> Repository {
    let info = RepositoryInfo { repository_id: "f".repeat(32), ..test_repository_info(keys) };
    Repository::init_on(store, &Location::memory(), test_retry_policy(), info).await.unwrap()
}

fn generate_signing_keys() -> (SigningKey, PublicKey) {
    let pair = etcdr_repository::sign::generate().unwrap();
    let public = PublicKey::parse(&pair.public_file, "test").unwrap();
    (SigningKey::parse(&pair.secret_file, "test").unwrap(), public)
}

fn copy_record(source: &Repository, target: &Repository) -> CopyRecord {
    CopyRecord {
        copy_of: source.id().to_owned(),
        repository_id: target.id().to_owned(),
        cluster: ClusterName::default(),
        written_at: time_at_hour(9),
    }
}

/// Copies a snapshot with the same steps as the copy operation. Returns the number of bytes sent.
async fn copy(
    source: &Repository,
    target: &Repository,
    id: &SnapshotId,
    signer: Option<&SigningKey>,
) -> Result<u64, TransferError> {
    let original =
        source.original(&ClusterName::default(), id).await.map_err(TransferError::Source)?;
    target
        .record_copy(&copy_record(source, target), signer)
        .await
        .map_err(TransferError::Target)?;
    target.receive(source, &original, &|| Box::pin(std::future::ready(())), &NoProgress).await
}

#[tokio::test]
async fn copy_is_byte_identical_and_opens_with_the_original_keys() {
    let keys = AgeKeys::new();
    let other_keys = AgeKeys::new();
    let (signer, public) = generate_signing_keys();
    let source_store: Store = Arc::new(InMemory::new());
    let target_store: Store = Arc::new(InMemory::new());
    let source = crate::support::init_test_repository(Arc::clone(&source_store), &keys)
        .await
        .with_public_key(public.clone());
    // New snapshots in the target repository are encrypted to a different recipient.
    let target = init_replica(Arc::clone(&target_store), &other_keys).await.with_public_key(public);

    let data = incompressible_bytes(SNAPSHOT_BYTES, 1);
    save(&source, 1, &data, test_seal_options(&keys), Some(&signer)).await.unwrap();
    let sent = copy(&source, &target, &id_at_hour(1), Some(&signer)).await.unwrap();
    assert!(sent > data.len() as u64);

    let snapshot_keys = |object_keys: Vec<String>| -> Vec<String> {
        object_keys
            .into_iter()
            .filter(|key| !key.contains("/copies/") && key.contains('/'))
            .collect()
    };
    let copied = snapshot_keys(list_object_keys(target_store.as_ref()).await);
    assert_eq!(copied, snapshot_keys(list_object_keys(source_store.as_ref()).await));
    assert_eq!(copied.len(), 4, "image, its pieces, manifest, signature: {copied:?}");
    for key in &copied {
        let read_object = |store: Store| async move {
            store.get(&Path::from(key.as_str())).await.unwrap().bytes().await.unwrap()
        };
        assert_eq!(
            read_object(Arc::clone(&target_store)).await,
            read_object(Arc::clone(&source_store)).await,
            "{key}"
        );
    }

    let manifest = target.manifest(&ClusterName::default(), &id_at_hour(1)).await.unwrap().manifest;
    assert!(matches!(
        target.open_image(&manifest.image, &other_keys.identities).await,
        Err(Error::WrongIdentity { .. })
    ));
    let image = target.open_image(&manifest.image, &keys.identities).await.unwrap();
    assert_eq!(read_image_to_end(&image).await, (data, None));
    assert_eq!(
        copy(&source, &target, &id_at_hour(1), None).await.unwrap(),
        0,
        "nothing is sent twice"
    );

    // Copying the copy to a third repository requires a copy record for the first repository.
    let third = init_replica(Arc::new(InMemory::new()), &other_keys).await;
    let original = target.original(&ClusterName::default(), &id_at_hour(1)).await.unwrap();
    let no_throttle = || -> futures_util::future::BoxFuture<'static, ()> { Box::pin(async {}) };
    let error = third.receive(&target, &original, &no_throttle, &NoProgress).await.unwrap_err();
    assert!(matches!(error, TransferError::Target(Error::OtherRepository { .. })), "{error}");
    third.record_copy(&copy_record(&source, &third), None).await.unwrap();
    third.receive(&target, &original, &no_throttle, &NoProgress).await.unwrap();

    // Copying back to the repository that wrote the snapshot requires no copy record.
    let original_repository =
        crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    original_repository.receive(&third, &original, &no_throttle, &NoProgress).await.unwrap();
    original_repository.manifest(&ClusterName::default(), &id_at_hour(1)).await.unwrap();
}

#[tokio::test]
#[ignore = "extended: exhaustive loop"]
async fn target_failure_at_any_operation_leaves_a_complete_copy_or_none() {
    let keys = AgeKeys::new();
    let source = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    save(&source, 1, &incompressible_bytes(SNAPSHOT_BYTES, 2), test_seal_options(&keys), None)
        .await
        .unwrap();

    for mode in FailureMode::ALL {
        let mut failures = 0;
        for operation in 0.. {
            let store = FaultStore::new(Arc::new(InMemory::new()));
            let target = init_replica(Arc::new(store.clone()), &keys).await;

            // The fault is permanent, so retries cannot succeed.
            store.set_fault(Some(Fault { from: operation, to: u64::MAX, mode }));
            let copied = copy(&source, &target, &id_at_hour(1), None).await;
            let fault_not_reached = store.operation_count() <= operation;
            store.set_fault(None);

            let cluster = ClusterName::default();
            let listed = target.list(&cluster).await.unwrap().ids;
            for id in &listed {
                let manifest = target.manifest(&cluster, id).await.unwrap().manifest;
                target.verify_object(&manifest.image, &NoProgress).await.unwrap();
            }
            match copied {
                Ok(_) => assert_eq!(listed, [id_at_hour(1)], "{mode:?} {operation}"),
                Err(_) => failures += 1,
            }
            assert_eq!(store.open_uploads().await, 0, "{mode:?} {operation}");

            // Objects left by the failed copy do not block the next attempt.
            copy(&source, &target, &id_at_hour(1), None).await.unwrap();
            target.manifest(&cluster, &id_at_hour(1)).await.unwrap();
            if fault_not_reached {
                break;
            }
        }
        assert!(failures > 4 || mode == FailureMode::Slow, "{mode:?} failed {failures} times");
    }
}

#[tokio::test]
async fn silent_write_faults_in_the_target_are_detected() {
    let keys = AgeKeys::new();
    let (signer, _) = generate_signing_keys();
    let source = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    // The snapshot fits in one part, because the faulty store does not corrupt multipart uploads.
    save(&source, 1, &incompressible_bytes(100_000, 3), test_seal_options(&keys), Some(&signer))
        .await
        .unwrap();

    let kinds = [
        ("/images/", ".age"),
        ("/manifests/", ".json"),
        ("/manifests/", ".minisig"),
        ("/copies/", ".json"),
        ("/copies/", ".minisig"),
    ];
    for fault in SilentFault::WRITE_FAULTS {
        for (substring, suffix) in kinds {
            let store = SilentFaultStore::default();
            let target = init_replica(Arc::new(store.clone()), &keys).await;

            store.inject_fault(fault, substring, suffix);
            let error = copy(&source, &target, &id_at_hour(1), Some(&signer)).await.unwrap_err();
            assert!(store.clear_fault() > 0, "{fault:?} {substring}");
            let TransferError::Target(error) = error else {
                panic!("{fault:?} {substring}: {error}")
            };
            let is_write_mismatch = error.store_fault() == Some(StoreFault::NotAsWritten);
            let is_image = substring == "/images/";
            assert!(is_write_mismatch || is_image, "{fault:?} {substring}{suffix}: {error}");
            let cluster = ClusterName::default();
            assert_eq!(
                target.list(&cluster).await.unwrap().ids,
                [],
                "{fault:?} {substring}{suffix}"
            );

            copy(&source, &target, &id_at_hour(1), Some(&signer)).await.unwrap();
            target.manifest(&cluster, &id_at_hour(1)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn corrupt_source_snapshot_is_not_copied() {
    let keys = AgeKeys::new();
    let store: Store = Arc::new(InMemory::new());
    let source = crate::support::init_test_repository(Arc::clone(&store), &keys).await;
    let manifest =
        save(&source, 1, &incompressible_bytes(SNAPSHOT_BYTES, 4), test_seal_options(&keys), None)
            .await
            .unwrap();

    let key = Path::from(manifest.image.key.as_str());
    let good = store.get(&key).await.unwrap().bytes().await.unwrap();
    let mut flipped = good.to_vec();
    let truncated = good.slice(..good.len() - 1);
    flipped[SNAPSHOT_BYTES / 2] ^= 1;

    for (bytes, label) in [(flipped.into(), "flipped"), (truncated, "cut")] {
        store.put(&key, bytes.into()).await.unwrap();
        let target_store: Store = Arc::new(InMemory::new());
        let target = init_replica(Arc::clone(&target_store), &keys).await;
        let error = copy(&source, &target, &id_at_hour(1), None).await.unwrap_err();
        assert!(matches!(error, TransferError::Source(_)), "{label}: {error}");
        let remaining = list_object_keys(target_store.as_ref()).await;
        let remaining: Vec<_> = remaining.iter().filter(|key| !key.contains("/copies/")).collect();
        assert_eq!(remaining, ["etcdr.json"], "{label}");

        // Copying an intact replica back repairs the original.
        store.put(&key, good.clone().into()).await.unwrap();
        copy(&source, &target, &id_at_hour(1), None).await.unwrap();
        store.put(&key, vec![0; good.len()].into()).await.unwrap();
        assert!(copy(&target, &source, &id_at_hour(1), None).await.unwrap() > 0);
        source.verify_object(&manifest.image, &NoProgress).await.unwrap();
    }
}

/// An attacker with write access could plant JSON that parses as both a copy record and a manifest.
/// The signing key must therefore sign only records that this process wrote.
#[tokio::test]
async fn planted_copy_record_is_replaced_instead_of_signed() {
    let keys = AgeKeys::new();
    let (signer, public) = generate_signing_keys();
    let source = crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
    save(
        &source,
        1,
        b"0123456789abcdef0123456789abcdef0123456789",
        test_seal_options(&keys),
        Some(&signer),
    )
    .await
    .unwrap();
    let store: Store = Arc::new(InMemory::new());
    let target = init_replica(Arc::clone(&store), &keys).await.with_public_key(public);

    let key = Path::from(format!("default/copies/{}.json", source.id()));
    let mut planted = serde_json::to_value(copy_record(&source, &target)).unwrap();
    planted["image"] = "of the attacker".into();
    store.put(&key, planted.to_string().into()).await.unwrap();

    assert!(
        !target.record_copy(&copy_record(&source, &target), None).await.unwrap(),
        "nobody has signed it"
    );
    assert!(target.record_copy(&copy_record(&source, &target), Some(&signer)).await.unwrap());
    let stored = store.get(&key).await.unwrap().bytes().await.unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains("attacker"));

    copy(&source, &target, &id_at_hour(1), None).await.unwrap();
    target.manifest(&ClusterName::default(), &id_at_hour(1)).await.unwrap();
}
