//! Tests that no failure at any step leaves an incomplete snapshot, and that corruption is
//! detected.

use std::sync::Arc;

use bytes::Bytes;
use etcdr_repository::{BoxError, Error, Identities, Repository, SealOptions, Tap, layout};
use etcdr_schemas::manifest::{Codec, Compression, Image, Manifest};
use etcdr_schemas::{ClusterName, Diagnose, ExitCode, NoProgress, ReadAt, Sha256Digest};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, incompressible_bytes, init_test_repository,
    list_object_keys, read_image_to_end, save, test_manifest, test_seal_options,
};

/// An in-memory repository behind a store that injects faults.
struct Fixture {
    inner: Arc<InMemory>,
    store: FaultStore,
    repository: Repository,
    keys: AgeKeys,
}

impl Fixture {
    async fn new() -> Self {
        let inner = Arc::new(InMemory::new());
        let keys = AgeKeys::new();
        let store = FaultStore::new(inner.clone());
        let repository = init_test_repository(Arc::new(store.clone()), &keys).await;
        Self { inner, store, repository, keys }
    }

    /// Asserts that the snapshot for `hour` is listed and intact exactly if its save succeeded, and
    /// that no upload remains open.
    async fn assert_consistent(&self, hour: u32, outcome: &Result<Manifest, Error>, context: &str) {
        self.store.set_fault(None);
        let ids = self.repository.list(&ClusterName::default()).await.unwrap().ids;
        assert_eq!(ids.contains(&id_at_hour(hour)), outcome.is_ok(), "{context}: {outcome:?}");
        if let Ok(manifest) = outcome {
            self.repository.verify_object(&manifest.image, &NoProgress).await.unwrap();
        }
        assert_eq!(self.store.open_uploads().await, 0, "{context}");
    }

    async fn put(&self, key: &str, bytes: Vec<u8>) {
        self.inner.put(&Path::from(key), bytes.into()).await.unwrap();
    }

    async fn get(&self, key: &str) -> Vec<u8> {
        let object = self.inner.get(&Path::from(key)).await.unwrap();
        object.bytes().await.unwrap().to_vec()
    }

    /// Reads all snapshot data. Panics if a successful read returns wrong bytes, or if a failed
    /// read returns every byte.
    async fn read(
        &self,
        image: &Image,
        identities: &Identities,
        expected: &[u8],
    ) -> Result<(), String> {
        let opened = self.repository.open_image(image, identities).await;
        let opened = opened.map_err(|error| error.to_string())?;

        let (actual, error) = read_image_to_end(&opened).await;
        match error {
            None => {
                assert!(actual == expected, "wrong bytes passed for right ones");
                Ok(())
            }
            Some(error) => {
                assert!(actual.len() < expected.len(), "the last chunk came out: {error}");
                Err(error)
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exhaustive loop"]
async fn failure_at_any_operation_leaves_no_incomplete_snapshot() {
    let fixture = Fixture::new().await;
    let mut hour = 0;
    // The first upload has one part, and the second has three.
    for data in [compressible_bytes(300_000), incompressible_bytes(18 << 20, 1)] {
        hour += 1;
        fixture.store.set_fault(None);
        save(&fixture.repository, hour, &data, test_seal_options(&fixture.keys), None)
            .await
            .unwrap();
        let operations = fixture.store.operation_count();
        assert!(operations >= 6, "{operations}");

        let exhaustive = data.len() < 1 << 20 || std::env::var_os("ETCDR_TEST_ROUNDS").is_some();
        for (mode_index, mode) in (0..).zip(FailureMode::ALL) {
            // For the large upload, each operation fails in only one mode, unless
            // `ETCDR_TEST_ROUNDS` is set.
            for operation in (0..operations).filter(|operation| {
                exhaustive || operation % FailureMode::ALL.len() as u64 == mode_index
            }) {
                hour += 1;
                fixture.store.set_fault(Some(Fault { from: operation, to: operation + 1, mode }));
                let outcome =
                    save(&fixture.repository, hour, &data, test_seal_options(&fixture.keys), None)
                        .await;
                fixture
                    .assert_consistent(
                        hour,
                        &outcome,
                        &format!("{mode:?} at operation {operation}"),
                    )
                    .await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permanent_failure_is_reported_and_leaves_no_manifest() {
    let fixture = Fixture::new().await;
    let data = incompressible_bytes(18 << 20, 2);
    for (hour, mode) in
        (1..).zip([FailureMode::PermissionDenied, FailureMode::DiskFull, FailureMode::ServerError])
    {
        for from in 0..5 {
            fixture.store.set_fault(Some(Fault { from, to: u64::MAX, mode }));
            let error =
                save(&fixture.repository, hour, &data, test_seal_options(&fixture.keys), None)
                    .await;
            let error = error.unwrap_err();

            let Error::Store { fault, .. } = &error else { panic!("{error}") };
            let description = fault.to_string();
            match mode {
                FailureMode::PermissionDenied => assert_eq!(description, "permission denied"),
                FailureMode::DiskFull => assert_eq!(description, "no space left"),
                _ => assert!(!error.is_permanent()),
            }
            assert_eq!(error.exit_code(), ExitCode::Failed);
            fixture.assert_consistent(hour, &Err(error), "for good").await;
        }
    }

    let object_keys = list_object_keys(fixture.inner.as_ref()).await;
    assert!(!object_keys.iter().any(|key| key.contains("/manifests/")), "{object_keys:?}");
}

/// A tap that fails after a given number of bytes, or when the stream ends.
struct FailingTap {
    remaining_bytes: u64,
    fails_at_end: bool,
}

impl Tap for FailingTap {
    fn feed(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.remaining_bytes =
            self.remaining_bytes.checked_sub(bytes.len() as u64).ok_or("too many bytes")?;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), BoxError> {
        if self.fails_at_end { Err("the digest does not match".into()) } else { Ok(()) }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_aborted_at_any_offset_leaves_no_objects() {
    let fixture = Fixture::new().await;
    let data = incompressible_bytes(220_000, 3);
    let cluster = ClusterName::default();
    let before = list_object_keys(fixture.inner.as_ref()).await;

    for length in (0..data.len()).step_by(1_000) {
        let tap = FailingTap { remaining_bytes: u64::MAX, fails_at_end: false };
        let options = test_seal_options(&fixture.keys);
        let started = fixture
            .repository
            .begin_image(&cluster, options, id_at_hour(1).time(), 1, tap, 0)
            .await;
        let mut upload = started.unwrap();
        for chunk in data[..length].chunks(7_000) {
            upload.write(Bytes::copy_from_slice(chunk)).await.unwrap();
        }
        upload.abort().await;
    }

    assert_eq!(list_object_keys(fixture.inner.as_ref()).await, before);
    assert_eq!(fixture.store.open_uploads().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tap_error_at_any_offset_leaves_no_objects() {
    let fixture = Fixture::new().await;
    let data = incompressible_bytes(220_000, 4);
    let cluster = ClusterName::default();
    let before = list_object_keys(fixture.inner.as_ref()).await;

    let failing_midway = (0..data.len() as u64)
        .step_by(1_000)
        .map(|remaining_bytes| FailingTap { remaining_bytes, fails_at_end: false });
    for tap in failing_midway.chain([FailingTap { remaining_bytes: u64::MAX, fails_at_end: true }])
    {
        let options = test_seal_options(&fixture.keys);
        let started = fixture
            .repository
            .begin_image(&cluster, options, id_at_hour(1).time(), 1, tap, 0)
            .await;
        let mut upload = started.unwrap();
        let mut outcome = Ok(());
        for chunk in data.chunks(7_000) {
            outcome = upload.write(Bytes::copy_from_slice(chunk)).await;
            if outcome.is_err() {
                break;
            }
        }

        let error = match outcome {
            Err(error) => error,
            Ok(()) => upload.finish().await.err().unwrap(),
        };
        assert!(matches!(&error, Error::Tap(_)), "{error}");
    }

    assert_eq!(list_object_keys(fixture.inner.as_ref()).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_back_mismatch_at_any_offset_fails_the_save() {
    let fixture = Fixture::new().await;
    let data = incompressible_bytes(200_000, 5);
    // Encryption is off because the age header varies in length, and the test needs a fixed size.
    let plain = || SealOptions { level: 1, ..SealOptions::new(None) };
    let intact = save(&fixture.repository, 0, &data, plain(), None).await.unwrap();
    let size = intact.image.stored_size;

    let offsets = (0..size).step_by(usize::try_from(size / 210).unwrap()).chain([size - 1]);
    for (hour, offset) in (1..).zip(offsets) {
        fixture.store.flip_bit_on_read(Some(offset));
        let outcome = save(&fixture.repository, hour, &data, plain(), None).await;
        fixture.store.flip_bit_on_read(None);
        assert!(matches!(outcome, Err(Error::DigestMismatch { .. })), "byte {offset}: {outcome:?}");
        fixture.assert_consistent(hour, &outcome, "flipped").await;
    }

    // The failed saves left no snapshot data behind.
    let object_keys = list_object_keys(fixture.inner.as_ref()).await;
    assert_eq!(
        object_keys.iter().filter(|key| key.contains("/images/")).count(),
        1,
        "{object_keys:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flips_and_truncation_of_an_image_are_detected() {
    let fixture = Fixture::new().await;
    let data = compressible_bytes(4_300_000);
    for (hour, recipients) in (0..).zip([Some(fixture.keys.recipients.clone()), None]) {
        let seal_options = SealOptions { level: 1, ..SealOptions::new(recipients) };
        let saved = save(&fixture.repository, hour, &data, seal_options, None).await.unwrap();
        let good = fixture.get(&saved.image.key).await;
        let identities = &fixture.keys.identities;
        fixture.read(&saved.image, identities, &data).await.unwrap();

        // Cover the whole seek table and a sample of the other bytes.
        let tail = good.len() - 50..good.len();
        for offset in (0..good.len()).step_by(good.len() / 60).chain(tail) {
            let mut bad = good.clone();
            bad[offset] ^= 1 << (offset % 8);
            // An attacker can also put the checksum of the corrupt bytes into an unsigned manifest.
            let mut tampered = saved.image.clone();
            tampered.stored_sha256 = Sha256Digest::of(&bad);
            fixture.put(&saved.image.key, bad).await;
            fixture.read(&saved.image, identities, &data).await.unwrap_err();
            fixture.read(&tampered, identities, &data).await.unwrap_err();
            let error =
                fixture.repository.verify_object(&saved.image, &NoProgress).await.unwrap_err();
            assert_eq!(error.exit_code(), ExitCode::Damaged);
        }

        for length in [0, 1, good.len() / 2, good.len() - 1] {
            fixture.put(&saved.image.key, good[..length].to_vec()).await;
            fixture.read(&saved.image, identities, &data).await.unwrap_err();
            let mut tampered = saved.image.clone();
            tampered.stored_size = length as u64;
            fixture.read(&tampered, identities, &data).await.unwrap_err();
        }

        fixture.put(&saved.image.key, good).await;
        fixture.read(&saved.image, identities, &data).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tampered_image_fields_in_a_manifest_are_detected() {
    let fixture = Fixture::new().await;
    let data = compressible_bytes(9_000_000);
    let image = save(&fixture.repository, 0, &data, test_seal_options(&fixture.keys), None)
        .await
        .unwrap()
        .image;

    let tamper = |change: fn(&mut Image)| {
        let mut tampered = image.clone();
        change(&mut tampered);
        tampered
    };
    let zstd = |frame_size| Some(Compression::Zstd { level: 3, frame_size });
    let with_frame_size = |frame_size| {
        let mut tampered = image.clone();
        tampered.codec.compression = zstd(frame_size);
        tampered
    };

    let cases = [
        tamper(|image| image.plain_size += 1),
        tamper(|image| image.plain_size = u64::MAX),
        tamper(|image| image.plain_size = 33),
        tamper(|image| image.stored_size += 1),
        tamper(|image| image.stored_size = u64::MAX),
        tamper(|image| image.plain_sha256 = Some(Sha256Digest::of(b""))),
        tamper(|image| (image.stored_sha256, image.chunk_list) = (Sha256Digest::of(b""), None)),
        tamper(|image| image.codec = Codec::default()),
        tamper(|image| image.codec.encryption = None),
        tamper(|image| image.key = "default/manifests/../../etc/passwd".to_owned()),
        with_frame_size(0),
        with_frame_size(1),
        with_frame_size(u32::MAX),
        with_frame_size(8 << 20),
    ];

    for tampered in cases {
        let error = fixture.read(&tampered, &fixture.keys.identities, &data).await.unwrap_err();
        assert!(!error.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn decompression_bomb_is_limited_to_the_size_in_the_manifest() {
    let fixture = Fixture::new().await;
    let frame_size_bytes = 4usize << 20;
    let bomb = zstd::bulk::compress(&vec![0; 256 << 20], 3).unwrap();
    let valid_frame = zstd::bulk::compress(&vec![0; frame_size_bytes], 3).unwrap();

    let seek_table = |frames: &[(usize, usize)]| {
        let mut bytes = Vec::new();
        let encode_u32 = |n: usize| u32::try_from(n).unwrap().to_le_bytes();
        bytes.extend(0x184D_2A5Eu32.to_le_bytes());
        bytes.extend(encode_u32(frames.len() * 8 + 9));
        for (compressed_size, plain) in frames {
            bytes.extend(encode_u32(*compressed_size));
            bytes.extend(encode_u32(*plain));
        }
        bytes.extend(encode_u32(frames.len()));
        bytes.push(0);
        bytes.extend(0x8F92_EAB1u32.to_le_bytes());
        bytes
    };

    let cases = [
        // The seek table has the real size, but the manifest does not.
        ([bomb.clone(), seek_table(&[(bomb.len(), 256 << 20)])].concat(), frame_size_bytes),
        // Both the seek table and the manifest understate the size.
        ([bomb.clone(), seek_table(&[(bomb.len(), frame_size_bytes)])].concat(), frame_size_bytes),
        // The seek table describes many frames as one.
        (
            [valid_frame.repeat(50), seek_table(&[(valid_frame.len() * 50, frame_size_bytes)])]
                .concat(),
            frame_size_bytes,
        ),
        // The size in the manifest implies an impossible number of frames.
        ([vec![], seek_table(&[(1, 1); 3])].concat(), usize::MAX >> 1),
    ];

    for (stored, plain_size) in cases {
        let image = Image {
            key: "default/images/bomb.db.zst".to_owned(),
            plain_size: plain_size as u64,
            plain_sha256: Some(Sha256Digest::of(&vec![0; frame_size_bytes])),
            stored_size: stored.len() as u64,
            stored_sha256: Sha256Digest::of(&stored),
            codec: Codec {
                compression: Some(Compression::Zstd { level: 3, frame_size: 4 << 20 }),
                encryption: None,
            },
            chunk_list: None,
        };
        fixture.put(&image.key, stored).await;
        let expected = vec![0; frame_size_bytes];
        fixture.read(&image, &Identities::none(), &expected).await.unwrap_err();

        let opened = fixture.repository.open_image(&image, &Identities::none()).await;
        if let Ok(opened) = opened {
            let random = opened.random();
            let read = move || random.read_exact_at(&mut [0; 100], 0);
            assert!(tokio::task::spawn_blocking(read).await.unwrap().is_err());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_decryption_key_fails_and_reports_the_recipients() {
    let fixture = Fixture::new().await;
    let data = compressible_bytes(100_000);
    let image = save(&fixture.repository, 0, &data, test_seal_options(&fixture.keys), None)
        .await
        .unwrap()
        .image;
    for identities in [AgeKeys::new().identities, Identities::none()] {
        let error = fixture.repository.open_image(&image, &identities).await.err().unwrap();
        assert_eq!(error.exit_code(), ExitCode::Key);
        assert!(error.to_string().contains(&fixture.keys.recipients.texts()[0]), "{error}");
    }
    fixture.repository.verify_object(&image, &NoProgress).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_manifests_are_reported_and_do_not_hide_valid_ones() {
    let fixture = Fixture::new().await;
    let cluster = ClusterName::default();
    let data = compressible_bytes(50_000);
    for hour in 0..4 {
        save(&fixture.repository, hour, &data, test_seal_options(&fixture.keys), None)
            .await
            .unwrap();
    }

    let key = |hour| layout::manifest(&cluster, &id_at_hour(hour)).to_string();
    let good = fixture.get(&key(1)).await;
    fixture.put(&key(0), b"{".to_vec()).await;
    let newer_format =
        String::from_utf8(good.clone()).unwrap().replacen("\"format\": 1", "\"format\": 2", 1);
    fixture.put(&key(2), newer_format.into_bytes()).await;
    fixture.put(&key(3), good.clone()).await;
    fixture.put("default/manifests/notes.json", b"x".to_vec()).await;

    let listing = fixture.repository.list(&cluster).await.unwrap();
    assert_eq!(listing.ids.len(), 4);
    assert_eq!(listing.unknown_keys, ["default/manifests/notes.json"]);
    let (usable, unusable) = fixture.repository.manifests(&cluster, &listing.ids).await;
    assert_eq!((usable.len(), unusable.len()), (1, 3));
    assert!(unusable.iter().any(|entry| entry.reason.contains("format 2")), "{unusable:?}");

    // An oversized manifest is rejected without being read.
    fixture.put(&key(1), vec![b' '; 5 << 20]).await;
    let error = fixture.repository.manifest(&cluster, &id_at_hour(1)).await.unwrap_err();
    assert!(matches!(error, Error::Damaged { .. }), "{error}");

    // A flipped bit either causes a parse error or changes the manifest's checksum.
    for offset in 0..good.len() {
        let mut bad = good.clone();
        bad[offset] ^= 1;
        fixture.put(&key(1), bad).await;
        if let Ok(loaded) = fixture.repository.manifest(&cluster, &id_at_hour(1)).await {
            let is_unchanged = loaded.sha256 == Sha256Digest::of(&good);
            assert!(!is_unchanged, "byte {offset}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_manifest_breaks_the_chain() {
    let fixture = Fixture::new().await;
    let cluster = ClusterName::default();
    let data = compressible_bytes(50_000);
    for hour in 0..3 {
        save(&fixture.repository, hour, &data, test_seal_options(&fixture.keys), None)
            .await
            .unwrap();
    }

    let key = layout::manifest(&cluster, &id_at_hour(1));
    let mut bytes = fixture.get(key.as_ref()).await;
    bytes.push(b'\n');
    fixture.put(key.as_ref(), bytes).await;

    let last = fixture.repository.manifest(&cluster, &id_at_hour(2)).await.unwrap();
    let chain = fixture.repository.chain(&last).await.unwrap();
    assert!(matches!(chain, etcdr_repository::Chain::Broken { .. }), "{chain:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_cannot_reference_an_image_of_another_cluster() {
    let fixture = Fixture::new().await;
    let data = compressible_bytes(50_000);
    let mut image = save(&fixture.repository, 0, &data, test_seal_options(&fixture.keys), None)
        .await
        .unwrap()
        .image;
    image.key = "other/images/x.db.zst.age".to_owned();
    let error = fixture
        .repository
        .commit(test_manifest(&id_at_hour(1), &data, image), None)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Damaged { .. }), "{error}");
    assert_eq!(fixture.store.open_uploads().await, 0);
}
