//! A disk buffer (*spool*) for uploads to storage backends that are slower than etcd.
//!
//! Without a spool, etcd's read transaction stays open until the last part is being uploaded. With
//! a spool, the pipeline writes to a file, and another thread feeds the upload from that file.
//!
//! The file is a ring buffer with a fixed size. When it is full, the writer waits for the backend.
//! If a disk write fails, the file is abandoned and data passes directly from the writer to the
//! reader. Neither case fails the snapshot.
//!
//! The spool does not have to be trusted. It holds only data that has already been compressed and
//! encrypted, and its file is unlinked as soon as it is open. The upload is read back and verified
//! against a checksum that was computed before the data entered the spool.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use etcdr_schemas::file_watch::{self, Access};

use crate::error::{Error, Result};
use crate::store::upload::{CommitOnCloseWriter, UploadPartWriter};

/// The maximum size of a single read or write.
const MAX_IO_BYTES: usize = 128 << 10;

/// The number of file names to try before treating the directory as unusable.
const MAX_FILE_NAME_ATTEMPTS: u32 = 64;

/// The settings for buffering an upload on a local disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spool {
    /// An existing directory for the spool file. It should not be on etcd's disk.
    pub directory: PathBuf,
    /// The maximum size of the spool file for one upload, in bytes.
    pub max_size: u64,
}

/// The writing end of a spool.
pub(crate) struct SpoolWriter(Arc<RingBuffer>);

/// The reading end of a spool, which feeds the upload.
pub(crate) struct SpoolReader(Arc<RingBuffer>);

/// A file that is used as a ring buffer between one writer and one reader.
struct RingBuffer {
    file: File,
    size: u64,
    state: Mutex<SpoolState>,
    state_changed: Condvar,
    /// The number of bytes after which writes fail, to simulate a full disk.
    #[cfg(test)]
    disk_space_left: std::sync::atomic::AtomicU64,
}

#[derive(Default)]
struct SpoolState {
    /// The total number of bytes written to the file.
    bytes_written: u64,
    /// The total number of bytes read from the file.
    bytes_read: u64,
    /// A chunk that bypasses the file. It follows all the data in the file.
    in_memory_chunk: Option<Vec<u8>>,
    /// Whether the writer has stopped using the file after a write error.
    is_file_abandoned: bool,
    /// Whether the writer has written all its data.
    is_closed: bool,
    /// Whether one end was dropped before the transfer was complete.
    is_disconnected: bool,
}

impl Spool {
    /// Creates the spool file and returns its two ends. On failure, logs a warning and returns
    /// `None`, because a slow snapshot is better than no snapshot.
    pub(crate) fn open(&self) -> Option<(SpoolWriter, SpoolReader)> {
        match file_watch::access(Access::Write, &self.directory, create_unlinked_file) {
            Ok(file) => Some(writer_and_reader(file, self.max_size)),
            Err(error) => {
                let directory = self.directory.display();
                tracing::warn!(
                    %directory,
                    %error,
                    "cannot create the spool file, so a slow upload will also slow down reading \
                     from etcd"
                );
                None
            }
        }
    }
}

fn writer_and_reader(file: File, size: u64) -> (SpoolWriter, SpoolReader) {
    let size = size.max(MAX_IO_BYTES as u64);
    let ring = RingBuffer {
        file,
        size,
        state: Mutex::default(),
        state_changed: Condvar::new(),
        #[cfg(test)]
        disk_space_left: u64::MAX.into(),
    };
    let ring = Arc::new(ring);
    (SpoolWriter(Arc::clone(&ring)), SpoolReader(ring))
}

/// Creates a file with mode 0600 and unlinks it immediately, so that the kernel frees it however
/// the process exits.
fn create_unlinked_file(directory: &Path) -> io::Result<File> {
    static NEXT_FILE_NUMBER: AtomicU32 = AtomicU32::new(0);
    for _ in 0..MAX_FILE_NAME_ATTEMPTS {
        let number = NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = directory.join(format!(".etcdr-spool-{}-{number}", std::process::id()));
        let mut options = OpenOptions::new();
        match options.read(true).write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => {
                std::fs::remove_file(&path)?;
                return Ok(file);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

impl RingBuffer {
    fn write(&self, data: &[u8], offset: u64) -> io::Result<()> {
        #[cfg(test)]
        if self.disk_space_left.fetch_sub(data.len() as u64, Ordering::Relaxed) < data.len() as u64
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_all_at(data, offset)
    }

    fn lock(&self) -> MutexGuard<'_, SpoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `update` to the state and wakes the other end.
    fn update_state(&self, update: impl FnOnce(&mut SpoolState)) {
        update(&mut self.lock());
        self.state_changed.notify_all();
    }

    /// Blocks while `condition` holds. Fails with [`Error::Stopped`] if the other end has
    /// disconnected.
    fn wait_while(
        &self,
        condition: impl Fn(&SpoolState) -> bool,
    ) -> Result<MutexGuard<'_, SpoolState>> {
        let state = self
            .state_changed
            .wait_while(self.lock(), |state| !state.is_disconnected && condition(state));
        let state = state.unwrap_or_else(PoisonError::into_inner);
        if state.is_disconnected { Err(Error::Stopped) } else { Ok(state) }
    }

    /// Maps a stream `position` to a file offset, and returns it with the number of bytes that one
    /// read or write may access there.
    fn contiguous_span(&self, position: u64, max_bytes: u64) -> (u64, usize) {
        let offset = position % self.size;
        let length = max_bytes.min(self.size - offset).min(MAX_IO_BYTES as u64);
        (offset, usize::try_from(length).unwrap_or(MAX_IO_BYTES))
    }
}

impl SpoolWriter {
    /// Writes a prefix of `data` to the file, and waits while the file is full. The outer error
    /// means that the reader has stopped, and the inner error comes from the disk.
    fn write_to_file(&self, data: &[u8]) -> Result<io::Result<usize>> {
        let ring = &self.0;
        let state = ring.wait_while(|state| state.bytes_written - state.bytes_read >= ring.size)?;
        let bytes_written = state.bytes_written;
        let free = ring.size - (state.bytes_written - state.bytes_read);
        drop(state);

        let (offset, length) = ring.contiguous_span(bytes_written, free.min(data.len() as u64));
        let (chunk, _) = data.split_at(length.min(data.len()));
        if let Err(error) = ring.write(chunk, offset) {
            return Ok(Err(error));
        }
        ring.update_state(|state| state.bytes_written += chunk.len() as u64);
        Ok(Ok(chunk.len()))
    }

    /// Passes a prefix of `data` directly to the reader, which first drains the file.
    fn write_bypassing_file(&self, data: &[u8]) -> Result<usize> {
        let (chunk, _) = data.split_at(data.len().min(MAX_IO_BYTES));
        let mut state = self.0.wait_while(|state| state.in_memory_chunk.is_some())?;
        state.in_memory_chunk = Some(chunk.to_vec());
        drop(state);
        self.0.state_changed.notify_all();
        Ok(chunk.len())
    }
}

impl Write for SpoolWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if data.is_empty() {
            return Ok(0);
        }

        if !self.0.lock().is_file_abandoned {
            match self.write_to_file(data).map_err(Error::into_io)? {
                Ok(count) => return Ok(count),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot write to the spool file, so a slow upload will also slow down \
                         reading from etcd"
                    );
                    self.0.update_state(|state| state.is_file_abandoned = true);
                }
            }
        }
        self.write_bypassing_file(data).map_err(Error::into_io)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CommitOnCloseWriter for SpoolWriter {
    fn close(self) -> Result<()> {
        self.0.update_state(|state| state.is_closed = true);
        Ok(())
    }
}

impl Drop for SpoolWriter {
    fn drop(&mut self) {
        self.0.update_state(|state| state.is_disconnected |= !state.is_closed);
    }
}

impl SpoolReader {
    /// Copies all spooled data to `parts`, and closes `parts` after the writer has finished.
    pub(crate) fn drain_into(self, mut parts: UploadPartWriter) -> Result<()> {
        let ring = &self.0;
        let mut buffer = vec![0; MAX_IO_BYTES];
        let to_error = |error| Error::from_io("the spool file", error);

        loop {
            let mut state = ring.wait_while(|state| {
                state.bytes_read == state.bytes_written
                    && state.in_memory_chunk.is_none()
                    && !state.is_closed
            })?;
            if state.bytes_read < state.bytes_written {
                let position = state.bytes_read;
                let available = state.bytes_written - state.bytes_read;
                drop(state);
                let (offset, length) = ring.contiguous_span(position, available);
                let (chunk, _) = buffer.split_at_mut(length);
                ring.file.read_exact_at(chunk, offset).map_err(to_error)?;
                parts.write_all(chunk).map_err(to_error)?;
                ring.update_state(|state| state.bytes_read += length as u64);
            } else if let Some(chunk) = state.in_memory_chunk.take() {
                drop(state);
                ring.state_changed.notify_all();
                parts.write_all(&chunk).map_err(to_error)?;
            } else {
                break;
            }
        }
        parts.close()
    }
}

impl Drop for SpoolReader {
    fn drop(&mut self) {
        self.0.update_state(|state| {
            state.is_disconnected |= !state.is_closed || state.bytes_read < state.bytes_written;
        });
    }
}

/// The destination of the pipeline's output: the upload itself, or a spool in front of it.
pub(crate) enum UploadRoute {
    /// Writes directly to the upload.
    Direct(UploadPartWriter),
    /// Writes to a spool that feeds the upload.
    Spooled(SpoolWriter),
}

impl Write for UploadRoute {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self {
            Self::Direct(parts) => parts.write(data),
            Self::Spooled(spool) => spool.write(data),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CommitOnCloseWriter for UploadRoute {
    fn close(self) -> Result<()> {
        match self {
            Self::Direct(parts) => parts.close(),
            Self::Spooled(spool) => spool.close(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use tokio::runtime::Runtime;

    use super::*;
    use crate::store::upload::{UploadPartBody, UploadPartSize, upload_part_channel};

    const TOTAL_BYTES: usize = 9 << 20;

    fn pattern(length: usize) -> Vec<u8> {
        (0..length).map(|index| index.wrapping_mul(2_654_435_761).to_le_bytes()[2]).collect()
    }

    /// Sends `TOTAL_BYTES` through a spool of `size` bytes to a backend that takes `part_delay` per
    /// part. Returns the data that the backend received.
    fn send_through_spool(file: File, size: u64, part_delay: Duration) -> Vec<u8> {
        send_with_disk_limit(file, size, part_delay, u64::MAX)
    }

    fn send_with_disk_limit(
        file: File,
        size: u64,
        part_delay: Duration,
        disk_space_left: u64,
    ) -> Vec<u8> {
        let runtime = Runtime::new().unwrap();
        let (writer, mut reader) = upload_part_channel(UploadPartSize::REMOTE);
        let (mut spool, spool_reader) = writer_and_reader(file, size);
        spool.0.disk_space_left.store(disk_space_left, Ordering::Relaxed);

        let drain_thread = thread::spawn(move || spool_reader.drain_into(writer));
        let writer_thread = thread::spawn(move || {
            let bytes = pattern(TOTAL_BYTES);
            // Use an odd length, so that some writes wrap around the end of the ring.
            for chunk in bytes.chunks(70_001) {
                spool.write_all(chunk).unwrap();
            }
            spool.close().unwrap();
        });

        let received = runtime.block_on(async {
            let mut received = Vec::new();
            while let Some(part) = reader.next().await {
                tokio::time::sleep(part_delay).await;
                let (UploadPartBody::Intermediate(bytes) | UploadPartBody::Last(bytes)) = part;
                received.extend_from_slice(&bytes);
                reader.release_buffer_permit();
            }
            received
        });

        drain_thread.join().unwrap().unwrap();
        writer_thread.join().unwrap();
        received
    }

    fn spool_file() -> File {
        create_unlinked_file(tempfile::tempdir().unwrap().path()).unwrap()
    }

    #[test]
    fn slow_backend_does_not_block_writer() {
        // More than the parts that an upload buffers in memory.
        const LENGTH: usize = 21 << 20;

        let (parts, mut backend) = upload_part_channel(UploadPartSize::REMOTE);
        let (mut spool, spool_reader) = writer_and_reader(spool_file(), 64 << 20);
        let drain_thread = thread::spawn(move || spool_reader.drain_into(parts));
        let (sender, finished) = mpsc::sync_channel(1);
        thread::spawn(move || {
            let bytes = pattern(LENGTH);
            spool.write_all(&bytes).unwrap();
            spool.close().unwrap();
            sender.send(bytes).unwrap();
        });

        // The backend accepts its first part only after the writer has finished.
        let sent = finished.recv_timeout(Duration::from_secs(90)).expect("the writer finishes");
        let mut received = Vec::new();
        let runtime = Runtime::new().unwrap();
        while let Some(part) = runtime.block_on(backend.next()) {
            let (UploadPartBody::Intermediate(bytes) | UploadPartBody::Last(bytes)) = part;
            received.extend_from_slice(&bytes);
            backend.release_buffer_permit();
        }

        drain_thread.join().unwrap().unwrap();
        assert!(received == sent);
    }

    #[test]
    fn full_spool_waits_for_backend() {
        for size in [0, 200_003, 1 << 20] {
            let received = send_through_spool(spool_file(), size, Duration::from_millis(20));
            assert!(received == pattern(TOTAL_BYTES), "{size}");
        }
    }

    #[test]
    fn full_disk_is_bypassed() {
        let full = OpenOptions::new().read(true).write(true).open("/dev/full").unwrap();
        let received = send_through_spool(full, 64 << 20, Duration::ZERO);
        assert!(received == pattern(TOTAL_BYTES));

        // The disk fills up midway, while the file still holds unread data.
        for disk_space_left in [1, 300_000, 7 << 20] {
            let received = send_with_disk_limit(
                spool_file(),
                64 << 20,
                Duration::from_millis(300),
                disk_space_left,
            );
            assert!(received == pattern(TOTAL_BYTES), "{disk_space_left}");
        }
    }

    #[test]
    fn spool_file_is_unlinked_and_private() {
        use std::os::unix::fs::MetadataExt as _;
        let dir = tempfile::tempdir().unwrap();
        let file = create_unlinked_file(dir.path()).unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(file.metadata().unwrap().nlink(), 0);

        let missing = Spool { directory: dir.path().join("no"), max_size: 1 };
        assert!(missing.open().is_none());
    }

    #[test]
    fn dropping_one_end_stops_the_other() {
        let (writer, reader) = writer_and_reader(spool_file(), 1 << 20);
        let (parts_writer, _parts) = upload_part_channel(UploadPartSize::REMOTE);
        drop(writer);
        assert!(matches!(reader.drain_into(parts_writer), Err(Error::Stopped)));

        let (mut writer, reader) = writer_and_reader(spool_file(), 1 << 20);
        drop(reader);
        assert!(writer.write_all(b"x").is_err());

        // The reader is dropped while the writer is waiting on a full ring.
        let (mut writer, reader) = writer_and_reader(spool_file(), 1 << 20);
        let writer_thread = thread::spawn(move || writer.write_all(&pattern(8 << 20)));
        thread::sleep(Duration::from_millis(50));
        drop(reader);
        assert!(writer_thread.join().unwrap().is_err());
    }
}
