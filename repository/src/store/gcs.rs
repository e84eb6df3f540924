//! Opens Google Cloud Storage buckets. Requires the `gcp` feature.

use super::location::{BucketPath, Location, StoreOptions};
use super::{Result, Store};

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
) -> Result<Store> {
    use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};

    let (settings, client_options) = super::backend_settings(options, &GoogleConfigKey::BaseUrl)?;
    let builder = GoogleCloudStorageBuilder::new();
    let store = settings
        .into_iter()
        .fold(builder, |builder, (key, value)| builder.with_config(key, value))
        .with_bucket_name(&bucket.name)
        .with_client_options(client_options)
        .with_http_connector(super::build_connector(options, None))
        .with_retry(super::no_retry_config())
        .build()
        .map_err(|source| super::store_settings_error(location, &source))?;
    Ok(super::with_prefix(store, bucket))
}

#[cfg(not(feature = "gcp"))]
pub(super) fn open_gcs(location: &Location, _: &BucketPath, _: &StoreOptions) -> Result<Store> {
    Err(super::missing_feature_error(location, "Google Cloud Storage"))
}
