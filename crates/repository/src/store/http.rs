//! The HTTP client used by every cloud backend, and workarounds for differences between backends.
//!
//! The client applies a timeout to each request and parses the error responses of all backends.
//! object_store does not retry requests ([`super::retry`] does), and its errors include the
//! response body. The client therefore replaces each error body with a short one that contains the
//! code, message and region, but no credentials ([`StoreErrorResponse`]).

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use etcdr_schemas::file_watch;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use http::{HeaderMap, Method, Uri};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
    ReqwestConnector,
};
use object_store::path::Path;
use object_store::retry::RetryFailure;
use object_store::{
    ClientConfigKey, ClientOptions, CopyOptions, Error, GetOptions, GetResult, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result,
};

use super::batch_request::{self, BatchFormat};
use super::listing_page::{PageDefect, find_defect};
use super::proxy::bypasses_proxy;
use super::retry::RetryPolicy;
use super::{activity, identity};
use crate::error::StoreFault;
use crate::error::response::StoreErrorResponse;

/// The largest request body for which the short response timeout still applies.
const MAX_SMALL_BODY_BYTES: usize = 1 << 20;
/// The maximum number of bytes that are read from the body of an error response.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;
/// The timeout for reading the body of an error response.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeouts and retry policy for HTTP requests. A timeout starts again whenever an upload or
/// a download has made progress.
#[derive(Debug, Clone)]
pub(crate) struct HttpTimeouts {
    /// The timeout for receiving the response headers of a small request.
    pub(crate) response: Duration,
    /// The timeout for a large body, a listing, a copy or the completion of an upload.
    pub(crate) transfer: Duration,
    /// The retry policy for requests that complete a multipart upload. object_store forgets the
    /// list of parts after one attempt, so higher layers cannot retry these requests.
    pub(crate) retry_policy: RetryPolicy,
}

/// The reason not to query the instance metadata service for credentials, as the end of a
/// sentence. `None` means that the service may be queried.
pub(crate) type ImdsSkipReason = Option<String>;

/// Creates and caches the HTTP clients for one backend.
///
/// Requests with the same options share a client and its connections. Separate clients would each
/// load the system's CA certificates and perform their own TLS handshakes.
#[derive(Debug)]
pub(crate) struct StoreHttpConnector {
    timeouts: HttpTimeouts,
    imds_skip_reason: ImdsSkipReason,
    invalid_key_count: Option<Arc<AtomicU64>>,
    container_token_file: Option<PathBuf>,
    clients: Mutex<Vec<(ClientCacheKey, HttpClient)>>,
}

/// The client options that object_store overrides for a metadata service: `AllowHttp` and
/// `ConnectTimeout`.
type ClientCacheKey = [Option<String>; 2];

impl StoreHttpConnector {
    pub(crate) const fn new(
        timeouts: HttpTimeouts,
        imds_skip_reason: ImdsSkipReason,
        invalid_key_count: Option<Arc<AtomicU64>>,
        container_token_file: Option<PathBuf>,
    ) -> Self {
        Self {
            timeouts,
            imds_skip_reason,
            invalid_key_count,
            container_token_file,
            clients: Mutex::new(Vec::new()),
        }
    }
}

impl HttpConnector for StoreHttpConnector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient> {
        let cache_key = [ClientConfigKey::AllowHttp, ClientConfigKey::ConnectTimeout]
            .map(|key| options.get_config_value(&key));
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, client)) = clients.iter().find(|(key, _)| *key == cache_key) {
            return Ok(client.clone());
        }

        let inner = build_client(options)?;
        let timeouts = self.timeouts.clone();
        let imds_skip_reason = self.imds_skip_reason.clone();
        let invalid_key_count = self.invalid_key_count.clone();
        let client = HttpClient::new(TimeoutHttpClient {
            inner,
            options: options.clone(),
            direct: OnceLock::new(),
            timeouts,
            imds_skip_reason,
            invalid_key_count,
            container_token_file: self.container_token_file.clone(),
        });
        clients.push((cache_key, client.clone()));
        Ok(client)
    }
}

/// Builds the underlying HTTP client.
///
/// On a system without CA certificates, this fails unless plain HTTP is allowed. In that case, the
/// client trusts no system CA, so `http://` works and `https://` fails in the handshake.
fn build_client(options: &ClientOptions) -> Result<HttpClient> {
    let connect = |options: ClientOptions| ReqwestConnector::default().connect(&options);
    let owned_options = options.clone();
    let source = match file_watch::read_system_cas(move || connect(owned_options)) {
        Ok(Ok(client)) => return Ok(client),
        Ok(Err(_)) => NoSystemCaError.into(),
        Err(error) => format!("cannot read the system's CA certificates: {error}").into(),
    };

    let client = connect(options.clone().with_no_system_certificates(true))?;
    if options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true") {
        Ok(client)
    } else {
        Err(Error::Generic { store: "TLS", source })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("no system CA certificates found; install ca-certificates or use --store-cacert")]
struct NoSystemCaError;

/// An HTTP client that applies timeouts and normalizes error responses.
#[derive(Debug)]
struct TimeoutHttpClient {
    inner: HttpClient,
    options: ClientOptions,
    /// A client without a proxy, which is built when it is first needed.
    direct: OnceLock<Option<HttpClient>>,
    timeouts: HttpTimeouts,
    imds_skip_reason: ImdsSkipReason,
    invalid_key_count: Option<Arc<AtomicU64>>,
    container_token_file: Option<PathBuf>,
}

#[async_trait]
impl HttpService for TimeoutHttpClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let token_file = self.container_token_file.as_deref();
        if let Err(reason) = identity::prepare_token(&mut request, token_file) {
            return Ok(error_response(http::StatusCode::UNAUTHORIZED, "InvalidTokenFile", reason));
        }

        if let Some(root) = listing_root_element(request.uri()) {
            let page = require_listing(self.send_once(request).await?, root).await?;
            match &self.invalid_key_count {
                Some(skipped) => remove_invalid_keys(page, skipped).await,
                None => Ok(page),
            }
        } else if is_upload_completion(request.method(), request.uri()) {
            self.complete_upload(request).await
        } else if let Some(format) = BatchFormat::of(&request) {
            self.delete_batch(request, format).await
        } else if is_copy(request.headers()) {
            detect_error_in_success_body(self.send_once(request).await?).await
        } else {
            self.send_once(request).await
        }
    }
}

impl TimeoutHttpClient {
    /// Returns the client that reaches `uri`, with or without the proxy.
    fn client_for(&self, uri: &Uri) -> &HttpClient {
        // The only way to turn off the environment's proxy is to set one that excludes every host.
        let build_direct = || {
            let options = self.options.clone().with_proxy_url("http://proxy.invalid");
            build_client(&options.with_proxy_excludes("*,0.0.0.0/0,::/0")).ok()
        };
        let direct =
            bypasses_proxy(&uri.to_string()).then(|| self.direct.get_or_init(build_direct));
        direct.and_then(Option::as_ref).unwrap_or(&self.inner)
    }

    /// Sends a request, and limits the time for reading the body of its response.
    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let client = self.client_for(request.uri());
        let expected_bytes = activity::requested_range_len(request.headers());
        let response = client.execute(activity::with_progress_reports(request).await).await?;
        Ok(activity::observe_response(response, expected_bytes, self.timeouts.transfer))
    }

    /// Sends a batch deletion. Returns an error response in place of a successful one that lacks
    /// the result for an object.
    async fn delete_batch(
        &self,
        request: HttpRequest,
        format: BatchFormat,
    ) -> Result<HttpResponse, HttpError> {
        if let Some(deletion) = batch_request::unwrap_single_deletion(&request) {
            return self.send_once(deletion).await.map(batch_request::wrap_single_result);
        }

        let requested = request.body().as_bytes().cloned().unwrap_or_default();
        let response = self.send_once(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }

        let (parts, body) = response.into_parts();
        let results = body.bytes().await?;
        if format.is_complete(&requested, &results) {
            return Ok(HttpResponse::from_parts(parts, HttpResponseBody::from(results)));
        }
        let message = "the response does not have a result for each object".to_owned();
        Ok(error_response(http::StatusCode::BAD_REQUEST, "IncompleteBatchResponse", message))
    }

    /// Sends a request that completes a multipart upload, and retries it for a limited time.
    async fn complete_upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let started_at = Instant::now();
        let mut attempt = 1;
        loop {
            let result = match self.send_once(request.clone()).await {
                Ok(response) => detect_error_in_success_body(response).await,
                Err(error) => Err(error),
            };
            let failure = match &result {
                Ok(response) if response.status().is_success() => return result,
                Ok(response) => RetryFailure::Status(response.status()),
                Err(error) => RetryFailure::Transport(error.kind()),
            };

            let retry_policy = &self.timeouts.retry_policy;
            let Some(delay) =
                retry_policy.upload_part_retry_delay(&failure, attempt, started_at.elapsed())
            else {
                return result;
            };
            tokio::time::sleep(delay).await;
            attempt += 1;
        }
    }

    /// Sends one request with a timeout. Failures of the metadata service are reported as missing
    /// credentials.
    async fn send_once(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_metadata_service = is_metadata_service(request.uri());
        if is_metadata_service && let Some(reason) = &self.imds_skip_reason {
            return Ok(no_credentials_response(reason));
        }

        let is_azure_metadata = request.uri().path().starts_with("/metadata/identity/");
        let size = request.body().content_length();
        let timeout =
            if expects_fast_response(request.method(), request.uri(), request.headers(), size) {
                self.timeouts.response
            } else {
                self.timeouts.transfer
            };
        let result = activity::unless_stalled(timeout, self.execute(request)).await;
        let result = result.unwrap_or_else(|| Err(activity::timeout_error(timeout)));

        match result {
            Err(_) if is_metadata_service => Ok(no_credentials_response(IMDS_FAILURE_REASON)),
            // Azure's service responds like this while it is being updated, and expects a retry.
            Ok(response)
                if is_azure_metadata && matches!(response.status().as_u16(), 404 | 410) =>
            {
                let message = format!("the metadata service responded with {}", response.status());
                Ok(error_response(http::StatusCode::SERVICE_UNAVAILABLE, "Updating", message))
            }
            Ok(response)
                if is_metadata_service
                    && matches!(response.status().as_u16(), 400..=402 | 404..=428) =>
            {
                Ok(no_credentials_response(IMDS_FAILURE_REASON))
            }
            Ok(response) if is_error_status(response.status().as_u16()) => {
                Ok(shorten_error_response(response).await)
            }
            other => other,
        }
    }
}

/// Returns `true` if the backend can respond immediately: the request has a small body, and is not
/// a listing, a copy or the completion of an upload.
fn expects_fast_response(method: &Method, uri: &Uri, headers: &HeaderMap, size: usize) -> bool {
    size <= MAX_SMALL_BODY_BYTES
        && !is_listing(method, uri)
        && !is_copy(headers)
        && !is_upload_completion(method, uri)
}

/// Returns `true` if the request lists objects or incomplete uploads. A backend responds only once
/// it has filled a page, and may have to pass any number of delete markers for that.
fn is_listing(method: &Method, uri: &Uri) -> bool {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    listing_root_element(uri).is_some()
        || method == Method::GET && parameters.any(|it| matches!(it, "uploads" | "uploads="))
}

/// Returns `true` if the request copies an object within the backend.
fn is_copy(headers: &HeaderMap) -> bool {
    let copy_headers = ["x-amz-copy-source", "x-ms-copy-source", "x-goog-copy-source"];
    copy_headers.iter().any(|name| headers.contains_key(*name))
}

/// Returns `true` if the request assembles the parts of an upload into an object.
fn is_upload_completion(method: &Method, uri: &Uri) -> bool {
    let query = uri.query().unwrap_or_default();
    method == Method::POST && query.contains("uploadId=")
        || method == Method::PUT && query.contains("comp=blocklist")
}

/// Reads the whole body of a successful response, and returns a 503 if the body contains an error.
///
/// S3 sends the status before it has copied an object or assembled the parts of an upload, so it
/// may report a failure in the body. object_store recognizes only two error codes there.
async fn detect_error_in_success_body(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    if !response.status().is_success() {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    let bytes = body.bytes().await?;
    if String::from_utf8_lossy(&bytes).contains("<Error>") {
        parts.status = http::StatusCode::SERVICE_UNAVAILABLE;
        let response = HttpResponse::from_parts(parts, HttpResponseBody::from(bytes));
        return Ok(shorten_error_response(response).await);
    }
    Ok(HttpResponse::from_parts(parts, HttpResponseBody::from(bytes)))
}

/// Returns the start of the name of the response's root element, if `uri` requests a listing.
fn listing_root_element(uri: &Uri) -> Option<&'static str> {
    uri.query()?.split('&').find_map(|parameter| match parameter {
        // S3-compatible services differ: `ListBucketResult`, `ListObjectsV2Output` and others.
        "list-type=2" => Some("List"),
        "comp=list" => Some("EnumerationResults"),
        _ => None,
    })
}

/// Returns an error response in place of a successful one that has a [`PageDefect`].
async fn require_listing(response: HttpResponse, root: &str) -> Result<HttpResponse, HttpError> {
    if !response.status().is_success() {
        return Ok(response);
    }

    let (parts, body) = response.into_parts();
    let bytes = body.bytes().await?;
    let (status, code, message) = match find_defect(&bytes, root) {
        None => return Ok(HttpResponse::from_parts(parts, HttpResponseBody::from(bytes))),
        Some(PageDefect::NotAListing) => (
            http::StatusCode::SERVICE_UNAVAILABLE,
            "NotAListing",
            "the response is not an object listing, and may come from a proxy",
        ),
        Some(PageDefect::NoContinuationToken) => (
            http::StatusCode::BAD_REQUEST,
            "TruncatedListing",
            "the response has IsTruncated=true, but no NextContinuationToken",
        ),
    };
    Ok(error_response(status, code, message.to_owned()))
}

/// Returns `true` if `uri` belongs to a metadata service that provides credentials to a host or
/// container. Such a service is queried implicitly, so its failure only means "no credentials".
fn is_metadata_service(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let hosts = ["169.254.169.254", "fd00:ec2::254", "metadata.google.internal", "metadata"];
    let paths =
        ["/latest/api/token", "/latest/meta-data/", "/metadata/identity/", "/computeMetadata/"];
    hosts.contains(&host) || paths.iter().any(|path| uri.path().starts_with(path))
}

/// The end of the "no credentials" message when the metadata service fails.
const IMDS_FAILURE_REASON: &str = "the instance metadata service did not provide any";

const fn is_error_status(status: u16) -> bool {
    !matches!(status, 100..=299 | 304)
}

/// Builds a 401 response with the error code `NoCredentials`.
fn no_credentials_response(reason: &str) -> HttpResponse {
    let message = format!("none are configured, and {reason}");
    error_response(http::StatusCode::UNAUTHORIZED, "NoCredentials", message)
}

fn error_response(status: http::StatusCode, code: &str, message: String) -> HttpResponse {
    let error = StoreErrorResponse { code: code.to_owned(), message, region: None };
    let mut response = HttpResponse::new(HttpResponseBody::from(error.to_xml_body()));
    *response.status_mut() = status;
    response
}

/// Replaces the body of an error response with a short summary that contains no credentials.
///
/// A redirect becomes a 400, so that its body is reported. A transient 4xx error becomes a 503, so
/// that it is retried.
async fn shorten_error_response(response: HttpResponse) -> HttpResponse {
    let (mut parts, body) = response.into_parts();
    let status = parts.status.as_u16();
    let bytes =
        tokio::time::timeout(ERROR_BODY_TIMEOUT, read_error_body(body)).await.unwrap_or_default();
    let parsed =
        StoreErrorResponse::parse(status, &parts.headers, &String::from_utf8_lossy(&bytes));
    let fault = StoreFault::from_response(&parsed);

    parts.status = match (status, fault) {
        (300..=399, _) => http::StatusCode::BAD_REQUEST,
        (400..=499, Some(fault)) if fault.is_transient() => http::StatusCode::SERVICE_UNAVAILABLE,
        _ => parts.status,
    };

    parts.headers.remove(http::header::CONTENT_LENGTH);
    parts.headers.remove(http::header::TRANSFER_ENCODING);
    let text = if parsed.code.is_empty() { String::new() } else { parsed.to_xml_body() };
    HttpResponse::from_parts(parts, HttpResponseBody::from(text))
}

/// Reads at most [`MAX_ERROR_BODY_BYTES`] of `body`, and stops at the first error.
async fn read_error_body(body: HttpResponseBody) -> Vec<u8> {
    let mut chunks = body.bytes_stream();
    let mut bytes = Vec::new();
    while let Some(Ok(chunk)) = chunks.next().await {
        let count = MAX_ERROR_BODY_BYTES.saturating_sub(bytes.len()).min(chunk.len());
        bytes.extend_from_slice(chunk.get(..count).unwrap_or_default());
        if bytes.len() >= MAX_ERROR_BODY_BYTES {
            break;
        }
    }
    bytes
}

// Backends that report a missing object as access denied.
//
// S3 reports a missing object only to clients that may list its key, and otherwise responds with
// access denied. If a policy allows listing only under a prefix (like those in `examples/s3`),
// Ceph does not apply that permission to requests for single objects. A listing then shows whether
// the object exists.

/// The maximum number of listing entries that are scanned to find one key among similar keys.
const MAX_SCANNED_LISTING_ENTRIES: usize = 1000;

/// A backend wrapper that turns "access denied" into "not found" if a listing lacks the object.
#[derive(Debug)]
pub(super) struct DeniedToNotFoundStore<S> {
    store: S,
    /// Whether listings are sorted by key.
    has_ordered_listings: bool,
}

impl<S: ObjectStore> DeniedToNotFoundStore<S> {
    pub(super) fn new(store: S, bucket: &str) -> Self {
        // S3 directory buckets have this suffix, and their listings are unordered.
        Self { store, has_ordered_listings: !bucket.ends_with("--x-s3") }
    }

    /// Returns `true` if a listing shows that `key` does not exist, and `false` if it exists or the
    /// listing is inconclusive.
    async fn is_absent_from_listing(&self, key: &Path) -> bool {
        let mut parts: Vec<_> = key.parts().collect();
        parts.pop();
        let parent: Path = parts.into_iter().collect();

        // A listing starts after the given key, so pass a key that sorts just before `key`.
        let mut start_after = key.to_string();
        start_after.pop();
        let entries = self.store.list_with_offset(Some(&parent), &Path::from(start_after));
        let mut entries = entries.take(MAX_SCANNED_LISTING_ENTRIES);

        let mut scanned = 0;
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(entry) if entry.location == *key => return false,
                Ok(entry) if entry.location > *key && self.has_ordered_listings => return true,
                Ok(_) => scanned += 1,
                Err(_) => return false,
            }
        }
        scanned < MAX_SCANNED_LISTING_ENTRIES
    }
}

impl<S: ObjectStore> fmt::Display for DeniedToNotFoundStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.store)
    }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for DeniedToNotFoundStore<S> {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        match self.store.get_opts(location, options).await {
            Err(error)
                if StoreFault::from_error(&error) == StoreFault::Denied
                    && self.is_absent_from_listing(location).await =>
            {
                Err(Error::NotFound {
                    path: location.to_string(),
                    source: Box::new(InferredNotFoundError),
                })
            }
            other => other,
        }
    }

    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.store.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.store.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }
}

/// The cause of a "not found" error that was inferred from a listing after access was denied.
#[derive(Debug, thiserror::Error)]
#[error("the object does not exist according to the bucket listing (the read request was denied)")]
struct InferredNotFoundError;

// Upload checksums, which are sent unless the backend rejects them.
//
// Buckets with a default retention period reject writes without a checksum. A checksum also lets
// the backend detect corruption in transit, and it is free, because signing a request already
// hashes its body. If a backend rejects the header, all later writes omit the checksum.

/// An extension of [`PutMultipartOptions`] that starts an upload whose parts have no checksums.
///
/// The choice cannot be changed during an upload, and Cloudflare R2 accepts it at the start but
/// rejects the parts. Only the caller has the parts, so it starts the upload again.
#[derive(Debug, Clone, Copy)]
pub(super) struct WithoutPartChecksums;

/// A backend wrapper that sends checksums with writes, and stops if the backend rejects them.
#[derive(Debug)]
pub(crate) struct ChecksumFallbackStore<S> {
    with_checksums: S,
    without_checksums: S,
    checksums_rejected: Arc<AtomicBool>,
}

impl<S: ObjectStore> ChecksumFallbackStore<S> {
    /// Wraps two clients for the same bucket, which differ only in whether they send checksums.
    pub(crate) fn new(with_checksums: S, without_checksums: S) -> Self {
        Self { with_checksums, without_checksums, checksums_rejected: Arc::default() }
    }

    fn active_client(&self) -> &S {
        if self.checksums_rejected.load(Ordering::Relaxed) {
            &self.without_checksums
        } else {
            &self.with_checksums
        }
    }

    /// Runs a write `operation`. If the backend rejects the checksum, repeats the write without one
    /// and disables checksums for later writes.
    async fn write_with_fallback<'a, T, F: Future<Output = Result<T>> + 'a>(
        &'a self,
        operation: impl Fn(&'a S) -> F,
    ) -> Result<T> {
        let result = operation(self.active_client()).await;
        let Err(error) = &result else { return result };
        let already_rejected = self.checksums_rejected.load(Ordering::Relaxed);
        if already_rejected || !may_be_checksum_fault(StoreFault::from_error(error)) {
            return result;
        }

        let names_checksum = StoreFault::from_error(error) == StoreFault::Checksum;
        let retry_result = operation(&self.without_checksums).await;
        // Only a different response shows that the checksum was the cause. Otherwise, return the
        // first error: a bucket that requires checksums would hide it behind a checksum error.
        let checksum_was_cause = match &retry_result {
            Err(error) if may_be_checksum_fault(StoreFault::from_error(error)) => {
                names_checksum && StoreFault::from_error(error) == StoreFault::Unsupported
            }
            _ => true,
        };
        if !checksum_was_cause {
            return result;
        }

        tracing::debug!("the storage backend rejects upload checksums; uploading without them");
        self.checksums_rejected.store(true, Ordering::Relaxed);
        retry_result
    }
}

/// Returns `true` if the backend mentioned the checksum or reported an unimplemented header.
///
/// An unsupported conditional write causes the same error, and fails again without a checksum.
pub(super) const fn may_be_checksum_fault(fault: StoreFault) -> bool {
    matches!(fault, StoreFault::Checksum | StoreFault::Unsupported)
}

impl<S: ObjectStore> fmt::Display for ChecksumFallbackStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.with_checksums)
    }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for ChecksumFallbackStore<S> {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.write_with_fallback(|store| store.put_opts(location, payload.clone(), options.clone()))
            .await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        if options.extensions.get::<WithoutPartChecksums>().is_some() {
            return self.without_checksums.put_multipart_opts(location, options).await;
        }
        self.write_with_fallback(|store| store.put_multipart_opts(location, options.clone())).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.without_checksums.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.without_checksums.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.without_checksums.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.without_checksums.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.without_checksums.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.write_with_fallback(|store| store.copy_opts(from, to, options.clone())).await
    }
}

// Listings of buckets that other tools write to. Their keys may contain anything, and object_store
// rejects a whole page if one key has a control character or an empty segment. Such keys are
// therefore removed and counted before the page is parsed. Azure's format is not covered.

/// Removes the invalid keys from a listing response, and adds their number to `skipped`.
async fn remove_invalid_keys(
    response: HttpResponse,
    skipped: &AtomicU64,
) -> Result<HttpResponse, HttpError> {
    let (mut parts, body) = response.into_parts();
    let (page, count) = filter_listing_page(&String::from_utf8_lossy(&body.bytes().await?));
    skipped.fetch_add(count, Ordering::Relaxed);
    parts.headers.remove(http::header::CONTENT_LENGTH);
    Ok(HttpResponse::from_parts(parts, HttpResponseBody::from(page)))
}

/// Returns `page` without invalid keys and directory markers, and the number of invalid keys.
///
/// Searching for tags in the text is safe, because a `<` in a key is always escaped.
fn filter_listing_page(page: &str) -> (String, u64) {
    let mut filtered = String::with_capacity(page.len());
    let mut skipped = 0;

    for part in page.split_inclusive("</Contents>") {
        let Some((before, entry)) = part.split_once("<Contents>") else {
            filtered.push_str(part);
            continue;
        };
        let key = entry.split_once("<Key>").and_then(|(_, rest)| rest.split_once("</Key>"));
        match key.and_then(|(key, _)| quick_xml::escape::unescape(key).ok()) {
            // A directory marker would look like an empty file.
            Some(key) if key.ends_with('/') => filtered.push_str(before),
            Some(key) if !key.starts_with('/') && Path::parse(&key).is_ok() => {
                filtered.push_str(part);
            }
            _ => {
                filtered.push_str(before);
                skipped += 1;
            }
        }
    }
    (filtered, skipped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_keys_are_removed_from_listing_and_counted() {
        let page = |keys: &[&str]| {
            let entry = |key| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>");
            format!("<List>{}<Next>t</Next></List>", keys.iter().map(entry).collect::<String>())
        };
        let keys = ["a//b", "a &lt;b.db", "a/../b", "a&#x1b;", "snapshots/", "ü", "/a", "a\nb"];
        assert_eq!(filter_listing_page(&page(&keys)), (page(&["a &lt;b.db", "ü"]), 5));
    }

    #[tokio::test]
    async fn only_a_listing_is_accepted_in_response_to_a_list_request() {
        let s3 = "http://h/b?list-type=2&prefix=a";
        let azure = "http://h/c?restype=container&comp=list";
        let page = "<!DOCTYPE html><html><body>Please log in</body></html>";
        let cases = [
            (s3, "<?xml version='1.0'?>\n<ListBucketResult xmlns='x'></ListBucketResult>", 200),
            (s3, "<s3:ListObjectsV2Output/>", 200),
            (azure, "\u{feff}<?xml version='1.0'?><EnumerationResults/>", 200),
            (s3, page, 503),
            (azure, page, 503),
            (s3, "<Error><Code>InternalError</Code></Error>", 503),
            (s3, "", 503),
        ];
        for (uri, body, expected) in cases {
            let root = listing_root_element(&uri.parse().unwrap()).unwrap();
            let response = HttpResponse::new(HttpResponseBody::from(body.to_owned()));
            let checked = require_listing(response, root).await.unwrap();
            assert_eq!(checked.status().as_u16(), expected, "{body}");
        }
    }

    #[test]
    fn only_requests_that_can_take_long_get_long_timeout() {
        let header = |name: &'static str| {
            HeaderMap::from_iter([(name.parse().unwrap(), "/b/k".parse().unwrap())])
        };
        let none = HeaderMap::new;
        let cases = [
            (Method::GET, "http://h/b/k", none(), 0, true),
            (Method::HEAD, "http://h/b/k", none(), 0, true),
            (Method::PUT, "http://h/b/k", none(), 500, true),
            (Method::POST, "http://h/b?delete", none(), 90_000, true),
            (Method::POST, "http://h/b/k?uploads", none(), 0, true),
            (Method::GET, "http://h/b/list-type=2", none(), 0, true),
            (Method::GET, "http://h/b?list-type=2&prefix=p%2F", none(), 0, false),
            (Method::GET, "http://h/b?delimiter=%2F&list-type=2", none(), 0, false),
            (Method::GET, "http://h/c?restype=container&comp=list", none(), 0, false),
            (Method::GET, "http://h/b?prefix=p&uploads=", none(), 0, false),
            (Method::PUT, "http://h/b/k", none(), 8 << 20, false),
            (Method::PUT, "http://h/b/k", header("x-amz-copy-source"), 0, false),
            (Method::PUT, "http://h/b/k", header("x-ms-copy-source"), 0, false),
            (Method::POST, "http://h/b/k?uploadId=1", none(), 900, false),
            (Method::PUT, "http://h/c/k?comp=blocklist", none(), 900, false),
        ];
        for (method, uri, headers, size, expected) in cases {
            let actual = expects_fast_response(&method, &uri.parse().unwrap(), &headers, size);
            assert_eq!(actual, expected, "{method} {uri}");
        }
    }

    #[test]
    fn metadata_service_urls_are_recognized() {
        let cases = [
            ("http://169.254.169.254/latest/api/token", true),
            ("http://10.0.0.1:1338/latest/meta-data/iam/security-credentials/", true),
            ("http://metadata.google.internal/computeMetadata/v1/token", true),
            ("http://127.0.0.1:1/computeMetadata/v1/token", true),
            ("http://169.254.169.254/metadata/identity/oauth2/token?api-version=1", true),
            ("http://minio:9000/bucket/etcdr.json", false),
        ];
        for (uri, expected) in cases {
            assert_eq!(is_metadata_service(&uri.parse().unwrap()), expected, "{uri}");
        }
    }

    #[tokio::test]
    async fn shortened_error_keeps_code_and_drops_secrets() {
        let cases = [
            (403, "ExpiredToken", 403),
            (301, "PermanentRedirect", 400),
            (409, "ConditionalRequestConflict", 503),
            (400, "RequestTimeout", 503),
            (412, "PreconditionFailed", 412),
        ];
        for (status, code, expected) in cases {
            let body = format!(
                "<Error><Code>{code}</Code><Message>m</Message><Token-0>s3cr3t</Token-0>\
                 <Endpoint>e</Endpoint></Error>"
            );
            let mut response = HttpResponse::new(HttpResponseBody::from(body));
            *response.status_mut() = http::StatusCode::from_u16(status).unwrap();

            let response = shorten_error_response(response).await;
            assert_eq!(response.status().as_u16(), expected, "{code}");
            let text = response.into_body().bytes().await.unwrap();
            let text = String::from_utf8_lossy(&text).into_owned();
            assert!(text.contains(code) && !text.contains("s3cr3t"), "{text}");
        }
    }
}
