//! Answers repeated requests from memory, so that a step which only reads pays for each once.
//!
//! The parts of such a step each look up what they need, and often need the same listings and
//! manifests. With a [`ReadMemory`], they all see the repository as it was when first asked, even
//! if they ask at the same time.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

use super::Store;
use crate::layout::is_signature;

/// The maximum size of one remembered body, and of one remembered listing.
const MAX_BODY_BYTES: u64 = 64 << 10;
const MAX_LISTED_OBJECTS: usize = 10_000;
/// The maximum size of all remembered answers of one repository.
const MAX_REMEMBERED_BYTES: usize = 16 << 20;
/// The estimated size of the metadata of one object.
const METADATA_BYTES: usize = 256;

/// The time for which a request waits for the answer to an equal one, whose sender may be stuck.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// Makes equal requests wait until it is dropped.
type Underway = Option<OwnedRwLockWriteGuard<()>>;

type Entries = BoxStream<'static, Result<ObjectMeta>>;

/// The answers of each bucket. The variables tell apart the buckets of different servers.
type AnswersByBucket = Mutex<BTreeMap<(String, BTreeMap<String, String>), Answers>>;

/// The answers to the listings and small reads of one step. Errors are not remembered, and neither
/// is anything from a local directory.
///
/// Once this value is dropped, the repositories that have used it send every request again.
#[derive(Default)]
pub struct ReadMemory(Arc<AnswersByBucket>);

impl ReadMemory {
    /// Returns the value for `StoreOptions::read_memory`.
    #[must_use]
    pub fn handle(&self) -> ReadMemoryHandle {
        ReadMemoryHandle(Arc::downgrade(&self.0))
    }
}

/// A reference to a [`ReadMemory`], which does not keep it alive. By default, it refers to none.
#[derive(Clone, Default)]
pub struct ReadMemoryHandle(Weak<AnswersByBucket>);

impl ReadMemoryHandle {
    /// Wraps the store of the bucket at `url`, if this refers to a [`ReadMemory`].
    pub(super) fn wrap(
        &self,
        store: Store,
        url: String,
        variables: &BTreeMap<String, String>,
    ) -> Store {
        if self.0.strong_count() == 0 {
            return store;
        }
        let memory = BucketMemory { all: self.0.clone(), bucket: (url, variables.clone()) };
        Arc::new(RememberingStore { store, memory: Arc::new(memory) })
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Request {
    /// A prefix and an offset.
    List(Option<Path>, Option<Path>),
    ListDirectory(Option<Path>),
    Head(Path),
    /// A key and the text of a range.
    Get(Path, Option<String>),
}

#[derive(Clone, Default)]
struct Answer {
    objects: Vec<ObjectMeta>,
    directories: Vec<Path>,
    range: Range<u64>,
    body: Bytes,
}

#[derive(Default)]
struct Answers {
    by_request: HashMap<Request, Answer>,
    bytes: usize,
    underway: HashMap<Request, Weak<RwLock<()>>>,
}

/// The part of a [`ReadMemory`] that belongs to one bucket.
struct BucketMemory {
    all: Weak<AnswersByBucket>,
    bucket: (String, BTreeMap<String, String>),
}

impl BucketMemory {
    /// Calls `work` unless the memory has been dropped.
    fn with_answers<T>(&self, work: impl FnOnce(&mut Answers) -> T) -> Option<T> {
        let all = self.all.upgrade()?;
        let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
        Some(work(all.entry(self.bucket.clone()).or_default()))
    }

    /// Returns the answer, after waiting for it if an equal request is underway. Without one, the
    /// caller sends the request, and keeps the other result until it has remembered the answer.
    async fn recall(&self, request: &Request) -> Result<Answer, Underway> {
        let own = Arc::new(RwLock::new(()));
        let underway = Arc::clone(&own).try_write_owned().ok();
        let earlier = self.with_answers(|answers| {
            answers.underway.retain(|_, it| it.strong_count() > 0);
            answers.underway.entry(request.clone()).or_insert(Arc::downgrade(&own)).upgrade()
        });
        if let Some(earlier) = earlier.flatten().filter(|it| !Arc::ptr_eq(it, &own)) {
            drop(tokio::time::timeout(MAX_WAIT, earlier.read()).await);
        }

        let answer = self.with_answers(|answers| answers.by_request.get(request).cloned());
        answer.flatten().ok_or(underway)
    }

    fn remember(&self, request: Request, answer: Answer) {
        let entries = 1 + answer.objects.len() + answer.directories.len();
        let bytes = answer.body.len() + entries * METADATA_BYTES;
        self.with_answers(|answers| {
            if answers.bytes + bytes <= MAX_REMEMBERED_BYTES {
                answers.bytes += bytes;
                answers.by_request.insert(request, answer);
            }
        });
    }

    fn forget_all(&self) {
        self.with_answers(std::mem::take);
    }
}

struct RememberingStore {
    store: Store,
    memory: Arc<BucketMemory>,
}

impl RememberingStore {
    /// Lists objects. Only a listing that its reader has taken to the end is remembered.
    fn list_after(&self, prefix: Option<&Path>, offset: Option<&Path>) -> Entries {
        let request = Request::List(prefix.cloned(), offset.cloned());
        let (store, memory) = (Arc::clone(&self.store), Arc::clone(&self.memory));
        let (prefix, offset) = (prefix.cloned(), offset.cloned());
        let list = async move {
            let underway = match memory.recall(&request).await {
                Ok(answer) => return stream::iter(answer.objects).map(Ok).boxed(),
                Err(underway) => underway,
            };

            let entries = match &offset {
                Some(offset) => store.list_with_offset(prefix.as_ref(), offset),
                None => store.list(prefix.as_ref()),
            };
            let listing = RecordedListing {
                entries,
                objects: Vec::new(),
                request,
                memory,
                _underway: underway,
            };
            stream::try_unfold(listing, RecordedListing::advance).boxed()
        };
        stream::once(list).flatten().boxed()
    }
}

/// A listing of the backend, with the objects that it has yielded.
struct RecordedListing {
    entries: Entries,
    objects: Vec<ObjectMeta>,
    request: Request,
    memory: Arc<BucketMemory>,
    _underway: Underway,
}

impl RecordedListing {
    async fn advance(mut self) -> Result<Option<(ObjectMeta, Self)>> {
        let has_all = self.objects.len() < MAX_LISTED_OBJECTS;
        let Some(entry) = self.entries.try_next().await? else {
            if has_all {
                let answer = Answer { objects: self.objects, ..Answer::default() };
                self.memory.remember(self.request, answer);
            }
            return Ok(None);
        };
        if has_all {
            self.objects.push(entry.clone());
        }
        Ok(Some((entry, self)))
    }
}

/// Returns the request, unless it has a condition.
fn plain_read(key: &Path, options: &GetOptions) -> Option<Request> {
    let has_condition = options.if_match.is_some()
        || options.if_none_match.is_some()
        || options.if_modified_since.is_some()
        || options.if_unmodified_since.is_some()
        || options.version.is_some();
    if has_condition {
        None
    } else if options.head {
        Some(Request::Head(key.clone()))
    } else {
        Some(Request::Get(key.clone(), options.range.as_ref().map(ToString::to_string)))
    }
}

/// Reads the body of a small result, however long the backend makes it.
async fn read_body(result: GetResult) -> Result<Bytes> {
    let mut body = Vec::new();
    let mut parts = result.into_stream();
    while let Some(part) = parts.try_next().await? {
        body.extend_from_slice(&part);
        if body.len() as u64 > MAX_BODY_BYTES {
            let source = "the response is longer than announced".into();
            return Err(Error::Generic { store: "etcdr", source });
        }
    }
    Ok(body.into())
}

fn to_result(meta: ObjectMeta, range: Range<u64>, body: Bytes) -> GetResult {
    let payload = GetResultPayload::Stream(stream::iter([Ok(body)]).boxed());
    let (attributes, extensions) = Default::default();
    GetResult { payload, meta, range, attributes, extensions }
}

impl fmt::Display for RememberingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.store)
    }
}

/// Omits the variables, which may be secrets.
impl fmt::Debug for RememberingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RememberingStore").field("store", &self.store).finish_non_exhaustive()
    }
}

#[async_trait]
impl ObjectStore for RememberingStore {
    fn list(&self, prefix: Option<&Path>) -> Entries {
        self.list_after(prefix, None)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> Entries {
        self.list_after(prefix, Some(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let request = Request::ListDirectory(prefix.cloned());
        let _underway = match self.memory.recall(&request).await {
            Ok(Answer { objects, directories, .. }) => {
                let extensions = object_store::Extensions::default();
                return Ok(ListResult { objects, common_prefixes: directories, extensions });
            }
            Err(underway) => underway,
        };

        let listed = self.store.list_with_delimiter(prefix).await?;
        let (objects, directories) = (listed.objects.clone(), listed.common_prefixes.clone());
        self.memory.remember(request, Answer { objects, directories, ..Answer::default() });
        Ok(listed)
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let Some(request) = plain_read(key, &options) else {
            return self.store.get_opts(key, options).await;
        };
        let _underway = match self.memory.recall(&request).await {
            Ok(Answer { mut objects, range, body, .. }) => match objects.pop() {
                Some(meta) => return Ok(to_result(meta, range, body)),
                None => None,
            },
            Err(underway) => underway,
        };

        let is_head = options.head;
        let result = self.store.get_opts(key, options).await;
        // The reader of a vanished object lists again, and must find what has replaced it, such as
        // a merged segment. Probes and signatures are often missing anyway.
        let may_be_absent = is_head || is_signature(key);
        if !may_be_absent && matches!(result, Err(Error::NotFound { .. })) {
            self.memory.forget_all();
        }
        let result = result?;
        let (meta, range) = (result.meta.clone(), result.range.clone());
        if !is_head && range.end.saturating_sub(range.start) > MAX_BODY_BYTES {
            return Ok(result);
        }

        let body = if is_head { Bytes::new() } else { read_body(result).await? };
        let (objects, directories) = (vec![meta.clone()], Vec::new());
        let answer = Answer { objects, directories, range: range.clone(), body: body.clone() };
        self.memory.remember(request, answer);
        Ok(to_result(meta, range, body))
    }

    async fn put_opts(&self, key: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let result = self.store.put_opts(key, body, opts).await;
        self.memory.forget_all();
        result
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.memory.forget_all();
        self.store.put_multipart_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let memory = Arc::clone(&self.memory);
        self.store.delete_stream(keys).inspect(move |_| memory.forget_all()).boxed()
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let result = self.store.copy_opts(from, to, options).await;
        self.memory.forget_all();
        result
    }
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;

    /// A bucket with the object `d/a`, and a client of it that uses `memory`.
    async fn open(memory: &ReadMemory, endpoint: &str) -> (Store, Store) {
        let bucket: Store = Arc::new(InMemory::new());
        bucket.put(&"d/a".into(), "old".into()).await.unwrap();
        let variables = [("AWS_ENDPOINT_URL".to_owned(), endpoint.to_owned())];
        let client = memory.handle().wrap(bucket.clone(), "s3://b/p".to_owned(), &variables.into());
        (bucket, client)
    }

    /// Sends each kind of request, and returns what each says of the size of `d/a`.
    async fn sizes(store: &Store) -> Vec<u64> {
        let (directory, key) = (Path::from("d"), Path::from("d/a"));
        let listed: Vec<_> = store.list(Some(&directory)).try_collect().await.unwrap();
        let after = store.list_with_offset(Some(&directory), &"d/0".into());
        let after: Vec<_> = after.try_collect().await.unwrap();
        vec![
            listed[0].size,
            after[0].size,
            store.list_with_delimiter(Some(&directory)).await.unwrap().objects[0].size,
            store.head(&key).await.unwrap().size,
            store.get(&key).await.unwrap().bytes().await.unwrap().len() as u64,
            store.get_range(&key, 1..99).await.unwrap().len() as u64 + 1,
        ]
    }

    #[tokio::test]
    async fn answers_last_until_a_write_a_vanished_object_or_the_end_of_the_step() {
        for (event, expected) in [
            ("nothing", 3),
            ("a probe", 3),
            ("a missing signature", 3),
            ("an object that has vanished", 5),
            ("a write", 5),
            ("a deletion", 5),
            ("the end", 5),
        ] {
            let mut memory = Some(ReadMemory::default());
            let (bucket, client) = open(memory.as_ref().unwrap(), "one").await;
            bucket.put(&"d/b".into(), "b".into()).await.unwrap();
            assert_eq!(sizes(&client).await, [3; 6]);
            bucket.put(&"d/a".into(), "newer".into()).await.unwrap();
            bucket.delete(&"d/b".into()).await.unwrap();

            match event {
                "a probe" => drop(client.head(&"d/c".into()).await),
                "a missing signature" => drop(client.get(&"d/a.minisig".into()).await),
                "an object that has vanished" => drop(client.get(&"d/b".into()).await),
                "a write" => drop(client.put(&"d/c".into(), "c".into()).await),
                "a deletion" => drop(client.delete(&"d/c".into()).await),
                "the end" => drop(memory.take()),
                _ => {}
            }
            assert_eq!(sizes(&client).await, [expected; 6], "{event}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn equal_requests_at_the_same_time_get_one_answer() {
        let delay = Duration::from_secs(1);
        let config = ThrottleConfig {
            wait_get_per_call: delay,
            wait_list_per_call: delay,
            wait_list_with_delimiter_per_call: delay,
            ..ThrottleConfig::default()
        };
        for kind in ["list", "directory", "get"] {
            let (memory, bucket) = (ReadMemory::default(), InMemory::new());
            let (directory, key) = (Path::from("d"), Path::from("d/a"));
            bucket.put(&key, "old".into()).await.unwrap();
            let slow = Arc::new(ThrottledStore::new(bucket.clone(), config));
            let client = memory.handle().wrap(slow, "s3://b".to_owned(), &BTreeMap::new());
            let size = async || match kind {
                "list" => client.list(None).try_collect::<Vec<_>>().await.unwrap()[0].size,
                "get" => client.get(&key).await.unwrap().meta.size,
                _ => client.list_with_delimiter(Some(&directory)).await.unwrap().objects[0].size,
            };

            let started = tokio::time::Instant::now();
            let second = async {
                tokio::time::sleep(delay / 2).await;
                size().await
            };
            assert_eq!(tokio::join!(size(), second), (3, 3));
            assert_eq!(started.elapsed(), delay, "{kind}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_listing_holds_up_an_equal_one_only_for_a_while() {
        let memory = ReadMemory::default();
        let (_, client) = open(&memory, "one").await;
        let mut unfinished = client.list(None);
        unfinished.next().await.unwrap().unwrap();
        assert_eq!(client.list(None).count().await, 1);
    }

    #[tokio::test]
    async fn other_servers_absences_large_bodies_and_unfinished_listings_are_asked_again() {
        let memory = ReadMemory::default();
        let (bucket, client) = open(&memory, "one").await;
        let (key, large) = (Path::from("d/b"), Path::from("large"));
        bucket.put(&large, vec![0; 1 << 20].into()).await.unwrap();
        client.get(&large).await.unwrap().bytes().await.unwrap();
        client.head(&key).await.unwrap_err();
        client.list(None).next().await.unwrap().unwrap();

        bucket.put(&key, "b".into()).await.unwrap();
        bucket.put(&large, "small".into()).await.unwrap();
        assert_eq!(client.get(&large).await.unwrap().meta.size, 5);
        client.head(&key).await.unwrap();
        assert_eq!(client.list(None).count().await, 3);

        sizes(&client).await;
        let (other_bucket, other_client) = open(&memory, "two").await;
        other_bucket.put(&"d/a".into(), "other".into()).await.unwrap();
        assert_eq!(sizes(&other_client).await, [5; 6]);
    }
}
