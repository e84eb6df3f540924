//! Tests that every byte of snapshot data is verified before age or zstd parses it, and that their
//! input is bounded.

use std::sync::Arc;

use etcdr_repository::{Error, Repository, SealOptions, layout};
use etcdr_schemas::manifest::{ChunkList, Image};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, NoProgress, ReadAt, Sha256Digest};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;

use crate::support::{
    AgeKeys, id_at_hour, incompressible_bytes, init_test_repository, read_image_to_end, save,
};

const MIB: usize = 1 << 20;

/// An in-memory repository with direct access to its objects.
struct Fixture {
    store: Arc<InMemory>,
    repository: Repository,
    keys: AgeKeys,
}

impl Fixture {
    async fn new() -> Self {
        let store = Arc::new(InMemory::new());
        let keys = AgeKeys::new();
        let repository = init_test_repository(store.clone(), &keys).await;
        Self { store, repository, keys }
    }

    /// Saves a snapshot of three chunks, plus an age header if `encrypted`. Returns its description
    /// and plaintext.
    async fn save(&self, hour: u32, encrypted: bool) -> (Image, Vec<u8>) {
        let data = incompressible_bytes(9 * MIB, hour);
        let recipients = encrypted.then(|| self.keys.recipients.clone());
        let seal_options = SealOptions { level: 1, ..SealOptions::new(recipients) };
        let saved = save(&self.repository, hour, &data, seal_options, None).await.unwrap();
        (saved.image, data)
    }

    async fn put(&self, key: &str, bytes: Vec<u8>) {
        self.store.put(&Path::from(key), bytes.into()).await.unwrap();
    }

    async fn get(&self, key: &str) -> Vec<u8> {
        let object = self.store.get(&Path::from(key)).await.unwrap();
        object.bytes().await.unwrap().to_vec()
    }

    /// Reads the plaintext both sequentially and with random access, and asserts that both return
    /// the same bytes or the same error.
    async fn read(&self, image: &Image) -> Result<Vec<u8>, String> {
        let opened = self.repository.open_image(image, &self.keys.identities).await;
        let opened = opened.map_err(|error| error.to_string())?;
        let (sequential, error) = read_image_to_end(&opened).await;

        let random = opened.random();
        let read_randomly = move || {
            let mut bytes = vec![0; usize::try_from(random.size()).unwrap()];
            let mut parts = bytes.chunks_mut(777_777).enumerate();
            parts
                .try_for_each(|(index, part)| random.read_exact_at(part, index as u64 * 777_777))?;
            std::io::Result::Ok(bytes)
        };

        match (error, tokio::task::spawn_blocking(read_randomly).await.unwrap()) {
            (None, Ok(bytes)) => {
                assert!(bytes == sequential, "the two ways of reading differ");
                Ok(bytes)
            }
            (Some(error), Err(random_result)) => {
                assert_eq!(error, random_result.to_string());
                Err(error)
            }
            (error, random_result) => {
                panic!("{error:?}, and at random {:?}", random_result.map(drop))
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_chunk_is_rejected_before_parsing() {
    let fixture = Fixture::new().await;
    for (hour, encrypted) in [(0, true), (1, false)] {
        let (image, data) = fixture.save(hour, encrypted).await;
        let good = fixture.get(&image.key).await;
        let header_size = usize::try_from(image.chunk_list.as_ref().unwrap().header_size).unwrap();
        assert_eq!(header_size > 0, encrypted);
        assert!(fixture.read(&image).await.unwrap() == data);

        // Corrupt the header, each chunk, and both sides of each chunk boundary.
        let boundaries = (0..3).map(|n| header_size + n * 4 * MIB);
        let offsets = boundaries.clone().chain(boundaries.map(|offset| offset.saturating_sub(1)));
        for offset in offsets.chain([header_size + 6 * MIB, good.len() - 1]) {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            fixture.put(&image.key, bad).await;
            let error = fixture.read(&image).await.unwrap_err();
            assert!(error.contains("checksum mismatch in a chunk"), "byte {offset}: {error}");
        }
        fixture.put(&image.key, good).await;
    }
}

/// A snapshot remains restorable if its chunk checksums are missing or corrupt. Even then, no data
/// is parsed until it has been verified against the manifest.
#[tokio::test(flavor = "multi_thread")]
async fn image_without_chunk_checksums_is_verified_as_a_whole_first() {
    let fixture = Fixture::new().await;
    let (image, data) = fixture.save(0, true).await;
    let list = image.chunk_list.clone().unwrap();
    let good_list = fixture.get(&list.key).await;
    let good = fixture.get(&image.key).await;

    let mut flipped = good_list.clone();
    flipped[100] ^= 1;
    let bad_lists = [None, Some(Vec::new()), Some(good_list[..80].to_vec()), Some(flipped)];
    for (number, bad_list) in bad_lists.into_iter().enumerate() {
        match bad_list {
            None => delete(&fixture, &list.key).await,
            Some(bytes) => fixture.put(&list.key, bytes).await,
        }
        let list_problem = fixture.repository.verify_object(&image, &NoProgress).await.unwrap();
        assert!(list_problem.is_some(), "{number}");
        assert!(fixture.read(&image).await.unwrap() == data, "{number}");

        let mut bad = good.clone();
        bad[5 * MIB] ^= 1;
        fixture.put(&image.key, bad).await;
        let result = fixture.repository.open_image(&image, &fixture.keys.identities).await;
        assert!(matches!(result, Err(Error::DigestMismatch { .. })), "{number}");
        fixture.put(&image.key, good.clone()).await;
    }

    fixture.put(&list.key, good_list).await;
    assert!(fixture.repository.verify_object(&image, &NoProgress).await.unwrap().is_none());
}

/// A wrong-key error would make the operator search for a decryption key that does not exist.
#[tokio::test(flavor = "multi_thread")]
async fn image_replaced_by_one_for_another_key_is_reported_as_corruption() {
    let fixture = Fixture::new().await;
    let (image, _) = fixture.save(0, true).await;

    let keys = AgeKeys::new();
    let seal_options = SealOptions { level: 1, ..SealOptions::new(Some(keys.recipients.clone())) };
    let other = save(&fixture.repository, 1, &incompressible_bytes(9 * MIB, 1), seal_options, None)
        .await
        .unwrap()
        .image;
    fixture.put(&image.key, fixture.get(&other.key).await).await;

    // The replacement must also be detected if the stored size matches the manifest.
    let replaced = Image { stored_size: other.stored_size, ..image.clone() };
    let without_checksums = Image { chunk_list: None, ..replaced.clone() };
    for (number, image) in [image, replaced, without_checksums].iter().enumerate() {
        let error = fixture.repository.open_image(image, &fixture.keys.identities).await;
        let error = error.map(drop).unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::Damaged, "{number}: {error}");
    }

    // An intact image that is encrypted to another key does cause a wrong-key error.
    let error = fixture.repository.open_image(&other, &fixture.keys.identities).await;
    assert!(matches!(error.map(drop), Err(Error::WrongIdentity { .. })));
    let without_checksums = Image { chunk_list: None, ..other };
    let error = fixture.repository.open_image(&without_checksums, &fixture.keys.identities).await;
    assert!(matches!(error.map(drop), Err(Error::WrongIdentity { .. })));
}

async fn delete(fixture: &Fixture, key: &str) {
    fixture.store.delete(&Path::from(key)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_with_tampered_chunk_fields_is_rejected() {
    let fixture = Fixture::new().await;
    let (image, _) = fixture.save(0, true).await;
    let (other, _) = fixture.save(1, true).await;

    let changes: [fn(&mut ChunkList); 6] = [
        |list| list.header_size += 1,
        |list| list.header_size = 0,
        |list| list.header_size = u64::MAX,
        |list| list.chunk_size = 1,
        |list| list.size = u64::MAX,
        |list| list.key = "default/images/x".to_owned(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut tampered = image.clone();
        change(tampered.chunk_list.as_mut().unwrap());
        assert!(fixture.read(&tampered).await.is_err(), "lie {number}");
    }

    // A manifest must not reference another snapshot's chunk checksums, which would be deleted with
    // that snapshot.
    let key = layout::manifest(&ClusterName::default(), &id_at_hour(0)).to_string();
    let own_key = image.chunk_list.unwrap().key;
    let other_key = other.chunk_list.unwrap().key;
    let manifest = String::from_utf8(fixture.get(&key).await).unwrap();
    fixture.put(&key, manifest.replace(&own_key, &other_key).into_bytes()).await;
    let error =
        fixture.repository.manifest(&ClusterName::default(), &id_at_hour(0)).await.unwrap_err();
    assert!(error.to_string().contains("chunk checksums of another snapshot"), "{error}");
}

/// Without a limit, age takes minutes to process a 1 MB header with 9,000 recipients, and cannot be
/// interrupted by a signal.
#[tokio::test(flavor = "multi_thread")]
async fn huge_age_header_is_rejected_before_age_parses_it() {
    let fixture = Fixture::new().await;
    let (image, _) = fixture.save(0, true).await;

    let good = fixture.get(&image.key).await;
    let header_size = usize::try_from(image.chunk_list.as_ref().unwrap().header_size).unwrap();
    let last_line =
        good[..header_size].windows(5).position(|window| window == b"\n--- ").unwrap() + 1;
    let x25519_stanza = format!("-> X25519 {}\n{}\n", "A".repeat(43), "A".repeat(43));
    let cases = [
        // Two headers that exceed the size limit, and two with as many stanzas as fit within it.
        x25519_stanza.repeat(9_000),
        "-> a\n\n".repeat(200_000),
        "-> a\n\n".repeat(21_000),
        x25519_stanza.repeat(1_300),
    ];

    for (number, stanzas) in cases.into_iter().enumerate() {
        let stanzas = stanzas.as_bytes();
        let bad = [&good[..last_line], stanzas, &good[last_line..]].concat();
        // The manifest matches the forged image. This is possible if it is unsigned or was written
        // by etcdr 0.1.
        let mut tampered = image.clone();
        tampered.stored_size = bad.len() as u64;
        tampered.stored_sha256 = Sha256Digest::of(&bad);
        tampered.chunk_list = None;
        fixture.put(&image.key, bad).await;

        let error = fixture.read(&tampered).await.unwrap_err();
        let exceeds_limit = number < 2;
        assert_eq!(error.contains("or longer than"), exceeds_limit, "{number}: {error}");
    }
}
