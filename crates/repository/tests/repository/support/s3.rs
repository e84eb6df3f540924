//! An in-process S3 server that listens on a free loopback port and stores objects in a temporary
//! directory.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcdr_repository::StoreOptions;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::SimpleAuth;
use s3s::dto::*;
use s3s::service::S3ServiceBuilder;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// A rule that rejects matching requests with an S3 error.
struct Rejection {
    key_substring: &'static str,
    operation: &'static str,
    code: &'static str,
    /// The number of requests that remain to be rejected.
    remaining: usize,
}

/// An access hook that counts all S3 requests and rejects selected ones.
#[derive(Clone, Default)]
pub(crate) struct RequestInterceptor {
    rejections: Arc<Mutex<Vec<Rejection>>>,
    request_counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl RequestInterceptor {
    /// Rejects the next `times` requests for `operation` with the S3 error `code`.
    pub(crate) fn reject(&self, operation: &'static str, code: &'static str, times: usize) {
        self.reject_matching_keys("", operation, code, times);
    }

    /// Rejects the next `times` requests for `operation` whose object key contains `key_substring`.
    pub(crate) fn reject_matching_keys(
        &self,
        key_substring: &'static str,
        operation: &'static str,
        code: &'static str,
        times: usize,
    ) {
        let rejection = Rejection { key_substring, operation, code, remaining: times };
        self.rejections.lock().unwrap().push(rejection);
    }

    /// Returns the number of requests per operation since the previous call.
    pub(crate) fn take_request_counts(&self) -> BTreeMap<String, usize> {
        std::mem::take(&mut *self.request_counts.lock().unwrap())
    }

    /// Removes all rejection rules.
    pub(crate) fn clear(&self) {
        self.rejections.lock().unwrap().clear();
    }
}

#[async_trait::async_trait]
impl S3Access for RequestInterceptor {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let name = context.s3_op().name();
        *self.request_counts.lock().unwrap().entry(name.to_owned()).or_default() += 1;

        let key = context.s3_path().as_object().map(|(_, key)| key.to_owned()).unwrap_or_default();
        for rule in self.rejections.lock().unwrap().iter_mut() {
            if rule.operation == name && key.contains(rule.key_substring) && rule.remaining > 0 {
                rule.remaining -= 1;
                let code = S3ErrorCode::from_bytes(rule.code.as_bytes()).unwrap();
                return Err(s3s::S3Error::with_message(code, "refused by the test"));
            }
        }
        Ok(())
    }
}

/// A file system backend that also tracks incomplete multipart uploads, because `s3s_fs` cannot
/// list them.
struct UploadTracker {
    inner: s3s_fs::FileSystem,
    root: PathBuf,
    uploads: Mutex<Vec<MultipartUpload>>,
}

impl UploadTracker {
    fn forget_upload(&self, id: &str) {
        self.uploads.lock().unwrap().retain(|upload| upload.upload_id.as_deref() != Some(id));
    }
}

/// Implements `S3` for [`UploadTracker`], forwarding the listed operations to the inner backend.
macro_rules! impl_s3_with_forwarding {
    ($($operation:ident: $input:ident => $output:ident,)*) => {
        #[async_trait::async_trait]
        impl S3 for UploadTracker {
            $(async fn $operation(
                &self,
                request: S3Request<$input>,
            ) -> S3Result<S3Response<$output>> {
                self.inner.$operation(request).await
            })*

            async fn create_multipart_upload(
                &self,
                request: S3Request<CreateMultipartUploadInput>,
            ) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
                let created = self.inner.create_multipart_upload(request).await?;
                // The inner backend has just created a file for the upload in the root directory.
                let started_at = std::fs::metadata(&self.root).unwrap().modified().unwrap();
                let upload = MultipartUpload {
                    key: created.output.key.clone(),
                    upload_id: created.output.upload_id.clone(),
                    initiated: Some(started_at.into()),
                    ..MultipartUpload::default()
                };
                self.uploads.lock().unwrap().push(upload);
                Ok(created)
            }

            async fn complete_multipart_upload(
                &self,
                request: S3Request<CompleteMultipartUploadInput>,
            ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
                let id = request.input.upload_id.clone();
                let completed = self.inner.complete_multipart_upload(request).await?;
                self.forget_upload(&id);
                Ok(completed)
            }

            async fn abort_multipart_upload(
                &self,
                request: S3Request<AbortMultipartUploadInput>,
            ) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
                let id = request.input.upload_id.clone();
                let aborted = self.inner.abort_multipart_upload(request).await?;
                self.forget_upload(&id);
                Ok(aborted)
            }

            /// Returns one upload per page, so that clients must follow the pagination markers.
            async fn list_multipart_uploads(
                &self,
                request: S3Request<ListMultipartUploadsInput>,
            ) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
                let uploads = self.uploads.lock().unwrap();
                let prefix = request.input.prefix.unwrap_or_default();
                let marker = request.input.upload_id_marker;
                let mut remaining = uploads
                    .iter()
                    .filter(|upload| upload.key.as_ref().unwrap().starts_with(&prefix))
                    .skip_while(|upload| marker.is_some() && upload.upload_id != marker);
                if marker.is_some() {
                    remaining.next();
                }

                let page: Vec<_> = remaining.by_ref().take(1).cloned().collect();
                Ok(S3Response::new(ListMultipartUploadsOutput {
                    is_truncated: Some(remaining.next().is_some()),
                    next_key_marker: page.last().and_then(|upload| upload.key.clone()),
                    next_upload_id_marker: page.last().and_then(|upload| upload.upload_id.clone()),
                    uploads: Some(page),
                    ..ListMultipartUploadsOutput::default()
                }))
            }
        }
    };
}

impl_s3_with_forwarding! {
    copy_object: CopyObjectInput => CopyObjectOutput,
    delete_object: DeleteObjectInput => DeleteObjectOutput,
    delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
    get_object: GetObjectInput => GetObjectOutput,
    head_object: HeadObjectInput => HeadObjectOutput,
    list_objects_v2: ListObjectsV2Input => ListObjectsV2Output,
    put_object: PutObjectInput => PutObjectOutput,
    upload_part: UploadPartInput => UploadPartOutput,
}

/// A running S3 server with one bucket, named `bucket`. Dropping it stops the listener.
pub(crate) struct S3Server {
    pub(crate) interceptor: RequestInterceptor,
    pub(crate) endpoint: String,
    root: TempDir,
    task: JoinHandle<()>,
}

impl S3Server {
    pub(crate) async fn start() -> Self {
        let root = TempDir::new().unwrap();
        std::fs::create_dir(root.path().join("bucket")).unwrap();

        let refusals = RequestInterceptor::default();
        let inner = s3s_fs::FileSystem::new(root.path()).unwrap();
        let mut service = S3ServiceBuilder::new(UploadTracker {
            inner,
            root: root.path().to_owned(),
            uploads: Mutex::default(),
        });
        service.set_auth(SimpleAuth::from_single("AKTEST", "SKTEST"));
        service.set_access(refusals.clone());
        let service = service.build();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = service.clone();
                tokio::spawn(async move {
                    let http = Builder::new(TokioExecutor::new());
                    let _ = http.serve_connection(TokioIo::new(socket), service).await;
                });
            }
        });
        Self { interceptor: refusals, endpoint, root, task }
    }

    /// Returns options that connect to this server and give up retrying quickly.
    pub(crate) fn options(&self) -> StoreOptions {
        let variables = [
            ("AWS_ENDPOINT_URL", self.endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "AKTEST"),
            ("AWS_SECRET_ACCESS_KEY", "SKTEST"),
            ("AWS_REGION", "us-east-1"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        StoreOptions {
            retry_for: Duration::from_millis(200),
            retry_pause: Duration::from_millis(1),
            ..StoreOptions::from_variables(variables)
        }
    }

    /// Returns a plain S3 client for the bucket, which bypasses etcdr's storage layer.
    pub(crate) fn client(&self) -> AmazonS3 {
        let builder = AmazonS3Builder::new().with_endpoint(&self.endpoint).with_allow_http(true);
        let builder = builder.with_access_key_id("AKTEST").with_secret_access_key("SKTEST");
        builder.with_bucket_name("bucket").build().unwrap()
    }

    /// Returns the bucket's directory, which contains one file per object.
    pub(crate) fn bucket_dir(&self) -> PathBuf {
        self.root.path().join("bucket")
    }

    /// Returns the files of multipart uploads that were neither completed nor aborted.
    pub(crate) fn incomplete_upload_files(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.root.path()).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths.filter(|path| path.to_string_lossy().contains(".upload")).collect()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}
