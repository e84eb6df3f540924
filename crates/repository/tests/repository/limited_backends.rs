//! Tests of storage backends with limited features: no conditional writes, or no deletes.

mod late_writes;

use std::sync::Arc;
use std::{fmt, io};

use etcdr_repository::{Error, Location, Repository, WriteCondition};
use etcdr_schemas::{ClusterName, NoProgress};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;

use crate::support::{
    AgeKeys, compressible_bytes, save, test_repository_info, test_retry_policy, test_seal_options,
};

/// The backend's response to a conditional write that must not overwrite an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConditionalCreate {
    Enforced,
    Ignored,
    NotImplemented,
    /// `link(2)` fails with `EPERM`.
    NoHardLinks,
}

/// An in-memory object store that may lack conditional writes or deletes.
#[derive(Debug)]
struct LimitedStore {
    inner: InMemory,
    on_create: ConditionalCreate,
    allows_deletes: bool,
    stalls: late_writes::Stalls,
}

impl fmt::Display for LimitedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lesser")
    }
}

#[async_trait::async_trait]
impl ObjectStore for LimitedStore {
    async fn put_opts(&self, path: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let opts = match (&opts.mode, self.on_create) {
            (PutMode::Create, ConditionalCreate::Ignored) => PutOptions::default(),
            (PutMode::Create, ConditionalCreate::NotImplemented) => {
                let source = "<Error><Code>NotImplemented</Code></Error>".into();
                return Err(object_store::Error::Generic { store: "S3", source });
            }
            (PutMode::Create, ConditionalCreate::NoHardLinks) => {
                let source = io::Error::from_raw_os_error(1).into();
                // Mimic the local backend's error. Only a failed link shows that the whole file
                // system lacks support.
                let link_error =
                    object_store::Error::Generic { store: "Unable to rename file", source };
                let source = link_error.into();
                return Err(object_store::Error::Generic { store: "file", source });
            }
            _ => opts,
        };
        self.stalls.intercept(path, &body).await?;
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
        if self.allows_deletes {
            return self.inner.delete_stream(locations);
        }

        let deny = |path: Result<Path>| {
            let path = path?.to_string();
            Err(object_store::Error::PermissionDenied { path, source: "refused".into() })
        };
        locations.map(deny).boxed()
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

fn limited_store(on_create: ConditionalCreate, allows_deletes: bool) -> Arc<LimitedStore> {
    Arc::new(LimitedStore {
        inner: InMemory::new(),
        on_create,
        allows_deletes,
        stalls: Default::default(),
    })
}

async fn init(store: &Arc<LimitedStore>, keys: &AgeKeys) -> Result<Repository, Error> {
    Repository::init_on(
        store.clone(),
        &Location::memory(),
        test_retry_policy(),
        test_repository_info(keys),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_never_overwrites_and_records_conditional_write_support() {
    for (on_create, condition) in [
        (ConditionalCreate::Enforced, WriteCondition::Kept),
        (ConditionalCreate::Ignored, WriteCondition::NotKept),
        (ConditionalCreate::NotImplemented, WriteCondition::NotKept),
        (ConditionalCreate::NoHardLinks, WriteCondition::NotKept),
    ] {
        let store = limited_store(on_create, true);
        let keys = AgeKeys::new();
        let repository = init(&store, &keys).await.unwrap();
        assert_eq!(repository.write_condition(), condition, "{on_create:?}");

        let before =
            store.inner.get(&Path::from("etcdr.json")).await.unwrap().bytes().await.unwrap();
        let second_init = init(&store, &AgeKeys::new()).await;
        assert!(matches!(second_init, Err(Error::AlreadyRepository { .. })), "{on_create:?}");
        let after =
            store.inner.get(&Path::from("etcdr.json")).await.unwrap().bytes().await.unwrap();
        assert_eq!(before, after, "{on_create:?}: the recipients of the first init stay");

        let opened =
            Repository::open_on(store.clone(), &Location::memory(), test_retry_policy()).await;
        assert_eq!(opened.unwrap().write_condition(), condition, "{on_create:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_is_not_overwritten_without_conditional_writes() {
    for on_create in [
        ConditionalCreate::Ignored,
        ConditionalCreate::NotImplemented,
        ConditionalCreate::NoHardLinks,
    ] {
        let store = limited_store(on_create, true);
        let keys = AgeKeys::new();
        let repository = init(&store, &keys).await.unwrap();
        let data = compressible_bytes(100_000);
        let first = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap();
        repository.verify_object(&first.image, &NoProgress).await.unwrap();

        // Commit the same ID again, as a second writer would.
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

/// A repository created by an earlier version does not record whether conditional writes work.
#[tokio::test(flavor = "multi_thread")]
async fn commit_checks_for_existing_manifest_if_conditional_write_support_is_unknown() {
    let store = limited_store(ConditionalCreate::Ignored, true);
    let keys = AgeKeys::new();
    let json = serde_json::to_vec(&test_repository_info(&keys)).unwrap();
    store.inner.put(&Path::from("etcdr.json"), json.into()).await.unwrap();
    let opened = Repository::open_on(store.clone(), &Location::memory(), test_retry_policy()).await;
    let repository = opened.unwrap();
    assert_eq!(repository.write_condition(), WriteCondition::Unknown);

    let first = save(&repository, 1, &compressible_bytes(100_000), test_seal_options(&keys), None)
        .await
        .unwrap();
    let second = repository.commit(
        etcdr_schemas::manifest::Manifest { tool_version: "another".to_owned(), ..first.clone() },
        None,
    );
    assert!(matches!(second.await, Err(Error::AlreadyExists { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn image_keeps_its_staging_key_if_deletes_are_denied() {
    for (allows_deletes, suffix) in [(true, ".db.zst.age"), (false, ".part")] {
        let store = limited_store(ConditionalCreate::Enforced, allows_deletes);
        let keys = AgeKeys::new();
        let repository = init(&store, &keys).await.unwrap();
        let data = compressible_bytes(100_000);
        let manifest = save(&repository, 1, &data, test_seal_options(&keys), None).await.unwrap();
        assert!(manifest.image.key.ends_with(suffix), "{}", manifest.image.key);

        let objects: Vec<ObjectMeta> = store.inner.list(None).try_collect().await.unwrap();
        let images = objects.iter().filter(|meta| meta.location.as_ref().contains("/images/"));
        assert_eq!(images.count(), 1, "stored once");
        repository.verify_object(&manifest.image, &NoProgress).await.unwrap();
    }
}
