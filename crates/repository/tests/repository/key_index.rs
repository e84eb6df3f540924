//! Tests of reading the key index without the rest of the snapshot data.

use std::sync::Arc;

use bytes::Bytes;
use etcdr_repository::{BoxError, Location, Repository, SealOptions, Tap};
use etcdr_schemas::manifest::Image;
use etcdr_schemas::{ClusterName, Sha256Digest};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use crate::support::link::LinkStore;
use crate::support::{
    AgeKeys, id_at_hour, incompressible_bytes, init_test_repository, test_retry_policy,
    test_seal_options,
};

/// The number of full frames. A shorter one follows them.
const FRAMES: usize = 5;

/// A tap that gives every frame the same entries.
struct Indexer(&'static [u8]);

impl Tap for Indexer {
    fn feed(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn index(&mut self, _: &[u8]) -> Option<Vec<u8>> {
        Some(self.0.to_vec())
    }

    fn finish(&mut self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Stores data that compresses to half its size, with `entries` for each frame.
async fn store_indexed(
    repository: &Repository,
    hour: u32,
    options: SealOptions,
    entries: &'static [u8],
) -> Image {
    let mut data = incompressible_bytes((FRAMES << 22) + (3 << 20), 1);
    for half in data.chunks_mut(4096).step_by(2) {
        half.fill(0);
    }

    let (cluster, id) = (ClusterName::default(), id_at_hour(hour));
    let begun = repository.begin_image(&cluster, options, id.time(), hour, Indexer(entries), 0);
    let mut upload = begun.await.unwrap();
    upload.write(Bytes::copy_from_slice(&data)).await.unwrap();
    let (staged, _) = upload.finish().await.unwrap();
    let stored = repository.publish_image(staged, &id).await.unwrap();
    repository.read_back(&stored).await.unwrap().describe(Sha256Digest::of(&data))
}

/// Returns the entries, or `None` if they are refused in any way.
async fn read_entries(repository: &Repository, image: &Image, keys: &AgeKeys) -> Option<Vec<u8>> {
    let index = repository.open_key_index(image, &keys.identities).await.ok()??;
    let read = move || {
        let mut all = Vec::new();
        index.read(&mut |entries| {
            all.extend_from_slice(entries);
            Some(())
        })?;
        Some(all)
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

#[tokio::test]
async fn key_index_takes_a_fraction_of_a_chunk_and_cannot_be_altered_or_replaced() {
    let (store, keys) = (Arc::new(LinkStore::default()), AgeKeys::new());
    init_test_repository(store.inner.clone(), &keys).await;
    let location: Location = "s3://bucket/backups".parse().unwrap();
    let repository = Repository::open_on(store.clone(), &location, test_retry_policy());
    let repository = repository.await.unwrap();
    let image = store_indexed(&repository, 0, test_seal_options(&keys), b"true").await;
    let key = Path::from(image.key.as_str());
    let read_stored = async |key: &Path| store.inner.get(key).await.unwrap().bytes().await.unwrap();
    let stored = read_stored(&key).await;

    store.take_traffic();
    let expected = b"true".repeat(FRAMES + 1);
    assert_eq!(read_entries(&repository, &image, &keys).await, Some(expected.clone()));
    let traffic = store.take_traffic();
    assert!(traffic.bytes() < 1 << 20, "{:?}", traffic.ranges);

    // Bytes that were read ahead may be unused, so a change is either refused or harmless.
    let mut refused = 0;
    let ends = traffic.ranges.iter().flat_map(|range| [range.start, range.end - 1]);
    for offset in ends {
        let mut corrupt = stored.to_vec();
        corrupt[usize::try_from(offset).unwrap()] ^= 1;
        store.inner.put(&key, corrupt.into()).await.unwrap();
        match read_entries(&repository, &image, &keys).await {
            Some(entries) => assert_eq!(entries, expected, "byte {offset}"),
            None => refused += 1,
        }
    }
    assert!(refused >= 4, "the header, the nonce, the seek table and the index: {refused}");

    // Anyone can encrypt to the recipients. The manifest of the forgery differs only in its header.
    let forged = store_indexed(&repository, 1, test_seal_options(&keys), b"fake").await;
    let stored = read_stored(&Path::from(forged.key.as_str())).await;
    let header_size = usize::try_from(forged.chunk_list.as_ref().unwrap().header_size).unwrap();
    let list_key = Path::from(forged.chunk_list.as_ref().unwrap().key.as_str());
    let mut list = read_stored(&list_key).await.to_vec();
    let digests = [&stored[..header_size], b"the true header"].map(Sha256Digest::of);
    assert!(list.starts_with(digests[0].to_string().as_bytes()));
    list[..64].copy_from_slice(digests[1].to_string().as_bytes());
    let mut signed = forged.clone();
    signed.chunk_list.as_mut().unwrap().sha256 = Sha256Digest::of(&list);
    assert!(read_entries(&repository, &forged, &keys).await.is_some());
    store.inner.put(&list_key, list.into()).await.unwrap();
    assert_eq!(read_entries(&repository, &signed, &keys).await, None);

    // Without encryption, only the checksums of whole chunks authenticate the data.
    let plain = store_indexed(&repository, 2, SealOptions::new(None), b"true").await;
    assert!(repository.open_key_index(&plain, &keys.identities).await.unwrap().is_none());
}
