//! Whether a repository is what this machine knows it to be. Whoever can write to the store can
//! change `etcdr.json`, and delete the newest snapshots; neither goes unnoticed here.
//!
//! [`recipients`] decides whom new images are encrypted to, and never stops a snapshot for what it
//! finds: it goes on with the list that is known, and says so. [`memory`] remembers the newest
//! snapshot of each lineage. `known` holds what was read of a cluster, so that decisions over it
//! are pure functions, here and in [`crate::archive`].

use std::io;

use chrono::{DateTime, Utc};
use etcdr_repository::{InfoSignature, Recipients, Repository, SigningKey};
use etcdr_schemas::{HasNotices as _, Notice, NoticeKind, Subcommand, SuggestedCommand, message};

use crate::Error;
use crate::setup::settings::Settings;
use crate::setup::state::{Pin, StateFolder};
use recipients::{Anchor, Change, Decision, Kept, Listed};

mod endorsement;
mod first_use;
mod holds;
pub(crate) mod known;
pub mod memory;
pub mod recipients;

pub use endorsement::{check_before_signing, record_former_id};
#[doc(hidden)]
pub use memory as newest;

/// Whom images are encrypted to, and what is to be said of it.
#[derive(Debug, Clone)]
pub struct Chosen {
    /// The recipients; `None`: images are not encrypted.
    pub recipients: Option<Recipients>,
    /// Why these.
    pub anchor: Anchor,
    /// How `etcdr.json` differs from what is known: needs a look.
    pub change: Option<Change>,
    /// The same for people, with what to do.
    pub warning: Option<String>,
    /// What follows from how this machine is set up.
    pub note: Option<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

etcdr_schemas::has_notices!(Chosen { warning: Warning, note: Note });

/// Decides whom new images of a repository are encrypted to, and remembers it.
///
/// # Errors
/// Recipients that cannot be used, and [`etcdr_repository::Error::UntrustedRecipients`] where
/// nobody knows whom.
pub async fn recipients(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<Chosen, Error> {
    let weighed = weigh(settings, repository, now).await?;
    let written = weighed.keep();
    weighed.choose(Some(written))
}

/// Whom images are encrypted to, as far as this machine knows it without the store.
///
/// # Errors
/// [`etcdr_repository::Error::UntrustedRecipients`] where it does not.
pub fn known_recipients(settings: &Settings) -> Result<Option<Recipients>, Error> {
    if let Some(configured) = settings.recipients()? {
        return Ok(Some(configured));
    }
    let pin = settings.state()?.and_then(|folder| folder.pin().ok().flatten());
    match pin.map(|pin| pin.recipients) {
        Some(texts) if texts.is_empty() => Ok(None),
        Some(texts) => Ok(Some(Recipients::parse(&texts)?)),
        None => {
            let reason = "this host has not used the repository before".to_owned();
            Err(etcdr_repository::Error::UntrustedRecipients { reason }.into())
        }
    }
}

/// The same, without anything being remembered.
///
/// # Errors
/// As [`recipients`].
pub async fn look(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<Chosen, Error> {
    weigh(settings, repository, now).await?.choose(None)
}

/// What is known of whom images are encrypted to, and what was decided.
pub struct Weighed {
    /// What `etcdr.json` says.
    pub listed: Listed,
    /// Who has signed it.
    pub signature: InfoSignature,
    /// What this machine knows.
    pub kept: Kept,
    /// What follows.
    pub decision: Decision,
    /// Why the list needs a look, where this machine knows nothing of the repository.
    distrust: Option<Notice>,
    folder: Option<StateFolder>,
    configured: Option<Recipients>,
}

/// Weighs what is known. Nothing is written.
///
/// # Errors
/// As [`recipients`].
pub async fn weigh(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<Weighed, Error> {
    let configured = settings.recipients()?;
    let listed = listed(repository);
    let signature = match &configured {
        // It is not asked: nothing depends on it.
        Some(_) => InfoSignature::Absent,
        None => signature(settings, repository).await?,
    };
    let folder = settings.state()?;
    let kept = match &folder {
        None => Kept::Nowhere,
        Some(folder) => match folder.pin() {
            Ok(None) => Kept::Nothing,
            Ok(Some(pin)) => Kept::Pin(pin),
            Err(error) => Kept::Unreadable(format!("{}: {error}", folder.pin_file().display())),
        },
    };
    let texts = configured.as_ref().map(Recipients::texts).unwrap_or_default();
    let decided = recipients::decide(texts, &listed, &signature, &kept, now);
    let decision = decided.map_err(|recipients::Untrusted(reason)| {
        etcdr_repository::Error::UntrustedRecipients { reason }
    })?;
    let distrust = match decision.anchor {
        Anchor::Configuration | Anchor::Pin => None,
        _ if matches!(kept, Kept::Pin(_)) => None,
        Anchor::Signature | Anchor::FirstUse | Anchor::Nothing => {
            let cluster = &settings.config.cluster;
            first_use::distrust(repository, cluster, &listed, &signature, now).await?
        }
    };
    Ok(Weighed { listed, signature, kept, decision, distrust, folder, configured })
}

/// Who has signed `etcdr.json`. With an operator's key, nobody else counts, and one that he has not
/// signed is not believed by who knows nothing else.
async fn signature(settings: &Settings, repository: &Repository) -> Result<InfoSignature, Error> {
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

/// Whether a key may sign whom all machines encrypt to.
///
/// # Errors
/// [`Error::NotOperator`] where an operator's key is configured, and this is another one.
pub fn check_operator(settings: &Settings, signer: Option<&SigningKey>) -> Result<(), Error> {
    let Some(operator) = settings.operator_key()? else { return Ok(()) };
    match signer.map(|signer| signer.check_matches(&operator)) {
        Some(Ok(())) => Ok(()),
        _ => Err(Error::NotOperator),
    }
}

/// Lists of recipients that an audit believes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedRecipients {
    /// The one that counts now, and those that did before; none where nothing vouches for any.
    pub lists: Vec<Vec<String>>,
    /// Why `etcdr.json` is not believed.
    pub distrust: Option<String>,
}

impl TrustedRecipients {
    /// Those that this machine can vouch for.
    ///
    /// # Errors
    /// As [`recipients`], but for a list that nobody can be trusted with: that is a doubt.
    pub async fn of(
        settings: &Settings,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let Weighed { kept, decision, .. } = match weigh(settings, repository, now).await {
            Err(Error::Repository(etcdr_repository::Error::UntrustedRecipients { reason })) => {
                return Ok(Self { distrust: Some(reason), ..Self::default() });
            }
            other => other?,
        };
        if matches!(decision.anchor, Anchor::FirstUse | Anchor::Nothing) {
            return Ok(Self::default());
        }
        let mut lists = vec![decision.recipients];
        if let Kept::Pin(pin) = kept {
            lists.extend(std::iter::once(pin.recipients).filter(|list| !list.is_empty()));
            lists.extend(pin.earlier);
        }
        Ok(Self { lists, distrust: decision.change.map(|change| change.to_string()) })
    }
}

/// What `etcdr.json` says.
fn listed(repository: &Repository) -> Listed {
    let info = repository.info();
    // As people write them: with or without a comment.
    let parsed = Recipients::parse(&info.recipients).ok();
    let recipients = parsed.map_or_else(|| info.recipients.clone(), |list| list.texts().to_vec());
    let (url, repository_id) = (repository.location().to_string(), info.repository_id.clone());
    Listed { url, repository_id, recipients }
}

impl Weighed {
    /// Remembers what was decided.
    fn keep(&self) -> io::Result<()> {
        let (Some(folder), Some(pin)) = (&self.folder, &self.decision.pin) else { return Ok(()) };
        folder.write_pin(pin)
    }

    /// `written` is how it went to remember it; `None` where nothing was to be.
    fn choose(self, written: Option<io::Result<()>>) -> Result<Chosen, Error> {
        let Self { listed, decision, configured, .. } = &self;
        let plain_by_itself =
            decision.recipients == listed.recipients && listed.recipients.is_empty();
        let recipients = match (configured, decision.recipients.as_slice()) {
            (Some(configured), _) => Some(configured.clone()),
            (None, []) => None,
            (None, texts) => Some(Recipients::parse(texts)?),
        };
        let note = self.note(written.as_ref(), plain_by_itself);
        let warning = decision.change.as_ref().map(|change| self.warning(change));
        let warning = warning.or_else(|| self.distrust.clone());
        let (anchor, change) = (decision.anchor, decision.change.clone());
        let chosen =
            Chosen { recipients, anchor, change, warning: None, note: None, notices: Vec::new() };
        Ok(chosen.with_notices(warning).with_notices(note))
    }

    fn warning(&self, change: &Change) -> Notice {
        let used = match self.decision.recipients.as_slice() {
            [] => "New snapshots remain unencrypted, as recorded on this host".to_owned(),
            list => format!("New snapshots are still encrypted only to {}", list.join(", ")),
        };
        let next = if change.is_of_content() {
            message![
                "If you made this change, accept it on this host with ",
                accepting(&self.listed, change),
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
                 {change}. {used}. "
            ),
            next
        ])
    }

    /// What follows from how this machine is set up; silent where nothing does.
    fn note(&self, written: Option<&io::Result<()>>, plain: bool) -> Option<Notice> {
        let file = self.folder.as_ref().map(|folder| folder.pin_file().display().to_string());
        let file = file.unwrap_or_default();
        match (&self.kept, self.decision.anchor, written) {
            (_, Anchor::Configuration, _) => None,
            (_, _, Some(Err(error))) => Some(NoticeKind::StateNotWritten.with(format!(
                "cannot record the repository's recipients in the local state: {error}. This host \
                 will not detect changes to etcdr.json; set repository.recipients to pin the \
                 recipients instead"
            ))),
            (Kept::Unreadable(why), ..) => Some(NoticeKind::StateUnreadable.with(format!(
                "cannot read the local state for this repository ({why}), so this host will not \
                 detect changes to etcdr.json. Delete that file to reset the local state, or set \
                 repository.recipients"
            ))),
            (Kept::Nowhere, Anchor::Nothing, _) if !plain => {
                Some(NoticeKind::StateNoDirectory.with(
                    "the recipients come only from the repository's etcdr.json, and this host \
                     cannot detect changes to that file because it has no state directory. Set \
                     repository.recipients or agent.state_dir",
                ))
            }
            (Kept::Nothing, Anchor::FirstUse, Some(Ok(()))) if !plain => {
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

/// The command that accepts what `etcdr.json` says now, by name.
fn accepting(listed: &Listed, change: &Change) -> SuggestedCommand {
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

/// Whom a new repository's images are encrypted to, as the person who made it said: remembered at
/// once, so that nobody can be first.
///
/// # Errors
/// When it cannot be remembered.
pub fn pin_new(
    settings: &Settings,
    repository: &Repository,
    signed: bool,
    now: DateTime<Utc>,
) -> Result<(), Error> {
    let Some(folder) = settings.state()? else { return Ok(()) };
    let Listed { url, repository_id, recipients } = listed(repository);
    let signed_at = signed.then_some(now);
    let pin =
        Pin { url, repository_id, recipients, pinned_at: now, signed_at, earlier: Vec::new() };
    let what = || format!("cannot write {}", folder.pin_file().display());
    folder.write_pin(&pin).map_err(|source| Error::Local { what: what(), source })
}

/// What a person accepts by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// All recipients; none: images are not encrypted.
    pub recipients: Vec<String>,
    /// The id of the repository, where it is another one than before.
    pub repository_id: Option<String>,
}

/// Why a change was not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotAccepted {
    /// `etcdr.json` says something else by now, or always did.
    Differs {
        /// What it says.
        listed: Vec<String>,
    },
    /// The repository has another id than is known, which was not named.
    OtherId {
        /// The id that it has.
        found: String,
    },
    /// It cannot be remembered.
    Unwritten(String),
    /// There is no folder to remember it in.
    Nowhere,
}

/// Remembers what `etcdr.json` says now, where that is exactly what was named: what is accepted
/// must not change between the look and the command. Returns the pin before.
///
/// # Errors
/// Store and files, outside; [`NotAccepted`] inside.
pub async fn accept(
    settings: &Settings,
    repository: &Repository,
    accepted: &Accepted,
    now: DateTime<Utc>,
) -> Result<Result<Option<Pin>, NotAccepted>, Error> {
    let listed = listed(repository);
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
    // What cannot be read is what is replaced.
    let before = folder.pin().unwrap_or_default();
    let known = before.as_ref().map(|pin| &pin.repository_id);
    let named = accepted.repository_id.as_ref();
    let found = &listed.repository_id;
    if named.is_some_and(|named| named != found)
        || (named.is_none() && known.is_some_and(|known| known != found))
    {
        return Ok(Err(NotAccepted::OtherId { found: found.clone() }));
    }
    let signed = signature(settings, repository).await?;
    let signed_at = match signed {
        InfoSignature::Good { signed_at } => Some(signed_at),
        InfoSignature::Absent | InfoSignature::Bad { .. } => None,
    };
    let Listed { url, repository_id, recipients } = listed;
    let fresh =
        Pin { url, repository_id, recipients, pinned_at: now, signed_at, earlier: Vec::new() };
    let pin = before.as_ref().map_or(fresh.clone(), |before| before.followed_by(fresh));
    Ok(match folder.write_pin(&pin) {
        Ok(()) => Ok(before),
        Err(error) => Err(NotAccepted::Unwritten(error.to_string())),
    })
}
