//! Detects tampering by comparing a repository with this host's local state.
//!
//! An attacker with write access to the storage backend can modify `etcdr.json` or delete the
//! latest snapshots. This module detects both.
//!
//! [`recipients()`] chooses the recipients for new snapshots. An unexpected change does not stop a
//! snapshot: the recorded recipients are used, and a warning is returned. [`memory`] records the
//! latest snapshot of each etcd cluster.

use std::io;

use chrono::{DateTime, Utc};
use etcdr_repository::{InfoSignature, Recipients, Repository, SigningKey};
use etcdr_schemas::{Notice, NoticeKind, Subcommand, SuggestedCommand, message};
use recipients::{Anchor, Change, Decision, ListedRecipients, PinState};
use removed::SeenRecipients;

use crate::Error;
use crate::settings::Settings;
use crate::state::{Pin, StateFolder};

mod downgrade;
mod endorsement;
mod first_use;
mod holds;
pub mod memory;
pub mod recipients;
mod removed;
mod unlisted;

pub use endorsement::{check_before_signing, record_former_id};

/// The recipients chosen for new snapshots, with any notices about the choice.
#[derive(Debug, Clone)]
pub struct RecipientChoice {
    /// The recipients, or `None` if snapshots are not encrypted.
    pub recipients: Option<Recipients>,
    /// The reason why these recipients are trusted.
    pub anchor: Anchor,
    /// The difference between `etcdr.json` and the local state, if any. A difference needs
    /// attention.
    pub change: Option<Change>,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
}

impl RecipientChoice {
    /// Returns the warning about the choice, if there is one.
    #[must_use]
    pub fn warning(&self) -> Option<&Notice> {
        self.notices.iter().find(|notice| notice.is_warning())
    }

    /// Returns the note about this host's local state, if there is one.
    #[must_use]
    pub fn note(&self) -> Option<&Notice> {
        self.notices.iter().find(|notice| !notice.is_warning())
    }
}

/// Chooses the recipients for new snapshots, and records them in the local state.
///
/// # Errors
/// Fails if a recipient is invalid. Returns [`etcdr_repository::Error::UntrustedRecipients`] if
/// there is no trustworthy recipient list, and [`Error::UnlistedRecipients`] if the configured
/// recipients are new and share none with the repository.
pub async fn recipients(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<RecipientChoice, Error> {
    let assessment = assess_recipients(settings, repository, now).await?;
    assessment.check_configured_recipients(settings, repository).await?;

    let Decision { recipients, repository_id, anchor, .. } = assessment.decision.clone();
    if let Ok(Some(key)) = settings.signing_key()
        && !recipients.is_empty()
    {
        let secret = settings.checksum_keys().secret_for_writing(repository.id(), &key);
        settings.remember_secret(repository, secret);
    }
    if anchor != Anchor::Configuration && !recipients.is_empty() {
        let (url, earlier) = (assessment.listed.url.clone(), Vec::new());
        let pin = Pin { url, repository_id, recipients, pinned_at: now, signed_at: None, earlier };
        settings.used_recipients.insert(pin);
    }
    assessment.record()
}

/// Returns the recipients from the configuration or the local state, without accessing the
/// repository. `None` means that snapshots are not encrypted.
///
/// # Errors
/// Returns [`etcdr_repository::Error::UntrustedRecipients`] if no recipients are configured and
/// this host has no record of the repository.
pub fn known_recipients(settings: &Settings) -> Result<Option<Recipients>, Error> {
    if let Some(configured) = settings.recipients()? {
        return Ok(Some(configured));
    }

    let pin = settings.state()?.and_then(|folder| folder.pin().ok().flatten());
    match pin.map(|pin| pin.recipients) {
        Some(pinned) if pinned.is_empty() => Ok(None),
        Some(pinned) => Ok(Some(Recipients::parse(&pinned)?)),
        None => {
            let reason = "this host has not used the repository before".to_owned();
            Err(etcdr_repository::Error::UntrustedRecipients { reason }.into())
        }
    }
}

/// Chooses the recipients like [`recipients()`], but does not update the local state.
///
/// # Errors
/// Returns the same errors as [`recipients()`].
pub async fn preview_recipients(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<RecipientChoice, Error> {
    let assessment = assess_recipients(settings, repository, now).await?;
    assessment.check_configured_recipients(settings, repository).await?;
    assessment.preview()
}

/// The evidence about a repository's recipients, and the decision based on it.
pub struct RecipientAssessment {
    /// The repository ID and the recipients in `etcdr.json`.
    pub listed: ListedRecipients,
    /// The result of verifying the signature of `etcdr.json`.
    pub signature: InfoSignature,
    /// This host's local state for the repository.
    pub kept: PinState,
    /// The decision on which recipients to use.
    pub decision: Decision,
    /// A warning that the recipient list looks suspicious. Only set if this host has no record of
    /// the repository.
    first_use_warning: Option<Notice>,
    seen: SeenRecipients,
    state_folder: Option<StateFolder>,
    /// The recipients in the configuration, which take precedence over all other sources.
    configured_recipients: Option<Recipients>,
}

/// Gathers the evidence about the repository's recipients and decides which to use, without writing
/// anything.
///
/// # Errors
/// Fails if a recipient is invalid, or if there is no trustworthy recipient list.
pub async fn assess_recipients(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<RecipientAssessment, Error> {
    if repository.require_info().is_err() {
        let reason = "the file is missing or damaged".to_owned();
        return Err(etcdr_repository::Error::UntrustedRecipients { reason }.into());
    }

    let configured = settings.recipients()?;
    let listed = listed_recipients(repository);
    let signature = match &configured {
        // Configured recipients do not depend on the signature, so skip reading it.
        Some(_) => InfoSignature::Absent,
        None => verify_etcdr_json_signature(settings, repository).await?,
    };

    let folder = settings.state()?;
    let mut kept = match &folder {
        None => PinState::Nowhere,
        Some(folder) => match folder.pin() {
            Ok(None) => PinState::Nothing,
            Ok(Some(pin)) => PinState::Pin(pin),
            Err(error) => PinState::Unreadable(format!("{}: {error}", folder.pin_file().display())),
        },
    };

    // An invalid signature is refused, because the last snapshot may be forged as well.
    let may_be_downgraded = configured.is_none()
        && listed.recipients.is_empty()
        && !matches!(kept, PinState::Pin(_))
        && !matches!(signature, InfoSignature::Bad { .. });
    if may_be_downgraded {
        let earlier = Box::pin(downgrade::find_earlier_encryption(settings, repository, now));
        kept = earlier.await?.map_or(kept, PinState::Pin);
    }

    let configured_list = configured.as_ref().map(Recipients::texts).unwrap_or_default();
    let result = recipients::decide(configured_list, &listed, &signature, &kept, now);
    let decision = result.map_err(|recipients::Untrusted(reason)| {
        etcdr_repository::Error::UntrustedRecipients { reason }
    })?;

    let first_use_warning = match decision.anchor {
        Anchor::Configuration | Anchor::Pin => None,
        _ if matches!(kept, PinState::Pin(_)) => None,
        Anchor::Signature | Anchor::FirstUse | Anchor::Nothing => {
            let cluster = &settings.config.cluster;
            first_use::check_recipients(repository, cluster, &listed, &signature, now).await?
        }
    };

    let seen = folder.as_ref().filter(|_| configured.is_some());
    let seen = seen.map(|folder| SeenRecipients::load(folder, configured_list, &listed, &kept));
    Ok(RecipientAssessment {
        seen: seen.unwrap_or_default(),
        listed,
        signature,
        kept,
        decision,
        first_use_warning,
        state_folder: folder,
        configured_recipients: configured,
    })
}

/// Verifies the signature of `etcdr.json`.
///
/// If an operator key is configured, only that key is accepted. A missing signature then counts as
/// invalid, so that a host without local state does not trust the file.
async fn verify_etcdr_json_signature(
    settings: &Settings,
    repository: &Repository,
) -> Result<InfoSignature, Error> {
    let Some(operator) = settings.operator_key()? else {
        return Ok(repository.info_signature(settings.signing_key()?.as_ref()).await?);
    };
    Ok(match repository.info_signature_of(&[operator]).await? {
        InfoSignature::Absent => InfoSignature::Bad {
            reason: "there is no signature from repository.operator_key".to_owned(),
        },
        signature => signature,
    })
}

/// Checks that `signer` is allowed to sign the recipient list that all hosts use.
///
/// # Errors
/// Returns [`Error::NotOperator`] if an operator key is configured and `signer` does not match it.
pub fn check_operator(settings: &Settings, signer: Option<&SigningKey>) -> Result<(), Error> {
    let Some(operator) = settings.operator_key()? else { return Ok(()) };
    match signer.map(|signer| signer.check_matches(&operator)) {
        Some(Ok(())) => Ok(()),
        _ => Err(Error::NotOperator),
    }
}

/// The recipient lists that an audit accepts as legitimate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedRecipients {
    /// The current list, followed by earlier lists. Empty if no list can be authenticated.
    pub lists: Vec<Vec<String>>,
    /// The reason why `etcdr.json` is not trusted, if any.
    pub distrust: Option<String>,
}

impl TrustedRecipients {
    /// Loads the lists that this host can authenticate from its configuration, its local state or a
    /// signature.
    ///
    /// # Errors
    /// Returns the same errors as [`recipients()`], except that an untrusted list is reported in
    /// the `distrust` field.
    pub async fn load(
        settings: &Settings,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let RecipientAssessment { kept, decision, .. } =
            match assess_recipients(settings, repository, now).await {
                Err(Error::Repository(etcdr_repository::Error::UntrustedRecipients { reason })) => {
                    return Ok(Self { distrust: Some(reason), ..Self::default() });
                }
                other => other?,
            };
        if matches!(decision.anchor, Anchor::FirstUse | Anchor::Nothing) {
            return Ok(Self::default());
        }

        let mut lists = vec![decision.recipients];
        if let PinState::Pin(pin) = kept {
            lists.extend(std::iter::once(pin.recipients).filter(|list| !list.is_empty()));
            lists.extend(pin.earlier);
        }
        Ok(Self { lists, distrust: decision.change.map(|change| change.to_string()) })
    }
}

/// Returns the repository ID and the recipients in `etcdr.json`.
fn listed_recipients(repository: &Repository) -> ListedRecipients {
    let info = repository.info();
    // Normalize the recipients, which users may write with or without a comment.
    let parsed = Recipients::parse(&info.recipients).ok();
    let recipients = parsed.map_or_else(|| info.recipients.clone(), |list| list.texts().to_vec());

    ListedRecipients {
        url: repository.location().to_string(),
        repository_id: info.repository_id.clone(),
        recipients,
    }
}

impl RecipientAssessment {
    /// Returns the chosen recipients, and records them in the local state. A command that saves new
    /// data uses [`recipients()`] instead.
    ///
    /// # Errors
    /// Fails if a recipient is invalid.
    pub fn record(&self) -> Result<RecipientChoice, Error> {
        let write_result = self.write_pinned_recipients();
        self.seen.store();
        self.to_choice(Some(&write_result))
    }

    /// Returns the chosen recipients, without recording them.
    ///
    /// # Errors
    /// Fails if a recipient is invalid.
    pub fn preview(&self) -> Result<RecipientChoice, Error> {
        self.to_choice(None)
    }

    /// Checks that the repository knows one of the configured recipients. One that this host has
    /// seen in an earlier list only causes a warning.
    async fn check_configured_recipients(
        &self,
        settings: &Settings,
        repository: &Repository,
    ) -> Result<(), Error> {
        let Some(configured) = &self.configured_recipients else { return Ok(()) };
        if self.seen.warning().is_some() {
            return Ok(());
        }
        let cluster = &settings.config.cluster;
        let check =
            unlisted::check(repository, cluster, configured.texts(), &self.listed.recipients);
        Box::pin(check).await
    }

    /// Writes the decision's pin to the local state, if there is a new pin and a state directory.
    fn write_pinned_recipients(&self) -> io::Result<()> {
        let (Some(folder), Some(pin)) = (&self.state_folder, &self.decision.pin) else {
            return Ok(());
        };
        folder.write_pin(pin)
    }

    /// Converts the decision to recipients and notices. `write_result` is the result of
    /// [`Self::write_pinned_recipients`], or `None` if no write was attempted.
    fn to_choice(&self, write_result: Option<&io::Result<()>>) -> Result<RecipientChoice, Error> {
        let Self { listed, decision, configured_recipients: configured, .. } = self;
        let is_unencrypted =
            decision.recipients == listed.recipients && listed.recipients.is_empty();
        let recipients = match (configured, decision.recipients.as_slice()) {
            (Some(configured), _) => Some(configured.clone()),
            (None, []) => None,
            (None, list) => Some(Recipients::parse(list)?),
        };

        let note = self.local_state_note(write_result, is_unencrypted);
        let warning = decision.change.as_ref().map(|change| self.change_warning(change));
        let warning =
            warning.or_else(|| self.first_use_warning.clone()).or_else(|| self.seen.warning());

        Ok(RecipientChoice {
            recipients,
            anchor: decision.anchor,
            change: decision.change.clone(),
            notices: warning.into_iter().chain(note).collect(),
        })
    }

    /// Returns the warning that `etcdr.json` differs from the local state, with advice.
    fn change_warning(&self, change: &Change) -> Notice {
        let outcome = match self.decision.recipients.as_slice() {
            [] => "New snapshots remain unencrypted, as recorded on this host".to_owned(),
            list => format!("New snapshots are still encrypted only to {}", list.join(", ")),
        };
        let advice = if change.is_content_change() {
            message![
                "If you made this change, accept it on this host with ",
                accept_recipients_command(&self.listed, change),
                ". Otherwise, check who has write access to the repository."
            ]
        } else {
            message![
                "Find out who changed the file, then sign it again with ",
                Subcommand::RepositorySign,
                "."
            ]
        };

        NoticeKind::RepositoryChanged.with(message![
            format!(
                "the repository's etcdr.json differs from the version recorded on this host: \
                 {change}. {outcome}. "
            ),
            advice
        ])
    }

    /// Returns a note if the repository is used for the first time, or if this host's local state
    /// is missing or unusable.
    fn local_state_note(
        &self,
        write_result: Option<&io::Result<()>>,
        is_unencrypted: bool,
    ) -> Option<Notice> {
        let file = self.state_folder.as_ref().map(|folder| folder.pin_file().display().to_string());
        let file = file.unwrap_or_default();

        match (&self.kept, self.decision.anchor, write_result) {
            (_, Anchor::Configuration, _) => None,
            (_, _, Some(Err(error))) => Some(NoticeKind::StateNotWritten.with(format!(
                "cannot record the repository's recipients in the local state: {error}. This host \
                 will not detect changes to etcdr.json; set repository.recipients to pin the \
                 recipients instead"
            ))),
            (PinState::Unreadable(reason), ..) => Some(NoticeKind::StateUnreadable.with(format!(
                "cannot read the local state for this repository ({reason}), so this host will not \
                 detect changes to etcdr.json. Delete that file to reset the local state, or set \
                 repository.recipients"
            ))),
            (PinState::Nowhere, Anchor::Nothing, _) if !is_unencrypted => {
                Some(NoticeKind::StateNoDirectory.with(
                    "the recipients come only from the repository's etcdr.json, and this host \
                     cannot detect changes to that file because it has no state directory. Set \
                     repository.recipients or agent.state_dir",
                ))
            }
            (PinState::Nothing, Anchor::FirstUse, Some(Ok(()))) if !is_unencrypted => {
                let recipients = self.decision.recipients.join(", ");
                Some(NoticeKind::RepositoryFirstUse.with(format!(
                    "first use of this repository on this host: snapshots will be encrypted to \
                     {recipients} (recorded in {file}). Check that this matches your recipient.txt"
                )))
            }
            _ => None,
        }
    }
}

/// Builds the command that accepts the current contents of `etcdr.json`, naming each value
/// explicitly.
fn accept_recipients_command(listed: &ListedRecipients, change: &Change) -> SuggestedCommand {
    let mut command = Subcommand::RepositoryAccept.command();
    if listed.recipients.is_empty() {
        command = command.args(["--no-encryption"]);
    }
    for recipient in &listed.recipients {
        let quoted = format!("'{}'", recipient.replace('\'', r"'\''"));
        command.args.extend(["--recipient".to_owned(), quoted]);
    }
    if let Some(id) = &change.repository_id {
        command = command.args(["--repository-id"]).value(id);
    }
    command
}

/// Records the recipients of a newly created repository in the local state. Doing so immediately
/// prevents an attacker from changing them before their first use.
///
/// # Errors
/// Fails if the local state cannot be written.
pub fn pin_new(
    settings: &Settings,
    repository: &Repository,
    is_signed: bool,
    now: DateTime<Utc>,
) -> Result<(), Error> {
    let Some(lookup) = settings.state_lookup()? else { return Ok(()) };
    let ListedRecipients { url, repository_id, recipients } = listed_recipients(repository);
    let folder = lookup.folder_for_new(&repository_id);
    let signed_at = is_signed.then_some(now);
    let pin =
        Pin { url, repository_id, recipients, pinned_at: now, signed_at, earlier: Vec::new() };

    folder.write_pin(&pin).map_err(|source| Error::Local {
        what: format!("cannot write {}", folder.pin_file().display()),
        source,
    })
}

/// The contents of `etcdr.json` that the user explicitly accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// The complete recipient list. An empty list means that snapshots are not encrypted.
    pub recipients: Vec<String>,
    /// The repository ID, which is required if it has changed.
    pub repository_id: Option<String>,
}

/// The reason why a change to `etcdr.json` was not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotAccepted {
    /// The recipients in `etcdr.json` differ from those that the user named.
    Differs {
        /// The recipients in `etcdr.json`.
        listed: Vec<String>,
    },
    /// The repository ID differs from the one that the user named or, if none was named, from the
    /// recorded one.
    OtherId {
        /// The repository's current ID.
        found: String,
    },
    /// The local state could not be written. Contains the error message.
    Unwritten(String),
    /// This host has no state directory.
    Nowhere,
}

/// Records the current contents of `etcdr.json` in the local state, and returns the previous pin.
///
/// The contents must match `accepted` exactly, so that they cannot change between the user's review
/// and this call.
///
/// # Errors
/// The outer error is a storage or file error. The inner [`NotAccepted`] explains why nothing was
/// recorded.
pub async fn accept(
    settings: &Settings,
    repository: &Repository,
    accepted: &Accepted,
    now: DateTime<Utc>,
) -> Result<Result<Option<Pin>, NotAccepted>, Error> {
    let listed = listed_recipients(repository);
    let Some(folder) = settings.state()? else { return Ok(Err(NotAccepted::Nowhere)) };

    let sorted = |list: &[String]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list.dedup();
        list
    };
    if sorted(&listed.recipients) != sorted(&accepted.recipients) {
        return Ok(Err(NotAccepted::Differs { listed: listed.recipients }));
    }

    // An unreadable pin is simply replaced.
    let previous_pin = folder.pin().unwrap_or_default();
    let pinned_id = previous_pin.as_ref().map(|pin| &pin.repository_id);
    let accepted_id = accepted.repository_id.as_ref();
    let current_id = &listed.repository_id;
    if accepted_id.is_some_and(|id| id != current_id)
        || (accepted_id.is_none() && pinned_id.is_some_and(|id| id != current_id))
    {
        return Ok(Err(NotAccepted::OtherId { found: current_id.clone() }));
    }

    let signature = verify_etcdr_json_signature(settings, repository).await?;
    let signed_at = match signature {
        InfoSignature::Good { signed_at } => Some(signed_at),
        InfoSignature::Absent | InfoSignature::Bad { .. } => None,
    };
    let ListedRecipients { url, repository_id, recipients } = listed;
    let new_pin =
        Pin { url, repository_id, recipients, pinned_at: now, signed_at, earlier: Vec::new() };
    let pin =
        previous_pin.as_ref().map_or(new_pin.clone(), |previous| previous.followed_by(new_pin));

    Ok(match folder.write_pin(&pin) {
        Ok(()) => Ok(previous_pin),
        Err(error) => Err(NotAccepted::Unwritten(error.to_string())),
    })
}
