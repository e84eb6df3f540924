//! Changes whom new snapshots are encrypted to, as `etcdr.json` says it to all machines. Whoever
//! changes it by name accepts it here; every other machine decides for itself.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Recipients, Repository};
use etcdr_schemas::report::KeyChangeReport;

use super::Error;
use crate::setup::settings::Settings;
use crate::setup::trust::{self, Accepted};

/// Who is to be added and removed, as people write recipients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyChange {
    /// Recipients, or files of them.
    pub add: Vec<String>,
    /// Recipients, or files of them.
    pub remove: Vec<String>,
}

impl KeyChange {
    /// These recipients, and nobody else of those that a repository lists. So it goes over to
    /// another kind of them, of which none can share a file with the old ones.
    ///
    /// # Errors
    /// Recipients that cannot be used together.
    pub fn to_only(repository: &Repository, recipients: &[String]) -> Result<Self, Error> {
        let add = Recipients::parse_or_read(recipients)?.texts().to_vec();
        let listed = repository.default_recipients()?;
        let listed = listed.iter().flat_map(Recipients::texts);
        let remove = listed.filter(|old| !add.contains(old)).cloned().collect();
        Ok(Self { add, remove })
    }

    /// Changes the list, signs it where there is a key, and accepts it on this machine.
    ///
    /// # Errors
    /// [`Error`]; then the list is as it was, or as it is wanted: to do it again does no harm.
    pub async fn carry_out(
        &self,
        settings: &Settings,
        repository: &Repository,
        now: DateTime<Utc>,
        dry_run: bool,
    ) -> Result<KeyChangeReport, Error> {
        refuse_doubt(settings, repository, now).await?;
        let before = match repository.default_recipients()? {
            Some(recipients) => recipients.texts().to_vec(),
            None => Vec::new(),
        };
        let after = self.applied(&before)?;
        let signer = settings.signing_key()?;
        let missing = |from: &[String], of: &[String]| -> Vec<String> {
            of.iter().filter(|one| !from.contains(one)).cloned().collect()
        };
        let mut report = KeyChangeReport {
            repository: repository.location().to_string(),
            added: missing(&before, after.texts()),
            removed: missing(after.texts(), &before),
            recipients: after.texts().to_vec(),
            signed: signer.is_some(),
            accepted_here: false,
            dry_run,
        };
        if dry_run {
            return Ok(report);
        }
        trust::check_operator(settings, signer.as_ref())?;
        // Also where nothing changes: a run that was killed may not have signed it.
        let changed = repository.change_recipients(&after, signer.as_ref(), now).await?;
        let accepted = Accepted { recipients: report.recipients.clone(), repository_id: None };
        report.accepted_here = trust::accept(settings, &changed, &accepted, now).await?.is_ok();
        Ok(report)
    }

    /// The list after the change, which is never empty.
    fn applied(&self, before: &[String]) -> Result<Recipients, Error> {
        // One by one: those that go may be of two kinds.
        let parsed = |texts: &[String]| {
            let each = texts.iter().map(|text| Recipients::parse_or_read(&[text]));
            let each = each.collect::<Result<Vec<_>, _>>();
            each.map(|all| all.iter().flat_map(Recipients::texts).cloned().collect::<Vec<_>>())
        };
        let (add, remove) = (parsed(&self.add)?, parsed(&self.remove)?);
        if let Some(text) = remove.iter().find(|one| !before.contains(one)) {
            let (text, listed) = (text.clone(), before.join(", "));
            return Err(Error::UnknownRecipient { text, listed });
        }
        let after: Vec<_> =
            before.iter().chain(&add).filter(|one| !remove.contains(one)).cloned().collect();
        if after.is_empty() {
            return Err(Error::LastRecipient { removed: remove.join(", ") });
        }
        Ok(Recipients::parse(&after)?)
    }
}

/// Whoever changes the list vouches for all of it: it must be what this machine knows.
async fn refuse_doubt(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<(), Error> {
    let change = match trust::weigh(settings, repository, now).await {
        Ok(weighed) => weighed.decision.change.filter(trust::recipients::Change::is_of_content),
        Err(Error::Repository(RepositoryError::UntrustedRecipients { reason })) => {
            return Err(Error::RepositoryChanged { change: reason });
        }
        Err(error) => return Err(error),
    };
    match change {
        Some(change) => Err(Error::RepositoryChanged { change: change.to_string() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn encrypted_never_falls_to_plain() {
        let new = || etcdr_repository::keys::generate().recipient;
        let (a, b) = (new(), new());
        let change = |add: &[&String], remove: &[&String], before: &[&String]| {
            let texts =
                |list: &[&String]| list.iter().map(|one| (*one).clone()).collect::<Vec<_>>();
            let change = KeyChange { add: texts(add), remove: texts(remove) };
            change.applied(&texts(before)).map(|all| all.texts().to_vec())
        };
        assert_eq!(change(&[&b], &[], &[&a]).unwrap(), [a.clone(), b.clone()]);
        assert_eq!(change(&[&a], &[], &[&a]).unwrap(), from_ref(&a), "it is there already");
        assert_eq!(change(&[&a], &[], &[]).unwrap(), from_ref(&a), "plain becomes encrypted");
        assert_eq!(change(&[], &[&a], &[&a, &b]).unwrap(), from_ref(&b));
        assert_eq!(change(&[&b], &[&a], &[&a]).unwrap(), from_ref(&b));
        let new = etcdr_repository::keys::generate_post_quantum().recipient;
        assert!(change(&[&new], &[], &[&a]).is_err(), "they cannot share a file");
        assert_eq!(change(&[&new], &[&a, &b], &[&a, &b]).unwrap(), from_ref(&new));
        assert_eq!(change(&[], &[&new], &[&a, &new]).unwrap(), from_ref(&a), "of an old version");
        assert!(matches!(change(&[], &[&a], &[&a]), Err(Error::LastRecipient { .. })));
        assert!(matches!(change(&[], &[&b], &[&a]), Err(Error::UnknownRecipient { .. })));
        assert!(change(&[&"age1".to_owned()], &[], &[&a]).is_err());
    }
}
