//! Opens Azure Blob Storage containers. Requires the `azure` feature.

use super::location::{BucketPath, Location, StoreOptions};
use super::{Result, Store};

/// Opens an Azure Blob Storage container.
///
/// # Errors
/// Returns [`crate::Error::BadStoreSettings`] if the settings are invalid or the `azure` feature
/// is disabled.
#[cfg(feature = "azure")]
pub(super) fn open_azure(
    location: &Location,
    container: &BucketPath,
    options: &StoreOptions,
) -> Result<Store> {
    use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};

    let (settings, client_options) = super::backend_settings(options, &AzureConfigKey::Endpoint)?;
    let skip_reason = super::location::imds_skip_reason(&options.variables, "AZURE_");

    let builder = MicrosoftAzureBuilder::new();
    let builder = settings
        .into_iter()
        .fold(builder, |builder, (key, value)| builder.with_config(key, value))
        .with_container_name(&container.name)
        .with_client_options(client_options)
        .with_http_connector(super::build_connector(options, skip_reason))
        .with_retry(super::no_retry_config());

    let to_error = |source| super::store_settings_error(location, &source);
    let unmarked = builder.clone().build().map_err(to_error)?;
    let credentials = super::identity::with_marked_errors(unmarked.credentials());
    let store = builder.with_credentials(credentials).build().map_err(to_error)?;
    Ok(super::with_prefix(store, container))
}

#[cfg(not(feature = "azure"))]
pub(super) fn open_azure(location: &Location, _: &BucketPath, _: &StoreOptions) -> Result<Store> {
    Err(super::missing_feature_error(location, "Azure Blob Storage"))
}
