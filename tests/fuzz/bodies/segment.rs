//! Fuzzes the reader for change archive segments: the header, seek table and frames. The `blocks`
//! target covers the contents of the frames.

use std::sync::Arc;

use etcdr_repository::Identities;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterName, Sha256Digest};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;

use super::empty_repository::repository;

/// The object key of the segment in the corpus.
const OBJECT_KEY: &str = "default/deltas/live/cdf818194e3a8c32-0000/00000000000000000009.seg.zst";

/// Checks that a segment is either read or rejected, without a panic.
pub(crate) fn run(data: &[u8]) {
    let _ = read(data);
}

/// Reads a segment and returns its number of blocks, or `None` if the segment is invalid.
pub(crate) fn read(data: &[u8]) -> Option<usize> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let segment = runtime.block_on(async {
        let store = Arc::new(InMemory::new());
        store.put(&Path::from(OBJECT_KEY), data.to_vec().into()).await.expect("memory takes it");
        let repository = repository(store).await;

        let cluster: ClusterName = "default".parse().expect("a name");
        let timeline: TimelineId = "cdf818194e3a8c32-0000".parse().expect("a history");
        let segments = repository.segments(&cluster, timeline).await.expect("memory is listed");
        let identities = Identities::default();
        repository.read_segment(segments.first()?, &identities).await.ok()
    });
    runtime.shutdown_background();

    let (header, blocks) = segment?;
    assert_eq!(header.body.frames as usize, blocks.len());
    Some(blocks.len())
}

/// Updates the size and checksum in the segment header to match the body.
pub(crate) fn fix(data: &mut Vec<u8>) {
    let mut line_ends =
        data.iter().enumerate().filter(|(_, byte)| **byte == b'\n').map(|(index, _)| index + 1);
    let (Some(head_start), Some(header_end), Some(_), Some(body_start)) =
        (line_ends.next(), line_ends.next(), line_ends.next(), line_ends.next())
    else {
        return;
    };

    let Ok(mut header) = serde_json::from_slice::<SegmentHeader>(&data[head_start..header_end])
    else {
        return;
    };
    header.body.stored_size = (data.len() - body_start) as u64;
    header.body.stored_sha256 = Sha256Digest::of(&data[body_start..]);
    let mut line = serde_json::to_vec(&header).expect("a head is JSON");
    line.push(b'\n');
    data.splice(head_start..header_end, line);
}
