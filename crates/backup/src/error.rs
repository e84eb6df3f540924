//! The errors of writing, finding and reading backups.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_platform::Error as PlatformError;
use etcdr_restore_engine::kubernetes::AmbiguousKind;
use etcdr_schemas::ExitCode::{Damaged, Failed, Key, NotCovered, RepositoryMissing, Usage};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::FileState;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose, Diagnosis, MemberId, Message, Revision, SnapshotId,
    Subcommand, message,
};
use etcdr_setup::Error as SetupError;
use etcdr_setup::error::copy_files_advice;
use etcdr_setup::error::safe::{
    DATA_UNMODIFIED, NOTHING_CHANGED, NOTHING_STOPPED, SNAPSHOT_NOT_SAVED,
};
use etcdr_setup::trust::memory::changes::MissingChanges;

use crate::archive::PointName;
use crate::save::ancestor::LivingAncestor;
use crate::verify::use_another;

const SNAPSHOT_MAYBE_SAVED: &str = "etcd and all earlier snapshots are unchanged. If the new \
    snapshot appears in the list of snapshots, it is complete.";
const FILES_UNMODIFIED: &str = "The snapshot files were not modified.";
const SANDBOX_REMOVED: &str =
    "The repository and the live cluster were not modified, and the temporary copy was removed.";

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// What runs etcd on this host cannot be read or controlled.
    #[error(transparent)]
    Platform(PlatformError),

    /// The snapshot transfer kept etcd's read transaction open for longer than allowed.
    #[error(
        "the snapshot transfer from etcd exceeded the time limit of {} s (received {taken} of {})",
        limit.as_secs_f32(), ByteCount(*total)
    )]
    HeldTooLong {
        /// The maximum duration of the read transaction.
        limit: Duration,
        /// The number of bytes received.
        taken: u64,
        /// The size of the snapshot in bytes, or `u64::MAX` if it is unknown.
        total: u64,
    },
    /// No etcd endpoint was specified.
    #[error("no etcd endpoint specified")]
    NoEndpoint,
    /// The manifest write timed out, so the snapshot may or may not have been committed.
    #[error(
        "cannot confirm that the manifest of snapshot {id} was written: the storage backend did \
         not respond within {limit:?}"
    )]
    CommitUnsure {
        /// The ID of the snapshot.
        id: SnapshotId,
        /// The timeout that expired.
        limit: Duration,
    },
    /// The cluster is a restored copy of one that is still backed up under the same name.
    #[error("refusing to take over the backups: {0}")]
    AncestorRunning(Box<LivingAncestor>),
    /// The verification level needs random access, but the file is compressed or inside an archive.
    #[error(
        "cannot verify {file}: --level structure and --level semantic need random access to the \
         file, but it is compressed or inside an archive"
    )]
    Packed {
        /// The name of the file.
        file: String,
    },
    /// A Kubernetes resource name matches several resource types.
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousKind),
    /// The selected keys and values exceed the memory limit.
    #[error("the selected keys and values exceed the limit of {} MiB", .most >> 20)]
    TooMuch {
        /// The limit, in bytes.
        most: usize,
    },
    /// A moving name could mean several recovery points.
    #[error(transparent)]
    AmbiguousName(Box<crate::lookup::Ambiguity>),
    /// The output file already exists.
    #[error("{} already exists", path.display())]
    Exists {
        /// The path of the file.
        path: PathBuf,
    },
    /// The sandbox, the data or the API server is unsuitable for opening a recovery point.
    #[error("{what}")]
    Unfit {
        /// A description of the problem.
        what: String,
        /// Advice on how to fix the problem.
        next: Message,
    },
    /// The directory of external snapshots cannot be opened or listed.
    #[error(transparent)]
    Folder(etcdr_repository::Error),
    /// No directory of external snapshots matches the cluster name.
    #[error("no snapshot files found for cluster {cluster}; available clusters: {known}")]
    UnknownCluster {
        /// The requested cluster name.
        cluster: ClusterName,
        /// Some of the available cluster names.
        known: String,
    },
    /// A snapshot name matches no file, or more than one.
    #[error("{name} matches {fitting} of {}", counted(*files, "snapshot file"))]
    UnknownFile {
        /// The requested name.
        name: String,
        /// The number of matching files.
        fitting: usize,
        /// The total number of files.
        files: usize,
    },
    /// The named feature requires snapshot manifests, which external snapshots do not have.
    #[error("{0} requires snapshot manifests, which external snapshots do not have")]
    NeedsManifest(String),
    /// An external snapshot is incomplete, corrupt or unreadable.
    #[error("{name} {}: {reason}", describe_file_state(*state))]
    UnusableFile {
        /// The name of the file.
        name: String,
        /// The state of the file.
        state: FileState,
        /// A description of the problem.
        reason: String,
    },
    /// None of the decryption keys can decrypt the named file.
    #[error(
        "cannot decrypt {0}: the file is encrypted with age, and no matching decryption key was \
         provided"
    )]
    LockedFile(String),
    /// There is no snapshot from which the change archive can continue.
    #[error("the change archive needs a new base snapshot: {why}")]
    NoBase {
        /// The reason why the latest snapshot is unsuitable.
        why: String,
    },
    /// A member's data has diverged from the change archive.
    #[error(
        "etcd's data diverges from the change archive at revision {first}, either because the \
         cluster was restored or because its members are inconsistent: {what}"
    )]
    Parted {
        /// A description of the divergence, including the members involved.
        what: String,
        /// The first revision that was compared.
        first: Revision,
    },
    /// The data of the watched member differs from the data of the majority.
    #[error(
        "member {member} is inconsistent with the majority of the cluster at revision {revision}"
    )]
    Outvoted {
        /// The ID of the watched member.
        member: MemberId,
        /// The revision at which the members were compared.
        revision: Revision,
    },
    /// The cluster's other agents have switched to a newer timeline.
    #[error(
        "cannot continue archiving to the current timeline because a newer timeline \
         ({newest}) has been started"
    )]
    Replaced {
        /// The ID of the newer timeline.
        newest: TimelineId,
    },
    /// No snapshot or segment covers the requested recovery point.
    #[error("no recovery point matches {wanted}{}", nearest_recovery_points_hint(*before, *after))]
    NotCovered {
        /// The requested recovery point.
        wanted: String,
        /// The nearest restorable revision before the requested point, if any.
        before: Option<Revision>,
        /// The nearest restorable revision after the requested point, if any.
        after: Option<Revision>,
    },
    /// The local state shows that the recovery point existed, but the changes leading to it have
    /// disappeared.
    #[error("recovery point `{wanted}` is no longer available: {gone}")]
    Gone {
        /// The requested recovery point.
        wanted: String,
        /// The nearest earlier revision that can still be restored, if it lies between two
        /// snapshots.
        before: Option<Revision>,
        /// The changes that have disappeared.
        gone: Box<MissingChanges>,
    },
    /// The recovery point belongs to an earlier etcd cluster that was backed up under the same
    /// name.
    #[error(
        "{wanted} belongs to an earlier etcd cluster that was backed up under the same cluster \
         name"
    )]
    OtherCluster {
        /// The requested recovery point.
        wanted: PointName,
        /// The ID of the earlier etcd cluster.
        cluster_id: ClusterId,
    },
    /// The recovery point predates a rollback. The cluster has since either not reached that
    /// revision, or reached it with different data.
    #[error("{wanted} refers to a state that was discarded when the cluster was rolled back")]
    SetBack {
        /// The requested recovery point.
        wanted: PointName,
        /// The time at which the cluster was in that state, before the rollback.
        at: DateTime<Utc>,
    },
    /// A recovery point cannot be rebuilt because its base snapshot is corrupt.
    #[error("cannot rebuild revision {revision} from snapshot {base}: {source}")]
    Damaged {
        /// The revision of the recovery point.
        revision: Revision,
        /// The ID of the base snapshot.
        base: SnapshotId,
        /// The error that revealed the corruption.
        source: Box<Self>,
    },
    /// A recovery point cannot be rebuilt because a segment is corrupt.
    #[error("{source}")]
    DamagedSegment {
        /// The object key of the segment.
        key: String,
        /// The nearest earlier revision that can be rebuilt, if any.
        before: Option<Revision>,
        /// The error that revealed the corruption.
        source: Box<Self>,
    },
    /// The HashKV of the rebuilt data differs from the HashKV that a member reported. Stored
    /// reports repeat this message, so it has neither value.
    #[error(
        "hash mismatch at revision {revision}: the rebuilt data has another HashKV than a member \
         reported"
    )]
    Differs {
        /// The revision at which the hashes were compared.
        revision: Revision,
    },
    /// The source of the restore failed verification.
    #[error("cannot restore {name} because it is corrupt: {finding}")]
    CorruptSource {
        /// The name of the backup or the path of the directory.
        name: String,
        /// A description of the first corruption found.
        finding: String,
    },
    /// The database that etcdr built from a source failed verification, although its base passed.
    #[error(
        "cannot restore {name}: the database that etcdr built from it fails a check: {finding}"
    )]
    OutputRejected {
        /// The name of the backup or the path of the directory.
        name: String,
        /// A description of the first defect found.
        finding: String,
        /// The snapshot on which the changes were replayed, if any.
        snapshot: Option<SnapshotId>,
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

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::Platform(error) => error.diagnosis(),
            Self::Damaged { source, .. } | Self::DamagedSegment { source, .. } => {
                source.diagnosis()
            }
            Self::Folder(error) if error.exit_code() == RepositoryMissing => Diagnosis::permanent(
                RepositoryMissing,
                FILES_UNMODIFIED,
                "Check that the URL is correct and that the disk is mounted.",
            ),
            Self::Folder(error) => error.diagnosis().with_safe(FILES_UNMODIFIED),
            Self::HeldTooLong { .. } => Diagnosis::transient(
                Failed,
                SNAPSHOT_NOT_SAVED,
                "Set capture.spool to buffer the snapshot on local disk. Alternatively, increase \
                 capture.rate_limit or capture.max_hold, or use a faster storage backend.",
            ),
            Self::AmbiguousName(ambiguity) => ambiguity.diagnosis(),
            Self::NoEndpoint => Diagnosis::permanent(
                Usage,
                SNAPSHOT_NOT_SAVED,
                "Pass --endpoints or set ETCDCTL_ENDPOINTS.",
            ),
            Self::CommitUnsure { .. } => Diagnosis::transient(
                Failed,
                SNAPSHOT_MAYBE_SAVED,
                message![
                    "Check whether the snapshot appears in ",
                    Subcommand::SnapshotList,
                    ". If the storage backend is always this slow, increase agent.takeover, \
                     because the timeout is half of that setting."
                ],
            ),
            Self::Packed { .. } => Diagnosis::permanent(
                Usage,
                "The file was not modified.",
                "Use --level content to verify the file without extracting it. For a deeper \
                 check, extract or import the file first.",
            ),
            Self::Ambiguous(_) => Diagnosis::permanent(
                Usage,
                NOTHING_CHANGED,
                "Qualify the resource type with its API group.",
            ),
            Self::TooMuch { .. } => Diagnosis::permanent(
                Usage,
                NOTHING_CHANGED,
                "Select one resource type at a time, or use a longer key prefix.",
            ),
            Self::Exists { .. } => Diagnosis::permanent(
                Failed,
                "The existing file was not modified.",
                "Choose another path, or rename the existing file.",
            ),
            Self::UnknownCluster { .. } => Diagnosis::permanent(
                NotCovered,
                FILES_UNMODIFIED,
                "Choose one of the available clusters with --cluster NAME.",
            ),
            Self::UnknownFile { .. } => {
                Diagnosis::permanent(NotCovered, FILES_UNMODIFIED, list_files_advice())
            }
            Self::NeedsManifest(_) => {
                Diagnosis::permanent(Usage, FILES_UNMODIFIED, copy_files_advice())
            }
            Self::UnusableFile { state: FileState::Damaged, .. } => {
                Diagnosis::permanent(Damaged, FILES_UNMODIFIED, use_another())
            }
            Self::UnusableFile { state: FileState::Incomplete, .. } => Diagnosis::transient(
                NotCovered,
                FILES_UNMODIFIED,
                "Wait until the file is fully written, or use `latest` for the most recent \
                 complete file.",
            ),
            Self::UnusableFile { .. } => {
                Diagnosis::permanent(Failed, FILES_UNMODIFIED, list_files_advice())
            }
            Self::LockedFile(_) => Diagnosis::permanent(
                Key,
                FILES_UNMODIFIED,
                "Pass the file's decryption key with --identity FILE.",
            ),
            Self::NoBase { .. } => Diagnosis::transient(
                NotCovered,
                DATA_UNMODIFIED,
                message![
                    "Take a snapshot with ",
                    Subcommand::SnapshotSave,
                    ". A running agent does this automatically."
                ],
            ),
            Self::Parted { .. } => Diagnosis::transient(
                NotCovered,
                DATA_UNMODIFIED,
                "This is expected after a restore. Otherwise, run `etcdctl endpoint hashkv \
                 --cluster` to check that all members have the same data.",
            ),
            Self::Outvoted { .. } => Diagnosis::transient(
                NotCovered,
                DATA_UNMODIFIED,
                "Replace that member: remove it from the cluster, delete its data directory, and \
                 add the member again.",
            ),
            Self::Replaced { .. } => Diagnosis::transient(
                NotCovered,
                DATA_UNMODIFIED,
                "No action is needed. The agent switches to the new timeline automatically.",
            ),
            Self::NotCovered { .. } => Diagnosis::permanent(
                NotCovered,
                DATA_UNMODIFIED,
                message![
                    "Run ",
                    Subcommand::Timeline,
                    " to list the available recovery points. Pass --snapshot-only to use the \
                     nearest snapshot at or before this point, if one exists."
                ],
            ),
            Self::Gone { wanted, before, gone } => Diagnosis::permanent(
                NotCovered,
                DATA_UNMODIFIED,
                lost_recovery_point_advice(wanted, *before, gone),
            ),
            Self::OtherCluster { wanted, cluster_id } => Diagnosis::permanent(
                NotCovered,
                DATA_UNMODIFIED,
                format!("To select the earlier cluster, use `{wanted}@{cluster_id}`."),
            ),
            Self::SetBack { at, .. } => Diagnosis::permanent(
                NotCovered,
                DATA_UNMODIFIED,
                format!(
                    "To select the state from before the rollback, use `{}`.",
                    PointName::At(*at)
                ),
            ),
            Self::Differs { .. } => Diagnosis::permanent(
                Damaged,
                DATA_UNMODIFIED,
                message![
                    "Restore from a snapshot with --snapshot-only, and run ",
                    Subcommand::Audit,
                    "."
                ],
            ),
            Self::Unfit { next, .. } => Diagnosis::permanent(Failed, SANDBOX_REMOVED, next.clone()),
            Self::AncestorRunning(_) => {
                Diagnosis::permanent(NotCovered, SNAPSHOT_NOT_SAVED, LivingAncestor::advice())
            }
            Self::CorruptSource { .. } => {
                Diagnosis::permanent(Damaged, NOTHING_STOPPED, list_sources_advice())
            }
            Self::OutputRejected { name, snapshot, .. } => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                rejected_output_advice(name, *snapshot),
            ),
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            Self::Platform(error) => Some(error),
            _ => None,
        }
    }
}

impl Error {
    /// Converts a shared error of the repository into its own, if that is no longer shared.
    pub(crate) fn unwrap_shared_object_error(self) -> Self {
        let Self::Setup(SetupError::Object(error)) = self else { return self };
        Self::Setup(Arc::try_unwrap(error).map_or_else(SetupError::Object, SetupError::Repository))
    }
}

/// Returns the phrase that follows a file's name in the message of [`Error::UnusableFile`].
const fn describe_file_state(state: FileState) -> &'static str {
    match state {
        FileState::Incomplete => "is incomplete",
        FileState::Damaged => "is corrupt",
        FileState::Listed | FileState::Unreadable => "cannot be read",
    }
}

/// Returns the message suffix that names the nearest recovery points, if there are any.
fn nearest_recovery_points_hint(before: Option<Revision>, after: Option<Revision>) -> String {
    match (before, after) {
        (Some(before), Some(after)) => {
            format!("; the nearest recovery points are @r{before} and @r{after}")
        }
        (Some(nearest), None) | (None, Some(nearest)) => {
            format!("; the nearest recovery point is @r{nearest}")
        }
        (None, None) => String::new(),
    }
}

/// A byte count for messages. `u64::MAX` represents a stream of unknown size.
struct ByteCount(u64);

impl fmt::Display for ByteCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            u64::MAX => f.write_str("an unknown number of bytes"),
            bytes => write!(f, "{bytes} bytes"),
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

fn list_files_advice() -> Message {
    message!["Run ", Subcommand::SnapshotList, " to see the files and their IDs."]
}

/// Returns the advice for a source that a recovery cannot use.
#[must_use]
pub fn list_sources_advice() -> Message {
    message!["Run ", Subcommand::Recover.args(["--restore"]), " to list the other sources."]
}

fn rejected_output_advice(name: &str, snapshot: Option<SnapshotId>) -> Message {
    let older = match snapshot {
        Some(id) => Subcommand::Recover.args(["--to"]).value(id),
        None => Subcommand::Recover.args(["--to", "now"]),
    };
    let mut restore = Subcommand::Restore.command();
    if name.starts_with('/') {
        restore = restore.args(["--file"]);
    }
    message![
        "This does not show that the data is corrupt. To keep every change, stop etcd and run ",
        restore.value(name).args(["--data-dir", "DIR", "--replace"]),
        ", which reports such a finding and continues. To give up the latest changes instead, run ",
        older,
        "."
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_of_findings_matches_its_typed_form() {
        assert_eq!(use_another().to_string(), crate::verify::USE_ANOTHER);
    }
}
