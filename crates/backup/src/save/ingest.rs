//! Uploads snapshot data to the repository, scanning it in transit, and verifies it by reading it
//! back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_repository::{
    BoxError, Error as RepositoryError, ImageUpload, ProvenImage, Repository, SealOptions, Tap,
};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::index::IndexWriter;
use etcdr_restore_engine::lineage::Measured;
use etcdr_restore_engine::schema::UntestedData;
use etcdr_restore_engine::stream::{ScannedSnapshot, SnapshotScanner};
use etcdr_schemas::{ClusterName, Progress, Sha256State, SnapshotId};
use etcdr_setup::Error as SetupError;
use futures_util::{Stream, StreamExt as _, pin_mut};
use tokio::time::Instant;

use super::{Pace, Stages};
use crate::Error;

/// The destination and options for storing snapshot data.
pub(crate) struct SnapshotUploadTarget<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) cluster: &'a ClusterName,
    /// The compression and encryption options.
    pub(crate) encoding_options: SealOptions,
    /// The time that becomes part of the snapshot ID.
    pub(crate) started_at: DateTime<Utc>,
    /// The part of the snapshot ID that makes it unique.
    pub(crate) snapshot_id_nonce: u32,
    /// The limits on the rate and duration of the stream, or `None` for no limits.
    pub(crate) stream_throttle: Option<&'a Pace>,
    /// The size of the snapshot, or 0 if it is unknown.
    pub(crate) size: u64,
    /// The scanner that the data passes through.
    pub(crate) scanner: SnapshotScanner,
}

/// Snapshot data that has been stored and verified, and is ready for a manifest.
pub(crate) struct UploadedSnapshot {
    pub(crate) id: SnapshotId,
    /// The stored object, which has been read back.
    pub(crate) verified_object: ProvenImage,
    /// The checksum and metadata that were extracted from the stream.
    pub(crate) scan_result: ScannedSnapshot,
    /// The evidence about the snapshot's lineage, if the scanner was asked for it.
    pub(crate) measured: Option<Measured>,
    /// The verdict on the data of an untested version, if the scanner was told the version.
    pub(crate) untested: Option<UntestedData>,
    pub(crate) timing: SnapshotUploadTiming,
}

/// The durations of streaming, uploading and reading back the snapshot data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotUploadTiming {
    stream: Duration,
    upload: Duration,
    read_back: Duration,
}

impl SnapshotUploadTiming {
    /// Returns `stages` with these three durations filled in.
    pub(crate) const fn fill_stage_durations(self, stages: Stages) -> Stages {
        let Self { stream, upload, read_back } = self;
        Stages { stream, upload, read_back, ..stages }
    }
}

/// Uploads all of `stream`, names the object after the revision that it contains, and reads it
/// back.
///
/// The upload is completed only if the scanner finds a complete snapshot with a matching checksum.
/// An error leaves nothing behind, except for an orphaned object if the cleanup also fails.
pub(crate) async fn store_snapshot_stream<E: Into<Error>>(
    target: SnapshotUploadTarget<'_>,
    stream: impl Stream<Item = Result<Bytes, E>>,
    progress: &Arc<dyn Progress>,
) -> Result<UploadedSnapshot, Error> {
    let SnapshotUploadTarget {
        repository,
        cluster,
        encoding_options,
        started_at,
        snapshot_id_nonce: nonce,
        stream_throttle: pace,
        size,
        scanner,
    } = target;
    let tap = UploadScanner {
        scanner,
        key_index_writer: Some(IndexWriter::default()),
        scan_result: None,
        untested: None,
    };

    let start = Instant::now();
    let mut upload =
        repository.begin_image(cluster, encoding_options, started_at, nonce, tap, size).await?;
    let copy = write_stream_to_upload(&mut upload, stream, progress, pace);
    let copy_result = match pace {
        Some(pace) => pace.with_time_limit(copy).await,
        None => copy.await,
    };
    if let Err(error) = copy_result {
        upload.abort().await;
        return Err(error);
    }

    let stream_elapsed = start.elapsed();
    let (staged, tap) = upload.finish().await.map_err(unwrap_scanner_error)?;
    progress.end();
    let (scan_result, measured) = tap.scan_result.ok_or(RepositoryError::Stopped)?;

    // The ID contains the revision found in the data. The revision that etcd reported earlier may
    // be outdated, because writes continue during a snapshot.
    let id = SnapshotId::new(started_at, scan_result.facts.revision, nonce);
    let stored = repository.publish_image(staged, &id).await?;
    let upload_elapsed = start.elapsed();

    // Read the object back before a manifest refers to it. A restore gets the bytes that the
    // storage backend returns, which may differ from those that were sent.
    match repository.read_back(&stored).await {
        Ok(verified_object) => {
            let timing = SnapshotUploadTiming {
                stream: stream_elapsed,
                upload: upload_elapsed.saturating_sub(stream_elapsed),
                read_back: start.elapsed().saturating_sub(upload_elapsed),
            };
            let untested = tap.untested;
            Ok(UploadedSnapshot { id, verified_object, scan_result, measured, untested, timing })
        }
        Err(error) => {
            // Report the read-back error even if the cleanup fails. An orphaned object is harmless.
            let _ = repository.discard(stored).await;
            Err(error.into())
        }
    }
}

/// Writes every chunk of `stream` to `upload`, reporting progress and applying the rate limits.
async fn write_stream_to_upload<E: Into<Error>>(
    upload: &mut ImageUpload<UploadScanner>,
    stream: impl Stream<Item = Result<Bytes, E>>,
    progress: &Arc<dyn Progress>,
    pace: Option<&Pace>,
) -> Result<(), Error> {
    pin_mut!(stream);
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(Into::into)?;
        let chunk_len = chunk.len() as u64;
        progress.advance(chunk_len);

        if let Some(pace) = pace {
            // Count the chunk before writing it. etcd's transaction ends with the last chunk,
            // however slow the storage backend is.
            pace.throttle(chunk_len).await;
        }
        upload.write(chunk).await.map_err(unwrap_scanner_error)?;
    }
    Ok(())
}

/// Scans the data during an upload to verify etcd's checksum and extract the metadata for the
/// manifest.
struct UploadScanner {
    scanner: SnapshotScanner,
    /// The writer of the key index, or `None` once it has stopped producing entries.
    key_index_writer: Option<IndexWriter>,
    /// The result of the scan, available after the last chunk.
    scan_result: Option<(ScannedSnapshot, Option<Measured>)>,
    untested: Option<UntestedData>,
}

impl Tap for UploadScanner {
    fn feed(&mut self, chunk: &[u8]) -> Result<(), BoxError> {
        Ok(self.scanner.push(chunk)?)
    }

    fn sha256_state(&self) -> Option<Sha256State> {
        self.scanner.sha256_state()
    }

    fn index(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let entries = self.key_index_writer.as_mut()?.push(frame);
        if entries.is_none() {
            self.key_index_writer = None;
        }
        entries
    }

    fn finish(&mut self) -> Result<(), BoxError> {
        self.untested = self.scanner.take_untested_data();
        self.scan_result = Some(std::mem::take(&mut self.scanner).finish_measuring()?);
        Ok(())
    }
}

/// Converts a repository error, restoring the original engine error if the scanner caused the
/// failure.
fn unwrap_scanner_error(error: RepositoryError) -> Error {
    match error {
        RepositoryError::Tap(cause) => match cause.downcast::<EngineError>() {
            Ok(engine_error) => Error::Setup(SetupError::Engine(*engine_error)),
            Err(other) => Error::Setup(SetupError::Repository(RepositoryError::Tap(other))),
        },
        other => Error::Setup(SetupError::Repository(other)),
    }
}
