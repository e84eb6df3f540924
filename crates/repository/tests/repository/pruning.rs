//! Tests that deletion and garbage collection remove all unneeded objects, and never an object that
//! a snapshot needs.
//!
//! The same steps run against memory, a local disk and an S3 server, and then against a backend
//! that fails at each operation in turn.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::{
    Chain, HoldState, Location, Repository, SigningKey, StoreOptions, SweepOptions,
    VerificationStatus, layout, sign,
};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{PruneOutcome, SweptKind};
use etcdr_schemas::{ClusterName, Hold, NoProgress, Sha256Digest, SnapshotId};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::s3::S3Server;
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, init_test_repository, list_object_keys, save,
    test_manifest, test_repository_info, test_seal_options, time_at_hour,
};

/// Direct access to a repository's objects, bypassing the `Repository` API.
enum RawStorage {
    Memory(Arc<InMemory>),
    /// The directory of a local repository, or of a prefix in the S3 server's bucket.
    Directory(PathBuf),
}

impl RawStorage {
    /// Returns the sorted keys of all objects.
    async fn keys(&self) -> Vec<String> {
        let root = match self {
            Self::Memory(store) => return list_object_keys(store.as_ref()).await,
            Self::Directory(root) => root,
        };

        let mut pending = vec![root.clone()];
        let mut keys = Vec::new();
        while let Some(dir) = pending.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
                match path.is_dir() {
                    true => pending.push(path),
                    // The S3 server's metadata files start with a dot.
                    false if name.rsplit('/').next().unwrap().starts_with('.') => {}
                    false => keys.push(name),
                }
            }
        }
        keys.sort();
        keys
    }

    async fn put(&self, key: &str, bytes: &[u8]) {
        match self {
            Self::Memory(store) => {
                drop(store.put(&Path::from(key), bytes.to_vec().into()).await.unwrap());
            }
            Self::Directory(root) => {
                let path = root.join(key);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, bytes).unwrap();
            }
        }
    }

    /// Moves an object's modification time three days back. Does nothing for in-memory storage.
    fn backdate(&self, key: &str) {
        let Self::Directory(root) = self else { return };
        let file = std::fs::File::options().append(true).open(root.join(key)).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        file.set_modified(modified - std::time::Duration::from_secs(3 * 86_400)).unwrap();
    }

    async fn get(&self, key: &str) -> Vec<u8> {
        match self {
            Self::Memory(store) => {
                store.get(&Path::from(key)).await.unwrap().bytes().await.unwrap().to_vec()
            }
            Self::Directory(root) => std::fs::read(root.join(key)).unwrap(),
        }
    }
}

/// A repository, together with the storage that backs it.
struct TestStore {
    repository: Repository,
    storage: RawStorage,
    server: Option<S3Server>,
    _dir: Option<tempfile::TempDir>,
}

async fn init_in_memory(keys: &AgeKeys) -> TestStore {
    let store = Arc::new(InMemory::new());
    let repository = init_test_repository(store.clone(), keys).await;
    TestStore { repository, storage: RawStorage::Memory(store), server: None, _dir: None }
}

/// Initializes repositories in memory, on disk and on an S3 server, in that order.
async fn init_on_all_backends(keys: &AgeKeys) -> Vec<TestStore> {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("repository");
    let location = Location::directory(root.clone());
    let created =
        Repository::init(&location, &StoreOptions::default(), test_repository_info(keys)).await;
    let storage = RawStorage::Directory(root);
    let disk = TestStore { repository: created.unwrap(), storage, server: None, _dir: Some(dir) };

    let server = S3Server::start().await;
    let location: Location = "s3://bucket/some/prefix".parse().unwrap();
    let created = Repository::init(&location, &server.options(), test_repository_info(keys)).await;
    let storage = RawStorage::Directory(server.bucket_dir().join("some/prefix"));
    let s3 = TestStore { repository: created.unwrap(), storage, server: Some(server), _dir: None };

    vec![init_in_memory(keys).await, disk, s3]
}

fn cluster() -> ClusterName {
    ClusterName::default()
}

/// Returns garbage collection options with the grace period `age`.
fn with_grace(age: Duration) -> SweepOptions {
    SweepOptions { now: far_future(), age, dry_run: false }
}

const NO_GRACE: Duration = Duration::zero();

/// Returns a time later than every object that these tests write, regardless of the current date.
fn far_future() -> DateTime<Utc> {
    time_at_hour(0) + Duration::days(365_000)
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_are_deleted_after_a_day_however_short_the_grace_period() {
    let stores = init_on_all_backends(&AgeKeys::new()).await;
    for TestStore { repository, storage, .. } in &stores[1..] {
        let repository = repository.clone().without_write_condition();
        let vote = |object| format!("default/deltas/votes/{object}/0-1-{:064}.proposed", 0);
        for key in [vote("old"), vote("recent"), "default/claims/newest".to_owned()] {
            storage.put(&key, b"contents").await;
        }
        storage.backdate(&vote("old"));

        let inventory = repository.inventory(&cluster()).await.unwrap();
        repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
        let mut votes = storage.keys().await;
        votes.retain(|key| key.contains("/votes/"));
        assert_eq!(votes, [vote("recent")]);
    }
}

/// Returns the keys of the objects that make up a snapshot.
fn snapshot_keys(id: &SnapshotId, signed: bool) -> Vec<String> {
    let mut keys = vec![
        format!("default/images/{id}.db.zst.age"),
        layout::chunk_list(&cluster(), id).to_string(),
        layout::manifest(&cluster(), id).to_string(),
    ];
    keys.extend(signed.then(|| layout::signature(&cluster(), id).to_string()));
    keys
}

/// Returns the sorted union of `lists`, `extra_keys` and the key of `etcdr.json`.
fn expected_keys(lists: &[Vec<String>], extra_keys: &[&str]) -> Vec<String> {
    let mut keys = lists.concat();
    keys.extend(extra_keys.iter().map(|key| (*key).to_owned()));
    keys.push(layout::REPOSITORY.to_owned());
    keys.sort();
    keys
}

/// Records a snapshot's deletion in the deletion log and then deletes it, as a prune does.
async fn delete(
    repository: &Repository,
    id: SnapshotId,
    now: DateTime<Utc>,
    ignore_hold: bool,
) -> etcdr_repository::Result<PruneOutcome> {
    let inventory = repository.inventory(&cluster()).await?;
    let deletions = vec![(id, "unneeded".to_owned())];
    let recorded =
        repository.record_pruned(&cluster(), &inventory, deletions, Some("a1"), now).await?;
    repository.delete_snapshot(&cluster(), &id, &recorded, now, ignore_hold).await
}

/// Returns the keys outside the deletion log, and the number of deletion log pages.
fn split_off_ledger_pages(keys: Vec<String>) -> (Vec<String>, usize) {
    let pages =
        keys.iter().filter(|key| key.contains("/pruned/") && key.ends_with(".json")).count();
    let rest: Vec<_> = keys.into_iter().filter(|key| !key.contains("/pruned/")).collect();
    (rest, pages)
}

/// Returns the status of the link from a snapshot to its predecessor.
async fn chain(repository: &Repository, id: SnapshotId) -> Chain {
    let loaded = repository.manifest(&cluster(), &id).await.unwrap();
    repository.chain(&loaded).await.unwrap()
}

async fn save_snapshots(
    repository: &Repository,
    keys: &AgeKeys,
    hours: std::ops::Range<u32>,
) -> Vec<Manifest> {
    let mut manifests = Vec::new();
    for hour in hours {
        manifests.push(
            save(repository, hour, &compressible_bytes(20_000), test_seal_options(keys), None)
                .await
                .unwrap(),
        );
    }
    manifests
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_snapshot_is_recoverable_during_the_grace_period() {
    let keys = AgeKeys::new();
    let pair = sign::generate().unwrap();
    let signer = SigningKey::parse(&pair.secret_file, "s").unwrap();
    for TestStore { repository, storage, server: _server, _dir } in
        init_on_all_backends(&keys).await
    {
        let repository = repository.with_signer(SigningKey::parse(&pair.secret_file, "s").ok());
        for hour in 0..4 {
            save(
                &repository,
                hour,
                &compressible_bytes(20_000),
                test_seal_options(&keys),
                Some(&signer),
            )
            .await
            .unwrap();
        }
        let initial_keys = storage.keys().await;

        // The snapshot data is old, but the grace period starts when the manifest is deleted.
        for hour in [0, 1] {
            snapshot_keys(&id_at_hour(hour), true).iter().for_each(|key| storage.backdate(key));
        }
        for hour in [0, 1] {
            let outcome = delete(&repository, id_at_hour(hour), time_at_hour(9), false).await;
            assert_eq!(outcome.unwrap(), PruneOutcome::Deleted);
        }
        let second_delete =
            delete(&repository, id_at_hour(0), time_at_hour(9), false).await.unwrap();
        assert_eq!(second_delete, PruneOutcome::Gone);
        assert_eq!(repository.list(&cluster()).await.unwrap().ids, [id_at_hour(3), id_at_hour(2)]);

        // Regardless of the local clock, the newest object shows that less than an hour has passed.
        let inventory = repository.inventory(&cluster()).await.unwrap();
        let swept =
            repository.sweep(&cluster(), &inventory, with_grace(Duration::hours(1))).await.unwrap();
        assert_eq!((swept.gone, swept.waiting.0), ((0, 0), 2));

        // A local clock that is far behind does not end the grace period either.
        let slow_clock = SweepOptions {
            now: time_at_hour(0) - Duration::days(9999),
            ..with_grace(Duration::hours(1))
        };
        let swept = repository.sweep(&cluster(), &inventory, slow_clock).await.unwrap();
        assert_eq!((swept.gone, swept.waiting.0), ((0, 0), 2));

        // Recover a deleted snapshot by copying its manifest and signature back.
        for name in [format!("{}.json", id_at_hour(1)), format!("{}.json.minisig", id_at_hour(1))] {
            let bytes = storage.get(&format!("default/deleted/{name}")).await;
            storage.put(&format!("default/manifests/{name}"), &bytes).await;
        }
        let public = etcdr_repository::PublicKey::parse(&pair.public_file, "p").unwrap();
        let strict = repository.clone().with_public_key(public);
        let recovered = strict.manifest(&cluster(), &id_at_hour(1)).await.unwrap().manifest;
        strict.verify_object(&recovered.image, &NoProgress).await.unwrap();

        // Without a grace period, the deleted snapshot's objects and both tombstones are removed.
        // The recovered snapshot stays.
        let inventory = repository.inventory(&cluster()).await.unwrap();
        let dry_run_options = SweepOptions { dry_run: true, ..with_grace(NO_GRACE) };
        let planned = repository.sweep(&cluster(), &inventory, dry_run_options).await.unwrap();
        // The deletion log page for the recovered snapshot is removed too, with its signature.
        assert_eq!(planned.gone.0, 8, "{planned:?}");
        let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
        assert_eq!(swept.gone, planned.gone);

        let deleted_keys = snapshot_keys(&id_at_hour(0), true);
        let remaining: Vec<_> =
            initial_keys.into_iter().filter(|key| !deleted_keys.contains(key)).collect();
        assert_eq!(split_off_ledger_pages(storage.keys().await), (remaining, 1));
        assert_eq!(chain(&repository, id_at_hour(1)).await, Chain::Pruned(id_at_hour(0)));
        assert_eq!(chain(&repository, id_at_hour(2)).await, Chain::Follows(id_at_hour(1)));
        assert!(swept.objects.iter().any(|object| object.kind == SweptKind::Image));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_removes_crash_leftovers_and_nothing_else() {
    let keys = AgeKeys::new();
    for TestStore { repository, storage, server: _server, _dir } in
        init_on_all_backends(&keys).await
    {
        save_snapshots(&repository, &keys, 0..2).await;
        let run_time = |hour| time_at_hour(hour).format("%Y%m%dT%H%M%SZ").to_string();
        let garbage = [
            format!("default/images/{}.db.zst.age", id_at_hour(7)),
            "default/images/20261122T010000Z-00000007.part".to_owned(),
            layout::signature(&cluster(), &id_at_hour(7)).to_string(),
            format!("default/claims/hourly/{}/0001.json", run_time(1)),
            format!("default/claims/hourly/{}/0002.json", run_time(1)),
            format!("default/claims/nightly/{}/0001.json", run_time(1)),
            "default/claims/_pause.7/19700101T000000Z/0000.json".to_owned(),
        ];
        let needed = [
            // The newest lock of each schedule is kept, because it shows that the run was taken.
            format!("default/claims/hourly/{}/0001.json", run_time(2)),
            format!("default/claims/nightly/{}/0001.json", run_time(3)),
            // The newest pause record of each cluster is still in effect, however old it is.
            "default/claims/_pause.7/19700101T000001Z/0000.json".to_owned(),
            "default/claims/_pause.8/19700101T000000Z/0000.json".to_owned(),
            // Objects that garbage collection does not own or cannot parse.
            "default/claims/notes.txt".to_owned(),
            format!("default/holds/{}.json", id_at_hour(8)),
            "default/images/README.md".to_owned(),
            "default/pruned/20261122T070000Z-00000007.json".to_owned(),
            "default/reports/audits/20261122T070000Z-00000007-0001.json".to_owned(),
            "other/images/20261122T010000Z-00000007.part".to_owned(),
        ];
        for key in garbage.iter().chain(&needed) {
            storage.put(key, b"x").await;
        }

        let before = storage.keys().await;
        let inventory = repository.inventory(&cluster()).await.unwrap();
        let swept =
            repository.sweep(&cluster(), &inventory, with_grace(Duration::hours(1))).await.unwrap();
        assert_eq!((swept.gone.0, swept.waiting.0), (0, 2));

        if let RawStorage::Directory(_) = storage {
            for key in garbage.iter().chain(&needed) {
                storage.backdate(key);
            }
            let inventory = repository.inventory(&cluster()).await.unwrap();
            let past_grace = SweepOptions { dry_run: true, ..with_grace(Duration::days(2)) };
            assert_eq!(
                repository.sweep(&cluster(), &inventory, past_grace).await.unwrap().gone,
                (7, 7)
            );
            let within_grace = SweepOptions { dry_run: true, ..with_grace(Duration::days(4)) };
            assert_eq!(
                repository.sweep(&cluster(), &inventory, within_grace).await.unwrap().gone,
                (0, 0)
            );
        }

        let dry_run_options = SweepOptions { dry_run: true, ..with_grace(NO_GRACE) };
        assert_eq!(
            repository.sweep(&cluster(), &inventory, dry_run_options).await.unwrap().gone,
            (7, 7)
        );
        assert_eq!(storage.keys().await, before, "a dry run changes nothing");

        let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
        assert_eq!((swept.gone, swept.withheld), ((7, 7), 0));
        let remaining: Vec<_> = before.into_iter().filter(|key| !garbage.contains(key)).collect();
        assert_eq!(storage.keys().await, remaining);
        if let RawStorage::Directory(root) = &storage {
            let run_dir = root.join(format!("default/claims/hourly/{}", run_time(1)));
            let is_s3 = _server.is_some();
            assert!(is_s3 || !run_dir.exists(), "empty folders stay");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_manifest_protects_all_orphan_images() {
    let keys = AgeKeys::new();
    let with_newer_format = |good: &[u8]| {
        let text = String::from_utf8(good.to_vec()).unwrap();
        text.replacen("\"format\": 1", "\"format\": 2", 1).into_bytes()
    };

    for is_truncated in [true, false] {
        let TestStore { repository, storage, .. } = init_in_memory(&keys).await;
        save_snapshots(&repository, &keys, 0..3).await;
        let orphan = format!("default/images/{}.db.zst.age", id_at_hour(7));
        storage.put(&orphan, b"xx").await;
        storage.put("default/claims/a/20200101T000000Z/0001.json", b"x").await;
        storage.put("default/claims/a/20210101T000000Z/0001.json", b"x").await;

        let key = layout::manifest(&cluster(), &id_at_hour(1)).to_string();
        let good = storage.get(&key).await;
        let bad = if is_truncated { b"{".to_vec() } else { with_newer_format(&good) };
        storage.put(&key, &bad).await;

        let inventory = repository.inventory(&cluster()).await.unwrap();
        assert!(inventory.incomplete && inventory.unusable.len() == 1, "{:?}", inventory.unusable);
        assert_eq!(inventory.candidates(&BTreeMap::new(), time_at_hour(99)).len(), 2);
        let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
        // Both the unreadable manifest's image, identified by its key, and the orphan are kept.
        assert_eq!((swept.unsure.0, swept.gone.0), (2, 1), "{swept:?}");

        storage.put(&key, &good).await;
        let inventory = repository.inventory(&cluster()).await.unwrap();
        let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
        assert_eq!((swept.unsure.0, swept.gone), (0, (1, 2)));
        let loaded = repository.manifest(&cluster(), &id_at_hour(1)).await.unwrap();
        repository.verify_object(&loaded.manifest.image, &NoProgress).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_committed_after_the_inventory_protects_its_image() {
    let keys = AgeKeys::new();
    let TestStore { repository, storage, .. } = init_in_memory(&keys).await;
    save_snapshots(&repository, &keys, 0..2).await;

    let data = compressible_bytes(20_000);
    let started = repository
        .begin_image(&cluster(), test_seal_options(&keys), id_at_hour(5).time(), 5, (), 0)
        .await;
    let mut upload = started.unwrap();
    upload.write(data.clone().into()).await.unwrap();
    let (staged, ()) = upload.finish().await.unwrap();
    let stored = repository.publish_image(staged, &id_at_hour(5)).await.unwrap();
    let verified = repository.read_back(&stored).await.unwrap();

    let inventory = repository.inventory(&cluster()).await.unwrap();
    let dry_run_options = SweepOptions { dry_run: true, ..with_grace(NO_GRACE) };
    // Before the commit, the image and its chunk checksums would be removed.
    assert_eq!(repository.sweep(&cluster(), &inventory, dry_run_options).await.unwrap().gone.0, 2);

    let image = verified.describe(Sha256Digest::of(&data));
    let committed = repository
        .commit(test_manifest(&id_at_hour(5), &data, image), None)
        .await
        .unwrap()
        .manifest;
    let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
    assert_eq!(swept.gone.0, 0);
    repository.verify_object(&committed.image, &NoProgress).await.unwrap();
    assert_eq!(
        storage.keys().await,
        expected_keys(
            &[
                snapshot_keys(&id_at_hour(0), false),
                snapshot_keys(&id_at_hour(1), false),
                snapshot_keys(&id_at_hour(5), false)
            ],
            &[]
        )
    );

    // An image is also kept if its new manifest is unreadable.
    storage.put(&format!("default/images/{}.db.zst.age", id_at_hour(9)), b"x").await;
    let inventory = repository.inventory(&cluster()).await.unwrap();
    storage.put(layout::manifest(&cluster(), &id_at_hour(9)).as_ref(), b"{").await;
    let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
    assert_eq!((swept.gone.0, swept.unsure.0, swept.unusable.len()), (0, 1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_data_is_deleted_only_if_its_stored_manifest_names_another_key() {
    let keys = AgeKeys::new();
    let backend = init_on_all_backends(&keys).await.pop().unwrap();
    let TestStore { repository, storage, server, _dir } = backend;
    let renamed = save_snapshots(&repository, &keys, 0..1).await[0].id;
    server.as_ref().unwrap().interceptor.reject("CopyObject", "AccessDenied", usize::MAX);
    let staged = save_snapshots(&repository, &keys, 1..2).await[0].id;
    let expected = storage.keys().await;
    storage.put(layout::staging(&cluster(), renamed.time(), renamed.nonce()).as_ref(), b"x").await;

    // The sweep plans to delete both, as it would if a manifest appeared after its listing.
    let mut inventory = repository.inventory(&cluster()).await.unwrap();
    inventory.entries.get_mut(&staged).unwrap().image = "default/images/other".into();
    repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
    assert_eq!(storage.keys().await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn grace_period_applies_to_an_image_under_its_staging_key() {
    let keys = AgeKeys::new();
    let backend = init_on_all_backends(&keys).await.pop().unwrap();
    let TestStore { repository, storage, server, _dir } = backend;
    let interceptor = server.as_ref().unwrap().interceptor.clone();
    interceptor.reject("CopyObject", "AccessDenied", usize::MAX);
    let manifests = save_snapshots(&repository, &keys, 0..2).await;
    assert!(manifests[0].image.key.ends_with(".part"), "{}", manifests[0].image.key);

    delete(&repository, id_at_hour(0), time_at_hour(9), false).await.unwrap();
    let inventory = repository.inventory(&cluster()).await.unwrap();
    let swept =
        repository.sweep(&cluster(), &inventory, with_grace(Duration::hours(1))).await.unwrap();
    assert_eq!((swept.gone.0, swept.waiting.0), (0, 1));

    // Without a grace period, the objects are removed even if the local clock is behind.
    let slow_clock =
        SweepOptions { now: time_at_hour(0) - Duration::days(9999), ..with_grace(NO_GRACE) };
    let swept = repository.sweep(&cluster(), &inventory, slow_clock).await.unwrap();
    assert_eq!(swept.gone.0, 3, "{swept:?}");

    let manifest = layout::manifest(&cluster(), &id_at_hour(1));
    let chunk_list = layout::chunk_list(&cluster(), &id_at_hour(1));
    let remaining = [manifests[1].image.key.as_str(), manifest.as_ref(), chunk_list.as_ref()];
    assert_eq!(split_off_ledger_pages(storage.keys().await), (expected_keys(&[], &remaining), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn backend_that_denies_deletes_keeps_snapshots_intact_and_accepts_saves() {
    let keys = AgeKeys::new();
    let TestStore { repository, storage, server, _dir } =
        init_on_all_backends(&keys).await.pop().unwrap();
    let interceptor = server.as_ref().unwrap().interceptor.clone();
    save_snapshots(&repository, &keys, 0..2).await;
    storage.put(&format!("default/images/{}.db.zst.age", id_at_hour(7)), b"x").await;

    for operation in ["DeleteObjects", "DeleteObject"] {
        interceptor.reject(operation, "AccessDenied", usize::MAX);
    }
    let outcome = delete(&repository, id_at_hour(0), time_at_hour(9), false).await.unwrap();
    assert_eq!(outcome, PruneOutcome::Withheld);

    let manifests = save_snapshots(&repository, &keys, 2..3).await;
    let inventory = repository.inventory(&cluster()).await.unwrap();
    let swept = repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
    assert_eq!(swept.gone, (0, 0));
    // The withheld objects are the orphan, the new snapshot's staging copy, and the log page and
    // tombstone of the failed deletion.
    assert_eq!(swept.withheld, 4, "{swept:?}");

    interceptor.clear();
    for hour in 0..3 {
        let loaded = repository.manifest(&cluster(), &id_at_hour(hour)).await.unwrap();
        repository.verify_object(&loaded.manifest.image, &NoProgress).await.unwrap();
    }
    assert!(!manifests[0].image.key.ends_with(".part"));

    // If the deletion cannot be logged, both the manifest and the snapshot data are kept.
    let inventory = repository.inventory(&cluster()).await.unwrap();
    repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.unwrap();
    let snapshots = [
        snapshot_keys(&id_at_hour(0), false),
        snapshot_keys(&id_at_hour(1), false),
        snapshot_keys(&id_at_hour(2), false),
    ];
    assert_eq!(storage.keys().await, expected_keys(&snapshots, &[]));

    interceptor.reject("PutObject", "AccessDenied", usize::MAX);
    let outcome = delete(&repository, id_at_hour(0), time_at_hour(9), false).await.unwrap();
    assert_eq!(outcome, PruneOutcome::Withheld, "nothing can be noted");
    assert_eq!(storage.keys().await, expected_keys(&snapshots, &[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_are_checked_at_deletion_and_can_be_released() {
    let keys = AgeKeys::new();
    for TestStore { repository, storage, server: _server, _dir } in
        init_on_all_backends(&keys).await
    {
        save_snapshots(&repository, &keys, 0..3).await;
        let hold = |hour, expires_at| Hold {
            snapshot: id_at_hour(hour),
            reason: "ticket 42".to_owned(),
            by: Some("ops".to_owned()),
            created_at: time_at_hour(9),
            expires_at,
            stream: None,
            holders: Vec::new(),
            of_archive: Some(false),
            extra: serde_json::Map::new(),
        };

        repository.hold(&cluster(), &hold(0, None)).await.unwrap();
        repository.hold(&cluster(), &hold(1, Some(time_at_hour(10)))).await.unwrap();
        storage.put(layout::hold(&cluster(), &id_at_hour(2)).as_ref(), b"{").await;
        let holds = repository.holds(&cluster(), time_at_hour(10)).await.unwrap();
        let held: Vec<_> = holds.values().map(|state| state.hold_description().is_some()).collect();
        assert_eq!(held, [true, false, true], "{holds:?}");
        assert!(matches!(holds[&id_at_hour(2)], HoldState::Unreadable(_)));
        assert!(holds[&id_at_hour(0)].hold_description().unwrap().contains("by ops: ticket 42"));

        for (hour, now, outcome) in [
            (0, 10, PruneOutcome::Held),
            (1, 9, PruneOutcome::Held),
            (2, 10, PruneOutcome::Held),
            (1, 10, PruneOutcome::Deleted),
        ] {
            let actual = delete(&repository, id_at_hour(hour), time_at_hour(now), false).await;
            assert_eq!(actual.unwrap(), outcome, "{hour} at {now}");
        }

        // A hold file that names another snapshot is not trusted, but still protects this snapshot.
        let foreign = storage.get(layout::hold(&cluster(), &id_at_hour(0)).as_ref()).await;
        storage.put(layout::hold(&cluster(), &id_at_hour(2)).as_ref(), &foreign).await;
        let state = repository
            .hold_of(&cluster(), &id_at_hour(2), time_at_hour(10))
            .await
            .unwrap()
            .unwrap();
        assert!(matches!(state, HoldState::Unreadable(_)), "{state:?}");

        assert!(repository.release(&cluster(), &id_at_hour(0)).await.unwrap());
        assert!(!repository.release(&cluster(), &id_at_hour(0)).await.unwrap());

        // An expired hold is removed together with its snapshot.
        let holds = repository.holds(&cluster(), time_at_hour(10)).await.unwrap();
        assert_eq!(holds.keys().copied().collect::<Vec<_>>(), [id_at_hour(2)]);
        delete(&repository, id_at_hour(2), time_at_hour(10), true).await.unwrap();
        assert!(repository.holds(&cluster(), time_at_hour(10)).await.unwrap().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_with_missing_or_truncated_image_counts_as_corrupt() {
    let keys = AgeKeys::new();
    let TestStore { repository, storage, .. } = init_in_memory(&keys).await;
    let manifests = save_snapshots(&repository, &keys, 0..3).await;

    let RawStorage::Memory(store) = &storage else { unreachable!() };
    store.delete(&Path::from(manifests[2].image.key.as_str())).await.unwrap();
    storage.put(&manifests[1].image.key, b"cut").await;

    let inventory = repository.inventory(&cluster()).await.unwrap();
    let audited = BTreeMap::from([
        (id_at_hour(0), VerificationStatus::Audited),
        (id_at_hour(1), VerificationStatus::Audited),
    ]);
    let proofs: Vec<_> = inventory
        .candidates(&audited, time_at_hour(99))
        .iter()
        .map(|candidate| candidate.proof)
        .collect();
    assert_eq!(
        proofs,
        [VerificationStatus::Damaged, VerificationStatus::Damaged, VerificationStatus::Audited]
    );
}

/// Deletes two of four snapshots and runs garbage collection.
async fn prune(repository: &Repository, now: DateTime<Utc>) -> etcdr_repository::Result<()> {
    let inventory = repository.inventory(&cluster()).await?;
    let deletions = [0, 2].map(|hour| (id_at_hour(hour), "unneeded".to_owned())).to_vec();
    let recorded = repository.record_pruned(&cluster(), &inventory, deletions, None, now).await?;
    for hour in [0, 2] {
        repository.delete_snapshot(&cluster(), &id_at_hour(hour), &recorded, now, false).await?;
    }
    repository.sweep(&cluster(), &inventory, with_grace(NO_GRACE)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exhaustive loop"]
async fn interrupted_prune_leaves_intact_snapshots_and_the_next_prune_finishes() {
    let keys = AgeKeys::new();
    let expected = expected_keys(
        &[snapshot_keys(&id_at_hour(1), true), snapshot_keys(&id_at_hour(3), true)],
        &[],
    );
    let pair = sign::generate().unwrap();
    let signer = SigningKey::parse(&pair.secret_file, "s").unwrap();
    let data = compressible_bytes(5_000);
    let mut operations = None;

    for mode in [FailureMode::ServerError, FailureMode::ResponseLost, FailureMode::PermissionDenied]
    {
        for operation in 0.. {
            let inner = Arc::new(InMemory::new());
            let store = FaultStore::new(inner.clone());
            let repository = init_test_repository(Arc::new(store.clone()), &keys).await;
            let repository = repository.with_signer(SigningKey::parse(&pair.secret_file, "s").ok());
            for hour in 0..4 {
                let saved = save(&repository, hour, &data, test_seal_options(&keys), Some(&signer));
                saved.await.unwrap();
            }

            let storage = RawStorage::Memory(inner);
            storage.put(&format!("default/images/{}.db.zst.age", id_at_hour(7)), b"x").await;
            storage.put("default/images/20261122T010000Z-00000007.part", b"x").await;

            // Every operation from this one onward fails, which leaves the same state as a kill.
            store.set_fault(Some(Fault { from: operation, to: u64::MAX, mode }));
            let outcome = prune(&repository, time_at_hour(9)).await;
            let count = store.operation_count();
            store.set_fault(None);

            let listed = repository.list(&cluster()).await.unwrap().ids;
            for kept in [id_at_hour(1), id_at_hour(3)] {
                assert!(listed.contains(&kept), "{mode:?} at {operation}: {kept} is gone");
            }
            for id in &listed {
                let loaded = repository.manifest(&cluster(), id).await.unwrap();
                repository.verify_object(&loaded.manifest.image, &NoProgress).await.unwrap();
                let link = repository.chain(&loaded).await.unwrap();
                assert!(
                    !matches!(link, Chain::Broken { .. }),
                    "{mode:?} at {operation}: {id}: {link:?}"
                );
            }

            prune(&repository, time_at_hour(10)).await.unwrap();
            let remaining = split_off_ledger_pages(storage.keys().await);
            assert_eq!(remaining, (expected.clone(), 1), "{mode:?} at {operation}: {outcome:?}");
            assert_eq!(
                chain(&repository, id_at_hour(3)).await,
                Chain::Pruned(id_at_hour(2)),
                "{mode:?} at {operation}"
            );
            if outcome.is_ok() && count <= operation {
                operations = operations.max(Some(operation));
                break;
            }
        }
    }

    assert!(operations.unwrap() > 25, "{operations:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_hold_updates_do_not_overwrite_each_other() {
    let repository =
        Arc::new(init_test_repository(Arc::new(InMemory::new()), &AgeKeys::new()).await);
    let spawn_update = |writer: usize| {
        let repository = Arc::clone(&repository);
        tokio::spawn(async move {
            // Each writer appends its number to the hold's reason.
            let append_writer = |state| {
                let before = match state {
                    Some(HoldState::Holds(hold)) => hold.reason,
                    _ => String::new(),
                };
                let others = before.replace(&format!(" {writer}"), "");
                Some(Hold { reason: format!("{others} {writer}"), ..crate::support::test_hold(1) })
            };
            repository.change_hold(&cluster(), &id_at_hour(1), time_at_hour(3), append_writer).await
        })
    };

    for task in [0, 1, 2, 3, 4, 5].map(spawn_update) {
        task.await.unwrap().unwrap().unwrap();
    }

    let Some(HoldState::Holds(combined)) =
        repository.hold_of(&cluster(), &id_at_hour(1), time_at_hour(3)).await.unwrap()
    else {
        panic!("it is not held");
    };
    let mut names: Vec<_> = combined.reason.split_whitespace().collect();
    names.sort_unstable();
    assert_eq!(names, ["0", "1", "2", "3", "4", "5"]);
}
