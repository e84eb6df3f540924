//! Stores that do not do everything: conditions that are ignored or cannot be kept, objects that
//! cannot be deleted, checksums that are refused.

use std::fmt;
use std::io;
use std::sync::Arc;

use crate::support::{Keys, info, options, patience, save, text};
use etcdr_repository::{Error, Location, Repository, WriteCondition};
use etcdr_schemas::{ClusterName, Hidden};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;

/// What a store does with a write that must not replace anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnCreate {
    Keeps,
    Ignores,
    NotImplemented,
    /// `link(2)` answers EPERM.
    NoLinks,
}

#[derive(Debug)]
struct Lesser {
    inner: InMemory,
    on_create: OnCreate,
    deletes: bool,
}

impl fmt::Display for Lesser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lesser")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Lesser {
    async fn put_opts(&self, at: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let opts = match (&opts.mode, self.on_create) {
            (PutMode::Create, OnCreate::Ignores) => PutOptions::default(),
            (PutMode::Create, OnCreate::NotImplemented) => {
                let source = "<Error><Code>NotImplemented</Code></Error>".into();
                return Err(object_store::Error::Generic { store: "S3", source });
            }
            (PutMode::Create, OnCreate::NoLinks) => {
                let source = io::Error::from_raw_os_error(1).into();
                // The words of a local disk: only a link says this of a whole file system.
                let refused =
                    object_store::Error::Generic { store: "Unable to rename file", source };
                let source = refused.into();
                return Err(object_store::Error::Generic { store: "file", source });
            }
            _ => opts,
        };
        self.inner.put_opts(at, body, opts).await
    }

    async fn put_multipart_opts(
        &self,
        at: &Path,
        opts: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(at, opts).await
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(at, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        if self.deletes {
            return self.inner.delete_stream(locations);
        }
        let refused = |path: Result<Path>| {
            let path = path?.to_string();
            Err(object_store::Error::PermissionDenied { path, source: "refused".into() })
        };
        locations.map(refused).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

fn lesser(on_create: OnCreate, deletes: bool) -> Arc<Lesser> {
    Arc::new(Lesser { inner: InMemory::new(), on_create, deletes })
}

async fn init(store: &Arc<Lesser>, keys: &Keys) -> Result<Repository, Error> {
    Repository::init_on(store.clone(), &Location::memory(), patience(), info(keys)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_looks_first_and_remembers_what_the_store_keeps() {
    for (on_create, condition) in [
        (OnCreate::Keeps, WriteCondition::Kept),
        (OnCreate::Ignores, WriteCondition::NotKept),
        (OnCreate::NotImplemented, WriteCondition::NotKept),
        (OnCreate::NoLinks, WriteCondition::NotKept),
    ] {
        let (store, keys) = (lesser(on_create, true), Keys::new());
        let made = init(&store, &keys).await.unwrap();
        assert_eq!(made.write_condition(), condition, "{on_create:?}");
        let first =
            store.inner.get(&Path::from("etcdr.json")).await.unwrap().bytes().await.unwrap();
        let again = init(&store, &Keys::new()).await;
        assert!(matches!(again, Err(Error::AlreadyRepository { .. })), "{on_create:?}");
        let after =
            store.inner.get(&Path::from("etcdr.json")).await.unwrap().bytes().await.unwrap();
        assert_eq!(first, after, "{on_create:?}: the recipients of the first init stay");
        let opened = Repository::open_on(store.clone(), &Location::memory(), patience()).await;
        assert_eq!(opened.unwrap().write_condition(), condition, "{on_create:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_is_never_written_over_on_a_store_without_conditions() {
    for on_create in [OnCreate::Ignores, OnCreate::NotImplemented, OnCreate::NoLinks] {
        let (store, keys) = (lesser(on_create, true), Keys::new());
        let repository = init(&store, &keys).await.unwrap();
        let data = text(100_000);
        let first = save(&repository, 1, &data, options(&keys), None).await.unwrap();
        repository.verify_object(&first.image, &Hidden).await.unwrap();
        // The same id once more, as from a second writer.
        let second = repository.commit(
            etcdr_schemas::manifest::Manifest {
                tool_version: "another".to_owned(),
                ..first.clone()
            },
            None,
        );
        assert!(matches!(second.await, Err(Error::AlreadyExists { .. })), "{on_create:?}");
        let read = repository.manifest(&ClusterName::default(), &first.id).await.unwrap();
        assert_eq!(read.manifest.tool_version, first.tool_version);
    }
}

/// An earlier version made it: nobody has tried the store.
#[tokio::test(flavor = "multi_thread")]
async fn where_nobody_has_tried_it_looks_before_it_writes() {
    let (store, keys) = (lesser(OnCreate::Ignores, true), Keys::new());
    let json = serde_json::to_vec(&info(&keys)).unwrap();
    store.inner.put(&Path::from("etcdr.json"), json.into()).await.unwrap();
    let opened = Repository::open_on(store.clone(), &Location::memory(), patience()).await;
    let repository = opened.unwrap();
    assert_eq!(repository.write_condition(), WriteCondition::Unknown);
    let first = save(&repository, 1, &text(100_000), options(&keys), None).await.unwrap();
    let second = repository.commit(
        etcdr_schemas::manifest::Manifest { tool_version: "another".to_owned(), ..first.clone() },
        None,
    );
    assert!(matches!(second.await, Err(Error::AlreadyExists { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn where_nothing_may_be_deleted_the_image_keeps_its_first_key() {
    for (deletes, ending) in [(true, ".db.zst.age"), (false, ".part")] {
        let (store, keys) = (lesser(OnCreate::Keeps, deletes), Keys::new());
        let repository = init(&store, &keys).await.unwrap();
        let data = text(100_000);
        let manifest = save(&repository, 1, &data, options(&keys), None).await.unwrap();
        assert!(manifest.image.key.ends_with(ending), "{}", manifest.image.key);
        let all: Vec<ObjectMeta> = store.inner.list(None).try_collect().await.unwrap();
        let images = all.iter().filter(|meta| meta.location.as_ref().contains("/images/"));
        assert_eq!(images.count(), 1, "stored once");
        repository.verify_object(&manifest.image, &Hidden).await.unwrap();
    }
}
