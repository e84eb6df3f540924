//! An object store that reports success for writes and deletes that it did not perform correctly.

use std::fmt;
use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;

/// A fault that the storage backend hides by reporting success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SilentFault {
    /// Nothing is written.
    DropWrite,
    /// Only the first half of the object is written.
    TruncateWrite,
    /// One bit of the object is flipped.
    FlipBit,
    /// Nothing is deleted.
    IgnoreDelete,
}

impl SilentFault {
    pub(crate) const WRITE_FAULTS: [Self; 3] =
        [Self::DropWrite, Self::TruncateWrite, Self::FlipBit];

    /// Returns the payload that is actually stored, or `None` if the write is dropped.
    fn corrupt_payload(self, body: &PutPayload) -> Option<PutPayload> {
        let mut bytes: Vec<u8> = body.iter().flatten().copied().collect();
        match self {
            Self::DropWrite => return None,
            Self::TruncateWrite => bytes.truncate(bytes.len() / 2),
            Self::FlipBit => *bytes.last_mut().unwrap() ^= 1,
            Self::IgnoreDelete => {}
        }
        Some(bytes.into())
    }
}

/// The active fault and the number of operations that it has affected.
#[derive(Debug, Default)]
struct Injection {
    /// The fault, followed by a substring and a suffix that select the affected object keys.
    rule: Option<(SilentFault, &'static str, &'static str)>,
    hits: usize,
}

/// An in-memory object store that silently drops or corrupts selected operations.
#[derive(Debug, Clone, Default)]
pub(crate) struct SilentFaultStore {
    /// The underlying store, which gives access to the objects without faults.
    pub(crate) inner: Arc<InMemory>,
    injection: Arc<Mutex<Injection>>,
}

impl SilentFaultStore {
    /// Applies `fault` to all object keys that contain `substring` and end with `suffix`.
    pub(crate) fn inject_fault(
        &self,
        fault: SilentFault,
        substring: &'static str,
        suffix: &'static str,
    ) {
        *self.injection.lock().unwrap() =
            Injection { rule: Some((fault, substring, suffix)), hits: 0 };
    }

    /// Removes the fault and returns the number of operations that it affected.
    pub(crate) fn clear_fault(&self) -> usize {
        std::mem::take(&mut *self.injection.lock().unwrap()).hits
    }

    /// Returns the active fault and counts a hit, if the fault applies to this operation on `path`.
    fn trigger_fault(
        &self,
        path: &Path,
        is_relevant: impl Fn(SilentFault) -> bool,
    ) -> Option<SilentFault> {
        let mut injection = self.injection.lock().unwrap();
        let (fault, substring, suffix) = injection.rule?;
        let key = path.as_ref();
        let applies = is_relevant(fault) && key.contains(substring) && key.ends_with(suffix);
        injection.hits += usize::from(applies);
        applies.then_some(fault)
    }
}

impl fmt::Display for SilentFaultStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LyingStore")
    }
}

fn affects_writes(fault: SilentFault) -> bool {
    SilentFault::WRITE_FAULTS.contains(&fault)
}

#[async_trait::async_trait]
impl ObjectStore for SilentFaultStore {
    async fn put_opts(&self, path: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let body = match self.trigger_fault(path, affects_writes) {
            None => body,
            Some(fault) => match fault.corrupt_payload(&body) {
                Some(body) => body,
                None => {
                    return Ok(PutResult {
                        e_tag: Some("\"x\"".to_owned()),
                        version: None,
                        extensions: Extensions::new(),
                    });
                }
            },
        };
        self.inner.put_opts(path, body, opts).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(path, opts).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(path, options).await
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
                if store
                    .trigger_fault(&location, |fault| fault == SilentFault::IgnoreDelete)
                    .is_none()
                {
                    store.inner.delete(&location).await?;
                }
                Ok(location)
            }
        };
        locations.then(delete_object).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        match self.trigger_fault(to, affects_writes) {
            None => self.inner.copy_opts(from, to, options).await,
            Some(fault) => {
                let bytes = self.inner.get(from).await?.bytes().await?;
                if let Some(body) = fault.corrupt_payload(&bytes.into()) {
                    self.inner.put(to, body).await?;
                }
                Ok(())
            }
        }
    }
}
