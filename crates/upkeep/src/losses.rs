//! Ends the alarm of a loss for every host, because the cluster was rebuilt on purpose.

use chrono::{DateTime, Utc};
use etcdr_backup::archive::read_losses_before;
use etcdr_repository::{Loss, Repository, SnapshotName};
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message, SnapshotId, Subcommand, message};
use etcdr_setup::settings::Settings;

use crate::Error;

/// The reason why a loss was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum NotAccepted {
    /// The snapshot is not the last one before a loss of the current lineage.
    #[error("cannot accept the loss: no loss follows snapshot {id}")]
    UnknownLoss {
        /// The snapshot that the operator has named.
        id: SnapshotId,
        /// The last snapshots before the losses that are reported.
        reported: Vec<SnapshotId>,
    },
    /// The hosts would ignore the record, because it has no signature of theirs.
    #[error(
        "cannot accept the loss: the backups are signed, and no matching signing key was given"
    )]
    NeedsSigningKey,
}

impl Diagnose for NotAccepted {
    fn diagnosis(&self) -> Diagnosis {
        let (code, advice): (_, Message) = match self {
            Self::UnknownLoss { reported, .. } if reported.is_empty() => {
                (ExitCode::NotCovered, "No alarm is active, so there is nothing to do.".into())
            }
            Self::UnknownLoss { reported, .. } => {
                let mut command = Subcommand::RepositoryAccept.command();
                for id in reported {
                    command = command.args(["--loss"]).value(id);
                }
                (ExitCode::NotCovered, message!["To end every alarm, run ", command, "."])
            }
            Self::NeedsSigningKey => {
                (ExitCode::Key, "Add --signing-key FILE, with the key that the agents use.".into())
            }
        };
        Diagnosis::permanent(code, "Nothing was accepted.", advice)
    }
}

/// Stores a record for each loss whose last snapshot is in `ids`. The lost data is not deleted.
///
/// # Errors
/// Fails if the repository or the signing key cannot be read, or a record cannot be written.
pub async fn accept(
    settings: &Settings,
    repository: &Repository,
    ids: &[SnapshotId],
    now: DateTime<Utc>,
) -> Result<Result<(), NotAccepted>, Error> {
    let cluster = &settings.config.cluster;
    let listing = repository.list(cluster).await?;
    let latest = repository.resolve_in(cluster, &listing, &SnapshotName::latest(), now).await?.id;
    let latest = repository.listed_manifest(cluster, &listing, &latest).await?;
    let losses = read_losses_before(repository, &listing, &latest.manifest, now).await;

    let accepted = repository.accepted_losses(cluster).await;
    for id in ids {
        if !accepted.contains(id) && losses.iter().all(|loss| loss.last != *id) {
            let reported = losses.into_iter().filter(Loss::is_reported).map(|loss| loss.last);
            return Ok(Err(NotAccepted::UnknownLoss { id: *id, reported: reported.collect() }));
        }
    }

    let signer = settings.signing_key()?;
    let is_signed = repository.expects_signatures(&listing.shown);
    let checking = match &signer {
        Some(signer) => repository.clone().with_public_key(signer.public_key()?),
        None if is_signed => return Ok(Err(NotAccepted::NeedsSigningKey)),
        None => repository.clone(),
    };
    // Without a public key here, only the newest snapshot shows which key the hosts trust.
    if is_signed
        && !repository.checks_signatures()
        && checking.manifest(cluster, &latest.manifest.id).await.is_err()
    {
        return Ok(Err(NotAccepted::NeedsSigningKey));
    }

    for id in ids {
        repository.accept_loss(cluster, *id, signer.as_ref(), now).await?;
    }
    Ok(Ok(()))
}
