//! The errors of audits, prunes, copies, key changes and maintenance.

use etcdr_backup::Error as BackupError;
use etcdr_platform::Error as PlatformError;
use etcdr_repository::Repository;
use etcdr_schemas::ExitCode::{Damaged, Failed, Interrupted, Key, NotCovered, Usage};
use etcdr_schemas::report::{FindingKind, Severity};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, Diagnose, Diagnosis, SnapshotId, Subcommand, message};
use etcdr_setup::error::safe::NOTHING_CHANGED;
use etcdr_setup::{Error as SetupError, OperationError as _, OperationKind};

const BACKUPS_UNMODIFIED: &str =
    "No backups were modified. An audit writes nothing except its reports.";
const NOTHING_DELETED: &str = "Nothing was deleted.";
const KEPT_SNAPSHOTS_INTACT: &str = "The snapshots that the retention policy keeps are intact. \
     Others may be listed without their data until a prune succeeds.";
const COPIES_INTACT: &str = "The source repository was not modified. Anything already copied is \
    intact, and partially copied snapshots are never listed.";

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// What runs etcd on this host cannot be read or controlled.
    #[error(transparent)]
    Platform(PlatformError),
    /// A backup cannot be written, found or read.
    #[error(transparent)]
    Backup(BackupError),

    /// Space could not be reclaimed in etcd.
    #[error(transparent)]
    Reclaim(#[from] crate::maintenance::reclaim::Failure),
    /// The audit was stopped before it verified the first snapshot.
    #[error("the audit was interrupted while it was reading manifests")]
    AuditInterrupted,
    /// The cluster has no audit report.
    #[error("no audit report found for cluster {cluster}")]
    NoReport {
        /// The name of the cluster.
        cluster: ClusterName,
    },
    /// The newest audit report is corrupt or lacks a valid signature.
    #[error("{key}: {message}")]
    BadReport {
        /// The object key of the report.
        key: String,
        /// The kind of problem.
        kind: FindingKind,
        /// A description of the problem.
        message: String,
    },
    /// The retention policy has no rules, so nothing would be deleted.
    #[error("no retention rule specified")]
    NoRule,
    /// The snapshot is protected by a hold.
    #[error("snapshot {id} is {why}")]
    Held {
        /// The ID of the snapshot.
        id: SnapshotId,
        /// A description of the hold that starts with `held` and includes the owner and reason.
        why: String,
    },
    /// The backups of an etcd cluster cannot be deleted as a whole.
    #[error("cannot delete the backups of etcd cluster {cluster_id}: {why}")]
    EtcdClusterKept {
        /// The ID of the etcd cluster.
        cluster_id: ClusterId,
        /// The reason for the refusal.
        why: &'static str,
    },
    /// The snapshot is protected because a restore would use it.
    #[error("cannot delete snapshot {id} because it is needed for recovery: {why}")]
    NewestSnapshot {
        /// The ID of the snapshot.
        id: SnapshotId,
        /// The reason why a restore would use the snapshot.
        why: &'static str,
    },
    /// The snapshot's manifest is unusable, so the effect of deleting the snapshot is unknown.
    #[error("cannot safely delete snapshot {id} because its manifest is unreadable or invalid")]
    UnusableManifest {
        /// The ID of the snapshot.
        id: SnapshotId,
    },
    /// The source repository of a copy cannot be read.
    #[error("cannot read the source repository: {0}")]
    CopySource(#[source] etcdr_repository::Error),
    /// The destination repository of a copy cannot be read or written.
    #[error("cannot copy to {location}: {error}")]
    CopyTarget {
        /// The URL of the destination.
        location: String,
        /// The error from the destination.
        #[source]
        error: Box<etcdr_repository::Error>,
    },
    /// The source and destination of a copy are the same repository.
    #[error("cannot copy {location} to itself")]
    CopyIntoItself {
        /// The URL of the repository.
        location: String,
    },
    /// No signing key is available for the copy record, so hosts that verify signatures would
    /// reject the copies.
    #[error(
        "cannot copy to {location} without a signing key, because hosts that verify signatures \
         would reject the copied backups"
    )]
    UnsignedCopy {
        /// The URL of the destination.
        location: String,
    },
    /// The destination has a timeline with the same ID but different changes.
    #[error(
        "timeline {timeline} already exists in {location}, and its contents differ from those \
         in the source repository"
    )]
    OtherTimeline {
        /// The URL of the destination.
        location: String,
        /// The ID of the timeline.
        timeline: TimelineId,
    },
    /// No decryption key was given, so the existing snapshots cannot be decrypted.
    #[error("cannot decrypt the snapshots: no decryption key specified")]
    NoIdentity,
    /// None of the decryption keys matches a new recipient, so re-encrypted snapshots cannot be
    /// tested.
    #[error("none of the decryption keys matches any of the new recipients ({recipients})")]
    UntriedRecipients {
        /// The new recipients, separated by commas.
        recipients: String,
    },
    /// The newest snapshot was copied from another repository, and is not encrypted to this
    /// repository's recipients.
    #[error(
        "snapshot {newest} was copied from another repository and is not encrypted to this \
         repository's recipients"
    )]
    CopiedForOthers {
        /// The ID of the newest snapshot.
        newest: SnapshotId,
    },
    /// The snapshots are signed, but no signing key is available for the re-encrypted ones.
    #[error("cannot sign the re-encrypted snapshots: no signing key specified")]
    NoSigningKey,
    /// `etcdr.json` differs from the version in this host's local state.
    #[error("the repository's etcdr.json differs from the version recorded on this host: {change}")]
    RepositoryChanged {
        /// A description of the difference.
        change: String,
    },
    /// Removing the recipients would leave none, which would disable encryption.
    #[error(
        "cannot remove {removed}: no recipient would remain, so snapshots would no longer be \
         encrypted"
    )]
    LastRecipient {
        /// The recipients to remove, separated by commas.
        removed: String,
    },
    /// The recipient to remove is not in the repository's recipient list.
    #[error("{text} is not a recipient of this repository; current recipients: {listed}")]
    UnknownRecipient {
        /// The unknown recipient.
        text: String,
        /// The current recipients, separated by commas.
        listed: String,
    },
}

etcdr_setup::wraps_setup_error!(Error);

impl From<PlatformError> for Error {
    fn from(error: PlatformError) -> Self {
        match error {
            PlatformError::Setup(error) => Self::Setup(error),
            error => Self::Platform(error),
        }
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Setup(error) => Self::Setup(error),
            BackupError::Platform(error) => Self::Platform(error),
            error => Self::Backup(error),
        }
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::Platform(error) => error.diagnosis(),
            Self::Backup(error) => error.diagnosis(),
            Self::Reclaim(failure) => failure.diagnosis(),
            Self::CopySource(error) => error.diagnosis().with_safe(COPIES_INTACT),
            Self::CopyTarget { error, .. } => error.diagnosis().with_safe(COPIES_INTACT),
            Self::AuditInterrupted => {
                Diagnosis::transient(Interrupted, BACKUPS_UNMODIFIED, "Run the same command again.")
            }
            Self::NoReport { .. } => Diagnosis::permanent(
                NotCovered,
                BACKUPS_UNMODIFIED,
                message!["Create one with ", Subcommand::Audit, "."],
            ),
            // An unsigned report is rejected only because a public key is configured. Any other bad
            // report has been modified.
            Self::BadReport { kind, .. } if kind.severity == Severity::Notice => {
                Diagnosis::permanent(Key, BACKUPS_UNMODIFIED, kind.advice)
            }
            Self::BadReport { kind, .. } => {
                Diagnosis::permanent(Damaged, BACKUPS_UNMODIFIED, kind.advice)
            }
            Self::NoRule => Diagnosis::permanent(
                Usage,
                NOTHING_DELETED,
                "Pass at least one of --keep-last, --keep-hourly, --keep-daily, --keep-weekly, \
                 --keep-monthly, --keep-yearly, --keep-within or --max-total-size.",
            ),
            Self::Held { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_DELETED,
                message![
                    "Release the hold with ",
                    Subcommand::SnapshotHold.args(["NAME", "--release"]),
                    ", or pass --force to delete the snapshot anyway."
                ],
            ),
            Self::EtcdClusterKept { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_DELETED,
                message![
                    "Check the ID with ",
                    Subcommand::SnapshotList,
                    ". Stop that cluster's agents, and save a snapshot of the cluster to keep."
                ],
            ),
            Self::NewestSnapshot { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_DELETED,
                "Take a new snapshot first, or pass --force to delete this one anyway.",
            ),
            Self::UnusableManifest { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_DELETED,
                message![
                    "Run ",
                    Subcommand::Verify.args(["NAME", "--level", "manifest"]),
                    " to see what is wrong. A snapshot that only lacks a signature may still be \
                     intact. Pass --force to delete it anyway."
                ],
            ),
            Self::CopyIntoItself { .. } => Diagnosis::permanent(
                Usage,
                COPIES_INTACT,
                "Choose a different destination with --to, or a different source with \
                 --repository.",
            ),
            Self::OtherTimeline { .. } => Diagnosis::permanent(
                Failed,
                COPIES_INTACT,
                "Choose a different directory or prefix as the destination of the copy.",
            ),
            Self::UnsignedCopy { .. } => Diagnosis::permanent(
                Key,
                COPIES_INTACT,
                "Pass --signing-key FILE or set repository.signing_key. The key is needed only \
                 the first time that you copy a cluster from this source repository.",
            ),
            Self::NoIdentity => Diagnosis::permanent(
                Key,
                NOTHING_CHANGED,
                "Pass --identity FILE twice: once with the old decryption key and once with the \
                 new one.",
            ),
            Self::UntriedRecipients { .. } => Diagnosis::permanent(
                Key,
                NOTHING_CHANGED,
                "Also pass the new decryption key with --identity FILE. etcdr needs it to test \
                 each re-encrypted snapshot before deleting the original. If that key must not \
                 be stored on this host, pass --untried to skip the test.",
            ),
            // The advice has no copyable command, because such a command would act on this
            // repository.
            Self::CopiedForOthers { .. } => Diagnosis::permanent(
                Key,
                NOTHING_CHANGED,
                "This repository's recipients may be out of date. Use --to to specify the \
                 primary repository's recipients instead. To list them, run `key list` without \
                 --repository.",
            ),
            Self::NoSigningKey => Diagnosis::permanent(
                Key,
                NOTHING_CHANGED,
                "Pass --signing-key FILE or set repository.signing_key. Hosts that verify \
                 signatures reject unsigned snapshots.",
            ),
            Self::RepositoryChanged { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_CHANGED,
                message![
                    "If you made this change, accept the change first. ",
                    Subcommand::RepositoryShow,
                    " prints the command to run."
                ],
            ),
            Self::LastRecipient { .. } => Diagnosis::permanent(
                Usage,
                NOTHING_CHANGED,
                message!["Add the new recipient first with ", Subcommand::KeyAdd, "."],
            ),
            Self::UnknownRecipient { .. } => Diagnosis::permanent(
                Usage,
                NOTHING_CHANGED,
                message!["Run ", Subcommand::KeyList, " to see the current recipients."],
            ),
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            Self::Platform(error) => Some(error),
            Self::Backup(error) => Some(error),
            _ => None,
        }
    }
}

impl Error {
    /// Wraps an error from the destination repository of a copy.
    pub(crate) fn from_copy_target_error(to: &Repository, error: etcdr_repository::Error) -> Self {
        Self::CopyTarget { location: to.location().to_string(), error: Box::new(error) }
    }

    /// Returns the diagnosis for an error of [`crate::prune::WhenFull::DeleteFirst`].
    #[must_use]
    pub fn diagnosis_after_deleting_first(&self) -> Diagnosis {
        let diagnosis = self.diagnosis_after(OperationKind::Delete);
        if !self.is_storage_full() {
            return diagnosis;
        }
        diagnosis.with_safe(KEPT_SNAPSHOTS_INTACT).with_advice(message![
            "Raise the quota, free up other storage space, or keep fewer snapshots. If the bucket \
             is versioned, deleted objects take up space until their old versions are removed."
        ])
    }
}
