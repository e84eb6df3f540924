//! Silent faults for the test S3 server, such as acknowledged writes that are lost.
//!
//! Only one fault is active at a time, and it affects only one kind of object.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderValue};
use hyper::{Method, Response};
use s3s::Body;

use crate::trees::read_tree;

/// The type of a request to the storage backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreOperation {
    /// Uploads or copies an object, or completes a multipart upload.
    Write,
    /// Deletes one or more objects.
    Delete,
    /// Reads an object or its metadata.
    Read,
    /// Lists objects.
    List,
}

/// A way in which the storage backend misbehaves without reporting a server error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SilentFault {
    /// A write is acknowledged, but the object is not stored.
    Swallow,
    /// A write is not stored, and the response has a success status but an error body.
    ErrorBody,
    /// A write stores only the first half of the object.
    Truncate,
    /// A write stores the object with one bit flipped.
    Flip,
    /// A deletion is acknowledged, but the object remains.
    Keep,
    /// A read returns the data with one bit flipped.
    Garble,
    /// A read returns the first half of the data as if it were complete.
    Halve,
    /// A read reports that an existing object does not exist.
    Deny,
    /// A listing omits existing objects.
    Omit,
}

impl SilentFault {
    /// Every fault.
    pub const ALL: [Self; 9] = [
        Self::Swallow,
        Self::ErrorBody,
        Self::Truncate,
        Self::Flip,
        Self::Keep,
        Self::Garble,
        Self::Halve,
        Self::Deny,
        Self::Omit,
    ];

    /// Returns the type of request that this fault affects.
    #[must_use]
    pub const fn operation(self) -> StoreOperation {
        match self {
            Self::Swallow | Self::ErrorBody | Self::Truncate | Self::Flip => StoreOperation::Write,
            Self::Keep => StoreOperation::Delete,
            Self::Garble | Self::Halve | Self::Deny => StoreOperation::Read,
            Self::Omit => StoreOperation::List,
        }
    }
}

/// A kind of object, identified by its directory and extension, such as `manifests/*.json`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredObjectKind(String);

impl StoredObjectKind {
    /// Returns the kind of the object at `key`, which starts with the bucket and the repository
    /// prefix. Returns `None` for hidden files and names without an extension.
    #[must_use]
    pub fn from_key(key: &str) -> Option<Self> {
        let parts: Vec<_> = key.trim_start_matches('/').split('/').skip(2).collect();
        let (name, directories) = parts.split_last()?;
        let (_, extension) = name.split_once('.')?;

        // The first directory is the cluster name.
        let directory =
            directories.get(1).map(|directory| format!("{directory}/")).unwrap_or_default();
        (!name.starts_with('.')).then(|| Self(format!("{directory}*.{extension}")))
    }
}

impl fmt::Display for StoredObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Injects one silent fault at a time, and records the requests that the server receives.
#[derive(Debug, Default)]
pub struct FaultInjector {
    /// The active fault, the kind of object that it affects, and the number of times it has fired.
    active: Mutex<Option<(SilentFault, StoredObjectKind, usize)>>,
    /// The distinct combinations of request type and object kind that the server has received.
    requests: Mutex<BTreeSet<(StoreOperation, StoredObjectKind)>>,
}

/// A request in progress, with the state needed to apply a fault to it.
pub(crate) struct PendingRequest<'a> {
    injector: &'a FaultInjector,
    operation: Option<StoreOperation>,
    kind: Option<StoredObjectKind>,
    object_path: PathBuf,
    bucket_dir: PathBuf,
    /// For a deletion, the previous contents of the bucket, so that the deletion can be undone.
    objects_before: BTreeMap<String, Vec<u8>>,
}

impl FaultInjector {
    /// Starts injecting `fault` into requests for objects of this kind.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn inject(&self, fault: SilentFault, kind: &StoredObjectKind) {
        *self.active.lock().expect("no panic before") = Some((fault, kind.clone(), 0));
    }

    /// Stops injecting the fault, and returns the number of times that it fired.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn stop_injecting(&self) -> usize {
        self.active.lock().expect("no panic before").take().map_or(0, |(_, _, count)| count)
    }

    /// Returns the distinct request types and object kinds received since the previous call.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn take_requests(&self) -> BTreeSet<(StoreOperation, StoredObjectKind)> {
        std::mem::take(&mut *self.requests.lock().expect("no panic before"))
    }

    fn record_request(&self, operation: StoreOperation, kind: StoredObjectKind) {
        self.requests.lock().expect("no panic before").insert((operation, kind));
    }

    /// Returns the active fault and counts it as fired, if it applies to this operation and kind.
    fn fire_fault(
        &self,
        operation: StoreOperation,
        kind: &StoredObjectKind,
    ) -> Option<SilentFault> {
        let mut active = self.active.lock().expect("no panic before");
        let (fault, affected_kind, count) = active.as_mut()?;

        let applies = fault.operation() == operation && affected_kind == kind;
        *count += usize::from(applies);
        applies.then_some(*fault)
    }

    /// Classifies and records a request for the URI `target`. `root` is the server's data
    /// directory.
    pub(crate) fn begin_request(
        &self,
        method: &Method,
        target: &str,
        root: &Path,
    ) -> PendingRequest<'_> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = path.trim_start_matches('/');

        let operation = match *method {
            _ if query.contains("uploads") => None,
            Method::PUT => Some(StoreOperation::Write),
            Method::POST if query.contains("uploadId") => Some(StoreOperation::Write),
            Method::DELETE if query.contains("uploadId") => None,
            Method::DELETE | Method::POST => Some(StoreOperation::Delete),
            _ if query.contains("list-type") => Some(StoreOperation::List),
            _ => Some(StoreOperation::Read),
        };

        let kind = StoredObjectKind::from_key(path)
            .filter(|_| !matches!(operation, Some(StoreOperation::Delete | StoreOperation::List)));
        if let (Some(operation), Some(kind)) = (operation, &kind) {
            self.record_request(operation, kind.clone());
        }

        let bucket_dir = root.join(path.split('/').next().unwrap_or_default());
        let objects_before = if operation == Some(StoreOperation::Delete) {
            read_tree(&bucket_dir)
        } else {
            BTreeMap::new()
        };
        PendingRequest {
            injector: self,
            operation,
            kind,
            object_path: root.join(path),
            bucket_dir,
            objects_before,
        }
    }
}

impl PendingRequest<'_> {
    /// Returns the fault for a read or write. This is known before the server handles the request.
    pub(crate) fn injected_fault(&self) -> Option<SilentFault> {
        self.injector.fire_fault(self.operation?, self.kind.as_ref()?)
    }

    /// Applies the fault after the server has handled the request, by changing the stored objects
    /// or the response.
    pub(crate) async fn apply_fault(
        self,
        fault: Option<SilentFault>,
        response: Response<Body>,
    ) -> Response<Body> {
        if !response.status().is_success() {
            return response;
        }

        match (self.operation, fault) {
            (Some(StoreOperation::Write), Some(fault)) => {
                // Ignore errors: during a multipart upload, the object does not exist yet.
                let _ = corrupt_object(fault, &self.object_path);
                response
            }
            (Some(StoreOperation::Delete), _) => {
                self.undo_deletions();
                response
            }
            (Some(StoreOperation::Read), Some(fault)) => {
                map_body(response, |mut bytes| {
                    let half = bytes.len() / 2;
                    match fault {
                        SilentFault::Halve => bytes.truncate(half),
                        _ => bytes.iter_mut().skip(half).take(1).for_each(|byte| *byte ^= 1),
                    }
                    bytes
                })
                .await
            }
            (Some(StoreOperation::List), _) => {
                map_body(response, |bytes| self.filter_listing(bytes)).await
            }
            _ => response,
        }
    }

    /// Records the kinds of the deleted objects, and restores those that the fault applies to.
    fn undo_deletions(&self) {
        for (key, bytes) in &self.objects_before {
            let file = self.bucket_dir.join(key);
            let Some(kind) =
                StoredObjectKind::from_key(&format!("bucket/{key}")).filter(|_| !file.exists())
            else {
                continue;
            };

            self.injector.record_request(StoreOperation::Delete, kind.clone());
            if self.injector.fire_fault(StoreOperation::Delete, &kind).is_some() {
                std::fs::write(file, bytes).expect("the object again");
            }
        }
    }

    /// Records the kinds of the listed objects, and removes the entries that the fault applies to.
    fn filter_listing(&self, bytes: Vec<u8>) -> Vec<u8> {
        let text = String::from_utf8(bytes).expect("a list is text");
        let mut parts = text.split("<Contents>");
        let mut listing = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (entry, rest) = part.split_once("</Contents>").expect("the end of an entry");
            let key = entry.split("<Key>").nth(1).and_then(|key| key.split('<').next());
            let kind = key.and_then(|key| StoredObjectKind::from_key(&format!("bucket/{key}")));

            if let Some(kind) = &kind {
                self.injector.record_request(StoreOperation::List, kind.clone());
            }
            if kind
                .is_none_or(|kind| self.injector.fire_fault(StoreOperation::List, &kind).is_none())
            {
                listing.push_str(&format!("<Contents>{entry}</Contents>"));
            }
            listing.push_str(rest);
        }
        listing.into_bytes()
    }
}

/// Applies a write fault to the file of a newly written object.
fn corrupt_object(fault: SilentFault, object_path: &Path) -> std::io::Result<()> {
    let mut bytes = std::fs::read(object_path)?;
    match fault {
        SilentFault::Truncate => bytes.truncate(bytes.len() / 2),
        SilentFault::Flip => bytes.last_mut().into_iter().for_each(|byte| *byte ^= 1),
        _ => return std::fs::remove_file(object_path),
    }
    std::fs::write(object_path, bytes)
}

/// Transforms the body of a response, and updates its length headers to match.
async fn map_body(
    response: Response<Body>,
    transform: impl FnOnce(Vec<u8>) -> Vec<u8>,
) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let bytes = body.collect().await.expect("an answer in memory").to_bytes().to_vec();
    let length = parts.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok());
    let length: usize = length.and_then(|length| length.parse().ok()).unwrap_or(bytes.len());

    // A response to HEAD has a length but no body.
    let is_head = bytes.is_empty() && length > 0;
    let new_body = transform(if is_head { vec![0; length] } else { bytes });

    parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(new_body.len()));
    if let Some(range) = parts.headers.get_mut(CONTENT_RANGE) {
        *range = resize_content_range(range, new_body.len()).expect("a range of bytes");
    }
    Response::from_parts(parts, if is_head { Body::empty() } else { Body::from(new_body) })
}

/// Adjusts a `Content-Range` value, such as `bytes 5-9/20`, to cover `length` bytes.
fn resize_content_range(range: &HeaderValue, length: usize) -> Option<HeaderValue> {
    let (bounds, total) = range.to_str().ok()?.split_once('/')?;
    let first: usize = bounds.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()?;
    let last = (first + length).saturating_sub(1);
    HeaderValue::from_str(&format!("bytes {first}-{last}/{total}")).ok()
}
