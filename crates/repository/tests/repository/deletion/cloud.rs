//! A loopback endpoint that serves an in-memory store as S3, Google Cloud Storage or Azure, with
//! selectable defects in its deletions. It ignores conditions, and has no multipart uploads.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etcdr_repository::{Repository, StoreOptions};
use futures_util::TryStreamExt as _;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use tokio::net::TcpListener;

/// The path of the only bucket or container.
const BUCKET_PATH: &str = "/bucket";
const HTTP_DATE_FORMAT: &str = "%a, %d %b %Y %T GMT";

type Reply = Response<Full<Bytes>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    #[cfg(feature = "gcp")]
    Gcs,
    #[cfg(feature = "azure")]
    Azure,
}

impl Provider {
    pub(crate) const ALL: &[Self] = &[
        Self::S3,
        #[cfg(feature = "gcp")]
        Self::Gcs,
        #[cfg(feature = "azure")]
        Self::Azure,
    ];
}

/// The way in which an endpoint handles a kind of deletion request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handling {
    Applies,
    /// Responds with this status and error code, and deletes nothing.
    Responds(u16, &'static str),
    /// Confirms every deletion, and deletes nothing.
    Ignores,
    /// Neither deletes nor mentions the first object of a batch.
    OmitsFirst,
}

#[derive(Debug)]
pub(crate) struct CloudEndpoint {
    pub(crate) provider: Provider,
    pub(crate) batches: Handling,
    pub(crate) single_deletions: Handling,
    pub(crate) objects: Arc<InMemory>,
    pub(crate) single_deletion_count: Arc<AtomicUsize>,
}

impl CloudEndpoint {
    /// Serves the objects until the runtime ends, and opens the repository among them.
    pub(crate) async fn open_repository(self) -> Repository {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (location, variables) = match self.provider {
            Provider::S3 => (
                "s3://bucket",
                vec![
                    ("AWS_ENDPOINT_URL", url.as_str()),
                    ("AWS_ACCESS_KEY_ID", "AKTEST"),
                    ("AWS_SECRET_ACCESS_KEY", "SKTEST"),
                    ("AWS_REGION", "us-east-1"),
                    ("AWS_EC2_METADATA_DISABLED", "true"),
                ],
            ),
            #[cfg(feature = "gcp")]
            Provider::Gcs => (
                "gs://bucket",
                vec![
                    ("GOOGLE_BASE_URL", url.as_str()),
                    ("GOOGLE_SKIP_SIGNATURE", "true"),
                    ("GOOGLE_BEARER_TOKEN", "example"),
                ],
            ),
            #[cfg(feature = "azure")]
            Provider::Azure => (
                "az://bucket",
                vec![
                    ("AZURE_STORAGE_ENDPOINT", url.as_str()),
                    ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
                    ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
                ],
            ),
        };
        let variables = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let options = StoreOptions {
            retry_for: Duration::from_millis(200),
            retry_pause: Duration::from_millis(1),
            ..StoreOptions::from_variables(variables)
        };

        tokio::spawn(Arc::new(self).serve(listener));
        Repository::open(&location.parse().unwrap(), &options).await.unwrap()
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        while let Ok((socket, _)) = listener.accept().await {
            socket.set_nodelay(true).unwrap();
            let endpoint = Arc::clone(&self);
            let service = hyper::service::service_fn(move |request| {
                let endpoint = Arc::clone(&endpoint);
                async move { Ok::<_, Infallible>(endpoint.respond(request).await) }
            });
            tokio::spawn(async move {
                let http = Builder::new(TokioExecutor::new());
                let _ = http.serve_connection(TokioIo::new(socket), service).await;
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Reply {
        let (request, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let query = request.uri.query().unwrap_or_default().as_bytes();
        let query: BTreeMap<_, _> = url::form_urlencoded::parse(query).into_owned().collect();
        let key = object_key(request.uri.path());

        match request.method {
            Method::POST => self.delete_batch(str::from_utf8(&body).unwrap()).await,
            Method::DELETE => self.delete_one(&key).await,
            Method::PUT => {
                self.objects.put(&key, body.into()).await.unwrap();
                Response::builder().header("etag", "\"1\"").body(Full::default()).unwrap()
            }
            _ if query.contains_key("uploads") => error_reply(501, "NotImplemented"),
            _ if key.is_root() => self.list(&query).await,
            _ => self.get(&key).await,
        }
    }

    async fn get(&self, key: &Path) -> Reply {
        let Ok(object) = self.objects.get(key).await else { return error_reply(404, "") };
        Response::builder()
            .header("etag", "\"1\"")
            .header("content-length", object.meta.size)
            .header("last-modified", object.meta.last_modified.format(HTTP_DATE_FORMAT).to_string())
            .body(Full::new(object.bytes().await.unwrap()))
            .unwrap()
    }

    async fn list(&self, query: &BTreeMap<String, String>) -> Reply {
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let is_azure = query.contains_key("comp");
        let objects: Vec<ObjectMeta> = self.objects.list(None).try_collect().await.unwrap();

        let mut entries = String::new();
        let mut directories = BTreeSet::new();
        for ObjectMeta { location, size, last_modified, .. } in objects {
            let key = location.as_ref();
            let Some(rest) = key.strip_prefix(parameter("prefix")) else { continue };
            if key <= parameter("start-after") || key < parameter("startFrom") {
                continue;
            }

            if let Some((name, _)) = rest.split_once('/')
                && query.contains_key("delimiter")
            {
                directories.insert(format!("{}{name}/", parameter("prefix")));
            } else if is_azure {
                entries += &format!(
                    "<Blob><Name>{key}</Name><Properties><Last-Modified>{}</Last-Modified>\
                     <Content-Length>{size}</Content-Length><Content-Type>a/b</Content-Type>\
                     </Properties></Blob>",
                    last_modified.format(HTTP_DATE_FORMAT)
                );
            } else {
                entries += &format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size>\
                     <LastModified>{}</LastModified></Contents>",
                    last_modified.to_rfc3339()
                );
            }
        }

        for directory in directories {
            entries += &if is_azure {
                format!("<BlobPrefix><Name>{directory}</Name></BlobPrefix>")
            } else {
                format!("<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>")
            };
        }
        Response::new(Full::from(if is_azure {
            format!("<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>")
        } else {
            format!("<ListBucketResult>{entries}</ListBucketResult>")
        }))
    }

    async fn delete_one(&self, key: &Path) -> Reply {
        self.single_deletion_count.fetch_add(1, Ordering::Relaxed);
        match self.single_deletions {
            Handling::Responds(status, code) => return error_reply(status, code),
            Handling::Ignores => {}
            _ if self.objects.head(key).await.is_err() => return error_reply(404, ""),
            _ => self.objects.delete(key).await.unwrap(),
        }
        Response::builder().status(204).body(Full::default()).unwrap()
    }

    async fn delete_batch(&self, request: &str) -> Reply {
        if let Handling::Responds(status, code) = self.batches {
            return error_reply(status, code);
        }

        let is_s3 = self.provider == Provider::S3;
        let deletions = request.split(if is_s3 { "<Object>" } else { "Content-ID" }).skip(1);
        let mut results = String::new();
        for deletion in deletions.skip(usize::from(self.batches == Handling::OmitsFirst)) {
            let key = if is_s3 {
                let key = between(deletion, "<Key>", "</Key>");
                results += &format!("<Deleted><Key>{key}</Key></Deleted>");
                Path::from(key)
            } else {
                let id = between(deletion, ": ", "\r\n");
                results += &format!("--b\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 202 OK\r\n\r\n\r\n");
                let path = between(deletion, "DELETE ", " ");
                object_key(&path.replace("/storage/v1/b/bucket/o", BUCKET_PATH))
            };
            if self.batches != Handling::Ignores {
                self.objects.delete(&key).await.unwrap();
            }
        }

        if is_s3 {
            return Response::new(Full::from(format!("<DeleteResult>{results}</DeleteResult>")));
        }
        let reply = Response::builder().header("content-type", "multipart/mixed; boundary=b");
        reply.body(Full::from(results + "--b--\r\n")).unwrap()
    }
}

fn object_key(url_path: &str) -> Path {
    let key = url_path.strip_prefix(BUCKET_PATH).unwrap_or_default();
    Path::from_url_path(key).unwrap()
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).unwrap().1.split_once(end).unwrap().0
}

fn error_reply(status: u16, code: &str) -> Reply {
    let body = Full::from(format!("<Error><Code>{code}</Code></Error>"));
    Response::builder().status(status).body(body).unwrap()
}
