//! Reads snapshot data in order, and verifies it in groups of chunks that are hashed side by side.
//!
//! Without SHA instructions, this takes a third of the CPU time of one chunk at a time. It keeps
//! about as much data in memory as a fast download, which needs that memory for its requests.
//! Without this reader, a local restore or check on such a CPU takes about a tenth longer.

use std::future::ready;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Sender, channel};

use super::chunks::ChunkChecksumList;
use crate::bridge::{self, flatten_join_result};
use crate::error::{Error, Result};
use crate::lanes::{LANES, remember_digests};
use crate::store::fetch::RangeReader;
use crate::store::window::{AbortGuard, download_in_order, spawn_download};

/// The number of concurrent reads.
const MAX_CONCURRENT_READS: usize = 3;

/// The number of verified chunks that wait for the consumer. With fewer, a slow share would be idle
/// while the consumer works through a group.
const MAX_QUEUED_CHUNKS: usize = LANES - 2;

/// Streams the verified bytes of `object`, which `key` identifies in errors.
pub(super) fn stream_in_groups(
    object: RangeReader,
    key: Arc<str>,
    checksums: ChunkChecksumList,
    handle: &Handle,
) -> BoxStream<'static, Result<Bytes>> {
    let (sender, mut receiver) = channel(MAX_QUEUED_CHUNKS);
    let task = handle.spawn(send_verified_chunks(object, key, checksums, sender));
    let guard = AbortGuard::new(task.abort_handle());

    let chunks = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok);
    let failure = stream::once(async move {
        let _guard = guard;
        flatten_join_result(task.await).err()
    });
    chunks.chain(failure.filter_map(ready).map(Err)).boxed()
}

async fn send_verified_chunks(
    object: RangeReader,
    key: Arc<str>,
    checksums: ChunkChecksumList,
    sender: Sender<Bytes>,
) -> Result<()> {
    let layout = checksums.layout();
    let start_read = move |range, started_count| {
        let object = object.clone();
        let read = async move { object.read_range(range).await };
        (started_count < MAX_CONCURRENT_READS).then(|| spawn_download(&Handle::current(), read))
    };
    let reads = download_in_order(layout.fetch_ranges(), start_read);
    let mut reads = pin!(stream::iter(layout.fetch_ranges()).zip(reads));

    loop {
        let mut group = Vec::new();
        while group.len() < LANES
            && let Some((range, bytes)) = reads.next().await
        {
            group.push((range, bytes?));
        }
        if group.is_empty() {
            return Ok(());
        }

        let key = Arc::clone(&key);
        let checksums = checksums.clone();
        let verify = move || verify_group(&key, &checksums, group);
        for chunk in bridge::spawn_blocking(&Handle::current(), verify).join().await? {
            sender.send(chunk).await.map_err(|_| Error::Stopped)?;
        }
    }
}

fn verify_group(
    key: &str,
    checksums: &ChunkChecksumList,
    group: Vec<(Range<u64>, Bytes)>,
) -> Result<Vec<Bytes>> {
    // The first range also has the header, and the last chunk is shorter.
    let is_whole = |bytes: &&[u8]| bytes.len() as u64 == checksums.layout().chunk_bytes();
    let whole: Vec<_> = group.iter().map(|(_, bytes)| &bytes[..]).filter(is_whole).collect();
    remember_digests(&whole);

    let verify = |(range, bytes): (_, Bytes)| checksums.verify(key, &range, &bytes).map(|()| bytes);
    group.into_iter().map(verify).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use crate::image::chunks::ChunkHasher;
    use crate::store::retry::RetryPolicy;
    use crate::store::upload::RangeRequestSize;

    const CHUNK: usize = 4 << 20;

    /// Returns the bytes that a stream of `stored` yields, and the error that ends it.
    async fn read(stored: Vec<u8>, checksums: &ChunkChecksumList) -> (Vec<u8>, Option<Error>) {
        let (store, key, size) = (Arc::new(InMemory::new()), Path::from("k"), stored.len() as u64);
        store.put(&key, stored.into()).await.unwrap();
        let range_size = RangeRequestSize::for_location(&"/backups".parse().unwrap());
        let no_retries = RetryPolicy::new(Duration::ZERO, Duration::ZERO);
        let object = RangeReader::open(store, key, size, no_retries, range_size).await.unwrap();

        let mut chunks =
            stream_in_groups(object, "k".into(), checksums.clone(), &Handle::current());
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.next().await {
            match chunk {
                Ok(chunk) => bytes.extend_from_slice(&chunk),
                Err(error) => return (bytes, Some(error)),
            }
        }
        (bytes, None)
    }

    #[tokio::test]
    async fn only_the_groups_before_a_corrupt_byte_are_returned() {
        let header = b"age-encryption.org/v1\n--- mac\n";
        let chunks: Vec<_> = (0..12).map(|number| vec![number; CHUNK]).collect();
        let stored = [&header[..], &chunks.concat(), b"end"].concat();
        let mut hasher = ChunkHasher::new(true);
        hasher.update(&stored).unwrap();
        let checksums = hasher.finish().unwrap();

        let (bytes, error) = read(stored.clone(), &checksums).await;
        assert!(error.is_none() && bytes == stored, "{error:?}");

        let second_group = header.len() + LANES * CHUNK;
        for (flipped, returned) in [
            (0, 0),
            (second_group - 1, 0),
            (second_group, second_group),
            (stored.len() - 1, second_group),
        ] {
            let mut corrupt = stored.clone();
            corrupt[flipped] ^= 1;
            let (bytes, error) = read(corrupt, &checksums).await;
            assert!(matches!(error, Some(Error::DigestMismatch { .. })), "{flipped}: {error:?}");
            assert!(bytes == stored[..returned], "{flipped}: {} bytes", bytes.len());
        }
    }
}
