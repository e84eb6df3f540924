//! An S3 server in memory that records every request, and can list millions of generated objects.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures_util::{StreamExt as _, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::runtime::Runtime;

mod clones;
mod sequence;

pub use clones::Clones;
pub use sequence::{most_at_once, requests_in_sequence};

/// The URL of the repository in the bucket.
pub const URL: &str = "s3://bucket";

const KEYS_PER_PAGE: usize = 1000;
/// The amount of a rate-limited response that is sent at once.
const PACED_CHUNK_BYTES: usize = 256 << 10;

/// A stored object, or its description in a listing.
#[derive(Debug, Clone)]
pub struct Object {
    /// The contents.
    pub bytes: Bytes,
    /// The modification time.
    pub modified: DateTime<Utc>,
}

/// Objects that are computed from their index. Their keys must ascend.
pub struct Series {
    /// Whether each object still exists.
    pub exists: Vec<bool>,
    /// Returns an object's key and modification time.
    pub entry: Box<dyn Fn(usize) -> (String, DateTime<Utc>) + Send>,
    /// Returns an object's contents, which listings assume to be at most 1,000 bytes long.
    pub bytes: Box<dyn Fn(usize) -> Bytes + Send>,
}

impl fmt::Debug for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Series({})", self.exists.len())
    }
}

impl Series {
    /// Returns the index of the first object whose key is greater than `key`.
    fn index_after(&self, key: &str) -> usize {
        let (mut low, mut high) = (0, self.exists.len());
        while low < high {
            let middle = low.midpoint(high);
            if (self.entry)(middle).0.as_str() <= key { low = middle + 1 } else { high = middle }
        }
        low
    }

    fn find(&self, key: &str) -> Option<usize> {
        let index = self.index_after(key).checked_sub(1)?;
        (self.exists[index] && (self.entry)(index).0 == key).then_some(index)
    }
}

/// A request that the server has answered.
#[derive(Debug, Clone)]
pub struct LoggedRequest {
    /// `LIST`, `BATCH` for `DeleteObjects`, or the HTTP method.
    pub operation: String,
    /// The key, or the prefix and offset of a listing.
    pub target: String,
    /// The number of listed or returned objects that belong to a [`Series`].
    pub generated: usize,
    /// The last revision, if a segment was stored.
    pub stored_revision: Option<i64>,
    /// The size of the request body.
    pub received_bytes: usize,
    /// The time at which the request arrived.
    pub arrived_at: Instant,
    /// The time of the response.
    pub at: Instant,
}

/// Returns the status and error code with which to refuse an operation on a key. The keys of a
/// batch are also checked one by one, as the operation `BATCH_KEY`. Status 200 ignores such a key.
pub type Refusal = Box<dyn FnMut(&str, &str) -> Option<(u16, &'static str)> + Send>;

/// The contents and behavior of a bucket.
#[derive(Default)]
pub struct Contents {
    /// The stored objects.
    pub objects: BTreeMap<String, Object>,
    /// The generated objects.
    pub series: Vec<Series>,
    /// The requests so far.
    pub log: Vec<LoggedRequest>,
    /// The `Authorization` header of the last request.
    pub last_authorization: String,
    /// The time that each request takes.
    pub delay: Duration,
    /// If set, requests are answered in rounds: all together, once none has arrived for this long.
    /// The number of requests in sequence then hardly depends on the speed of the client.
    pub round_pause: Option<Duration>,
    rounds: sequence::Rounds,
    /// The rate at which each connection transfers, or `None` for no limit.
    pub bytes_per_second: Option<u32>,
    /// The total size of the response bodies so far, even if a client did not read them to the end.
    sent_bytes: u64,
    /// The requests to refuse.
    pub refusal: Option<Refusal>,
    /// Whether listings ignore their offset, have one page, and are in descending order.
    pub is_unsorted: bool,
    /// The names under which the cluster `default` appears instead of its own.
    pub clones: Clones,
    /// The parts of the multipart uploads, by key and part number.
    parts: BTreeMap<String, BTreeMap<u32, Bytes>>,
    /// Objects that appear as soon as the log has this many listings of snapshots. Other requests
    /// are not counted, because they run beside the listings in any order.
    pub arriving: (usize, BTreeMap<String, Object>),
    /// A prefix, and a text. Requests under the prefix wait until a request has contained the text.
    pub held_until: Option<(&'static str, &'static str)>,
}

impl fmt::Debug for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contents").field("series", &self.series).finish_non_exhaustive()
    }
}

/// A running server, which stops when dropped.
#[derive(Debug)]
pub struct MemoryBucket {
    port: u16,
    contents: Arc<Mutex<Contents>>,
    runtime: Option<Runtime>,
}

impl MemoryBucket {
    /// Starts a server with an empty bucket.
    ///
    /// # Panics
    /// Panics if the server cannot be started.
    #[must_use]
    pub fn start() -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().expect("a runtime");
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a listener for tokio");
        let port = listener.local_addr().expect("an address").port();

        let contents = Arc::<Mutex<Contents>>::default();
        let served = Arc::clone(&contents);
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            while let Ok((socket, _)) = listener.accept().await {
                drop(socket.set_nodelay(true));
                let served = Arc::clone(&served);
                let service = hyper::service::service_fn(move |it| serve(Arc::clone(&served), it));
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { port, contents, runtime: Some(runtime) }
    }

    /// Returns the environment variables that make a client connect to this server.
    #[must_use]
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.port)),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", "test-access-key".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "test-secret-key".to_owned()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
        ]
    }

    /// Locks the bucket's contents. The server answers no request in the meantime.
    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns and clears the requests so far.
    #[must_use]
    pub fn take_log(&self) -> Vec<LoggedRequest> {
        std::mem::take(&mut self.contents().log)
    }

    /// Returns and resets the total size of the response bodies so far.
    #[must_use]
    pub fn take_sent_bytes(&self) -> u64 {
        std::mem::take(&mut self.contents().sent_bytes)
    }
}

impl Drop for MemoryBucket {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

type Reply = Response<Bytes>;
type ReplyBody = UnsyncBoxBody<Bytes, !>;

async fn serve(
    contents: Arc<Mutex<Contents>>,
    request: Request<Incoming>,
) -> Result<Response<ReplyBody>, !> {
    let lock = || contents.lock().unwrap_or_else(PoisonError::into_inner);
    let start = Instant::now();
    let (parts, body) = request.into_parts();
    let Ok(body) = body.collect().await else {
        return Ok(send(error(400, "IncompleteBody"), None));
    };

    let body = body.to_bytes();
    while lock().holds(&parts) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let round = lock().rounds.join();
    while lock().is_round_open(round) {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    let upload = lock().bytes_per_second.map(|rate| Duration::from_secs(body.len() as u64) / rate);
    let delay = lock().delay + upload.unwrap_or_default().saturating_sub(start.elapsed());
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }

    let mut contents = lock();
    let reply = contents.answer(&parts, &body, start);
    if parts.method == Method::HEAD {
        return Ok(send(reply, None));
    }
    contents.sent_bytes += reply.body().len() as u64;
    Ok(send(reply, contents.bytes_per_second))
}

/// Sends each part of the body at the time at which it would arrive at this rate.
fn send(mut reply: Reply, bytes_per_second: Option<u32>) -> Response<ReplyBody> {
    let Some(rate) = bytes_per_second else {
        return reply.map(|body| Full::new(body).boxed_unsync());
    };
    let len = reply.body().len();
    reply.headers_mut().insert("content-length", len.into());

    let start = tokio::time::Instant::now();
    reply.map(|body| {
        let chunks = stream::iter((0..len).step_by(PACED_CHUNK_BYTES)).then(move |offset| {
            let end = len.min(offset + PACED_CHUNK_BYTES);
            let chunk = body.slice(offset..end);
            async move {
                tokio::time::sleep_until(start + Duration::from_secs(end as u64) / rate).await;
                Ok(Frame::data(chunk))
            }
        });
        StreamBody::new(chunks).boxed_unsync()
    })
}

fn reply(status: u16, body: impl Into<Bytes>) -> Reply {
    Response::builder().status(status).body(body.into()).expect("a response")
}

fn reply_with_tag(tag: &str) -> Reply {
    let mut response =
        reply(200, format!("<CopyObjectResult><ETag>{tag}</ETag></CopyObjectResult>"));
    response.headers_mut().insert("etag", tag.parse().expect("a header"));
    response
}

fn error(status: u16, code: &str) -> Reply {
    reply(status, format!("<Error><Code>{code}</Code><Message>by the test</Message></Error>"))
}

fn entity_tag(modified: DateTime<Utc>) -> String {
    format!("\"{}\"", modified.timestamp_micros())
}

impl Contents {
    /// Returns the keys that contain `text`, in no particular order.
    #[must_use]
    pub fn keys_containing(&self, text: &str) -> Vec<String> {
        let generated = self.series.iter().flat_map(|series| {
            let existing = (0..series.exists.len()).filter(|index| series.exists[*index]);
            existing.map(|index| (series.entry)(index).0)
        });
        self.objects.keys().cloned().chain(generated).filter(|key| key.contains(text)).collect()
    }

    /// Returns an object, whether it is stored or generated.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Object> {
        let generate = |series: &Series| {
            let index = series.find(key)?;
            Some(Object { bytes: (series.bytes)(index), modified: (series.entry)(index).1 })
        };
        let own = self.objects.get(key).cloned().or_else(|| self.series.iter().find_map(generate));
        own.or_else(|| self.get_cloned(key))
    }

    /// Deletes an object, whether it is stored or generated.
    pub fn delete(&mut self, key: &str) {
        self.objects.remove(key);
        for series in &mut self.series {
            if let Some(index) = series.find(key) {
                series.exists[index] = false;
            }
        }
    }

    fn holds(&self, request: &Parts) -> bool {
        self.held_until.is_some_and(|(prefix, text)| {
            request.uri.path().trim_start_matches("/bucket/").starts_with(prefix)
                && !self.log.iter().any(|logged| logged.target.contains(text))
        })
    }

    /// Returns the number of listings of snapshots in the log.
    #[must_use]
    pub fn snapshot_listings(&self) -> usize {
        let listings = self.log.iter().filter(|it| it.operation == "LIST");
        listings.filter(|it| it.target.contains("/manifests/")).count()
    }

    fn refuse(&mut self, operation: &str, key: &str) -> Option<(u16, &'static str)> {
        self.refusal.as_mut().and_then(|refusal| refusal(operation, key))
    }

    fn answer(&mut self, request: &Parts, body: &Bytes, arrived_at: Instant) -> Reply {
        if !self.arriving.1.is_empty() && self.snapshot_listings() >= self.arriving.0 {
            self.objects.append(&mut self.arriving.1);
        }
        self.last_authorization = format!("{:?}", request.headers.get("authorization"));
        let query = url::form_urlencoded::parse(request.uri.query().unwrap_or("").as_bytes());
        let query: BTreeMap<String, String> = query.into_owned().collect();
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let key = request.uri.path().trim_start_matches("/bucket").trim_start_matches('/');

        let after = parameter("continuation-token").max(parameter("start-after"));
        let (operation, target) = match request.method {
            Method::POST if query.contains_key("delete") => ("BATCH", String::new()),
            _ if key.is_empty() => ("LIST", format!("{} after {after}", parameter("prefix"))),
            _ => (request.method.as_str(), key.to_owned()),
        };

        let is_read = matches!(operation, "GET" | "HEAD") && !self.objects.contains_key(key);
        let mut generated = usize::from(is_read && self.get(key).is_some());
        let response = match (self.refuse(operation, &target), operation) {
            (Some((status, code)), _) => error(status, code),
            (None, "LIST") if query.contains_key("uploads") => {
                reply(200, "<ListMultipartUploadsResult></ListMultipartUploadsResult>")
            }
            (None, "LIST") if self.clones.count > 0 => {
                self.list_clones(parameter("prefix"), after, query.contains_key("delimiter"))
            }
            (None, "LIST") => self.list(
                parameter("prefix"),
                after,
                query.contains_key("delimiter"),
                &mut generated,
            ),
            (None, "BATCH") => self.delete_batch(&String::from_utf8_lossy(body)),
            (None, "POST") if query.contains_key("uploads") => {
                reply(200, "<Result><UploadId>1</UploadId></Result>")
            }
            (None, _) if query.contains_key("uploadId") => {
                self.continue_upload(key, parameter("partNumber").parse().ok(), request, body)
            }
            (None, "DELETE") => {
                self.delete(key);
                reply(204, "")
            }
            (None, "PUT") => self.put(key, request, body),
            (None, "GET" | "HEAD") => self.read(key, request),
            (None, _) => error(501, "NotImplemented"),
        };

        let header = body.split(|byte| *byte == b'\n').nth(1).filter(|_| key.contains(".seg."));
        let header = header.and_then(|line| serde_json::from_slice::<serde_json::Value>(line).ok());
        let stored_revision =
            header.filter(|_| response.status() == 200).and_then(|it| it["last"].as_i64());
        let operation = operation.to_owned();
        self.log.push(LoggedRequest {
            operation,
            target,
            generated,
            stored_revision,
            received_bytes: body.len(),
            arrived_at,
            at: Instant::now(),
        });
        response
    }

    /// Returns the first `limit` objects after `after`, each with its size, its time, and whether
    /// it is generated.
    fn entries(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Vec<(String, usize, DateTime<Utc>, bool)> {
        let stored = self.objects.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let stored = stored.map(|(key, it)| (key.clone(), it.bytes.len(), it.modified, false));
        let mut entries: Vec<_> =
            stored.take_while(|it| it.0.starts_with(prefix)).take(limit).collect();
        for series in &self.series {
            let indexes =
                (series.index_after(after)..series.exists.len()).filter(|it| series.exists[*it]);
            let listed =
                indexes.map(&series.entry).map(|(key, modified)| (key, 1000, modified, true));
            entries.extend(listed.take_while(|it| it.0.starts_with(prefix)).take(limit));
        }
        entries.sort_unstable();
        entries.truncate(limit);
        entries
    }

    fn has_directory(&self, name: &str) -> bool {
        let prefix = format!("{name}/");
        !self.entries(&prefix, &prefix, 1).is_empty()
    }

    fn list(&self, prefix: &str, after: &str, is_delimited: bool, generated: &mut usize) -> Reply {
        let mut after = if self.is_unsorted { prefix } else { after.max(prefix) }.to_owned();
        // Like SeaweedFS, skip a directory that the offset names.
        after.push_str(if self.has_directory(&after) { "/~" } else { "" });
        let limit = if self.is_unsorted { usize::MAX } else { KEYS_PER_PAGE };
        let mut rows = Vec::new();
        let mut directories = String::new();
        let mut count = 0;
        while count < limit {
            let entries = self.entries(prefix, &after, if is_delimited { 1 } else { limit });
            if entries.is_empty() {
                break;
            }
            for (key, size, modified, is_generated) in entries {
                count += 1;
                *generated += usize::from(is_generated);
                if let Some(end) = key[prefix.len()..].find('/').filter(|_| is_delimited) {
                    let directory = &key[..=prefix.len() + end];
                    let _ = write!(
                        directories,
                        "<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>"
                    );
                    after = format!("{directory}~");
                } else {
                    let (time, tag) = (modified.to_rfc3339(), entity_tag(modified));
                    rows.push(format!(
                        "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}\
                         </LastModified><ETag>{tag}</ETag></Contents>"
                    ));
                    after = key;
                }
            }
        }

        if self.is_unsorted {
            rows.reverse();
        }
        if count >= limit {
            rows.push(format!("<NextContinuationToken>{after}</NextContinuationToken>"));
        }
        let flag = format!("<IsTruncated>{}</IsTruncated>", count >= limit);
        let rows = rows.concat();
        reply(200, format!("<ListBucketResult>{flag}{directories}{rows}</ListBucketResult>"))
    }

    /// Stores a part of a multipart upload, or completes or aborts the upload.
    fn continue_upload(
        &mut self,
        key: &str,
        part: Option<u32>,
        request: &Parts,
        body: &Bytes,
    ) -> Reply {
        if let Some(part) = part {
            let Some(bytes) = self.written_bytes(request, body) else {
                return error(404, "NoSuchKey");
            };
            self.parts.entry(key.to_owned()).or_default().insert(part, bytes);
            return reply_with_tag("\"part\"");
        }

        let parts: Vec<_> = self.parts.remove(key).unwrap_or_default().into_values().collect();
        match parts.as_slice() {
            _ if request.method == Method::DELETE => reply(204, ""),
            [] => error(404, "NoSuchUpload"),
            [only] => self.put(key, request, only),
            parts => self.put(key, request, &parts.concat().into()),
        }
    }

    /// Returns the body of a write, or the source of a copy if it exists.
    fn written_bytes(&self, request: &Parts, body: &Bytes) -> Option<Bytes> {
        let Some(source) = request.headers.get("x-amz-copy-source") else {
            return Some(body.clone());
        };
        Some(self.get(source.to_str().ok()?.trim_start_matches("bucket/"))?.bytes)
    }

    fn delete_batch(&mut self, request: &str) -> Reply {
        let mut results = String::new();
        for (key, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            let refusal = self.refuse("BATCH_KEY", key);
            if refusal.is_none() {
                self.delete(key);
            }
            let _ = match refusal {
                None | Some((200, _)) => write!(results, "<Deleted><Key>{key}</Key></Deleted>"),
                Some((_, code)) => write!(
                    results,
                    "<Error><Key>{key}</Key><Code>{code}</Code><Message>no</Message></Error>"
                ),
            };
        }
        reply(200, format!("<DeleteResult>{results}</DeleteResult>"))
    }

    #[expect(clippy::disallowed_methods, reason = "a server has a clock")]
    fn put(&mut self, key: &str, request: &Parts, body: &Bytes) -> Reply {
        let header = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
        let tag = self.get(key).map(|old| entity_tag(old.modified));
        if header("if-none-match").is_some() && tag.is_some()
            || header("if-match").is_some_and(|expected| Some(expected) != tag.as_deref())
        {
            return error(412, "PreconditionFailed");
        }

        let Some(bytes) = self.written_bytes(request, body) else {
            return error(404, "NoSuchKey");
        };
        let modified = Utc::now();
        self.objects.insert(key.to_owned(), Object { bytes, modified });
        reply_with_tag(&entity_tag(modified))
    }

    fn read(&self, key: &str, request: &Parts) -> Reply {
        let Some(Object { bytes, modified }) = self.get(key) else {
            return error(404, "NoSuchKey");
        };
        let response = Response::builder()
            .header("etag", entity_tag(modified))
            .header("last-modified", modified.format("%a, %d %b %Y %T GMT").to_string());

        let range = request.headers.get("range").and_then(|range| {
            let (first, last) = range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
            let end = last.parse::<usize>().map_or(bytes.len(), |last| bytes.len().min(last + 1));
            Some(first.parse::<usize>().ok()?..end)
        });
        let response = match range {
            Some(range) if range.is_empty() => return error(416, "InvalidRange"),
            Some(range) => {
                let position = format!("bytes {}-{}/{}", range.start, range.end - 1, bytes.len());
                response.status(206).header("content-range", position).body(bytes.slice(range))
            }
            None => response.header("content-length", bytes.len()).body(bytes),
        };
        response.expect("a response")
    }
}
