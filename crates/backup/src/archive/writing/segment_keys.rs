//! Keeps the keys of an archive writer up to date.

use std::time::Duration;

use etcdr_repository::{Recipients, Repository, SigningKey};
use etcdr_schemas::secrets::StoreVariables;
use etcdr_setup::settings::Settings;
use etcdr_setup::trust;
use tokio::time::{Instant, timeout};

use super::archiver::Archiver;
use crate::Error;

/// The interval at which the recipients and the signing key are reloaded, and the repository is
/// opened with the current credentials.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout for reopening the repository, including reading its recipients.
pub(super) const REPOSITORY_REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys and credentials that this host's files specify, or `None` for unreadable ones.
///
/// A save records a new recipient list in the local state before it starts. The segments after a
/// snapshot therefore have its keys, so that the new keys alone restore them.
struct LocalInputs {
    storage_variables: Option<StoreVariables>,
    recipients: Option<Recipients>,
    public_key: Option<String>,
}

impl LocalInputs {
    fn read(settings: &Settings) -> Self {
        let signing_key = settings.signing_key().ok().flatten();
        Self {
            storage_variables: settings.storage_variables().ok(),
            recipients: trust::known_recipients(settings).ok().flatten(),
            public_key: signing_key.and_then(|key| key.public_key_file().ok()),
        }
    }

    /// Returns the recipients if they have been replaced.
    fn new_recipients(&self, earlier: &Self) -> Option<&Recipients> {
        let earlier = earlier.recipients.as_ref().map(Recipients::texts);
        self.recipients.as_ref().filter(|recipients| Some(recipients.texts()) != earlier)
    }

    /// Returns `true` if the credentials have changed, or if a key has been replaced.
    fn differ_from(&self, earlier: &Self) -> bool {
        self.storage_variables != earlier.storage_variables
            || self.new_recipients(earlier).is_some()
            || self.public_key.is_some() && self.public_key != earlier.public_key
    }
}

/// The recipients that segments are encrypted to, and the key that signs them. Both can be replaced
/// while a watch is running.
pub(super) struct SegmentKeys {
    pub(super) recipients: Option<Recipients>,
    pub(super) signing_key: Option<SigningKey>,
    loaded_at: Instant,
    inputs: LocalInputs,
}

impl SegmentKeys {
    pub(super) async fn load(
        archiver: &Archiver<'_>,
        repository: &Repository,
    ) -> Result<Self, Error> {
        let chosen = trust::recipients(archiver.settings, repository, (archiver.clock)()).await?;
        let signing_key = archiver.settings.signing_key()?;
        let inputs = LocalInputs::read(archiver.settings);
        Ok(Self { recipients: chosen.recipients, signing_key, loaded_at: Instant::now(), inputs })
    }

    /// Returns the key from which a new timeline gets the secret of its checksums. They stay plain
    /// if the changes are not encrypted, or if there is no signing key that the agents share.
    pub(super) fn key_for_checksums(&self) -> Option<&SigningKey> {
        self.signing_key.as_ref().filter(|_| self.recipients.is_some())
    }

    /// Reloads the keys if the reload interval has elapsed or the local inputs have changed, and
    /// returns the repository as it opens now. While the storage backend is unavailable, only this
    /// host's files can replace the recipients.
    pub(super) async fn reload_if_due(
        &mut self,
        archiver: &Archiver<'_>,
    ) -> Result<Option<Repository>, Error> {
        let earlier = std::mem::replace(&mut self.inputs, LocalInputs::read(archiver.settings));
        let has_changed = self.inputs.differ_from(&earlier);
        if !has_changed && self.loaded_at.elapsed() < KEY_RELOAD_INTERVAL {
            return Ok(None);
        }

        self.loaded_at = Instant::now();
        self.signing_key = archiver.settings.signing_key()?;
        if let Some(recipients) = self.inputs.new_recipients(&earlier) {
            self.recipients = Some(recipients.clone());
        }

        let reopen = async {
            // An open handle keeps the recipients and the credentials that it was opened with.
            let repository = archiver.settings.open().await?;
            let chosen =
                trust::recipients(archiver.settings, &repository, (archiver.clock)()).await?;
            Ok::<_, Error>((repository, chosen.recipients))
        };
        let Ok(Ok((repository, recipients))) = timeout(REPOSITORY_REOPEN_TIMEOUT, reopen).await
        else {
            return Ok(None);
        };
        self.recipients = recipients;
        Ok(Some(repository.with_signer(archiver.settings.signing_key()?)))
    }
}
