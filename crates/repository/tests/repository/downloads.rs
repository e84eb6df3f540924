//! Tests of the concurrency of downloads, and of the bytes that they transfer.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use etcdr_repository::{
    DownloadCache, Location, PackedBlocks, Repository, SealedImage, SealedSegment, temporary_key,
};
use etcdr_schemas::buffers::BufferPool;
use etcdr_schemas::manifest::Image;
use etcdr_schemas::stream::SegmentHeader;
use etcdr_schemas::{NoProgress, ReadAt as _, Sha256Digest};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use crate::support::link::{LinkStore, Speed};
use crate::support::{
    AgeKeys, incompressible_bytes, init_test_repository, read_image_to_end, save,
    test_retry_policy, test_seal_options,
};

const MIB: usize = 1 << 20;
const FRAME_BYTES: usize = 4 * MIB;

const FAST_LINK: Speed = Speed { latency: Duration::from_millis(130), bytes_per_second: None };

/// A link on which three chunks arrive within the request timeout, but four do not.
const SLOW_LINK: Speed =
    Speed { latency: Duration::from_millis(130), bytes_per_second: Some(128 << 10) };

/// A repository with one snapshot that does not compress.
struct Fixture {
    store: Arc<LinkStore>,
    keys: AgeKeys,
    image: Image,
    data: Arc<Vec<u8>>,
}

impl Fixture {
    async fn new(frames: usize) -> Self {
        let store = Arc::new(LinkStore::default());
        let keys = AgeKeys::new();
        let repository = init_test_repository(store.inner.clone(), &keys).await;
        let data = incompressible_bytes(frames * FRAME_BYTES - MIB, 1);
        let saved = save(&repository, 0, &data, test_seal_options(&keys), None).await.unwrap();
        Self { store, keys, image: saved.image, data: Arc::new(data) }
    }

    async fn open_at(&self, url: &str) -> Repository {
        let location: Location = url.parse().unwrap();
        Repository::open_on(self.store.clone(), &location, test_retry_policy()).await.unwrap()
    }

    async fn open_bucket(&self) -> Repository {
        self.open_at("s3://bucket/backups").await
    }

    /// Opens the snapshot data without delays, because a paused clock stands still while a blocking
    /// task waits for the seek table.
    async fn open_image(&self, repository: &Repository) -> SealedImage {
        self.store.set_speed(Speed::default());
        repository.open_image(&self.image, &self.keys.identities).await.unwrap()
    }

    async fn read_in_order(&self, image: &SealedImage) {
        let (bytes, error) = read_image_to_end(image).await;
        assert!(error.is_none() && bytes == *self.data, "{error:?}");
    }

    /// Reads the start of each of `frames`, on a thread that does not hold up a paused clock.
    async fn read_frames(&self, image: &SealedImage, frames: impl IntoIterator<Item = usize>) {
        let frames: Vec<_> = frames.into_iter().collect();
        let reader = image.random();
        let data = Arc::clone(&self.data);
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            for offset in frames.into_iter().map(|frame| frame * FRAME_BYTES) {
                let mut page = [0; 4096];
                reader.read_exact_at(&mut page, offset as u64).unwrap();
                assert!(page == data[offset..offset + page.len()]);
            }
            drop(reader);
            sender.send(()).unwrap();
        });
        receiver.await.unwrap();
    }
}

/// The entries, and whether any of them was said to be encrypted.
#[derive(Default)]
struct MemoryCache(Mutex<BTreeMap<String, Bytes>>, AtomicBool);

impl MemoryCache {
    fn corrupt_entries(&self) {
        for entry in self.0.lock().unwrap().values_mut() {
            let mut bytes = entry.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            *entry = bytes.into();
        }
    }
}

impl DownloadCache for MemoryCache {
    fn get(&self, key: &str, _: &BufferPool) -> Option<Bytes> {
        self.0.lock().unwrap().get(key).cloned()
    }

    fn contains(&self, key: &str) -> bool {
        self.0.lock().unwrap().contains_key(key)
    }

    fn put(&self, key: &str, bytes: &[u8]) {
        self.0.lock().unwrap().insert(key.to_owned(), Bytes::copy_from_slice(bytes));
    }

    fn put_encrypted(&self, key: &str, bytes: &[u8]) {
        self.1.store(true, Relaxed);
        self.put(key, bytes);
    }
}

/// A cache for a single reader.
#[derive(Default)]
struct PrivateCache(MemoryCache);

impl DownloadCache for PrivateCache {
    fn get(&self, key: &str, buffers: &BufferPool) -> Option<Bytes> {
        self.0.get(key, buffers)
    }

    fn contains(&self, key: &str) -> bool {
        self.0.contains(key)
    }

    fn put(&self, key: &str, bytes: &[u8]) {
        self.0.put(key, bytes);
    }

    fn is_private(&self) -> bool {
        true
    }
}

/// A cache that has no room.
struct FullCache;

impl DownloadCache for FullCache {
    fn get(&self, _: &str, _: &BufferPool) -> Option<Bytes> {
        None
    }

    fn contains(&self, _: &str) -> bool {
        false
    }

    fn put(&self, _: &str, _: &[u8]) {}
}

#[tokio::test]
async fn download_ahead_serves_the_next_read_or_stops_at_a_full_cache() {
    let fixture = Fixture::new(12).await;
    let repository = fixture.open_bucket().await;
    let cached = repository.clone().with_download_cache(Arc::new(MemoryCache::default()));
    let image = fixture.open_image(&cached).await;
    image.download_ahead(&AtomicBool::new(false)).await;
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);
    fixture.read_in_order(&image).await;
    assert_eq!(fixture.store.take_traffic().bytes(), 0);

    for (repository, is_stopped, most_chunks) in [
        (repository.clone(), false, 0),
        (repository.clone().with_download_cache(Arc::new(MemoryCache::default())), true, 0),
        (repository.with_download_cache(Arc::new(FullCache)), false, 4),
    ] {
        let image = fixture.open_image(&repository).await;
        fixture.store.take_traffic();
        image.download_ahead(&AtomicBool::new(is_stopped)).await;
        assert!(fixture.store.take_traffic().ranges.len() <= most_chunks);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrency_rises_only_on_request_and_on_a_fast_link() {
    let fixture = Fixture::new(14).await;
    let without_checksums = Image { chunk_list: None, ..fixture.image.clone() };
    let bucket = "s3://bucket/backups";
    let cases = [
        (bucket, false, FAST_LINK, &fixture.image, 3, 8),
        (bucket, true, FAST_LINK, &fixture.image, 10, 40),
        (bucket, true, SLOW_LINK, &fixture.image, 3, 8),
        ("/backups", true, FAST_LINK, &fixture.image, 3, 8),
        (bucket, false, FAST_LINK, &without_checksums, 4, 8),
        (bucket, true, FAST_LINK, &without_checksums, 16, 40),
        (bucket, true, SLOW_LINK, &without_checksums, 4, 8),
    ];
    for (number, (url, is_fast, speed, image, requests, mebibytes)) in cases.iter().enumerate() {
        fixture.store.set_speed(*speed);
        let repository = fixture.open_at(url).await;
        let repository = if *is_fast { repository.with_fast_downloads() } else { repository };
        repository.verify_object(image, &NoProgress).await.unwrap();

        let traffic = fixture.store.take_traffic();
        assert_eq!(traffic.bytes(), image.stored_size, "case {number}");
        assert_eq!(traffic.peak_requests, *requests, "case {number}");
        assert_eq!(repository.read_ahead_bytes(), mebibytes << 20, "case {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn random_reads_in_ascending_order_are_read_ahead() {
    let fixture = Fixture::new(24).await;
    let cases = [
        (false, FAST_LINK, 1, 1),
        (true, FAST_LINK, 1, 8),
        (true, FAST_LINK, 3, 8),
        (true, SLOW_LINK, 1, 1),
    ];
    for (is_fast, speed, step, expected_ahead) in cases {
        let case = format!("{is_fast} {speed:?} {step}");
        let repository = fixture.open_bucket().await;
        let repository = if is_fast { repository.with_fast_downloads() } else { repository };
        let image = fixture.open_image(&repository).await;
        let opening = fixture.store.take_traffic();

        // Frame 7 ends in chunk 8.
        fixture.store.set_speed(speed);
        fixture.read_frames(&image, (1..=7).step_by(step)).await;
        let start = fixture.store.take_traffic();
        let furthest = start.ranges.iter().map(|range| range.start).max().unwrap();
        assert_eq!(furthest / FRAME_BYTES as u64, 8 + expected_ahead, "{case}");

        // The chunk with the seek table is evicted before the scan reaches it.
        fixture.read_frames(&image, (7 + step..24).step_by(step)).await;
        let bytes = opening.bytes() + start.bytes() + fixture.store.take_traffic().bytes();
        assert!(bytes <= fixture.image.stored_size + FRAME_BYTES as u64, "{case}: {bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn chunks_that_are_needed_together_are_requested_together() {
    let fixture = Fixture::new(9).await;
    let repository = fixture.open_bucket().await.with_fast_downloads();
    let image = fixture.open_image(&repository).await;
    let traffic = fixture.store.take_traffic();
    assert_eq!((traffic.ranges.len(), traffic.peak_requests), (2, 2), "{traffic:?}");

    // The frame spans two chunks, and each chunk is requested in four parts.
    fixture.store.set_speed(FAST_LINK);
    fixture.read_frames(&image, [5]).await;
    let traffic = fixture.store.take_traffic();
    assert_eq!((traffic.ranges.len(), traffic.bytes()), (8, 8 << 20), "{traffic:?}");
    // The second chunk is requested before the reader starts to wait for the first.
    assert!(traffic.ranges[0].start > traffic.ranges[7].start, "{traffic:?}");
}

#[tokio::test]
async fn full_pass_reuses_the_chunks_of_a_few_random_reads() {
    let fixture = Fixture::new(20).await;
    let repository = fixture.open_bucket().await.with_fast_downloads();
    let image = fixture.open_image(&repository).await;
    fixture.read_frames(&image, [0, 12, 19]).await;
    fixture.read_in_order(&image).await;
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);
}

#[tokio::test]
async fn unstarted_full_pass_leaves_its_memory_to_random_reads() {
    let fixture = Fixture::new(10).await;
    let repository = fixture.open_bucket().await.with_fast_downloads();
    let image = fixture.open_image(&repository).await;
    let _unstarted = image.chunks();

    fixture.read_frames(&image, [8, 6, 4, 2, 0]).await;
    fixture.read_frames(&image, [8, 6, 4, 2, 0]).await;
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);
}

#[tokio::test]
async fn cache_limits_all_passes_to_one_download() {
    let fixture = Fixture::new(7).await;
    let cache = Arc::new(MemoryCache::default());
    let repository = fixture.open_bucket().await.with_download_cache(cache.clone());
    for _ in 0..2 {
        let image = fixture.open_image(&repository).await;
        fixture.read_in_order(&image).await;
        fixture.read_frames(&image, [5, 0, 3, 6, 1, 4, 2]).await;
    }
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);
    assert!(cache.1.load(Relaxed), "ciphertext is encrypted again");

    let other = fixture.open_at("s3://bucket/other").await.with_download_cache(cache.clone());
    other.verify_object(&fixture.image, &NoProgress).await.unwrap();
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);

    cache.corrupt_entries();
    fixture.read_in_order(&fixture.open_image(&repository).await).await;
    assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);

    let damaged = repository.with_damaged_image(&fixture.image);
    damaged.verify_object(&fixture.image, &NoProgress).await.unwrap_err();
    let directory = fixture.open_at("/backups").await.with_download_cache(cache);
    assert!(directory.download_cache().is_none());
}

#[tokio::test]
async fn single_pass_fills_only_a_cache_that_others_share() {
    let fixture = Fixture::new(9).await;
    let caches: [Arc<dyn DownloadCache>; 2] =
        [Arc::new(MemoryCache::default()), Arc::new(PrivateCache::default())];
    for cache in caches {
        let repository = fixture.open_bucket().await.with_download_cache(Arc::clone(&cache));
        let image = fixture.open_image(&repository).await;
        image.expect_single_pass();
        let reader = image.random();
        let read = move || reader.read_in_order().collect::<Result<Vec<_>, _>>().unwrap().concat();
        assert!(tokio::task::spawn_blocking(read).await.unwrap() == *fixture.data);
        assert_eq!(fixture.store.take_traffic().bytes(), fixture.image.stored_size);

        fixture.read_in_order(&fixture.open_image(&repository).await).await;
        assert_eq!(fixture.store.take_traffic().bytes() > 0, cache.is_private());
    }
}

/// The chunk checksums prove each byte, so only the manifest's value can be wrong.
#[tokio::test]
async fn whole_object_is_hashed_for_an_audit_or_without_chunk_checksums() {
    let fixture = Fixture::new(2).await;
    let repository = fixture.open_bucket().await;
    let wrong = Image { stored_sha256: Sha256Digest::of(b""), ..fixture.image.clone() };
    let without_checksums = Image { chunk_list: None, ..wrong.clone() };
    for (image, is_audit, is_hashed) in
        [(&wrong, false, false), (&wrong, true, true), (&without_checksums, false, true)]
    {
        let opened = repository.open_image(image, &fixture.keys.identities).await.unwrap();
        let chunks = if is_audit { opened.audited_chunks() } else { opened.chunks() };
        let read = move || chunks.map(|chunk| chunk.is_ok()).collect::<Vec<_>>();
        let frames = tokio::task::spawn_blocking(read).await.unwrap();
        assert_eq!(frames, [true, !is_hashed], "{is_audit} {:?}", image.chunk_list);
    }
}

#[tokio::test]
async fn large_segment_takes_several_connections_but_only_one_can_show_corruption() {
    let fixture = Fixture::new(1).await;
    let repository = fixture.open_bucket().await.with_fast_downloads();
    let head = segment_header();
    let blocks = [2, 3, 4].map(|seed| incompressible_bytes(3 * MIB, seed));
    let packed = PackedBlocks::from_blocks(&blocks).unwrap();
    let sealed = SealedSegment::seal(head.clone(), packed, None, None).await.unwrap();
    repository.write_segment(&sealed).await.unwrap();
    let listed = repository.segments(&head.cluster, head.timeline).await.unwrap().remove(0);

    // The first download measures the link.
    fixture.store.take_traffic();
    for requests in [1, 4] {
        let read = repository.read_segment(&listed, &fixture.keys.identities).await;
        assert!(read.unwrap().1 == blocks);
        let traffic = fixture.store.take_traffic();
        assert_eq!((traffic.ranges.len(), traffic.bytes()), (requests, listed.size));
    }

    let key = Path::from(listed.key());
    let intact = fixture.store.get(&key).await.unwrap().bytes().await.unwrap();
    let mut flipped = intact.to_vec();
    flipped[5 * MIB] ^= 1;
    for corrupt in [flipped, [&intact[..], b"x"].concat()] {
        fixture.store.put(&key, corrupt.into()).await.unwrap();
        fixture.store.take_traffic();
        repository.check_segment(&listed).await.unwrap_err();
        assert_eq!(fixture.store.take_traffic().ranges.len(), 5);
    }
}

fn segment_header() -> SegmentHeader {
    let vector = include_bytes!("../../../../tests/fuzz/corpus/segment/vector");
    let head: SegmentHeader =
        serde_json::from_slice(vector.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap();
    SegmentHeader { repository_id: None, ..head }
}

#[tokio::test]
async fn corrupt_chunk_is_not_cached() {
    let fixture = Fixture::new(1).await;
    let corrupt = vec![0; usize::try_from(fixture.image.stored_size).unwrap()];
    fixture.store.put(&Path::from(fixture.image.key.as_str()), corrupt.into()).await.unwrap();

    let cache = Arc::new(MemoryCache::default());
    let repository = fixture.open_bucket().await.with_download_cache(cache.clone());
    repository.verify_object(&fixture.image, &NoProgress).await.unwrap_err();
    assert!(cache.0.lock().unwrap().is_empty());
}

#[tokio::test]
async fn cache_limits_each_segment_to_one_download() {
    let head = segment_header();
    for (size, header_bytes) in [(100, 0), (MIB, 8192)] {
        let fixture = Fixture::new(1).await;
        let cache = Arc::new(MemoryCache::default());
        let repository = fixture.open_bucket().await.with_download_cache(cache.clone());
        let blocks = [incompressible_bytes(size, 2)];
        let packed = PackedBlocks::from_blocks(&blocks).unwrap();
        let sealed = SealedSegment::seal(head.clone(), packed, None, None).await.unwrap();
        repository.write_segment(&sealed).await.unwrap();
        let listed = repository.segments(&head.cluster, head.timeline).await.unwrap().remove(0);
        let read = async || {
            let read = repository.read_segment(&listed, &fixture.keys.identities).await;
            assert!(read.unwrap().1 == blocks);
        };

        fixture.store.take_traffic();
        repository.segment_header(&listed).await.unwrap();
        read().await;
        read().await;
        assert_eq!(fixture.store.take_traffic().bytes(), listed.size + header_bytes);
        assert!(!cache.1.load(Relaxed), "plaintext is cached as it is");

        // Segments are deleted after this check of their replacement, so it reads the backend.
        repository.check_segment(&listed).await.unwrap();
        assert_eq!(fixture.store.take_traffic().bytes(), listed.size);

        cache.corrupt_entries();
        read().await;
        assert_eq!(fixture.store.take_traffic().bytes(), listed.size);
    }
}

#[test]
fn temporary_keys_differ() {
    assert_ne!(temporary_key(), temporary_key());
}
