//! Lists and aborts incomplete uploads, which use space but do not appear in object listings.
//!
//! A process that fails aborts its upload, but a process that is killed cannot. S3 lists such
//! uploads with `ListMultipartUploads`, and a local directory contains their temporary files. Azure
//! discards uncommitted data automatically within a week. Google Cloud Storage needs a lifecycle
//! rule on the bucket.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::ClusterName;
use futures_util::StreamExt;
use object_store::aws::AmazonS3;
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody, HttpResponse};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::layout::{self, KeyKind};

/// The maximum number of uploads in one listing. A later garbage collection finds the rest.
const MAX_LISTED_UPLOADS: usize = 100_000;

/// The backend-specific means of listing and aborting incomplete uploads.
#[derive(Clone)]
pub(crate) enum IncompleteUploadBackend {
    /// The backend cannot list incomplete uploads, or removes them automatically.
    Unsupported,
    /// The root directory of a local repository.
    Local(PathBuf),
    /// A bucket on Amazon S3 or an S3-compatible service.
    S3(Arc<S3MultipartClient>),
}

/// The clients that list and abort the multipart uploads in an S3 bucket.
pub(crate) struct S3MultipartClient {
    pub(crate) store: AmazonS3,
    pub(crate) http: HttpClient,
    /// The repository's prefix in the bucket.
    pub(crate) prefix: Path,
}

/// An upload that was started but neither completed nor aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IncompleteUpload {
    /// The destination object key, relative to the repository's root.
    pub(crate) key: Path,
    /// The backend's upload ID. For a local file, this is the number after the `#` in its name.
    pub(crate) id: String,
    /// The time at which the upload started. For a local file, this is its modification time.
    pub(crate) started_at: DateTime<Utc>,
    /// The size in bytes, or 0 if the backend does not report it.
    pub(crate) size: u64,
}

impl IncompleteUploadBackend {
    /// Lists the incomplete uploads under a cluster's prefix. Uploads whose keys are not part of
    /// the repository format belong to other tools and are omitted.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`]. Its fault is [`crate::StoreFault::Unsupported`] or
    /// [`crate::StoreFault::Denied`] if the backend does not support or permit the listing.
    pub(crate) async fn list(&self, cluster: &ClusterName) -> Result<Vec<IncompleteUpload>> {
        let mut uploads = match self {
            Self::Unsupported => Vec::new(),
            Self::Local(root) => {
                let directory = root.join(cluster.as_str());
                in_directory(root, move |root| list_local_uploads(root, &directory)).await?
            }
            Self::S3(bucket) => bucket.list(&layout::cluster(cluster)).await?,
        };

        uploads.retain(|upload| {
            !matches!(layout::classify(cluster, &upload.key), KeyKind::Unknown | KeyKind::Reserved)
        });
        Ok(uploads)
    }

    /// Aborts `upload` and removes its parts.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`]. Its fault is [`crate::StoreFault::Missing`] if the upload
    /// no longer exists.
    pub(crate) async fn abort(&self, upload: &IncompleteUpload) -> Result<()> {
        match self {
            // This backend never lists an upload, so there is nothing to abort.
            Self::Unsupported => Ok(()),
            Self::Local(root) => {
                let upload = upload.clone();
                in_directory(root, move |root| remove_local_upload(root, &upload)).await
            }
            Self::S3(bucket) => bucket.abort(upload).await,
        }
    }
}

// Local directories. The backend writes an object to a temporary file named `<key>#<number>` and
// then renames the file. Object listings omit the temporary files.

/// The maximum directory depth below a cluster's directory, enough for `claims/<schedule>/<tick>/`.
const MAX_DIRECTORY_DEPTH: usize = 4;

/// Runs a blocking function on the repository at `root`, within its thread limit.
async fn in_directory<T: Send + 'static>(
    root: &std::path::Path,
    function: impl FnOnce(&std::path::Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (limit, root) = (super::thread_limit::ThreadLimit::of(root), root.to_owned());
    let result = limit.run_blocking(move || function(&root)).await;
    result.map_err(|error| Error::Worker(error.to_string()))?
}

/// Lists the incomplete uploads under `directory` in the repository at `root`. A missing directory
/// has none.
fn list_local_uploads(root: &FsPath, directory: &FsPath) -> Result<Vec<IncompleteUpload>> {
    let mut uploads = Vec::new();
    collect_uploads(root, directory, MAX_DIRECTORY_DEPTH, &mut uploads)?;
    Ok(uploads)
}

/// Removes the temporary file of `upload`.
fn remove_local_upload(root: &FsPath, upload: &IncompleteUpload) -> Result<()> {
    let path = root.join(format!("{}#{}", upload.key, upload.id));
    fs::remove_file(path).map_err(|source| file_system_error("delete", &upload.key, source))
}

/// Wraps an I/O error in an [`Error::Store`], so that it is classified by [`crate::StoreFault`].
fn file_system_error(
    operation: &'static str,
    key: impl std::fmt::Display,
    source: io::Error,
) -> Error {
    let key = key.to_string();
    let source = match source.kind() {
        io::ErrorKind::NotFound => {
            object_store::Error::NotFound { path: key.clone(), source: source.into() }
        }
        _ => object_store::Error::Generic { store: "LocalFileSystem", source: source.into() },
    };
    Error::from_store_error(operation, key, source)
}

/// Appends the incomplete uploads in `directory` to `uploads`, descending at most `depth` levels.
fn collect_uploads(
    root: &FsPath,
    directory: &FsPath,
    depth: usize,
    uploads: &mut Vec<IncompleteUpload>,
) -> Result<()> {
    let to_error = |source| file_system_error("list", directory.display(), source);
    let entries = match fs::read_dir(directory) {
        // The backend removes a directory along with its last object.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(to_error)?,
    };

    for entry in entries {
        let entry = entry.map_err(to_error)?;
        if uploads.len() == MAX_LISTED_UPLOADS {
            return Ok(());
        }
        if depth > 0 && entry.file_type().map_err(to_error)?.is_dir() {
            collect_uploads(root, &entry.path(), depth - 1, uploads)?;
        } else {
            uploads.extend(parse_temporary_file(root, &entry).map_err(to_error)?);
        }
    }
    Ok(())
}

/// Returns the upload that `entry` belongs to, or `None` if `entry` is not a temporary file or no
/// longer exists.
fn parse_temporary_file(root: &FsPath, entry: &DirEntry) -> io::Result<Option<IncompleteUpload>> {
    let path = entry.path();
    let name = path.strip_prefix(root).ok().and_then(FsPath::to_str);
    let Some((key, id)) = name.and_then(|name| name.rsplit_once('#')) else { return Ok(None) };
    let is_numbered = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit());
    let (Ok(key), true) = (Path::parse(key), is_numbered) else { return Ok(None) };

    // `DirEntry::metadata` does not follow symbolic links.
    let metadata = match entry.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        metadata => metadata?,
    };
    if !metadata.is_file() {
        return Ok(None);
    }

    let modified = DateTime::<Utc>::from(metadata.modified()?);
    Ok(Some(IncompleteUpload {
        key,
        id: id.to_owned(),
        started_at: modified,
        size: metadata.len(),
    }))
}

// S3 buckets. Uploads are listed page by page with presigned `ListMultipartUploads` requests, and
// aborted with `AbortMultipartUpload`.
//
// API reference:
// <https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListMultipartUploads.html>.

/// The lifetime of a presigned URL. It can be short, because the URL is used immediately.
const PRESIGNED_URL_LIFETIME: Duration = Duration::from_secs(60);

/// The maximum size of a response page: enough for 1,000 uploads with 1,024-byte keys, plus markup.
const MAX_UPLOAD_LIST_PAGE_BYTES: usize = 4 << 20;

/// The maximum number of pages in one listing, including pages with uploads of other prefixes.
const MAX_UPLOAD_LIST_PAGES: usize = 1_000;

/// The opening tag of a `ListMultipartUploads` response. A server that does not implement the
/// request may respond with a different element.
const UPLOAD_LIST_XML_ROOT: &str = "<ListMultipartUploadsResult";

/// One page of a `ListMultipartUploads` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UploadListPage {
    #[serde(default)]
    is_truncated: bool,
    #[serde(default)]
    next_key_marker: String,
    #[serde(default)]
    next_upload_id_marker: String,
    #[serde(default, rename = "Upload")]
    uploads: Vec<UploadListEntry>,
}

/// One upload in a `ListMultipartUploads` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UploadListEntry {
    key: String,
    upload_id: String,
    initiated: DateTime<Utc>,
}

/// The position at which the next page of a listing starts.
#[derive(Default, PartialEq, Eq)]
struct UploadListMarker {
    key: String,
    upload_id: String,
}

impl S3MultipartClient {
    /// Lists the incomplete uploads under `prefix`, which is relative to the repository's root.
    async fn list(&self, prefix: &Path) -> Result<Vec<IncompleteUpload>> {
        let prefix = self.full_key(prefix);
        let mut uploads = Vec::new();
        let mut marker = UploadListMarker::default();

        for _ in 0..MAX_UPLOAD_LIST_PAGES {
            if uploads.len() >= MAX_LISTED_UPLOADS {
                break;
            }

            let to_error = |source| {
                Error::from_store_error("list the incomplete uploads under", &prefix, source)
            };
            let page = self.fetch_page(&prefix, &marker).await.map_err(to_error)?;
            uploads.extend(page.uploads.into_iter().filter_map(|entry| self.parse_entry(entry)));

            let next = UploadListMarker {
                key: page.next_key_marker,
                upload_id: page.next_upload_id_marker,
            };
            if !page.is_truncated {
                break;
            }
            // The listing would never advance. An upload that it lacks only stays for longer.
            if next == marker || next == UploadListMarker::default() {
                tracing::warn!(%prefix, "the listing of incomplete uploads is truncated");
                break;
            }
            marker = next;
        }
        Ok(uploads)
    }

    async fn abort(&self, upload: &IncompleteUpload) -> Result<()> {
        let aborted = self.store.abort_multipart(&self.full_key(&upload.key), &upload.id).await;
        aborted
            .map_err(|source| Error::from_store_error("abort the upload of", &upload.key, source))
    }

    /// Prepends the repository's prefix to `key`.
    fn full_key(&self, key: &Path) -> Path {
        self.prefix.parts().chain(key.parts()).collect()
    }

    /// Converts a listing entry to an [`IncompleteUpload`]. Returns `None` if its key is outside
    /// the repository.
    fn parse_entry(&self, entry: UploadListEntry) -> Option<IncompleteUpload> {
        let key = Path::parse(entry.key).ok()?;
        let key = key.prefix_match(&self.prefix)?.collect();
        Some(IncompleteUpload { key, id: entry.upload_id, started_at: entry.initiated, size: 0 })
    }

    async fn fetch_page(
        &self,
        prefix: &Path,
        marker: &UploadListMarker,
    ) -> object_store::Result<UploadListPage> {
        let prefix = format!("{prefix}/");
        let mut query = vec![("uploads", ""), ("prefix", &prefix)];
        if *marker != UploadListMarker::default() {
            query.push(("key-marker", &marker.key));
            query.push(("upload-id-marker", &marker.upload_id));
        }

        let options = SignedUrlOptions::default().with_query(query);
        let method = http::Method::GET;
        let url = self
            .store
            .signed_url_opts(method, &Path::default(), PRESIGNED_URL_LIFETIME, &options)
            .await?;
        let request: HttpRequest = http::Request::get(url.as_str())
            .body(HttpRequestBody::empty())
            .map_err(|error| s3_error(error.to_string()))?;

        // Report only the error's kind. Its text contains the presigned URL, which is a credential.
        let redact_error =
            |error: object_store::client::HttpError| s3_error(format!("{:?}", error.kind()));
        let response = self.http.execute(request).await.map_err(redact_error)?;
        check_http_status(&response, &prefix)?;

        let mut body = response.into_body().bytes_stream();
        let mut text = Vec::new();
        while let Some(chunk) = body.next().await {
            text.extend_from_slice(&chunk.map_err(redact_error)?);
            if text.len() > MAX_UPLOAD_LIST_PAGE_BYTES {
                return Err(s3_error(format!(
                    "the response is larger than {MAX_UPLOAD_LIST_PAGE_BYTES} bytes"
                )));
            }
        }
        parse_upload_list_page(&String::from_utf8_lossy(&text))
    }
}

fn check_http_status(response: &HttpResponse, prefix: &str) -> object_store::Result<()> {
    let status = response.status();
    let (path, source) = (prefix.to_owned(), format!("status {status}").into());
    match status.as_u16() {
        200..300 => Ok(()),
        401 | 403 => Err(object_store::Error::PermissionDenied { path, source }),
        404 => Err(object_store::Error::NotFound { path, source }),
        429 | 500 | 502.. => Err(object_store::Error::Generic { store: "S3", source }),
        _ => Err(object_store::Error::NotSupported { source }),
    }
}

fn parse_upload_list_page(text: &str) -> object_store::Result<UploadListPage> {
    let unsupported = |source| object_store::Error::NotSupported { source };
    if !text.contains(UPLOAD_LIST_XML_ROOT) {
        return Err(unsupported("the response is not a list of uploads".into()));
    }
    quick_xml::de::from_str(text).map_err(|error| unsupported(error.into()))
}

fn s3_error(text: String) -> object_store::Error {
    object_store::Error::Generic { store: "S3", source: text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_page_accepts_only_upload_listings() {
        let text = r#"<?xml version="1.0" encoding="UTF-8"?>
            <ListMultipartUploadsResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">
              <Bucket>backups</Bucket><KeyMarker/><UploadIdMarker/>
              <NextKeyMarker>a/images/x&amp;y.part</NextKeyMarker>
              <NextUploadIdMarker>VXBs</NextUploadIdMarker>
              <MaxUploads>1000</MaxUploads><IsTruncated>true</IsTruncated>
              <Upload><Key>a/images/x.part</Key><UploadId>one</UploadId>
                <Initiator><ID>i</ID></Initiator><StorageClass>STANDARD</StorageClass>
                <Initiated>2026-11-26T07:40:54.000Z</Initiated></Upload>
              <CommonPrefixes><Prefix>b/</Prefix></CommonPrefixes>
              <Upload><Key>a/images/y.part</Key><UploadId>two</UploadId>
                <Initiated>2026-11-26T07:40:55Z</Initiated></Upload>
            </ListMultipartUploadsResult>"#;
        let page = parse_upload_list_page(text).unwrap();
        assert!(page.is_truncated);
        assert_eq!(page.next_key_marker, "a/images/x&y.part");
        assert_eq!(page.uploads.len(), 2);
        assert_eq!(page.uploads[1].upload_id, "two");

        let empty =
            parse_upload_list_page("<ListMultipartUploadsResult></ListMultipartUploadsResult>")
                .unwrap();
        assert!(!empty.is_truncated && empty.uploads.is_empty());

        for invalid in ["", "<ListBucketResult/>", "<ListMultipartUploadsResult><Upload>"] {
            assert!(parse_upload_list_page(invalid).is_err(), "{invalid}");
        }
    }
}
