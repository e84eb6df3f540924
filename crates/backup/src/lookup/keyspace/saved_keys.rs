//! Finds the keys of encrypted values among the host files of the snapshots.

use std::borrow::Cow;
use std::sync::Arc;

use etcdr_platform::snapshot_files::SavedFileSearch;
use etcdr_schemas::Revision;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::at_rest::{EncryptionConfig, KeyCheck};

use super::Error;
use crate::save::host_files::needs;
use crate::save::host_files::needs::provide_needs;

/// Returns the saved configurations that decrypt the values which `known` cannot, as after a
/// rotation of the key. `stored` has the key, the value and the revision of each.
///
/// # Errors
/// Fails if a key is not found and some host files cannot be read.
pub async fn find_saved_encryption_configs(
    settings: &Settings,
    stored: &[(&[u8], &[u8], Revision)],
    known: &[EncryptionConfig],
) -> Result<Vec<EncryptionConfig>, Error> {
    let unreadable = stored.iter().filter(|(key, value, _)| {
        known.iter().all(|config| config.check_key(key, value) != KeyCheck::Passed)
    });
    let values: Arc<[_]> =
        unreadable.clone().map(|(key, value, _)| (key.to_vec(), value.to_vec())).collect();
    let mut needs = needs::of_values(&values, &[]);
    needs.retain(needs::Need::is_irreplaceable);
    // All of these values existed when the last one was written, and so did their keys.
    let revision = unreadable.map(|(.., revision)| *revision).max();
    let repository = &settings.config.repository;
    let has_host_files = !repository.url.is_empty() && !repository.has_files();
    let Some(revision) = revision.filter(|_| has_host_files && !needs.is_empty()) else {
        return Ok(Vec::new());
    };

    let (repository, identities) = (&settings.open().await?, &settings.identities()?);
    let search = SavedFileSearch { repository, cluster: &settings.config.cluster, identities };
    let scanned = Arc::clone(&values);
    let rescan = move |configs: &[_]| Ok(needs::of_values(&scanned, configs));
    let mut configs = provide_needs(search, needs, revision, rescan).await?.configs;
    configs.retain(|config| {
        values.iter().any(|(key, value)| matches!(config.open(key, value), Some(Cow::Owned(_))))
    });
    Ok(configs)
}
