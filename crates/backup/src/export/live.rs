//! Saves a snapshot of a running cluster to a file, like `etcdctl snapshot save`. No repository is
//! involved.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{ConnectOptions, SnapshotStream};
use etcdr_restore_engine::stream::{ScannedSnapshot, SnapshotScanner};
use etcdr_schemas::diagnose::wrap_in_io_error;
use etcdr_schemas::{ClusterId, MemberId, Notice, NoticeKind, Progress};
use etcdr_setup::Error as SetupError;
use etcdr_setup::support::stop::Interrupted;
use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{Destination, Error, write_chunks};
use crate::save::{Pace, health, source};

/// The maximum number of chunks queued between the stream and the disk. etcd sends 32 KiB per
/// chunk.
const MAX_QUEUED_CHUNKS: usize = 64;

/// The options for saving a snapshot of a running cluster.
pub struct LiveRequest {
    /// The endpoints from which one member is chosen.
    pub endpoints: Vec<ConnectOptions>,
    /// The maximum number of revisions by which the chosen member may lag behind the newest
    /// reachable member.
    pub max_lag: u64,
    /// The maximum time that the snapshot stream may deliver no data.
    pub stall_timeout: Duration,
    /// The limits on the rate and duration of the transfer.
    pub pace: Arc<Pace>,
}

/// The result of saving a snapshot of a running cluster.
#[derive(Debug)]
pub struct SavedLive {
    /// The size, checksum and metadata of the snapshot.
    pub scanned: ScannedSnapshot,
    /// The endpoint that sent the snapshot.
    pub endpoint: String,
    /// The ID of the member that sent the snapshot, or `None` if the member did not report it.
    pub member_id: Option<MemberId>,
    /// The ID of the etcd cluster, or `None` if the member did not report it.
    pub cluster_id: Option<ClusterId>,
    /// The version that the snapshot stream reported, or `None` before etcd 3.6.
    pub server_version: Option<String>,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
}

/// Writes a snapshot of one healthy member to `destination`.
///
/// etcd's checksum and the pages that lead to the revision are verified during the transfer. A file
/// gets its final name only if these checks pass.
///
/// # Errors
/// Fails if the snapshot cannot be read, is corrupt, or cannot be written. The destination file is
/// then not created or replaced, but a stream may have received all but the last bytes.
pub async fn live(
    request: LiveRequest,
    destination: Destination,
    progress: &Arc<dyn Progress>,
) -> Result<SavedLive, Error> {
    let LiveRequest { endpoints, max_lag, stall_timeout, pace } = request;
    let source = source::choose_source_member(endpoints, max_lag).await?;
    let health = health::query_health(&source).await;
    let has_quorum = health.lost_quorum().is_none();
    let _watching =
        has_quorum.then(|| pace.start_latency_monitor(&source.client, &source.options)).flatten();

    pace.start_stream_timer();
    let stream = source.open_snapshot_stream(health.is_source_unresponsive, stall_timeout).await?;
    pace.set_total_bytes(stream.total());
    progress.begin("saving", Some(stream.total()));

    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let writer_progress = Arc::clone(progress);
    let writer = spawn_blocking(move || {
        let mut chunks = VerifyingChunkIterator {
            receiver,
            scanner: Some(SnapshotScanner::new()),
            scan_result: None,
        };
        write_chunks(&mut chunks, destination, writer_progress.as_ref())?;
        chunks
            .scan_result
            .ok_or_else(|| Error::Setup(SetupError::Io(wrap_in_io_error(Interrupted))))
    });
    let sent = pace.with_time_limit(forward_snapshot_stream(stream, sender, &pace)).await;
    let written = writer.await?;
    // Report a stream error first, because it is the cause of any truncated file.
    let server_version = sent?;
    let scanned = written?;

    let suspicions = health.suspect_reasons(scanned.facts.revision);
    let suspicions = suspicions.into_iter().map(|reason| NoticeKind::SnapshotSuspect.with(reason));
    let empty = scanned.facts.empty_note();
    Ok(SavedLive {
        endpoint: source.client.endpoint().to_owned(),
        member_id: source.member_id(),
        cluster_id: source.status().map(|status| status.cluster_id),
        server_version,
        notices: suspicions.chain(health.warnings).chain(empty).collect(),
        scanned,
    })
}

/// A chunk, or `None` for the end of etcd's stream. A closed channel without this marker means that
/// the transfer was interrupted.
type ChunkOrEnd = Option<Bytes>;

/// Forwards the snapshot stream to the writer thread, and returns the version that etcd reported.
///
/// Stops without an error if the writer has exited, because the writer reports its own error.
async fn forward_snapshot_stream(
    mut stream: SnapshotStream,
    sender: mpsc::Sender<ChunkOrEnd>,
    pace: &Pace,
) -> Result<Option<String>, Error> {
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        pace.throttle(chunk.len() as u64).await;
        if sender.send(Some(chunk)).await.is_err() {
            break;
        }
    }
    let _ = sender.send(None).await;
    Ok(stream.storage_version().map(str::to_owned))
}

/// An iterator that verifies snapshot chunks as it yields them. It ends with an error unless the
/// snapshot is complete and valid.
struct VerifyingChunkIterator {
    receiver: mpsc::Receiver<ChunkOrEnd>,
    /// The scanner, or `None` once the stream has ended.
    scanner: Option<SnapshotScanner>,
    /// The result of the scan, once the whole snapshot has been verified.
    scan_result: Option<ScannedSnapshot>,
}

impl Iterator for VerifyingChunkIterator {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut scanner = self.scanner.take()?;
        match self.receiver.blocking_recv() {
            Some(Some(chunk)) => {
                let pushed = scanner.push(&chunk);
                self.scanner = Some(scanner);
                Some(pushed.map(|()| chunk).map_err(wrap_in_io_error))
            }
            Some(None) => match scanner.finish() {
                Ok(scanned) => {
                    self.scan_result = Some(scanned);
                    None
                }
                Err(error) => Some(Err(wrap_in_io_error(error))),
            },
            None => Some(Err(wrap_in_io_error(Interrupted))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etcdr_schemas::NoProgress;

    use super::*;

    const SNAPSHOT: &str = "../../restore-engine/tests/data/history-3.5.30.db";

    /// Writes `items` to `path`, and returns the result and whether the file exists.
    fn write_items(items: Vec<ChunkOrEnd>, path: &Path) -> (Result<u64, Error>, bool) {
        let (sender, receiver) = mpsc::channel(items.len().max(1));
        items.into_iter().for_each(|item| sender.try_send(item).unwrap());
        drop(sender);
        let scanner = Some(SnapshotScanner::new());
        let mut chunks = VerifyingChunkIterator { receiver, scanner, scan_result: None };
        let destination = Destination::file(path.to_owned()).unwrap();
        let written = write_chunks(&mut chunks, destination, &NoProgress);
        assert_eq!(written.is_ok(), chunks.scan_result.is_some());
        (written, path.exists())
    }

    /// No file is created if the snapshot is truncated, corrupt, or lacks the end marker.
    #[test]
    fn file_is_created_only_for_complete_valid_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot.db");
        let complete = std::fs::read(SNAPSHOT).unwrap();
        let to_items = |bytes: &[u8]| {
            let chunks = bytes.chunks(10_000).map(|chunk| Some(Bytes::copy_from_slice(chunk)));
            chunks.collect::<Vec<_>>()
        };
        let with_end = |bytes: &[u8]| [to_items(bytes), vec![None]].concat();
        let mut changed = complete.clone();
        changed[complete.len() / 2] ^= 1;
        let truncated = &complete[..complete.len() - 32];

        for invalid in [
            to_items(&complete),
            with_end(truncated),
            with_end(&changed),
            with_end(&[]),
            Vec::new(),
        ] {
            let (written, file_exists) = write_items(invalid, &path);
            assert!(written.is_err() && !file_exists, "{written:?}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        let (written, file_exists) = write_items(with_end(&complete), &path);
        assert!(written.unwrap() == complete.len() as u64 && file_exists);
        assert_eq!(std::fs::read(&path).unwrap(), complete);
    }
}
