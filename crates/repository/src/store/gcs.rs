//! Opens Google Cloud Storage buckets. Requires the `gcp` feature.

use super::location::{BucketPath, Location, StoreOptions};
use super::{OpenedStore, Result};

/// Opens a Google Cloud Storage bucket.
///
/// # Errors
/// Returns [`crate::Error::BadStoreSettings`] if the settings are invalid or the `gcp` feature is
/// disabled.
#[cfg(feature = "gcp")]
pub(super) fn open_gcs(
    location: &Location,
    bucket: &BucketPath,
    options: &StoreOptions,
) -> Result<OpenedStore> {
    use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};

    let (mut settings, client_options) =
        super::backend_settings(options, &GoogleConfigKey::BaseUrl)?;
    inline_service_account(&mut settings);
    let builder = GoogleCloudStorageBuilder::new();
    let builder = settings
        .into_iter()
        .fold(builder, |builder, (key, value)| builder.with_config(key, value))
        .with_bucket_name(&bucket.name)
        .with_client_options(client_options)
        .with_http_connector(super::build_connector(options, None))
        .with_retry(super::no_retry_config());

    let to_error = |source| super::store_settings_error(location, &source);
    let unmarked = builder.clone().build().map_err(to_error)?;
    let credentials = super::identity::with_marked_errors(unmarked.credentials());
    let builder = builder.with_credentials(credentials);

    // Batches belong to the JSON API, which some endpoints lack. All else uses the XML API.
    let store = builder.clone().with_disable_bulk_delete(true).build().map_err(to_error)?;
    let batch_store = builder.build().map_err(to_error)?;
    Ok(OpenedStore {
        store: super::with_prefix(store, bucket),
        uploads: super::IncompleteUploadBackend::Unsupported,
        batch_store: Some(super::with_prefix(batch_store, bucket)),
    })
}

/// Replaces the path of a service account key with the key, because object_store rejects a file
/// with a byte order mark. Other credentials, and files that cannot be read, are left to
/// object_store.
#[cfg(feature = "gcp")]
fn inline_service_account(settings: &mut [(object_store::gcp::GoogleConfigKey, String)]) {
    use object_store::gcp::GoogleConfigKey::{
        ApplicationCredentials, ServiceAccount, ServiceAccountKey,
    };
    const MAX_SERVICE_ACCOUNT_BYTES: u64 = 64 << 10;

    // The keys are in the order of their precedence, and the last value of a key counts.
    let mut keys = [ServiceAccountKey, ServiceAccount, ApplicationCredentials].into_iter();
    let index = keys.find_map(|key| settings.iter().rposition(|(other, _)| *other == key));
    let Some((key, path)) = index.and_then(|index| settings.get(index).cloned()) else { return };
    if key != ServiceAccountKey
        && let Ok(text) =
            crate::files::read_bounded_text_file(path.as_ref(), MAX_SERVICE_ACCOUNT_BYTES)
        && text.contains("\"private_key\"")
    {
        let replaced = settings.iter_mut().filter(|(other, _)| *other == key);
        replaced.for_each(|setting| *setting = (ServiceAccountKey, text.clone()));
    }
}

#[cfg(not(feature = "gcp"))]
pub(super) fn open_gcs(
    location: &Location,
    _: &BucketPath,
    _: &StoreOptions,
) -> Result<OpenedStore> {
    Err(super::missing_feature_error(location, "Google Cloud Storage"))
}
