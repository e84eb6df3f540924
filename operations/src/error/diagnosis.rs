//! Maps each error to its diagnosis: whether a retry can help, the exit code, what is safe, and
//! what to do next.

use std::io::{self, ErrorKind};

use etcdr_repository::{Error as RepositoryError, StoreFault};
use etcdr_schemas::ExitCode::{
    self, Claimed, Config, Damaged, Failed, Interrupted, Key, NotCovered, RepositoryMissing, Usage,
};
use etcdr_schemas::message::quote;
use etcdr_schemas::report::{FileState, Severity};
use etcdr_schemas::{
    Diagnose, Diagnosis, Message, Revision, Subcommand, SuggestedCommand, message,
};

use super::Error;
use crate::archive::PointName;
use crate::error::recover::NOTHING_DELETED_NOTE;
use crate::save::ancestor::LivingAncestor;
use crate::setup::trust::memory::changes::MissingChanges;
use crate::support::stop;
use crate::verify::use_another;

/// A kind of operation that gives stronger guarantees after a failure than the underlying library
/// error states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// A save or an import.
    Save,
    /// A prune, or a deletion by name.
    Delete,
    /// A key rotation.
    Rotate,
}

impl Error {
    /// Returns the diagnosis for this error, with the safety guarantee of the operation that it
    /// ended.
    #[must_use]
    pub fn diagnosis_after(&self, work: OperationKind) -> Diagnosis {
        let safe = match work {
            OperationKind::Save => SNAPSHOT_NOT_SAVED,
            OperationKind::Delete => LISTED_SNAPSHOTS_INTACT,
            OperationKind::Rotate => ROTATION_RESUMABLE,
        };
        match self {
            Self::Repository(
                RepositoryError::CommitUnsure { .. } | RepositoryError::UnsignedDeletion { .. },
            ) => self.diagnosis(),
            // The usual advice is to prune, which needs the same space as the failed deletion.
            _ if work == OperationKind::Delete && self.is_storage_full() => {
                self.diagnosis().with_safe(safe).with_advice(message![
                    "Free up storage space or raise the quota, because deletions are logged \
                     before they are made. Alternatively, use ",
                    Subcommand::Prune.args(["--delete-first"]),
                    ", which logs them afterwards and ignores the grace period."
                ])
            }
            Self::Node(_) | Self::Engine(_) | Self::Repository(_) | Self::Local { .. } => {
                self.diagnosis().with_safe(safe)
            }
            _ => self.diagnosis(),
        }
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

    fn is_storage_full(&self) -> bool {
        matches!(self, Self::Repository(error) if error.store_fault() == Some(StoreFault::Full))
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Node(error) => error.diagnosis(),
            Self::Engine(error) => error.diagnosis(),
            Self::Repository(error) => error.diagnosis(),
            Self::Object(error) => error.diagnosis(),
            Self::Reclaim(failure) => failure.diagnosis(),
            Self::Damaged { source, .. }
            | Self::DamagedSegment { source, .. }
            | Self::NoDrill(source) => source.diagnosis(),
            Self::CopySource(error) => error.diagnosis().with_safe(COPIES_INTACT),
            Self::CopyTarget { error, .. } => error.diagnosis().with_safe(COPIES_INTACT),
            Self::Folder(error) if error.exit_code() == RepositoryMissing => permanent_diagnosis(
                RepositoryMissing,
                FILES_UNMODIFIED,
                "Check that the URL is correct and that the disk is mounted.",
            ),
            Self::Folder(error) => error.diagnosis().with_safe(FILES_UNMODIFIED),
            // Without `--repository`, the suggested command would act on the primary repository.
            Self::FurtherMissing { name, error } => {
                let diagnosis = error.diagnosis();
                let advice = diagnosis.next.clone().edit_commands(|command| {
                    if command.is(Subcommand::Init) {
                        command.args.splice(0..0, ["--repository".to_owned(), quote(name)]);
                    }
                });
                diagnosis.with_advice(advice)
            }
            Self::Io(source) => transient_diagnosis(
                Failed,
                DATA_UNMODIFIED,
                "Check that the disk is healthy and has enough free space, then run the command \
                 again.",
            )
            .caused_by(source),
            Self::Local { source, .. } => {
                permanent_diagnosis(Failed, NOTHING_CHANGED, file_or_address_advice(source))
                    .caused_by(source)
            }
            Self::Install(source) => transient_diagnosis(
                Failed,
                OLD_DATA_KEPT,
                "Check the data directory's permissions, and make sure that its disk has enough \
                 free space.",
            )
            .caused_by(source),
            Self::Worker(_) => Diagnosis::unknown(),
            Self::DrillInterrupted => stop::Interrupted.diagnosis().with_safe(DRILL_CLEANED_UP),
            Self::OnlyFiles { .. } => {
                permanent_diagnosis(Usage, NOTHING_CHANGED_OR_DELETED, copy_files_advice())
            }
            Self::NoEtcd => permanent_diagnosis(
                Config,
                NOTHING_CHANGED_OR_DELETED,
                "Set etcd.endpoint in the configuration.",
            ),
            Self::NoResponse => transient_diagnosis(
                Failed,
                NOTHING_CHANGED_OR_DELETED,
                "Check the repository's URL and the network connection.",
            ),
            Self::NotOperator => permanent_diagnosis(
                Key,
                NOTHING_CHANGED_OR_DELETED,
                "Pass the private key that matches repository.operator_key with --signing-key \
                 FILE. Do not copy that key to the hosts that take backups; run this command on \
                 a separate host.",
            ),
            Self::OneRepository { name, other } => permanent_diagnosis(
                Config,
                NOTHING_CHANGED_OR_DELETED,
                message![
                    format!("Give {name} its own location: change its "),
                    Message::code("url"),
                    ", then run ",
                    Subcommand::Init.args(["--repository"]).value(name),
                    " and ",
                    Subcommand::Copy
                        .args(["--all", "--repository"])
                        .value(other)
                        .args(["--to"])
                        .value(name),
                    ". Alternatively, remove it from the configuration."
                ],
            ),
            Self::MaybeOneRepository { other, .. } => transient_diagnosis(
                Failed,
                NOTHING_CHANGED_OR_DELETED,
                format!(
                    "Make sure that etcdr can read repository {other}, and can write a test \
                     object under claims/_check/ in this repository. If {other} is permanently \
                     lost, remove it from the configuration."
                ),
            ),
            Self::HeldTooLong { .. } => transient_diagnosis(
                Failed,
                SNAPSHOT_NOT_SAVED,
                "Set capture.spool to buffer the snapshot on local disk. Alternatively, increase \
                 capture.rate_limit or capture.max_hold, or use a faster storage backend.",
            ),
            Self::UnlistedRecipients { configured, .. } => permanent_diagnosis(
                Key,
                SNAPSHOT_NOT_SAVED,
                message![
                    "Set repository.recipients or --recipient to your own public key. If you have \
                     the decryption key of the configured one, add that recipient with ",
                    configured.iter().fold(Subcommand::KeyAdd.command(), SuggestedCommand::value),
                    "."
                ],
            ),
            Self::AmbiguousName(ambiguity) => ambiguity.diagnosis(),
            Self::Restore(refusal) => refusal.diagnosis(),
            Self::NoEndpoint => permanent_diagnosis(
                Usage,
                SNAPSHOT_NOT_SAVED,
                "Pass --endpoints or set ETCDCTL_ENDPOINTS.",
            ),
            Self::CommitUnsure { .. } => transient_diagnosis(
                Failed,
                SNAPSHOT_MAYBE_SAVED,
                message![
                    "Check whether the snapshot appears in ",
                    Subcommand::SnapshotList,
                    ". If the storage backend is always this slow, increase agent.takeover, \
                     because the timeout is half of that setting."
                ],
            ),
            Self::Packed { .. } => permanent_diagnosis(
                Usage,
                "The file was not modified.",
                "Use --level content to verify the file without extracting it. For a deeper \
                 check, extract or import the file first.",
            ),
            Self::Ambiguous(_) => permanent_diagnosis(
                Usage,
                NOTHING_CHANGED,
                "Qualify the resource type with its API group.",
            ),
            Self::TooMuch { .. } => permanent_diagnosis(
                Usage,
                NOTHING_CHANGED,
                "Select one resource type at a time, or use a longer key prefix.",
            ),
            Self::Exists { .. } => permanent_diagnosis(
                Failed,
                "The existing file was not modified.",
                "Choose another path, or rename the existing file.",
            ),
            Self::AuditInterrupted => {
                transient_diagnosis(Interrupted, BACKUPS_UNMODIFIED, "Run the same command again.")
            }
            Self::NoReport { .. } => permanent_diagnosis(
                NotCovered,
                BACKUPS_UNMODIFIED,
                message!["Create one with ", Subcommand::Audit, "."],
            ),
            // An unsigned report is rejected only because a public key is configured. Any other bad
            // report has been modified.
            Self::BadReport { kind, .. } if kind.severity == Severity::Notice => {
                permanent_diagnosis(Key, BACKUPS_UNMODIFIED, kind.advice)
            }
            Self::BadReport { kind, .. } => {
                permanent_diagnosis(Damaged, BACKUPS_UNMODIFIED, kind.advice)
            }
            Self::NoRule => permanent_diagnosis(
                Usage,
                NOTHING_DELETED,
                "Pass at least one of --keep-last, --keep-hourly, --keep-daily, --keep-weekly, \
                 --keep-monthly, --keep-yearly, --keep-within or --max-total-size.",
            ),
            Self::Held { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED,
                message![
                    "Release the hold with ",
                    Subcommand::SnapshotHold.args(["NAME", "--release"]),
                    ", or pass --force to delete the snapshot anyway."
                ],
            ),
            Self::EtcdClusterKept { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED,
                message![
                    "Check the ID with ",
                    Subcommand::SnapshotList,
                    ". Stop that cluster's agents, and save a snapshot of the cluster to keep."
                ],
            ),
            Self::NewestSnapshot { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED,
                "Take a new snapshot first, or pass --force to delete this one anyway.",
            ),
            Self::UnusableManifest { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED,
                message![
                    "Run ",
                    Subcommand::Verify.args(["NAME", "--level", "manifest"]),
                    " to see what is wrong. A snapshot that only lacks a signature may still be \
                     intact. Pass --force to delete it anyway."
                ],
            ),
            Self::CopyIntoItself { .. } => permanent_diagnosis(
                Usage,
                COPIES_INTACT,
                "Choose a different destination with --to, or a different source with \
                 --repository.",
            ),
            Self::OtherTimeline { .. } => permanent_diagnosis(
                Failed,
                COPIES_INTACT,
                "Choose a different directory or prefix as the destination of the copy.",
            ),
            Self::UnsignedCopy { .. } => permanent_diagnosis(
                Key,
                COPIES_INTACT,
                "Pass --signing-key FILE or set repository.signing_key. The key is needed only \
                 the first time that you copy a cluster from this source repository.",
            ),
            Self::NoIdentity => permanent_diagnosis(
                Key,
                NOTHING_CHANGED,
                "Pass --identity FILE twice: once with the old decryption key and once with the \
                 new one.",
            ),
            Self::UntriedRecipients { .. } => permanent_diagnosis(
                Key,
                NOTHING_CHANGED,
                "Also pass the new decryption key with --identity FILE. etcdr needs it to test \
                 each re-encrypted snapshot before deleting the original. If that key must not \
                 be stored on this host, pass --untried to skip the test.",
            ),
            // The advice has no copyable command, because such a command would act on this
            // repository.
            Self::CopiedForOthers { .. } => permanent_diagnosis(
                Key,
                NOTHING_CHANGED,
                "This repository's recipients may be out of date. Use --to to specify the \
                 primary repository's recipients instead. To list them, run `key list` without \
                 --repository.",
            ),
            Self::NoSigningKey => permanent_diagnosis(
                Key,
                NOTHING_CHANGED,
                "Pass --signing-key FILE or set repository.signing_key. Hosts that verify \
                 signatures reject unsigned snapshots.",
            ),
            Self::RepositoryChanged { .. } => permanent_diagnosis(
                Failed,
                NOTHING_CHANGED,
                message![
                    "If you made this change, accept the change first. ",
                    Subcommand::RepositoryShow,
                    " prints the command to run."
                ],
            ),
            Self::LastRecipient { .. } => permanent_diagnosis(
                Usage,
                NOTHING_CHANGED,
                message!["Add the new recipient first with ", Subcommand::KeyAdd, "."],
            ),
            Self::UnknownRecipient { .. } => permanent_diagnosis(
                Usage,
                NOTHING_CHANGED,
                message!["Run ", Subcommand::KeyList, " to see the current recipients."],
            ),
            Self::UnknownCluster { .. } => permanent_diagnosis(
                NotCovered,
                FILES_UNMODIFIED,
                "Choose one of the available clusters with --cluster NAME.",
            ),
            Self::UnknownFile { .. } => {
                permanent_diagnosis(NotCovered, FILES_UNMODIFIED, list_files_advice())
            }
            Self::NeedsManifest(_) => {
                permanent_diagnosis(Usage, FILES_UNMODIFIED, copy_files_advice())
            }
            Self::UnusableFile { state: FileState::Damaged, .. } => {
                permanent_diagnosis(Damaged, FILES_UNMODIFIED, use_another())
            }
            Self::UnusableFile { state: FileState::Incomplete, .. } => transient_diagnosis(
                NotCovered,
                FILES_UNMODIFIED,
                "Wait until the file is fully written, or use `latest` for the most recent \
                 complete file.",
            ),
            Self::UnusableFile { .. } => {
                permanent_diagnosis(Failed, FILES_UNMODIFIED, list_files_advice())
            }
            Self::LockedFile(_) => permanent_diagnosis(
                Key,
                FILES_UNMODIFIED,
                "Pass the file's decryption key with --identity FILE.",
            ),
            Self::NoBase { .. } => transient_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                message![
                    "Take a snapshot with ",
                    Subcommand::SnapshotSave,
                    ". A running agent does this automatically."
                ],
            ),
            Self::Parted { .. } => transient_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                "This is expected after a restore. Otherwise, run `etcdctl endpoint hashkv \
                 --cluster` to check that all members have the same data.",
            ),
            Self::Outvoted { .. } => transient_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                "Replace that member: remove it from the cluster, delete its data directory, and \
                 add the member again.",
            ),
            Self::Replaced { .. } => transient_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                "No action is needed. The agent switches to the new timeline automatically.",
            ),
            Self::RevertTooLarge => permanent_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                "Select fewer objects with -n or a kind, or choose closer recovery points.",
            ),
            Self::NotCovered { .. } => permanent_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                message![
                    "Run ",
                    Subcommand::Timeline,
                    " to list the available recovery points. Pass --snapshot-only to use the \
                     nearest snapshot at or before this point, if one exists."
                ],
            ),
            Self::Gone { wanted, before, gone } => permanent_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                lost_recovery_point_advice(wanted, *before, gone),
            ),
            Self::OtherCluster { wanted, cluster_id } => permanent_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                format!("To select the earlier cluster, use `{wanted}@{cluster_id}`."),
            ),
            Self::SetBack { at, .. } => permanent_diagnosis(
                NotCovered,
                DATA_UNMODIFIED,
                format!(
                    "To select the state from before the rollback, use `{}`.",
                    PointName::At(*at)
                ),
            ),
            Self::Differs { .. } => permanent_diagnosis(
                Damaged,
                DATA_UNMODIFIED,
                message![
                    "Restore from a snapshot with --snapshot-only, and run ",
                    Subcommand::Audit,
                    "."
                ],
            ),
            Self::Unfit { next, .. } => permanent_diagnosis(Failed, SANDBOX_REMOVED, next.clone()),
            Self::NoPlan { key, .. } => transient_diagnosis(
                Damaged,
                ETCD_NOT_STARTED,
                message![
                    format!("Delete {key} from the repository, then run "),
                    Subcommand::NodeRecover.args(["--yes"]),
                    ". Find out who wrote that object, because anyone who can write to that \
                     location can also delete snapshots."
                ],
            ),
            Self::NoCondition => permanent_diagnosis(
                Config,
                ETCD_NOT_STARTED,
                message![
                    "Restore manually on every host. See ",
                    Subcommand::Restore.args(["--help"]),
                    "."
                ],
            ),
            Self::TooFewVoters { voters: 0, .. } => transient_diagnosis(
                NotCovered,
                NOTHING_CHANGED,
                message![
                    "Check with ",
                    Subcommand::NodeStatus,
                    " whether the cluster has already been recovered. A supervisor reports a loss \
                     only if node.on_data_loss is set to recover."
                ],
            ),
            Self::TooFewVoters { .. } => transient_diagnosis(
                NotCovered,
                ETCD_NOT_STARTED,
                message![
                    "Check the listed hosts first, because their data may be newer than any \
                     snapshot. You can back up that data with ",
                    Subcommand::SnapshotImport.args(["DATA-DIR/member/snap/db"]),
                    ". Then start the supervisor on each of those hosts. Pass --give-up NAME only \
                     for a host that is permanently lost."
                ],
            ),
            Self::PlanDiffers { .. } => permanent_diagnosis(
                Failed,
                ETCD_NOT_STARTED,
                "Use the same version of etcdr on all hosts. If the versions already match, the \
                 recovery plan may have been tampered with. In that case, delete its `plan.json` \
                 file from the repository.",
            ),
            Self::AncestorRunning(_) => {
                permanent_diagnosis(NotCovered, SNAPSHOT_NOT_SAVED, LivingAncestor::advice())
            }
            Self::AgentInstall(error) => error.diagnosis(),
            Self::Recover(error) => error.diagnosis(),
            Self::DuringRecovery(error) => error.diagnosis().with_safe(NOTHING_DELETED_NOTE),
            Self::RecoveryRuns => permanent_diagnosis(
                Claimed,
                NOTHING_STOPPED,
                "Wait for the other recovery to finish.",
            ),
            Self::OthersRun(_) => permanent_diagnosis(
                NotCovered,
                NOTHING_STOPPED,
                "Run this command again without --yes to see what to do on each host.",
            ),
            Self::RestoredAt(url) => permanent_diagnosis(
                NotCovered,
                NOTHING_STOPPED,
                message![
                    "Join the restored cluster with ",
                    Subcommand::Recover.args(["--join"]).value(url).args(["--yes"]),
                    "."
                ],
            ),
            Self::OthersUnconfirmed(_) => permanent_diagnosis(
                NotCovered,
                NOTHING_STOPPED,
                "Make sure that etcd is stopped on all of these hosts, because it may still be \
                 running behind a network partition. Then run the command again with \
                 --others-stopped. If a host is lost, add --give-up HOST and keep that host \
                 powered off.",
            ),
            Self::UnknownKeys(_) => permanent_diagnosis(
                Key,
                NOTHING_STOPPED,
                message![
                    "Add these keys to the API server's --encryption-provider-config file, or \
                     choose another source to restore from. To extract the copy of that file that \
                     was saved with a snapshot, run ",
                    Subcommand::SnapshotExport.args(["NAME", "--files", "DIR"]),
                    "."
                ],
            ),
            Self::NoRoom { .. } => permanent_diagnosis(
                Failed,
                NOTHING_STOPPED,
                "Free up space on the disk that contains the data directory.",
            ),
            Self::MissingFile(_) | Self::NothingToUndo => permanent_diagnosis(
                NotCovered,
                NOTHING_STOPPED,
                message!["Run ", Subcommand::Recover, " to see the available options."],
            ),
            Self::HostFile { .. } | Self::HostWrite(_) => permanent_diagnosis(
                Failed,
                NOTHING_DELETED_NOTE,
                "Fix the file, then run the command again.",
            ),
            Self::OtherManifest => permanent_diagnosis(
                Failed,
                NOTHING_DELETED_NOTE,
                "Restore manually, following docs/how-to/restore-a-cluster.md#kubernetes.",
            ),
            Self::StillRuns { .. } | Self::PodSilent { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED_NOTE,
                "Check `journalctl -u kubelet` and the pod's log in /var/log/pods. Then run the \
                 command again to continue.",
            ),
            Self::Join { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED_NOTE,
                "Check that the URL is correct and that etcd is serving requests there, then run \
                 the command again.",
            ),
            Self::OtherData { .. } => permanent_diagnosis(
                Failed,
                NOTHING_DELETED_NOTE,
                "Check that etcd.yaml mounts the restored data directory. The API server has not \
                 been started yet.",
            ),
        }
    }
}

fn permanent_diagnosis(code: ExitCode, safe: &'static str, next: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(code, safe, next)
}

fn transient_diagnosis(code: ExitCode, safe: &'static str, next: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(code, safe, next)
}

/// Returns the advice for a configured file or listen address that cannot be used.
fn file_or_address_advice(source: &io::Error) -> &'static str {
    match source.kind() {
        ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable => {
            "Check that the address belongs to this host and is not in use, or change the address \
             in the configuration."
        }
        ErrorKind::PermissionDenied => {
            "Run etcdr as a user that has the required permissions, or change this setting in \
             the configuration."
        }
        _ => {
            "Check that the path exists and that its contents are valid, or correct the path in \
             the configuration."
        }
    }
}

/// Returns the advice for a recovery point whose changes have disappeared.
fn lost_recovery_point_advice(
    wanted: &str,
    before: Option<Revision>,
    gone: &MissingChanges,
) -> Message {
    let alternative = match before {
        Some(before) => {
            let pinned = gone.pin_earlier_revision(before);
            let name = pinned.map_or_else(|| format!("@r{before}"), |name| name.to_string());
            format!("Use `{name}`, the latest remaining recovery point, or run ")
        }
        None if wanted == PointName::Now.to_string() => {
            "Use `latest` for the latest snapshot, or run ".to_owned()
        }
        None => "Pass --snapshot-only to use the preceding snapshot, or run ".to_owned(),
    };
    message![
        alternative,
        Subcommand::Restore.args(["now", "--fallback"]),
        " to restore the latest remaining state."
    ]
}

// Statements of what is safe after an error.

const NOTHING_CHANGED: &str = "Nothing was changed.";
const NOTHING_CHANGED_OR_DELETED: &str = "Nothing was changed or deleted.";
const SNAPSHOT_NOT_SAVED: &str =
    "No snapshot was saved. etcd and all earlier snapshots are unchanged.";
const SNAPSHOT_MAYBE_SAVED: &str = "etcd and all earlier snapshots are unchanged. If the new \
    snapshot appears in the list of snapshots, it is complete.";
const BACKUPS_UNMODIFIED: &str =
    "No backups were modified. An audit writes nothing except its reports.";
const NOTHING_DELETED: &str = "Nothing was deleted.";
const KEPT_SNAPSHOTS_INTACT: &str = "The snapshots that the retention policy keeps are intact. \
     Others may be listed without their data until a prune succeeds.";
const LISTED_SNAPSHOTS_INTACT: &str = "Some of the selected snapshots may already have been \
    deleted. All other snapshots are unchanged.";
const COPIES_INTACT: &str = "The source repository was not modified. Anything already copied is \
    intact, and partially copied snapshots are never listed.";
const ROTATION_RESUMABLE: &str = "Every snapshot still exists, encrypted to either the old or the \
    new recipients. Run the command again to resume.";
const FILES_UNMODIFIED: &str = "The snapshot files were not modified.";
const DATA_UNMODIFIED: &str = "Neither the repository nor etcd was modified.";
const DRILL_CLEANED_UP: &str = "The repository and the live cluster were not modified. A drill \
    leaves no files behind unless you pass --keep.";
const SANDBOX_REMOVED: &str =
    "The repository and the live cluster were not modified, and the temporary copy was removed.";
const ETCD_NOT_STARTED: &str = "Nothing was changed, and etcd was not started.";
const OLD_DATA_KEPT: &str = "No existing data was deleted, and etcd was not started.";
const NOTHING_STOPPED: &str = "Nothing was stopped or replaced.";

fn list_files_advice() -> Message {
    message!["Run ", Subcommand::SnapshotList, " to see the files and their IDs."]
}

fn copy_files_advice() -> Message {
    message![
        "You can list, inspect, drill and restore external snapshots, and read keys from them. \
         You can also verify or audit them at level content or deeper. For anything else, copy \
         them into an etcdr repository with ",
        Subcommand::Copy.args(["--all", "--to", "URL"]),
        "."
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_init_command_names_the_missing_repository() {
        let missing = RepositoryError::RepositoryMissing {
            location: "file:///b".to_owned(),
            detail: String::new(),
        };
        let error = Error::FurtherMissing { name: "usb".to_owned(), error: Box::new(missing) };

        let diagnosis = error.diagnosis();
        let commands: Vec<_> = diagnosis.next.clone().commands().map(ToString::to_string).collect();
        assert_eq!(commands, ["etcdr init --repository usb --recipient AGE"]);
        assert!(diagnosis.next.to_string().contains(&commands[0]));
    }

    #[test]
    fn the_advice_of_findings_matches_its_typed_form() {
        assert_eq!(use_another().to_string(), crate::verify::USE_ANOTHER);
    }
}
