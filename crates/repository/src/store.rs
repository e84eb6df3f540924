//! Opens the storage backend at a location, with explicit timeouts, retries and limits.

mod activity;
mod azure;
mod batch_request;
pub(crate) mod confirmed_listing;
pub(crate) mod fetch;
mod gcs;
pub(crate) mod http;
mod identity;
mod listing_page;
mod local;
pub(crate) mod location;
pub(crate) mod objects;
pub(crate) mod overlap;
pub(crate) mod proxy;
pub(crate) mod remembered;
pub(crate) mod retry;
mod thread_limit;
pub(crate) mod turn;
pub(crate) mod unfinished;
pub(crate) mod upload;
pub(crate) mod window;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::secrets::hide_in_answer;
use http::{ChecksumFallbackStore, DeniedToNotFoundStore};
use local::{FileModes, LocalStore};
use location::{BucketPath, Location, StoreKind, StoreOptions};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::HttpConnector as _;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};
use retry::RetryPolicy;
use thread_limit::ThreadLimit;
use unfinished::IncompleteUploadBackend;
use url::Url;

use crate::error::{Error, Result};

/// A storage backend whose object keys are relative to the repository's root.
pub(crate) type Store = Arc<dyn ObjectStore>;

/// An open storage backend, together with access to its incomplete uploads.
pub(crate) struct OpenedStore {
    /// A client that needs no batch request to delete one object.
    pub(crate) store: Store,
    pub(crate) uploads: IncompleteUploadBackend,
    /// A client that deletes in batches, if `store` does not.
    pub(crate) batch_store: Option<Store>,
}

/// The maximum size of a CA certificate bundle.
const MAX_CA_BUNDLE_BYTES: u64 = 4 << 20;

/// Opens the storage backend at `location`. If `create_directory` is set, a missing local
/// directory is created first.
///
/// A local directory is opened on a blocking thread with the request timeout, so that an
/// unresponsive file server is handled like any other backend.
///
/// # Errors
/// Returns the errors of [`connect`] and [`create_local_directory`].
pub(crate) async fn open_store(
    location: &Location,
    options: &StoreOptions,
    create_directory: bool,
) -> Result<OpenedStore> {
    let open = move |location: &Location, options: &StoreOptions| {
        if create_directory {
            create_local_directory(location, options.group_readable)?;
        }
        connect(location, options)
    };
    let StoreKind::File(directory) = location.kind() else { return open(location, options) };

    let policy = retry_policy(options);
    retry::with_retries(&policy, || async {
        let owned_location = location.clone();
        let owned_options = options.clone();
        let limit = ThreadLimit::of(directory);
        let task = limit.run_blocking(move || open(&owned_location, &owned_options));
        retry::with_timeout(&policy, "open", location, task).await?
    })
    .await
}

/// Returns the current time according to the storage backend, if it reveals it. This needs no free
/// space.
pub(crate) async fn current_time(
    store: &Store,
    location: &Location,
    policy: &RetryPolicy,
) -> Option<DateTime<Utc>> {
    let key = Path::from(crate::layout::REPOSITORY);
    let StoreKind::File(directory) = location.kind() else {
        let request = retry::with_timeout(policy, "stat", &key, store.head(&key));
        return activity::server_time_of(request).await;
    };

    let (limit, directory) = (ThreadLimit::of(directory), directory.clone());
    let task = limit.run_blocking(move || local::file_system_time(&directory));
    retry::with_timeout(policy, "stat", location, task).await.ok()?
}

/// Validates the storage variables and opens the backend. A local directory must already exist.
///
/// # Errors
/// Returns [`Error::BadVariable`] or [`Error::BadStoreSettings`] if the settings are invalid.
fn connect(location: &Location, options: &StoreOptions) -> Result<OpenedStore> {
    let variables = location::validate_store_variables(&options.variables)?;
    let options = StoreOptions { variables, ..options.clone() };

    // A library may still panic on a value that passed validation, so convert panics to errors.
    let opened = std::panic::catch_unwind(AssertUnwindSafe(|| open_backend(location, &options)));
    let opened = opened.unwrap_or_else(|panic| Err(retry::panic_to_error(panic.as_ref())))?;
    if location.is_local() {
        return Ok(opened);
    }
    let wrap = |store| options.read_memory.wrap(store, location.to_string(), &options.variables);
    let (store, batch_store) = (wrap(opened.store), opened.batch_store.map(wrap));
    Ok(OpenedStore { store, batch_store, ..opened })
}

fn open_backend(location: &Location, options: &StoreOptions) -> Result<OpenedStore> {
    let store = match location.kind() {
        StoreKind::File(path) => {
            let store = open_local(location, path, options.group_readable)?;
            let uploads = IncompleteUploadBackend::Local(path.clone());
            return Ok(OpenedStore { store, uploads, batch_store: None });
        }
        StoreKind::S3(bucket) => return open_s3(location, bucket, options),
        StoreKind::Gcs(bucket) => return gcs::open_gcs(location, bucket, options),
        StoreKind::Memory => Arc::new(InMemory::new()),
        StoreKind::Azure(bucket) => azure::open_azure(location, bucket, options)?,
    };
    Ok(OpenedStore { store, uploads: IncompleteUploadBackend::Unsupported, batch_store: None })
}

/// Returns the retry policy that `options` configures.
pub(crate) fn retry_policy(options: &StoreOptions) -> RetryPolicy {
    let duration = if options.retries == 0 { Duration::ZERO } else { options.retry_for };
    RetryPolicy::new(options.retry_pause, duration)
        .with_timeout_and_watch(options.request_timeout, options.watch.clone())
}

/// Creates the directory of a local repository. Does nothing for other backends.
///
/// Only the owner has access, unless `group_readable` also lets the group read. The parent must
/// exist, so that a mistyped or unmounted path is not silently created.
fn create_local_directory(location: &Location, group_readable: bool) -> Result<()> {
    let StoreKind::File(path) = location.kind() else { return Ok(()) };
    if is_directory(path)? {
        return Ok(());
    }

    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent
        && !is_directory(parent)?
    {
        return Err(Error::ParentMissing { path: path.display().to_string() });
    }

    let mut builder = std::fs::DirBuilder::new();
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path).map_err(|source| file_system_error("create", path, source))?;
    // Set the mode explicitly, because the umask may have removed some bits.
    local::set_mode(path, FileModes::new(group_readable).directory);
    Ok(())
}

/// Returns `true` if `path` is a directory, and `false` if it does not exist.
///
/// # Errors
/// Fails if `path` is a file or cannot be examined. Neither case means that the repository is
/// missing.
fn is_directory(path: &std::path::Path) -> Result<bool> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Ok(true),
        Ok(_) => Err(file_system_error("open", path, std::io::ErrorKind::NotADirectory.into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(file_system_error("open", path, error)),
    }
}

/// Wraps an I/O error in an [`Error::Store`].
fn file_system_error(
    operation: &'static str,
    path: &std::path::Path,
    source: std::io::Error,
) -> Error {
    let source = object_store::Error::Generic { store: "file", source: source.into() };
    Error::from_store_error(operation, path.display(), source)
}

fn open_local(location: &Location, path: &std::path::Path, group_readable: bool) -> Result<Store> {
    if !is_directory(path)? {
        return Err(Error::RepositoryMissing {
            location: location.to_string(),
            detail: "the directory does not exist".to_owned(),
        });
    }

    let store = LocalFileSystem::new_with_prefix(path)
        .map_err(|source| Error::from_store_error("open", path.display(), source))?;
    // Use fsync, because a manifest that survives a power failure without its snapshot data cannot
    // be restored. Remove empty directories, because each scheduled run has one for its locks.
    let store = store.with_fsync(true).with_automatic_cleanup(true);
    Ok(Arc::new(LocalStore::new(store, path, group_readable)))
}

/// Makes the object keys of `store` relative to the prefix in `bucket`.
fn with_prefix<S: ObjectStore>(store: S, bucket: &BucketPath) -> Store {
    if bucket.prefix.is_empty() {
        Arc::new(store)
    } else {
        Arc::new(PrefixStore::new(store, Path::from(bucket.prefix.as_str())))
    }
}

/// Opens a bucket on Amazon S3 or an S3-compatible service.
///
/// Requests are path-style by default, which works with every S3-compatible endpoint and needs no
/// wildcard certificate. `AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true` selects virtual-hosted style.
fn open_s3(
    location: &Location,
    bucket: &BucketPath,
    options: &StoreOptions,
) -> Result<OpenedStore> {
    // Bulk deletes need a checksum that some backends reject, and other backends do not implement
    // bulk deletes at all. Only a client whose callers can do without them sends them.
    let mut builder =
        AmazonS3Builder::new().with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");

    let mut settings: Vec<(AmazonS3ConfigKey, String)> = recognized_variables(options).collect();
    let virtual_hosted = settings.iter().any(|(key, value)| {
        *key == AmazonS3ConfigKey::VirtualHostedStyleRequest && location::is_true(value)
    });
    let has_checksum_setting = settings.iter().any(|(key, _)| *key == AmazonS3ConfigKey::Checksum);
    let forbids_batches = settings.iter().any(|(key, value)| {
        *key == AmazonS3ConfigKey::DisableBulkDelete && location::is_true(value)
    });

    let mut plain_http = false;
    for (key, value) in &mut settings {
        if *key == AmazonS3ConfigKey::ContainerAuthorizationTokenFile {
            identity::EMPTY_TOKEN_FILE.clone_into(value);
        }
        if matches!(key, AmazonS3ConfigKey::Endpoint | AmazonS3ConfigKey::S3Endpoint) {
            plain_http |= is_plain_http(value);
            if virtual_hosted {
                *value = virtual_hosted_endpoint(value, &bucket.name);
            }
        }
    }
    for (key, value) in settings {
        builder = builder.with_config(key, value);
    }
    // This applies only if no variable has named a region.
    builder = builder.with_config(AmazonS3ConfigKey::DefaultRegion, "us-east-1");

    let client_options = build_client_options(options, plain_http)?;
    let skip_reason = location::imds_skip_reason(&options.variables, "AWS_");
    let connector = build_connector(options, skip_reason);
    let to_error = |source: object_store::Error| store_settings_error(location, &source);
    let http = connector.connect(&client_options).map_err(to_error)?;
    let builder = builder
        .with_bucket_name(&bucket.name)
        .with_client_options(client_options)
        .with_http_connector(connector)
        .with_retry(no_retry_config());
    let unmarked = builder.clone().build().map_err(to_error)?;
    let builder = builder.with_credentials(identity::with_marked_errors(unmarked.credentials()));
    let store = builder.clone().build().map_err(to_error)?;

    let prefix = Path::from(bucket.prefix.as_str());
    let uploads = unfinished::S3MultipartClient { store: store.clone(), http, prefix };
    let uploads = IncompleteUploadBackend::S3(Arc::new(uploads));

    let batches = builder.clone().with_disable_bulk_delete(forbids_batches);
    let batch_store = Some(with_prefix(batches.build().map_err(to_error)?, bucket));

    if has_checksum_setting {
        let store = with_prefix(DeniedToNotFoundStore::new(store, &bucket.name), bucket);
        return Ok(OpenedStore { store, uploads, batch_store });
    }

    let with_checksums =
        builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(to_error)?;
    let store =
        DeniedToNotFoundStore::new(ChecksumFallbackStore::new(with_checksums, store), &bucket.name);
    Ok(OpenedStore { store: with_prefix(store, bucket), uploads, batch_store })
}

/// Prepends the bucket name to the host of `endpoint`, as the provider's own tools do for
/// virtual-hosted requests. A host that already starts with the bucket name is not changed.
fn virtual_hosted_endpoint(endpoint: &str, bucket: &str) -> String {
    let Ok(mut url) = Url::parse(endpoint) else { return endpoint.to_owned() };
    let Some(host) = url.domain().map(str::to_owned) else { return endpoint.to_owned() };
    if !host.starts_with(&format!("{bucket}."))
        && url.set_host(Some(&format!("{bucket}.{host}"))).is_err()
    {
        return endpoint.to_owned();
    }
    url.as_str().trim_end_matches('/').to_owned()
}

/// Returns `true` if `endpoint` starts with `http://`. Only such an endpoint is used without TLS.
fn is_plain_http(endpoint: &str) -> bool {
    endpoint.to_ascii_lowercase().starts_with("http://")
}

fn store_settings_error(location: &Location, source: &object_store::Error) -> Error {
    let reason = hide_in_answer(&source.to_string()).into_owned();
    Error::BadStoreSettings { location: location.to_string(), reason }
}

/// Returns the error for a backend whose Cargo feature was disabled in this build.
#[cfg(not(all(feature = "gcp", feature = "azure")))]
fn missing_feature_error(location: &Location, backend_name: &str) -> Error {
    let reason = format!("this etcdr binary was built without support for {backend_name}");
    Error::BadStoreSettings { location: location.to_string(), reason }
}

/// Returns the variables that a backend recognizes, and the options for its HTTP client. Plain
/// HTTP is allowed only if the variable `endpoint_key` is set to an `http://` URL.
#[cfg(any(feature = "gcp", feature = "azure"))]
fn backend_settings<K: std::str::FromStr + PartialEq>(
    options: &StoreOptions,
    endpoint_key: &K,
) -> Result<(Vec<(K, String)>, ClientOptions)> {
    let settings: Vec<(K, String)> = recognized_variables(options).collect();
    let plain_http =
        settings.iter().any(|(key, value)| key == endpoint_key && is_plain_http(value));
    Ok((settings, build_client_options(options, plain_http)?))
}

/// Returns the variables whose names parse as configuration keys of type `K`, and ignores the rest.
fn recognized_variables<K: std::str::FromStr>(
    options: &StoreOptions,
) -> impl Iterator<Item = (K, String)> + '_ {
    options.variables.iter().filter_map(|(name, value)| {
        let key = name.to_ascii_lowercase().parse().ok()?;
        Some((key, value.clone()))
    })
}

fn build_client_options(options: &StoreOptions, plain_http: bool) -> Result<ClientOptions> {
    let client = ClientOptions::new()
        .with_connect_timeout(options.connect_timeout)
        // The client in `http` applies the timeouts, because an upload may be slow but healthy.
        .with_timeout_disabled()
        .with_allow_http(plain_http);
    let Some(path) = &options.ca_bundle else { return Ok(client) };

    let invalid_bundle =
        |reason: String| Error::BadKey { origin: path.display().to_string(), reason };
    let pem = crate::files::read_bounded_file(path, MAX_CA_BUNDLE_BYTES)?;
    let certificates =
        Certificate::from_pem_bundle(&pem).map_err(|error| invalid_bundle(error.to_string()))?;
    if certificates.is_empty() {
        return Err(invalid_bundle("the file contains no PEM certificate".to_owned()));
    }
    Ok(certificates.into_iter().fold(client, ClientOptions::with_root_certificate))
}

fn build_connector(
    options: &StoreOptions,
    metadata_skip_reason: http::ImdsSkipReason,
) -> http::StoreHttpConnector {
    let transfer = options.request_timeout;
    let retry_policy = retry_policy(options);
    let response = options.answer_timeout.min(transfer);
    http::StoreHttpConnector::new(
        http::HttpTimeouts { response, transfer, retry_policy },
        metadata_skip_reason,
        options.skipped_keys.clone(),
        options.variables.get(identity::CONTAINER_TOKEN_VARIABLE).map(Into::into),
    )
}

/// Disables object_store's own retries, because only the [`retry`] module retries requests.
fn no_retry_config() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_hosted_endpoint_prepends_bucket_once() {
        let cases = [
            ("https://s3.example.com", "https://b.s3.example.com"),
            ("https://s3.example.com/", "https://b.s3.example.com"),
            ("https://b.s3.example.com", "https://b.s3.example.com"),
            ("http://minio:9000", "http://b.minio:9000"),
            ("http://10.0.0.1:9000", "http://10.0.0.1:9000"),
        ];
        for (endpoint, expected) in cases {
            assert_eq!(virtual_hosted_endpoint(endpoint, "b"), expected);
        }
    }
}
