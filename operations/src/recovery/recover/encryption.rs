//! Checks that this host's API server can decrypt the data that is to be restored.

use std::collections::BTreeMap;

use etcdr_restore_engine::kubernetes::{Encoding, encoding};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use tokio::task::spawn_blocking;

use super::facts::Facts;
use super::host_control::file_error;
use crate::Error;
use crate::kubernetes::kubeadm::Host;
use crate::snapshots::get::{EncryptionConfig, KeySource};

/// The number of unreadable objects that are tracked.
const MAX_TRACKED: usize = 200_000;

/// Reads the API server's configuration from this host, or from the files that will be restored.
/// An API server without one has the default.
pub(super) fn configuration(facts: &Facts) -> Result<EncryptionConfig, Error> {
    let path = facts.host.as_ref().and_then(Host::encryption_config_on_host);
    let Some(path) = path else { return Ok(EncryptionConfig::default()) };

    let saved = facts.backups.files.as_ref().and_then(|saved| saved.content(&path));
    let config = match saved.filter(|_| !path.exists()) {
        Some(bytes) => EncryptionConfig::parse(&String::from_utf8_lossy(bytes)),
        None => EncryptionConfig::read(&path),
    };
    config.map_err(file_error(&path))
}

/// Decrypts every current value, because a key with the right name may have the wrong secret.
///
/// # Errors
/// [`Error::UnknownKeys`] names the keys of the values that the API server could not read.
pub(super) async fn check(config: EncryptionConfig, keys: KeySource) -> Result<(), Error> {
    let scan = move || {
        let choose = |at: RowKey, row: &KeyValue<'_>| {
            let needed = if at.tombstone { None } else { missing_key(&config, row.key, row.value) };
            Some(((row.key.to_vec(), needed), row.key.len()))
        };

        // Rows come in revision order, so a later one replaces an unreadable older version.
        let mut unreadable = BTreeMap::new();
        keys.rows()?.select(&choose, &mut |(key, needed)| match needed {
            Some(needed) if unreadable.len() < MAX_TRACKED => drop(unreadable.insert(key, needed)),
            Some(_) => {}
            None => drop(unreadable.remove(&key)),
        })?;
        Ok::<_, Error>(unreadable)
    };

    let mut counts = BTreeMap::<String, usize>::new();
    for needed in spawn_blocking(scan).await??.into_values() {
        *counts.entry(needed).or_default() += 1;
    }
    let missing: Vec<_> =
        counts.iter().take(10).map(|(key, count)| format!("{key} ({count} values)")).collect();
    if missing.is_empty() { Ok(()) } else { Err(Error::UnknownKeys(missing)) }
}

/// Returns the provider and key that a value needs, if `config` cannot read it.
fn missing_key(config: &EncryptionConfig, key: &[u8], value: &[u8]) -> Option<String> {
    // Of unencrypted values only Secrets are checked, since the API server itself lists them.
    let is_checked = value.starts_with(b"k8s:enc:") || key.starts_with(b"/registry/secrets/");
    if !is_checked || config.open(key, value).is_some() {
        return None;
    }

    Some(match encoding(value) {
        Encoding::Encrypted { provider, key } => format!("{provider} {key}"),
        _ => "the identity provider".to_owned(),
    })
}
