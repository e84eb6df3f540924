//! Serves a repository from a [`MemoryBucket`], and compares downloads with its stored size.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::backup::files_under;
use crate::memory_bucket::{MemoryBucket, Object};
use crate::process::{BackgroundProcess, PROCESS_TIMEOUT};
use crate::trees::is_staged;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The objects of a repository with one snapshot and at most one timeline.
#[derive(Debug, Clone)]
pub struct StoredRepository(BTreeMap<String, Object>);

impl StoredRepository {
    /// Reads the repository in `dir` into memory.
    ///
    /// # Panics
    /// Panics if a file cannot be read, or if the repository has several snapshots.
    #[must_use]
    pub fn read(dir: &Path) -> Self {
        let read_object = |key: String| {
            let path = dir.join(&key);
            let modified = path.metadata().and_then(|file| file.modified()).expect("a time");
            let bytes = std::fs::read(path).expect("an object").into();
            (key, Object { bytes, modified: modified.into() })
        };
        let mut keys = files_under(dir);
        keys.retain(|key| !key.starts_with('.') && !is_staged(key));

        let is_manifest = |key: &&String| key.contains("/manifests/") && key.ends_with(".json");
        assert_eq!(keys.iter().filter(is_manifest).count(), 1, "not one snapshot: {keys:?}");
        Self(keys.into_iter().map(read_object).collect())
    }

    /// Starts a bucket that contains the repository.
    #[must_use]
    pub fn serve(&self) -> MemoryBucket {
        let bucket = MemoryBucket::start();
        bucket.contents().objects = self.0.clone();
        bucket
    }

    /// Returns the stored size of the snapshot.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        let data = self.0.iter().filter(|(key, _)| key.contains("/images/"));
        data.map(|(_, object)| object.bytes.len() as u64).sum()
    }

    /// Returns the stored size of the snapshot and of the segments up to `revision`. Changes that
    /// are in both a short and a merged segment count once.
    ///
    /// # Panics
    /// Panics if a segment has no header.
    #[must_use]
    pub fn bytes_up_to(&self, revision: i64) -> u64 {
        let describe = |object: &Object| {
            let line = object.bytes.split(|byte| *byte == b'\n').nth(1).expect("a header");
            let header: Value = serde_json::from_slice(line).expect("a header");
            let [first, last] = ["first", "last"].map(|end| header[end].as_i64().expect("an end"));
            (first, Reverse(last), object.bytes.len() as u64)
        };
        let is_segment = |key: &str| key.ends_with(".seg.zst.age");
        let segments = self.0.iter().filter(|(key, _)| is_segment(key));
        let mut segments: Vec<_> = segments.map(|(_, object)| describe(object)).collect();
        segments.sort_unstable();

        let mut total = self.snapshot_bytes();
        let mut covered = 0;
        for (first, Reverse(last), bytes) in segments {
            if first <= revision && last > covered {
                covered = last;
                total += bytes;
            }
        }
        total
    }
}

/// Waits until `process` exits or `is_finished` returns `true`, and returns the bytes that `bucket`
/// has sent since the previous call. Kills the process as soon as they exceed `max_bytes`.
///
/// # Panics
/// Panics if the process runs for longer than [`PROCESS_TIMEOUT`].
pub fn count_downloads(
    bucket: &MemoryBucket,
    process: &mut BackgroundProcess,
    max_bytes: u64,
    mut is_finished: impl FnMut(&BackgroundProcess) -> bool,
) -> u64 {
    let start = Instant::now();
    let mut bytes = 0;
    loop {
        let has_ended = !process.is_running() || is_finished(process);
        bytes += bucket.take_sent_bytes();
        if bytes > max_bytes {
            process.kill();
        }
        if has_ended || bytes > max_bytes {
            return bytes;
        }
        assert!(start.elapsed() < PROCESS_TIMEOUT, "the command hangs:\n{}", process.log());
        std::thread::sleep(POLL_INTERVAL);
    }
}
