//! Checks that the API servers can decrypt the data that is to be restored.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::save::host_files::needs::{self, Need, provide_needs};
use etcdr_platform::layout::host_file_error;
use etcdr_platform::snapshot_files::SavedFileSearch;
use etcdr_restore_engine::kubernetes::{ENCRYPTED_PREFIX, Encoding, encoding};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Unread;
use etcdr_schemas::plural::counted;
use etcdr_schemas::{Notice, NoticeKind, Revision};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::at_rest::{EncryptionConfig, KeyCheck};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::recover::probe::facts::RecoveryFacts;

/// The maximum number of undecryptable objects that are kept in memory.
const MAX_UNDECRYPTABLE_OBJECTS: usize = 200_000;

/// Reads the API server's `EncryptionConfiguration` from this host, or from the saved files if the
/// file is missing. Returns the default if the API server does not use one.
pub(crate) fn load_encryption_config(facts: &RecoveryFacts) -> Result<EncryptionConfig, Error> {
    let Some(control_plane) = facts.control_plane() else { return Ok(EncryptionConfig::default()) };
    let Some(path) = &control_plane.encryption_config else {
        return Ok(EncryptionConfig::default());
    };

    let config = if let Some(saved) = &facts.backups.host_files
        && let Some(bytes) = saved.content(path)
        && !path.exists()
    {
        EncryptionConfig::parse(&String::from_utf8_lossy(bytes))
    } else {
        EncryptionConfig::read(path)
    };
    Ok(config.map_err(host_file_error(path))?)
}

/// Returns a note if the backups lack a key that API servers on other hosts need for `keys`.
pub(crate) async fn unsaved_keys_note(
    settings: &Settings,
    keys: Keyspace,
    revision: Revision,
) -> Result<Option<Notice>, Error> {
    let scan = move |configs: &[_]| needs::of_database(&keys.open_mvcc_records()?, configs);
    let (needs, scan) = spawn_blocking(move || (scan(&[]), scan)).await?;
    let mut needs = needs?;
    needs.retain(Need::is_irreplaceable);

    if !needs.is_empty() && !settings.config.repository.has_files() {
        let repository = &settings.open().await?;
        let identities = &settings.identities()?;
        let search = SavedFileSearch { repository, cluster: &settings.config.cluster, identities };
        needs = provide_needs(search, needs, revision, scan).await?.missing;
    }
    if needs.is_empty() {
        return Ok(None);
    }

    let text = format!(
        "the API servers need {} for this data, and the backups have no copy",
        needs::describe(&needs)
    );
    Ok(Some(NoticeKind::RecoverKeysNotSaved.with(text)))
}

/// Checks that `config` can decrypt every current value in `keys`. Each value is actually
/// decrypted, because an encryption key with the right name may have the wrong secret. Returns a
/// warning if that gives no answer for some values.
///
/// # Errors
/// Returns [`Error::UnknownKeys`] with the encryption keys that the unreadable values need.
pub(crate) async fn check_decryptable(
    config: EncryptionConfig,
    keys: Keyspace,
) -> Result<Option<Notice>, Error> {
    let unconfirmed = spawn_blocking(move || find_unconfirmed(&config, &keys)).await??;
    let mut counts = BTreeMap::<String, usize>::new();
    for needed_key in unconfirmed.undecryptable.into_values() {
        *counts.entry(needed_key).or_default() += 1;
    }

    let missing: Vec<_> =
        counts.iter().take(10).map(|(key, count)| format!("{key} ({count} values)")).collect();
    if !missing.is_empty() {
        return Err(Error::UnknownKeys(missing));
    }
    if let Err(error) = unconfirmed.unread.require_none() {
        let text = format!("the encryption keys of some values were not checked: {error}");
        return Ok(Some(NoticeKind::RecoverKeysUnchecked.with(text)));
    }
    if unconfirmed.unchecked.is_empty() {
        return Ok(None);
    }
    Ok(Some(NoticeKind::RecoverKeysUnchecked.with(format!(
        "the encryption keys of {} were not checked, because etcdr does not know the encoding or \
         the provider. After the recovery, check that `kubectl get secrets -A` succeeds.",
        counted(unconfirmed.unchecked.len() as u64, "value")
    ))))
}

/// The etcd keys whose current values did not pass the check of their encryption keys.
#[derive(Default)]
struct UnconfirmedValues {
    /// Each with the encryption key that it needs.
    undecryptable: BTreeMap<Vec<u8>, String>,
    unchecked: BTreeSet<Vec<u8>>,
    unread: Unread,
}

fn find_unconfirmed(
    config: &EncryptionConfig,
    keys: &Keyspace,
) -> Result<UnconfirmedValues, Error> {
    let check_record = |row_key: RowKey, record: &KeyValue<'_>| {
        // Secrets are the only unencrypted values that are checked, because the API server itself
        // lists them.
        let needs_check = record.value.starts_with(ENCRYPTED_PREFIX)
            || record.key.starts_with(b"/registry/secrets/");
        let check = if needs_check && !row_key.tombstone {
            config.check_key(record.key, record.value)
        } else {
            KeyCheck::Passed
        };
        let needed_key = match check {
            KeyCheck::Failed => describe_needed_key(record.value),
            _ => String::new(),
        };
        Some(((record.key.to_vec(), check, needed_key), record.key.len()))
    };

    // Records arrive in revision order, so a newer version of a key replaces an unreadable older
    // one.
    let mut found = UnconfirmedValues::default();
    let records = keys.open_mvcc_records()?;
    let unread = records.select_readable(&check_record, &mut |(key, check, needed_key)| {
        found.undecryptable.remove(&key);
        found.unchecked.remove(&key);
        if check == KeyCheck::Failed && found.undecryptable.len() < MAX_UNDECRYPTABLE_OBJECTS {
            found.undecryptable.insert(key, needed_key);
        } else if check == KeyCheck::Unchecked && found.unchecked.len() < MAX_UNDECRYPTABLE_OBJECTS
        {
            found.unchecked.insert(key);
        }
    })?;
    Ok(UnconfirmedValues { unread, ..found })
}

/// Returns the provider and the encryption key that a value needs.
fn describe_needed_key(value: &[u8]) -> String {
    match encoding(value) {
        Encoding::Encrypted { provider, key } => format!("{provider} {key}"),
        _ => "the identity provider".to_owned(),
    }
}
