//! Changes the recipients of new snapshots, which `etcdr.json` publishes to all hosts. The host
//! that makes the change accepts it automatically; every other host must accept it separately.

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, InfoSignature, PublicKey, Recipients, Repository, SigningKey,
};
use etcdr_schemas::report::KeyChangeReport;
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::{self, Accepted};

use super::Error;

/// A change to a repository's recipient list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyChange {
    /// The recipients to add, as public keys or paths of recipient files.
    pub add: Vec<String>,
    /// The recipients to remove, as public keys or paths of recipient files.
    pub remove: Vec<String>,
}

impl KeyChange {
    /// Returns the change that replaces all of a repository's recipients with `recipients`.
    ///
    /// This is the way to switch to a type of recipient that cannot be combined with the old ones
    /// in one age file.
    ///
    /// # Errors
    /// Fails if the recipients are invalid or cannot be used together.
    pub fn replace_all(repository: &Repository, recipients: &[String]) -> Result<Self, Error> {
        let add = Recipients::parse_or_read(recipients)?.texts().to_vec();
        let listed = repository.default_recipients()?;
        let listed = listed.iter().flat_map(Recipients::texts);
        let remove = listed.filter(|old| !add.contains(old)).cloned().collect();
        Ok(Self { add, remove })
    }

    /// Updates the recipient list, signs it if a signing key is configured, and accepts it on this
    /// host.
    ///
    /// # Errors
    /// After an error, the list is either unchanged or fully updated, so it is safe to retry.
    pub async fn carry_out(
        &self,
        settings: &Settings,
        repository: &Repository,
        now: DateTime<Utc>,
        dry_run: bool,
    ) -> Result<KeyChangeReport, Error> {
        require_accepted_recipients(settings, repository, now).await?;

        let before = match repository.default_recipients()? {
            Some(recipients) => recipients.texts().to_vec(),
            None => Vec::new(),
        };
        let after = self.apply_to(&before)?;
        let signer = settings.signing_key()?;

        let difference = |left: &[String], right: &[String]| -> Vec<String> {
            left.iter().filter(|recipient| !right.contains(recipient)).cloned().collect()
        };
        let mut report = KeyChangeReport {
            repository: repository.location().to_string(),
            added: difference(after.texts(), &before),
            removed: difference(&before, after.texts()),
            recipients: after.texts().to_vec(),
            signed: signer.is_some(),
            accepted_here: false,
            dry_run,
        };
        if dry_run {
            return Ok(report);
        }

        trust::check_operator(settings, signer.as_ref())?;
        if let Some(signer) = &signer
            && settings.operator_key()?.is_none()
        {
            require_trusted_signer(settings, repository, signer).await?;
        }
        // Write the list even if it is unchanged: an interrupted run may have left it unsigned.
        let changed = repository.change_recipients(&after, signer.as_ref(), now).await?;
        let accepted = Accepted { recipients: report.recipients.clone(), repository_id: None };
        report.accepted_here = trust::accept(settings, &changed, &accepted, now).await?.is_ok();
        Ok(report)
    }

    /// Returns the recipient list after this change. The result is never empty.
    fn apply_to(&self, before: &[String]) -> Result<Recipients, Error> {
        // Parse each entry separately, because the recipients to remove may be of incompatible
        // types.
        let parse_each = |texts: &[String]| -> Result<Vec<String>, RepositoryError> {
            let mut recipients = Vec::new();
            for text in texts {
                recipients.extend_from_slice(Recipients::parse_or_read(&[text])?.texts());
            }
            Ok(recipients)
        };
        let add = parse_each(&self.add)?;
        let remove = parse_each(&self.remove)?;

        if let Some(text) = remove.iter().find(|recipient| !before.contains(recipient)) {
            return Err(Error::UnknownRecipient { text: text.clone(), listed: before.join(", ") });
        }

        let after: Vec<_> = before
            .iter()
            .chain(&add)
            .filter(|recipient| !remove.contains(recipient))
            .cloned()
            .collect();
        if after.is_empty() {
            return Err(Error::LastRecipient { removed: remove.join(", ") });
        }
        Ok(Recipients::parse(&after)?)
    }
}

/// Fails unless the repository's recipients match the ones this host has accepted. Changing the
/// list endorses every recipient on it.
async fn require_accepted_recipients(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<(), Error> {
    let change = match trust::assess_recipients(settings, repository, now).await {
        Ok(weighed) => weighed.decision.change.filter(trust::recipients::Change::is_content_change),
        Err(SetupError::Repository(RepositoryError::UntrustedRecipients { reason })) => {
            return Err(Error::RepositoryChanged { change: reason });
        }
        Err(error) => return Err(error.into()),
    };

    match change {
        Some(change) => Err(Error::RepositoryChanged { change: change.to_string() }),
        None => Ok(()),
    }
}

/// Fails if the hosts that accept the current signature of `etcdr.json` would reject one by
/// `signer`. Only `repository sign` changes the key on purpose.
async fn require_trusted_signer(
    settings: &Settings,
    repository: &Repository,
    signer: &SigningKey,
) -> Result<(), Error> {
    let configured = settings.public_key()?;
    let found = settings.found_keys.signing.iter().map(|(_, key)| key);
    let mut verifying: Vec<&PublicKey> = Vec::new();
    for key in configured.iter().chain(found) {
        let signature = repository.info_signature_of(std::slice::from_ref(key)).await?;
        if matches!(signature, InfoSignature::Good { .. }) {
            verifying.push(key);
        }
    }

    let is_trusted = if verifying.is_empty() {
        match repository.info_signature_of(&[signer.public_key()?]).await? {
            InfoSignature::Good { .. } => true,
            InfoSignature::Absent => return Ok(repository.check_signer(signer)?),
            InfoSignature::Bad { .. } => false,
        }
    } else {
        verifying.iter().any(|key| signer.check_matches(key).is_ok())
    };
    if is_trusted { Ok(()) } else { Err(RepositoryError::OtherInfoSigner.into()) }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn change_never_disables_encryption() {
        let new_recipient = || etcdr_repository::keys::generate().recipient;
        let (a, b) = (new_recipient(), new_recipient());
        let change = |add: &[&String], remove: &[&String], before: &[&String]| {
            let texts = |list: &[&String]| {
                list.iter().map(|recipient| (*recipient).clone()).collect::<Vec<_>>()
            };
            let change = KeyChange { add: texts(add), remove: texts(remove) };
            change.apply_to(&texts(before)).map(|recipients| recipients.texts().to_vec())
        };

        assert_eq!(change(&[&b], &[], &[&a]).unwrap(), [a.clone(), b.clone()]);
        assert_eq!(change(&[&a], &[], &[&a]).unwrap(), from_ref(&a), "it is there already");
        assert_eq!(change(&[&a], &[], &[]).unwrap(), from_ref(&a), "plain becomes encrypted");
        assert_eq!(change(&[], &[&a], &[&a, &b]).unwrap(), from_ref(&b));
        assert_eq!(change(&[&b], &[&a], &[&a]).unwrap(), from_ref(&b));

        let post_quantum = etcdr_repository::keys::generate_post_quantum().recipient;
        assert!(change(&[&post_quantum], &[], &[&a]).is_err(), "they cannot share a file");
        assert_eq!(
            change(&[&post_quantum], &[&a, &b], &[&a, &b]).unwrap(),
            from_ref(&post_quantum)
        );
        assert_eq!(
            change(&[], &[&post_quantum], &[&a, &post_quantum]).unwrap(),
            from_ref(&a),
            "of an old version"
        );

        assert!(matches!(change(&[], &[&a], &[&a]), Err(Error::LastRecipient { .. })));
        assert!(matches!(change(&[], &[&b], &[&a]), Err(Error::UnknownRecipient { .. })));
        assert!(change(&[&"age1".to_owned()], &[], &[&a]).is_err());
    }
}
