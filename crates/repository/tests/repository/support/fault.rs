//! An object store that fails selected operations and counts incomplete multipart uploads.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use object_store::path::Path;
use object_store::*;

use super::Store;

/// The way in which an operation fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureMode {
    /// The operation fails as with HTTP 403.
    PermissionDenied,
    /// The operation fails as with HTTP 404.
    NotFound,
    /// The operation is not performed, and fails as with HTTP 500.
    ServerError,
    /// The operation is performed, but the caller receives an error as with HTTP 500.
    ResponseLost,
    /// The operation fails with `ENOSPC`.
    DiskFull,
    /// The operation succeeds after a delay.
    Slow,
}

impl FailureMode {
    pub(crate) const ALL: [Self; 6] = [
        Self::PermissionDenied,
        Self::NotFound,
        Self::ServerError,
        Self::ResponseLost,
        Self::DiskFull,
        Self::Slow,
    ];

    fn error(self, path: &Path) -> Error {
        let source = || "refused by the test".into();
        let path = path.to_string();
        let disk_full = io::Error::from(io::ErrorKind::StorageFull);
        match self {
            Self::PermissionDenied => Error::PermissionDenied { path, source: source() },
            Self::NotFound => Error::NotFound { path, source: source() },
            Self::DiskFull => Error::Generic { store: "test", source: disk_full.into() },
            _ => Error::Generic { store: "test", source: source() },
        }
    }
}

/// A failure to inject into the operations whose sequence numbers are in `from..to`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) mode: FailureMode,
}

/// The state shared by all clones of a [`FaultStore`].
#[derive(Debug, Default)]
struct FaultState {
    fault: Mutex<Option<Fault>>,
    /// The offset of a byte in snapshot data. Every read that includes this byte has a bit flipped.
    flip_offset: Mutex<Option<u64>>,
    /// The number of operations since the fault was last set.
    operations: AtomicU64,
    open_uploads: AtomicI64,
}

/// A wrapper around an object store that injects a [`Fault`].
#[derive(Debug, Clone)]
pub(crate) struct FaultStore {
    inner: Store,
    state: Arc<FaultState>,
}

impl FaultStore {
    pub(crate) fn new(inner: Store) -> Self {
        Self { inner, state: Arc::default() }
    }

    /// Sets or clears the fault, and restarts the numbering of operations at 0.
    pub(crate) fn set_fault(&self, fault: Option<Fault>) {
        *self.state.fault.lock().unwrap() = fault;
        self.state.operations.store(0, Ordering::SeqCst);
    }

    /// Corrupts the byte at `offset` in every read of snapshot data. `None` stops the corruption.
    pub(crate) fn flip_bit_on_read(&self, offset: Option<u64>) {
        *self.state.flip_offset.lock().unwrap() = offset;
    }

    /// Returns the number of operations since the fault was last set.
    pub(crate) fn operation_count(&self) -> u64 {
        self.state.operations.load(Ordering::SeqCst)
    }

    /// Returns the number of multipart uploads that were neither completed nor aborted, after
    /// waiting up to 90 seconds for it to reach zero.
    pub(crate) async fn open_uploads(&self) -> i64 {
        for _ in 0..9000 {
            if self.state.open_uploads.load(Ordering::SeqCst) == 0 {
                return 0;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.state.open_uploads.load(Ordering::SeqCst)
    }

    /// Counts an operation and returns the failure to inject into it, if any.
    fn next_failure(&self) -> Option<FailureMode> {
        let number = self.state.operations.fetch_add(1, Ordering::SeqCst);
        let fault = *self.state.fault.lock().unwrap();
        fault.filter(|fault| (fault.from..fault.to).contains(&number)).map(|fault| fault.mode)
    }

    async fn run_operation<T>(
        &self,
        path: &Path,
        operation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self.next_failure() {
            None => operation.await,
            Some(FailureMode::Slow) => {
                tokio::time::sleep(Duration::from_millis(30)).await;
                operation.await
            }
            Some(FailureMode::ResponseLost) => {
                let _ = operation.await;
                Err(FailureMode::ResponseLost.error(path))
            }
            Some(mode) => Err(mode.error(path)),
        }
    }
}

impl fmt::Display for FaultStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultStore({})", self.inner)
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultStore {
    async fn put_opts(&self, path: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.run_operation(path, self.inner.put_opts(path, body, opts)).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let inner = self.run_operation(path, self.inner.put_multipart_opts(path, opts)).await?;
        self.state.open_uploads.fetch_add(1, Ordering::SeqCst);
        let upload =
            FaultUpload { inner, store: self.clone(), path: path.clone(), completed: false };
        Ok(Box::new(upload))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let mut result = self.run_operation(path, self.inner.get_opts(path, options)).await?;

        let flip_offset = *self.state.flip_offset.lock().unwrap();
        let index = flip_offset
            .filter(|offset| result.range.contains(offset))
            .map(|offset| offset - result.range.start);
        if let Some(index) = index.filter(|_| path.as_ref().contains("/images/")) {
            let range = result.range.clone();
            let meta = result.meta.clone();
            let attributes = result.attributes.clone();
            let mut bytes = result.bytes().await?.to_vec();
            bytes[usize::try_from(index).unwrap()] ^= 1;

            let body = futures_util::stream::once(async move { Ok(bytes.into()) }).boxed();
            let payload = GetResultPayload::Stream(body);
            result = GetResult { payload, meta, range, attributes, extensions: Extensions::new() };
        }
        Ok(result)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete_object = move |location: Result<Path>| {
            let store = store.clone();
            async move {
                let location = location?;
                let operation = async {
                    store.inner.delete(&location).await?;
                    Ok(location.clone())
                };
                store.run_operation(&location, operation).await
            }
        };
        locations.then(delete_object).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.next_failure() {
            Some(FailureMode::Slow) | None => self.inner.list(prefix),
            Some(mode) => {
                let error = mode.error(&prefix.cloned().unwrap_or_default());
                futures_util::stream::once(async move { Err(error) }).boxed()
            }
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.run_operation(from, self.inner.copy_opts(from, to, options)).await
    }
}

/// A multipart upload whose parts and completion count as operations of a [`FaultStore`].
#[derive(Debug)]
struct FaultUpload {
    inner: Box<dyn MultipartUpload>,
    store: FaultStore,
    path: Path,
    completed: bool,
}

#[async_trait::async_trait]
impl MultipartUpload for FaultUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.inner.put_part(data);
        let store = self.store.clone();
        let path = self.path.clone();
        async move { store.run_operation(&path, part).await }.boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let store = self.store.clone();
        let completed = &mut self.completed;
        let inner = &mut self.inner;

        // A completed upload is not open, even if the response is lost.
        let operation = async {
            let result = inner.complete().await?;
            if !std::mem::replace(completed, true) {
                store.state.open_uploads.fetch_sub(1, Ordering::SeqCst);
            }
            Ok(result)
        };
        self.store.run_operation(&self.path, operation).await
    }

    async fn abort(&mut self) -> Result<()> {
        if !self.completed {
            self.store.state.open_uploads.fetch_sub(1, Ordering::SeqCst);
        }

        // Aborting fails if the upload was completed but the response was lost.
        let _ = self.inner.abort().await;
        Ok(())
    }
}
