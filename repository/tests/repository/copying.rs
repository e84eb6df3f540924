//! Goal: a copy is the snapshot byte by byte, or it is not there, whatever either store does.
//! Method: two repositories in memory; the one copied into fails at each of its operations in turn,
//! or lies; the one copied from gives other bytes.

use std::sync::Arc;

use crate::support::fault::{Fault, FaultStore, How};
use crate::support::liar::{Lie, LyingStore};
use crate::support::{Keys, drain, id, info, keys_in, noise, options, patience, save, time};
use etcdr_repository::{
    Error, Location, PublicKey, Repository, Result, SigningKey, StoreFault, TransferError,
};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use etcdr_schemas::{ClusterName, Hidden, SnapshotId};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

type Store = Arc<dyn ObjectStore>;

/// More than one part of an upload to a local store.
const SIZE: usize = 3 << 20;

async fn second(store: Store, keys: &Keys) -> Repository {
    let info = RepositoryInfo { repository_id: "f".repeat(32), ..info(keys) };
    Repository::init_on(store, &Location::memory(), patience(), info).await.unwrap()
}

fn signing() -> (SigningKey, PublicKey) {
    let pair = etcdr_repository::sign::generate().unwrap();
    let public = PublicKey::parse(&pair.public_file, "test").unwrap();
    (SigningKey::parse(&pair.secret_file, "test").unwrap(), public)
}

fn record(from: &Repository, to: &Repository) -> CopyRecord {
    CopyRecord {
        copy_of: from.id().to_owned(),
        repository_id: to.id().to_owned(),
        cluster: ClusterName::default(),
        written_at: time(9),
    }
}

/// A whole copy, as the operation makes it.
async fn copy(
    from: &Repository,
    to: &Repository,
    id: &SnapshotId,
    signer: Option<&SigningKey>,
) -> Result<u64, TransferError> {
    let original =
        from.original(&ClusterName::default(), id).await.map_err(TransferError::Source)?;
    to.record_copy(&record(from, to), signer).await.map_err(TransferError::Target)?;
    to.receive(from, &original, &|| Box::pin(std::future::ready(())), &Hidden).await
}

#[tokio::test]
async fn a_copy_is_the_snapshot_byte_by_byte_and_opens_with_its_keys() {
    let (keys, others, (signer, public)) = (Keys::new(), Keys::new(), signing());
    let (here, there): (Store, Store) = (Arc::new(InMemory::new()), Arc::new(InMemory::new()));
    let from = crate::support::init(Arc::clone(&here), &keys).await.with_public_key(public.clone());
    // Saves into the second repository are encrypted to somebody else.
    let to = second(Arc::clone(&there), &others).await.with_public_key(public);
    let data = noise(SIZE, 1);
    save(&from, 1, &data, options(&keys), Some(&signer)).await.unwrap();
    let sent = copy(&from, &to, &id(1), Some(&signer)).await.unwrap();
    assert!(sent > data.len() as u64);
    let of_snapshots = |all: Vec<String>| -> Vec<String> {
        all.into_iter().filter(|key| !key.contains("/copies/") && key.contains('/')).collect()
    };
    let copied = of_snapshots(keys_in(there.as_ref()).await);
    assert_eq!(copied, of_snapshots(keys_in(here.as_ref()).await));
    assert_eq!(copied.len(), 4, "image, its pieces, manifest, signature: {copied:?}");
    for key in &copied {
        let of = |store: Store| async move {
            store.get(&Path::from(key.as_str())).await.unwrap().bytes().await.unwrap()
        };
        assert_eq!(of(Arc::clone(&there)).await, of(Arc::clone(&here)).await, "{key}");
    }
    let manifest = to.manifest(&ClusterName::default(), &id(1)).await.unwrap().manifest;
    assert!(matches!(
        to.open_image(&manifest.image, &others.identities).await,
        Err(Error::WrongIdentity { .. })
    ));
    let image = to.open_image(&manifest.image, &keys.identities).await.unwrap();
    assert_eq!(drain(&image).await, (data, None));
    assert_eq!(copy(&from, &to, &id(1), None).await.unwrap(), 0, "nothing is sent twice");
    // And on: a copy of the copy, which needs a record of the first repository.
    let third = second(Arc::new(InMemory::new()), &others).await;
    let original = to.original(&ClusterName::default(), &id(1)).await.unwrap();
    let ready = || -> futures_util::future::BoxFuture<'static, ()> { Box::pin(async {}) };
    let refused = third.receive(&to, &original, &ready, &Hidden).await.unwrap_err();
    assert!(matches!(refused, TransferError::Target(Error::OtherRepository { .. })), "{refused}");
    third.record_copy(&record(&from, &third), None).await.unwrap();
    third.receive(&to, &original, &ready, &Hidden).await.unwrap();
    // Back where it was written, no record is needed.
    let again = crate::support::init(Arc::new(InMemory::new()), &keys).await;
    again.receive(&third, &original, &ready, &Hidden).await.unwrap();
    again.manifest(&ClusterName::default(), &id(1)).await.unwrap();
}

#[tokio::test]
#[ignore = "extended: exhaustive loop"]
async fn a_target_that_fails_anywhere_lists_whole_copies_or_none() {
    let keys = Keys::new();
    let from = crate::support::init(Arc::new(InMemory::new()), &keys).await;
    save(&from, 1, &noise(SIZE, 2), options(&keys), None).await.unwrap();
    for how in How::ALL {
        let mut failed = 0;
        for at in 0.. {
            let store = FaultStore::new(Arc::new(InMemory::new()));
            let to = second(Arc::new(store.clone()), &keys).await;
            // Until the end: nothing mends itself.
            store.set(Some(Fault { from: at, to: u64::MAX, how }));
            let copied = copy(&from, &to, &id(1), None).await;
            let over = store.operations() <= at;
            store.set(None);
            let cluster = ClusterName::default();
            let listed = to.list(&cluster).await.unwrap().ids;
            for id in &listed {
                let manifest = to.manifest(&cluster, id).await.unwrap().manifest;
                to.verify_object(&manifest.image, &Hidden).await.unwrap();
            }
            match copied {
                Ok(_) => assert_eq!(listed, [id(1)], "{how:?} {at}"),
                Err(_) => failed += 1,
            }
            assert_eq!(store.open_uploads().await, 0, "{how:?} {at}");
            // What is left of it is no obstacle.
            copy(&from, &to, &id(1), None).await.unwrap();
            to.manifest(&cluster, &id(1)).await.unwrap();
            if over {
                break;
            }
        }
        assert!(failed > 4 || how == How::Slow, "{how:?} failed {failed} times");
    }
}

#[tokio::test]
async fn a_target_that_lies_is_found_out() {
    let (keys, (signer, _)) = (Keys::new(), signing());
    let from = crate::support::init(Arc::new(InMemory::new()), &keys).await;
    // One part: the store that lies does so about whole objects.
    save(&from, 1, &noise(100_000, 3), options(&keys), Some(&signer)).await.unwrap();
    let kinds = [
        ("/images/", ".age"),
        ("/manifests/", ".json"),
        ("/manifests/", ".minisig"),
        ("/copies/", ".json"),
        ("/copies/", ".minisig"),
    ];
    for lie in Lie::OF_WRITES {
        for (part, end) in kinds {
            let store = LyingStore::default();
            let to = second(Arc::new(store.clone()), &keys).await;
            store.lie(lie, part, end);
            let error = copy(&from, &to, &id(1), Some(&signer)).await.unwrap_err();
            assert!(store.repent() > 0, "{lie:?} {part}");
            let TransferError::Target(error) = error else { panic!("{lie:?} {part}: {error}") };
            let said = error.store_fault() == Some(StoreFault::NotAsWritten);
            let of_the_image = part == "/images/";
            assert!(said || of_the_image, "{lie:?} {part}{end}: {error}");
            let cluster = ClusterName::default();
            assert_eq!(to.list(&cluster).await.unwrap().ids, [], "{lie:?} {part}{end}");
            copy(&from, &to, &id(1), Some(&signer)).await.unwrap();
            to.manifest(&cluster, &id(1)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn what_is_damaged_where_it_is_does_not_appear_anywhere_else() {
    let keys = Keys::new();
    let store: Store = Arc::new(InMemory::new());
    let from = crate::support::init(Arc::clone(&store), &keys).await;
    let manifest = save(&from, 1, &noise(SIZE, 4), options(&keys), None).await.unwrap();
    let key = Path::from(manifest.image.key.as_str());
    let good = store.get(&key).await.unwrap().bytes().await.unwrap();
    let (mut flipped, cut) = (good.to_vec(), good.slice(..good.len() - 1));
    flipped[SIZE / 2] ^= 1;
    for (bytes, what) in [(flipped.into(), "flipped"), (cut, "cut")] {
        store.put(&key, bytes.into()).await.unwrap();
        let there: Store = Arc::new(InMemory::new());
        let to = second(Arc::clone(&there), &keys).await;
        let error = copy(&from, &to, &id(1), None).await.unwrap_err();
        assert!(matches!(error, TransferError::Source(_)), "{what}: {error}");
        let left = keys_in(there.as_ref()).await;
        let left: Vec<_> = left.iter().filter(|key| !key.contains("/copies/")).collect();
        assert_eq!(left, ["etcdr.json"], "{what}");
        // A copy that is whole mends the original.
        store.put(&key, good.clone().into()).await.unwrap();
        copy(&from, &to, &id(1), None).await.unwrap();
        store.put(&key, vec![0; good.len()].into()).await.unwrap();
        assert!(copy(&to, &from, &id(1), None).await.unwrap() > 0);
        from.verify_object(&manifest.image, &Hidden).await.unwrap();
    }
}

/// Whoever can write to the store could put a text there that is a record, and a manifest as well:
/// the key signs only what was written here.
#[tokio::test]
async fn a_record_of_somebody_else_is_replaced_and_never_signed() {
    let (keys, (signer, public)) = (Keys::new(), signing());
    let from = crate::support::init(Arc::new(InMemory::new()), &keys).await;
    save(&from, 1, b"0123456789abcdef0123456789abcdef0123456789", options(&keys), Some(&signer))
        .await
        .unwrap();
    let store: Store = Arc::new(InMemory::new());
    let to = second(Arc::clone(&store), &keys).await.with_public_key(public);
    let key = Path::from(format!("default/copies/{}.json", from.id()));
    let mut planted = serde_json::to_value(record(&from, &to)).unwrap();
    planted["image"] = "of the attacker".into();
    store.put(&key, planted.to_string().into()).await.unwrap();
    assert!(!to.record_copy(&record(&from, &to), None).await.unwrap(), "nobody has signed it");
    assert!(to.record_copy(&record(&from, &to), Some(&signer)).await.unwrap());
    let now = store.get(&key).await.unwrap().bytes().await.unwrap();
    assert!(!String::from_utf8_lossy(&now).contains("attacker"));
    copy(&from, &to, &id(1), None).await.unwrap();
    to.manifest(&ClusterName::default(), &id(1)).await.unwrap();
}
