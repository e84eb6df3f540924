//! A conformance suite that runs the same tests against memory, a local disk and an S3 server.
//! `make test-azure` adds Azurite, and `make test-ceph` adds Ceph RGW.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use etcdr_repository::{
    Chain, Error, HoldState, Identities, Location, PublicKey, Repository, SealOptions, SigningKey,
    SnapshotName, StoreOptions, SweepOptions, SweepSummary, keys, sign,
};
use etcdr_schemas::hold::Hold;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{PruneOutcome, SignatureState, SweptKind};
use etcdr_schemas::repository::{AgentRecipients, RepositoryInfo};
use etcdr_schemas::{ClusterName, Diagnose, ExitCode, NoProgress, ReadAt, Sha256Digest};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use proptest::prelude::*;

use crate::support::s3::S3Server;
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, incompressible_bytes, read_image_to_end, save,
    test_hold, test_repository_info, test_seal_options, time_at_hour,
};

/// A repository location, together with the server or temporary directory that backs it.
struct TestStore {
    location: Location,
    options: StoreOptions,
    server: Option<S3Server>,
    dir: Option<tempfile::TempDir>,
    /// `true` for a versioned bucket of Ceph RGW 16, which has no conditional writes.
    is_versioned: bool,
}

impl TestStore {
    fn disk() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::directory(dir.path().join("repository"));
        Self {
            location,
            options: StoreOptions::default(),
            server: None,
            dir: Some(dir),
            is_versioned: false,
        }
    }

    async fn s3() -> Self {
        let server = S3Server::start().await;
        let location = "s3://bucket/some/prefix".parse().unwrap();
        Self {
            location,
            options: server.options(),
            server: Some(server),
            dir: None,
            is_versioned: false,
        }
    }

    /// Returns a new prefix in each bucket of the server that a script has started, if any.
    fn external() -> impl Iterator<Item = Self> {
        static NEXT_PREFIX: AtomicU32 = AtomicU32::new(0);
        let buckets = [
            ("az", "ETCDR_TEST_AZURE_CONTAINER", false),
            ("s3", "ETCDR_TEST_CEPH_BUCKET", false),
            ("s3", "ETCDR_TEST_CEPH_VERSIONED_BUCKET", true),
        ];
        buckets.into_iter().filter_map(|(scheme, variable, is_versioned)| {
            let bucket = std::env::var(variable).ok()?;
            let prefix = NEXT_PREFIX.fetch_add(1, Ordering::Relaxed);
            let location = format!("{scheme}://{bucket}/conformance/{prefix}").parse().unwrap();
            let own = if scheme == "az" { "AZURE_STORAGE_" } else { "AWS_" };
            let variables = std::env::vars().filter(|(name, _)| name.starts_with(own));
            let options = StoreOptions::from_variables(variables);
            Some(Self { location, options, server: None, dir: None, is_versioned })
        })
    }

    /// Counts the files that incomplete uploads have left in the backend.
    fn leftover_count(&self) -> usize {
        let image_dirs = ["default", "other"].map(|cluster| format!("repository/{cluster}/images"));
        let listings = image_dirs.into_iter().filter_map(|image_dir| {
            self.dir.as_ref().and_then(|dir| std::fs::read_dir(dir.path().join(image_dir)).ok())
        });
        let names = listings.flatten().map(|entry| entry.unwrap().file_name());
        let on_disk = names
            .filter(|name| {
                name.to_string_lossy().contains(".part") || name.to_string_lossy().contains('#')
            })
            .count();
        on_disk + self.server.as_ref().map_or(0, |server| server.incomplete_upload_files().len())
    }
}

/// Initializes one repository on each kind of storage backend.
async fn init_on_all_backends(keys: &AgeKeys) -> Vec<(Repository, Option<TestStore>)> {
    let memory = crate::support::init_test_repository(Arc::new(InMemory::new()), keys).await;
    let mut repositories = vec![(memory, None)];
    for backend in
        [TestStore::disk(), TestStore::s3().await].into_iter().chain(TestStore::external())
    {
        let created =
            Repository::init(&backend.location, &backend.options, test_repository_info(keys))
                .await
                .unwrap();
        let expected_info = RepositoryInfo {
            conditional_writes: Some(!backend.is_versioned),
            ..test_repository_info(keys)
        };
        assert_eq!(created.info(), &expected_info);
        let opened = Repository::open(&backend.location, &backend.options).await.unwrap();
        assert_eq!(opened.info(), &expected_info);
        repositories.push((opened, Some(backend)));
    }
    repositories
}

/// Asserts that both sequential and random access to the snapshot data return `expected`.
async fn check_content(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    expected: &[u8],
) {
    let image = repository.open_image(&manifest.image, identities).await.unwrap();
    let (actual, error) = read_image_to_end(&image).await;
    assert_eq!(error, None);
    assert!(actual == expected);

    let random = image.random();
    let expected = expected.to_vec();
    let check_random_access = move || {
        assert_eq!(random.size(), expected.len() as u64);
        for offset in [0, 1, expected.len() / 2, expected.len() - 1] {
            let len = (expected.len() - offset).min(5_000_000);
            let mut buf = vec![0; len];
            random.read_exact_at(&mut buf, offset as u64).unwrap();
            assert!(buf == expected[offset..offset + len]);
        }

        // Read forward and backward from several threads at once, so that they share frames.
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let (random, expected) = (&random, &expected);
                scope.spawn(move || {
                    for step in 0..8 {
                        let step = if thread % 2 == 0 { step } else { 7 - step };
                        let offset = expected.len() / 8 * step;
                        let mut buf = vec![0; (expected.len() - offset).min(70_000)];
                        random.read_exact_at(&mut buf, offset as u64).unwrap();
                        assert!(buf == expected[offset..offset + buf.len()]);
                    }
                });
            }
        });

        let mut past_end = [0; 2];
        assert!(random.read_exact_at(&mut past_end, expected.len() as u64 - 1).is_err());
    };
    tokio::task::spawn_blocking(check_random_access).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_snapshots_can_be_listed_and_read() {
    let keys = AgeKeys::new();
    // Less than one frame, exactly one frame, one frame plus a byte, and several upload parts.
    let sizes = [33, 4 << 20, (4 << 20) + 1, 20 << 20];
    for (repository, backend) in init_on_all_backends(&keys).await {
        let cluster = ClusterName::default();
        for (hour, size) in (0..).zip(sizes) {
            let data = incompressible_bytes(size, hour);
            let manifest =
                save(&repository, hour, &data, test_seal_options(&keys), None).await.unwrap();
            // Deleted objects can be billed, so the data keeps its staging key there.
            let is_azure = repository.location().to_string().starts_with("az://");
            let is_versioned = backend.as_ref().is_some_and(|it| it.is_versioned);
            let suffix = if is_azure || is_versioned { ".part" } else { ".db.zst.age" };
            assert!(manifest.image.key.ends_with(suffix), "{}", manifest.image.key);
            repository.verify_object(&manifest.image, &NoProgress).await.unwrap();
            let loaded = repository.manifest(&cluster, &id_at_hour(hour)).await.unwrap();
            assert_eq!(loaded.manifest, manifest);
            assert_eq!(loaded.signature, SignatureState::Unsigned);
            check_content(&repository, &manifest, &keys.identities, &data).await;
        }

        let listing = repository.list(&cluster).await.unwrap();
        assert_eq!(listing.ids, [id_at_hour(3), id_at_hour(2), id_at_hour(1), id_at_hour(0)]);
        assert_eq!(repository.clusters().await.unwrap(), std::slice::from_ref(&cluster));
        let name: SnapshotName = "@r1001".parse().unwrap();
        assert_eq!(
            repository.resolve(&cluster, &name, time_at_hour(99)).await.unwrap(),
            id_at_hour(1)
        );

        let (good, unusable) = repository.manifests(&cluster, &listing.ids).await;
        assert_eq!((good.len(), unusable.len()), (4, 0));
        assert_eq!(repository.chain(&good[3]).await.unwrap(), Chain::First);
        assert_eq!(repository.chain(&good[0]).await.unwrap(), Chain::Follows(id_at_hour(2)));
        assert_eq!(backend.map_or(0, |backend| backend.leftover_count()), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_id_can_be_committed_only_once() {
    let keys = AgeKeys::new();
    for (repository, _backend) in init_on_all_backends(&keys).await {
        let data = compressible_bytes(100_000);
        let first = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap();
        let error = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::Claimed, "{error}");

        let mut other = first.clone();
        other.tool_version = "other".to_owned();
        let error = repository.commit(other, None).await.unwrap_err();
        assert!(matches!(error, Error::AlreadyExists { .. }), "{error}");
        let loaded = repository.manifest(&ClusterName::default(), &id_at_hour(1)).await.unwrap();
        assert_eq!(loaded.manifest, first);

        // An identical existing manifest indicates a write whose response was lost, not a conflict.
        repository.commit(first, None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_can_be_changed_and_released() {
    let (cluster, id, now) = (ClusterName::default(), id_at_hour(1), time_at_hour(2));
    for (repository, _backend) in init_on_all_backends(&AgeKeys::new()).await {
        for reason in ["first", "second", "third"] {
            let hold = Hold { reason: reason.to_owned(), ..test_hold(1) };
            repository.change_hold(&cluster, &id, now, |_| Some(hold.clone())).await.unwrap();
            let stored = repository.hold_of(&cluster, &id, now).await.unwrap();
            assert!(matches!(stored, Some(HoldState::Holds(it)) if it.reason == reason));
        }
        assert!(repository.release(&cluster, &id).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_init_fails_and_missing_repositories_are_reported() {
    let keys = AgeKeys::new();
    for (repository, backend) in init_on_all_backends(&keys).await {
        let Some(backend) = backend else { continue };
        let mut other = test_repository_info(&keys);
        other.repository_id = "f".repeat(32);
        let error = Repository::init(&backend.location, &backend.options, other).await.unwrap_err();
        assert!(matches!(&error, Error::AlreadyRepository { .. }), "{error}");
        assert_eq!(error.exit_code(), ExitCode::Failed);
        let reopened = Repository::open(&backend.location, &backend.options).await.unwrap();
        assert_eq!(reopened.info(), repository.info());
    }

    let backend = TestStore::s3().await;
    for location in ["s3://bucket/elsewhere", "s3://no-such-bucket/x", "/no/such/directory"] {
        let location: Location = location.parse().unwrap();
        let error = Repository::open(&location, &backend.options).await.unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::RepositoryMissing, "{error}");
    }

    let parentless: Location = "/no/such/directory".parse().unwrap();
    let created =
        Repository::init(&parentless, &backend.options, test_repository_info(&keys)).await;
    assert!(matches!(created, Err(Error::ParentMissing { .. })));
}

/// Otherwise the empty mount point of an unmounted disk would be mistaken for the repository.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_written_after_the_disk_is_unmounted() {
    let backend = TestStore::disk();
    let repository = Repository::init(
        &backend.location,
        &backend.options,
        test_repository_info(&AgeKeys::new()),
    )
    .await;
    let repository = repository.unwrap();
    let url = backend.location.to_string();
    let root = std::path::Path::new(url.trim_start_matches("file://"));

    std::fs::rename(root, root.with_extension("away")).unwrap();
    std::fs::create_dir(root).unwrap();

    let announcement = AgentRecipients {
        agent: "a".to_owned(),
        recipients: Vec::new(),
        written_at: chrono::DateTime::UNIX_EPOCH,
        member: None,
    };
    let error =
        repository.announce_recipients(&ClusterName::default(), &announcement).await.unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::RepositoryMissing, "{error}");
    assert_eq!(std::fs::read_dir(root).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn init_requires_recipients_unless_explicitly_unencrypted() {
    let backend = TestStore::disk();
    let mut info = test_repository_info(&AgeKeys::new());
    info.recipients.clear();
    let result = Repository::init(&backend.location, &backend.options, info.clone()).await;
    assert!(matches!(result, Err(Error::NoRecipients)));
    assert!(Repository::open(&backend.location, &backend.options).await.is_err());

    info.unencrypted = true;
    let created = Repository::init(&backend.location, &backend.options, info).await.unwrap();
    assert!(created.default_recipients().unwrap().is_none());

    let data = compressible_bytes(9_000_000);
    let plain = SealOptions::new(created.default_recipients().unwrap());
    let manifest = save(&created, 0, &data, plain, None).await.unwrap();
    assert!(manifest.image.key.ends_with(".db.zst"), "{}", manifest.image.key);
    check_content(&created, &manifest, &Identities::none(), &data).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_age_and_zstd_decode_an_image() {
    let keys = AgeKeys::new();
    let store = Arc::new(InMemory::new());
    let repository = crate::support::init_test_repository(store.clone(), &keys).await;
    let pair = keys::generate();
    let recipients = etcdr_repository::Recipients::parse(&[&pair.recipient]).unwrap();
    let data = compressible_bytes(9_000_000);
    let seal_options = SealOptions::new(Some(recipients));
    let manifest = save(&repository, 0, &data, seal_options, None).await.unwrap();

    let stored = store.get(&Path::from(manifest.image.key.as_str())).await.unwrap();
    let stored = stored.bytes().await.unwrap();

    // Decrypt with age, then decompress with a streaming zstd decoder that ignores the seek table.
    let secret = pair.identity_file.lines().last().unwrap();
    let identity: age::x25519::Identity = secret.parse().unwrap();
    let compressed = age::decrypt(&identity, &stored).unwrap();
    assert!(compressed.starts_with(&[0x50, 0x2A, 0x4D, 0x18]), "no states to hash from");
    assert!(zstd::decode_all(compressed.as_slice()).unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn signatures_are_enforced_if_a_public_key_is_configured() {
    let keys = AgeKeys::new();
    let own_pair = sign::generate().unwrap();
    let other_pair = sign::generate().unwrap();
    let signer = SigningKey::parse(&own_pair.secret_file, "s").unwrap();
    let public_key = |pair: &sign::SigningPair| PublicKey::parse(&pair.public_file, "p").unwrap();
    let cluster = ClusterName::default();

    for (repository, _backend) in init_on_all_backends(&keys).await {
        let data = compressible_bytes(50_000);
        save(&repository, 0, &data, test_seal_options(&keys), None).await.unwrap();
        save(&repository, 1, &data, test_seal_options(&keys), Some(&signer)).await.unwrap();
        let state = repository.manifest(&cluster, &id_at_hour(1)).await.unwrap().signature;
        assert_eq!(state, SignatureState::NotChecked);
        let listing = repository.list(&cluster).await.unwrap();
        let is_signed = |hour| {
            listing.shown.get(&id_at_hour(hour)).is_some_and(|stamps| stamps.signature.is_some())
        };
        assert!(is_signed(1) && !is_signed(0));

        let strict = repository.clone().with_public_key(public_key(&own_pair));
        let state = strict.manifest(&cluster, &id_at_hour(1)).await.unwrap().signature;
        assert_eq!(state, SignatureState::Verified);
        let unsigned = strict.manifest(&cluster, &id_at_hour(0)).await.unwrap_err();
        assert!(matches!(unsigned, Error::Unsigned { .. }), "{unsigned}");
        assert_eq!(unsigned.exit_code(), ExitCode::Key);

        let with_wrong_key = repository.clone().with_public_key(public_key(&other_pair));
        let mismatch = with_wrong_key.manifest(&cluster, &id_at_hour(1)).await.unwrap_err();
        assert!(matches!(mismatch, Error::BadSignature { .. }), "{mismatch}");
        let (good, unusable) = strict.manifests(&cluster, &listing.ids).await;
        assert_eq!((good.len(), unusable.len()), (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn orphan_image_is_not_listed_and_missing_image_is_corruption() {
    let keys = AgeKeys::new();
    for (repository, backend) in init_on_all_backends(&keys).await {
        let cluster = ClusterName::default();
        let mut upload = repository
            .begin_image(&cluster, test_seal_options(&keys), id_at_hour(5).time(), 5, (), 0)
            .await
            .unwrap();
        upload.write(compressible_bytes(40_000).into()).await.unwrap();
        let (staged, ()) = upload.finish().await.unwrap();
        assert!(repository.list(&cluster).await.unwrap().ids.is_empty());

        let stored = repository.publish_image(staged, &id_at_hour(5)).await.unwrap();
        let verified = repository.read_back(&stored).await.unwrap();
        let image = verified.describe(Sha256Digest::of(&compressible_bytes(40_000)));
        repository.discard(stored).await.unwrap();

        let error = repository.verify_object(&image, &NoProgress).await.unwrap_err();
        assert!(matches!(error, Error::ImageMissing { .. }), "{error}");
        assert_eq!(error.exit_code(), ExitCode::Damaged);
        let error = repository.open_image(&image, &keys.identities).await.err().unwrap();
        assert!(matches!(error, Error::ImageMissing { .. }), "{error}");
        assert_eq!(backend.map_or(0, |backend| backend.leftover_count()), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_uploads_leave_nothing_in_the_store() {
    let keys = AgeKeys::new();
    for (repository, backend) in init_on_all_backends(&keys).await {
        let cluster = ClusterName::default();
        let data = incompressible_bytes(20 << 20, 1);
        for abort_explicitly in [true, false] {
            let started = repository
                .begin_image(&cluster, test_seal_options(&keys), id_at_hour(1).time(), 1, (), 0)
                .await;
            let mut upload = started.unwrap();
            for chunk in data.chunks(1 << 20) {
                upload.write(chunk.to_vec().into()).await.unwrap();
            }
            if abort_explicitly {
                upload.abort().await;
                assert_eq!(backend.as_ref().map_or(0, TestStore::leftover_count), 0);
            }
        }

        // The second upload was dropped without an abort, so it is cleaned up in the background.
        for _ in 0..9000 {
            if backend.as_ref().map_or(0, TestStore::leftover_count) == 0 {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        assert_eq!(
            backend.as_ref().map_or(0, TestStore::leftover_count),
            0,
            "{}",
            repository.location()
        );
    }
}

/// Uploads one part and then leaks the upload, as a killed process would.
async fn abandon_upload(store: &dyn ObjectStore, key: &str) {
    let mut upload = store.put_multipart(&Path::from(key)).await.unwrap();
    upload.put_part(incompressible_bytes(5 << 20, 1).into()).await.unwrap();
    std::mem::forget(upload);
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_aborts_only_the_abandoned_uploads_of_its_cluster() {
    let keys = AgeKeys::new();
    let cluster = ClusterName::default();
    let data = compressible_bytes(50_000);
    for backend in [TestStore::disk(), TestStore::s3().await] {
        let repository =
            Repository::init(&backend.location, &backend.options, test_repository_info(&keys))
                .await;
        let repository = repository.unwrap();
        let (raw_store, root): (Arc<dyn ObjectStore>, _) = match &backend.dir {
            Some(dir) => (Arc::new(LocalFileSystem::new_with_prefix(dir).unwrap()), "repository"),
            None => (Arc::new(backend.server.as_ref().unwrap().client()), "some/prefix"),
        };

        let manifest = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap();
        for key in [
            "default/images/20261122T070000Z-00000001.part",
            "default/images/20261122T070000Z-00000002.part",
            "default/images/20261122T070000Z-r00000000000000000005-1a2b3c4d.db.zst.age",
        ] {
            abandon_upload(raw_store.as_ref(), &format!("{root}/{key}")).await;
        }
        // The sweep must not touch another program's upload or another cluster's upload.
        let foreign_key = "default/images/theirs.bin";
        for key in [foreign_key, "other/images/20261122T070000Z-00000003.part"] {
            abandon_upload(raw_store.as_ref(), &format!("{root}/{key}")).await;
        }

        let initial_leftovers = backend.leftover_count();
        let sweep = async |age: chrono::Duration, dry_run: bool| {
            // Ages are measured by the backend's clock, so a local time far in the future has no
            // effect.
            let now = id_at_hour(1).time() + chrono::Duration::days(36_500);
            let sweep_options = SweepOptions { now, age, dry_run };
            let inventory = repository.inventory(&cluster).await.unwrap();
            repository.sweep(&cluster, &inventory, sweep_options).await.unwrap()
        };

        // By the backend's clock, all uploads are still within the grace period.
        assert_eq!(sweep(chrono::Duration::hours(1), false).await.gone, (0, 0));
        assert_eq!(backend.leftover_count(), initial_leftovers);

        let summary = |swept: &SweepSummary| {
            let mut keys: Vec<_> =
                swept.objects.iter().map(|object| (object.key.clone(), object.kind)).collect();
            keys.sort();
            keys
        };
        let planned = sweep(chrono::Duration::zero(), true).await;
        assert_eq!(planned.gone.0, 3, "{planned:?}");
        assert_eq!(backend.leftover_count(), initial_leftovers);

        let swept = sweep(chrono::Duration::zero(), false).await;
        assert_eq!(summary(&swept), summary(&planned));
        assert!(swept.objects.iter().all(|object| object.outcome == Some(PruneOutcome::Deleted)));
        assert!(swept.objects.iter().all(|object| object.kind == SweptKind::Part));
        assert_eq!(backend.leftover_count(), initial_leftovers / 5 * 2);
        assert_eq!(sweep(chrono::Duration::zero(), false).await.gone, (0, 0));
        check_content(&repository, &manifest, &keys.identities, &data).await;

        // The sweep skips uploads if the server cannot list them, and retries transient errors.
        let Some(server) = &backend.server else { continue };
        abandon_upload(
            raw_store.as_ref(),
            &format!("{root}/default/images/20261122T070000Z-00000004.part"),
        )
        .await;
        for code in ["AccessDenied", "NotImplemented"] {
            server.interceptor.reject("ListMultipartUploads", code, 1);
            assert_eq!(sweep(chrono::Duration::zero(), false).await.gone, (0, 0), "{code}");
        }

        server.interceptor.reject("ListMultipartUploads", "InternalError", 2);
        server.interceptor.reject("AbortMultipartUpload", "AccessDenied", 1);
        assert_eq!(sweep(chrono::Duration::zero(), false).await.withheld, 1);
        server.interceptor.reject("AbortMultipartUpload", "InternalError", 2);
        assert_eq!(sweep(chrono::Duration::zero(), false).await.gone.0, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_abort_of_an_upload_is_retried() {
    let keys = AgeKeys::new();
    let backend = TestStore::s3().await;
    let server = backend.server.as_ref().unwrap();
    let repository =
        Repository::init(&backend.location, &backend.options, test_repository_info(&keys))
            .await
            .unwrap();

    let started_at = std::time::Instant::now();
    server.interceptor.reject("AbortMultipartUpload", "AccessDenied", 1);
    // A rejection that arrives before the part has been sent breaks the connection, which causes a
    // retry.
    server.interceptor.reject("UploadPart", "AccessDenied", 100);

    let data = incompressible_bytes(20 << 20, 1);
    assert!(save(&repository, 1, &data, test_seal_options(&keys), None).await.is_err());
    assert_eq!(backend.leftover_count(), 0, "after {:?}", started_at.elapsed());
    assert!(repository.list(&ClusterName::default()).await.unwrap().ids.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: slow"]
async fn transient_s3_errors_are_retried_and_access_denied_is_reported() {
    let keys = AgeKeys::new();
    let backend = TestStore::s3().await;
    let interceptor = backend.server.as_ref().unwrap().interceptor.clone();
    // Allow enough time for the retries even on a busy host.
    let store_options =
        StoreOptions { retry_for: std::time::Duration::from_secs(30), ..backend.options.clone() };
    let repository =
        Repository::init(&backend.location, &store_options, test_repository_info(&keys))
            .await
            .unwrap();

    let data = incompressible_bytes(20 << 20, 3);
    for (hour, operation) in (0..).zip([
        "CreateMultipartUpload",
        "UploadPart",
        "CompleteMultipartUpload",
        "GetObject",
        "HeadObject",
    ]) {
        interceptor.reject(operation, "InternalError", 2);
        let manifest =
            save(&repository, hour, &data, test_seal_options(&keys), None).await.unwrap();
        interceptor.reject("GetObject", "SlowDown", 2);
        check_content(&repository, &manifest, &keys.identities, &data).await;
        interceptor.clear();
    }

    for operation in ["CreateMultipartUpload", "UploadPart", "CompleteMultipartUpload", "PutObject"]
    {
        interceptor.reject(operation, "AccessDenied", usize::MAX);
        let error = save(&repository, 9, &data, test_seal_options(&keys), None).await.unwrap_err();
        assert!(error.is_permanent(), "{operation}: {error}");
        assert!(error.to_string().contains("permission denied"), "{operation}: {error}");
        interceptor.clear();
        assert!(
            !repository.list(&ClusterName::default()).await.unwrap().ids.contains(&id_at_hour(9))
        );
        assert!(backend.leftover_count() == 0, "{operation}");
        if operation != "PutObject" {
            continue;
        }
    }

    // If the backend denies copies, the image stays under its staging key. Denied deletes do not
    // fail a save either.
    interceptor.reject("CopyObject", "AccessDenied", usize::MAX);
    let manifest = save(&repository, 10, &data, test_seal_options(&keys), None).await.unwrap();
    assert!(manifest.image.key.ends_with(".part"), "{}", manifest.image.key);
    interceptor.clear();

    interceptor.reject("DeleteObjects", "AccessDenied", usize::MAX);
    interceptor.reject("DeleteObject", "AccessDenied", usize::MAX);
    let manifest = save(&repository, 11, &data, test_seal_options(&keys), None).await.unwrap();
    check_content(&repository, &manifest, &keys.identities, &data).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_endpoint_is_not_reported_as_a_missing_repository() {
    let backend = TestStore::s3().await;
    let mut options = backend.options.clone();
    options.retries = 1;
    options.variables.insert("AWS_ENDPOINT_URL".to_owned(), "http://127.0.0.1:1".to_owned());
    let error = Repository::open(&backend.location, &options).await.unwrap_err();
    assert!(matches!(error, Error::Store { .. }) && !error.is_permanent(), "{error}");

    let mut options = backend.options.clone();
    options.variables.insert("AWS_SECRET_ACCESS_KEY".to_owned(), "hunter2".to_owned());
    let error = Repository::open(&backend.location, &options).await.unwrap_err();
    assert!(error.is_permanent() && error.exit_code() == ExitCode::Failed, "{error}");
    assert!(!error.to_string().contains("hunter2"), "{error}");

    let mut options = backend.options.clone();
    options.ca_bundle = Some(tempfile::NamedTempFile::new().unwrap().path().to_owned());
    assert!(Repository::open(&backend.location, &options).await.is_err());
}

#[test]
fn random_access_reads_match_the_original_data() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let keys = AgeKeys::new();
    // Slightly more than seven frames, which exceeds the frame cache.
    let data = incompressible_bytes((28 << 20) + 12_345, 5);
    let image = runtime.block_on(async {
        let repository =
            crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
        let manifest = save(&repository, 0, &data, test_seal_options(&keys), None).await.unwrap();
        repository.open_image(&manifest.image, &keys.identities).await.unwrap().random()
    });

    let ranges = (0..data.len(), 0usize..9_000_000);
    proptest!(ProptestConfig::with_cases(60), |((offset, len) in ranges)| {
        let mut buf = vec![0; len];
        let outcome = image.read_exact_at(&mut buf, offset as u64);
        prop_assert_eq!(outcome.is_ok(), offset + len <= data.len());
        if outcome.is_ok() {
            prop_assert!(buf == data[offset..offset + len]);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn image_keeps_its_staging_key_on_backends_that_bill_for_deleted_objects() {
    let keys = AgeKeys::new();
    let data = incompressible_bytes(100_000, 3);
    for (url, keeps_staging_key) in
        [("gs://bucket/x", true), ("az://container/x", true), ("memory:", false)]
    {
        let store = Arc::new(InMemory::new());
        let location = url.parse().unwrap();
        let retry_policy = crate::support::test_retry_policy();
        let repository =
            Repository::init_on(store, &location, retry_policy, test_repository_info(&keys))
                .await
                .unwrap();
        let manifest = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap();
        assert_eq!(
            manifest.image.key.ends_with(".part"),
            keeps_staging_key,
            "{url}: {}",
            manifest.image.key
        );
        check_content(&repository, &manifest, &keys.identities, &data).await;
    }
}
