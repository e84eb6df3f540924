//! Defines the error type of all operations. Corruption that a check detects is a finding, not an
//! error.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use chrono::{DateTime, Utc};
use etcdr_repository::Repository;
use etcdr_restore_engine::kubernetes::AmbiguousKind;
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{FileState, FindingKind};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, MemberId, Message, Revision, SnapshotId};

use self::recover::RecoverError;
use self::restore::RestoreRefusal;
use crate::archive::PointName;
use crate::install::InstallError;
use crate::node::survivor::Survivor;
use crate::save::ancestor::LivingAncestor;
use crate::setup::trust::memory::changes::MissingChanges;
use crate::support::wait::POD_START_STOP_TIMEOUT;

mod diagnosis;
pub(crate) mod recover;
pub(crate) mod restore;

pub use diagnosis::OperationKind;

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to etcd failed, etcd could not be started, or a stream from etcd was interrupted.
    #[error(transparent)]
    Node(#[from] etcdr_node::Error),
    /// A database could not be read or written.
    #[error(transparent)]
    Engine(#[from] etcdr_restore_engine::Error),
    /// The repository could not be read or written, or could not be opened with the given keys.
    #[error(transparent)]
    Repository(#[from] etcdr_repository::Error),
    /// An I/O error, which may wrap another etcdr error.
    #[error(
        "{}{}",
        if wrapped_error(.0).is_some() { "" } else { "cannot read or write a file: " },
        .0
    )]
    Io(#[from] io::Error),
    /// A worker thread panicked or was canceled.
    #[error("a worker thread failed: {0}")]
    Worker(#[from] tokio::task::JoinError),

    // Configuration.
    /// A secondary repository does not exist.
    #[error("{error}")]
    FurtherMissing {
        /// The name of the secondary repository.
        name: String,
        /// The error from opening the repository.
        #[source]
        error: Box<etcdr_repository::Error>,
    },
    /// The operation is not supported on a repository of external snapshots, which is read-only.
    #[error("{location} contains external snapshots, which are read-only and have no manifests")]
    OnlyFiles {
        /// The URL of the repository.
        location: String,
    },
    /// The operation needs a running etcd member, but the configuration sets `etcd: none`.
    #[error(
        "this command requires a running etcd cluster, but the configuration sets `etcd: none`"
    )]
    NoEtcd,
    /// A repository did not respond within the time allowed for comparing repositories.
    #[error("the repository did not respond in time")]
    NoResponse,
    /// The recipient list would be signed with a key other than the operator key.
    #[error(
        "cannot sign the recipient list: repository.operator_key is set, so only the operator key \
         may sign the list"
    )]
    NotOperator,
    /// Two configured repositories refer to the same storage location.
    #[error(
        "{name} and {other} are the same repository: an object written to one appears in the other"
    )]
    OneRepository {
        /// The name of the repository that would have been modified.
        name: String,
        /// The name of the other repository.
        other: String,
    },
    /// Two configured repositories could not be confirmed to be separate.
    #[error("cannot confirm that {name} and {other} are separate repositories: {why}")]
    MaybeOneRepository {
        /// The name of the repository that would have been modified.
        name: String,
        /// The name of the other repository.
        other: String,
        /// The reason why the check was inconclusive.
        why: String,
    },
    /// A local file or listen address from the configuration cannot be used.
    #[error("{what}: {source}")]
    Local {
        /// A description of the operation that failed.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },

    // Saving.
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
    /// The configured recipients share none with the repository, and no snapshot has used them.
    #[error(
        "refusing to encrypt to {}: no key of the repository could decrypt the backups, because \
         its recipients are {}",
        configured.join(", "), listed.join(", ")
    )]
    UnlistedRecipients {
        /// The recipients from the configuration or the command line.
        configured: Vec<String>,
        /// The recipients in `etcdr.json`.
        listed: Vec<String>,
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

    // Verifying.
    /// The verification level needs random access, but the file is compressed or inside an archive.
    #[error(
        "cannot verify {file}: --level structure and --level semantic need random access to the \
         file, but it is compressed or inside an archive"
    )]
    Packed {
        /// The name of the file.
        file: String,
    },

    // Reading keys.
    /// A Kubernetes resource name matches several resource types.
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousKind),
    /// The selected keys and values exceed the memory limit.
    #[error("the selected keys and values exceed the limit of {} MiB", .most >> 20)]
    TooMuch {
        /// The limit, in bytes.
        most: usize,
    },

    // Restoring.
    /// A moving name could mean several recovery points.
    #[error(transparent)]
    AmbiguousName(Box<crate::lookup::Ambiguity>),
    /// The result of a restore would be harmful.
    #[error("refusing to restore: {0}")]
    Restore(RestoreRefusal),

    // Exporting.
    /// The output file already exists.
    #[error("{} already exists", path.display())]
    Exists {
        /// The path of the file.
        path: PathBuf,
    },

    // Maintenance.
    /// Space could not be reclaimed in etcd.
    #[error(transparent)]
    Reclaim(#[from] crate::maintenance::reclaim::Failure),

    // Audits.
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

    // Deleting.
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

    // Copying.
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

    // Changing keys.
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

    // External snapshots.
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

    // The change archive.
    /// A required repository object is unusable. The error is shared, so that it can be returned
    /// more than once.
    #[error(transparent)]
    Object(#[from] Arc<etcdr_repository::Error>),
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
    /// The objects that differ between two points exceed the memory limits of a revert.
    #[error("cannot revert: too much has changed between the two recovery points")]
    RevertTooLarge,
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

    // Drills.
    /// The drill could not start because the repository is missing or unreachable, so there is no
    /// report.
    #[error("cannot run the drill, so the backup was not verified: {0}")]
    NoDrill(#[source] Box<Self>),
    /// The drill was stopped by a signal.
    #[error("the drill was interrupted; its temporary resources have been cleaned up")]
    DrillInterrupted,

    // Opening a recovery point.
    /// The sandbox, the data or the API server is unsuitable for opening a recovery point.
    #[error("{what}")]
    Unfit {
        /// A description of the problem.
        what: String,
        /// Advice on how to fix the problem.
        next: Message,
    },

    // Recovery by the supervisor (`etcdr node`).
    /// The restored data could not be moved into the data directory.
    #[error("cannot move the restored data into place: {0}")]
    Install(io::Error),
    /// The object at the recovery plan's key is not a valid, confirmed plan.
    #[error(
        "cannot create a recovery plan: {key} already exists in the repository and is invalid: \
         {reason}"
    )]
    NoPlan {
        /// The object key of the plan.
        key: String,
        /// The reason why the object is invalid.
        reason: String,
    },
    /// The storage backend does not support conditional writes, which are needed to agree on one
    /// recovery plan.
    #[error("the storage backend does not support conditional writes (If-None-Match)")]
    NoCondition,
    /// Some voting members have not declared that they lost their data.
    #[error(
        "{}{}",
        describe_declared_losses(*declared, *voters, silent),
        survivors.iter().map(|survivor| format!("; {survivor}")).collect::<String>()
    )]
    TooFewVoters {
        /// The number of voting members that have declared their data lost.
        declared: usize,
        /// The total number of voting members.
        voters: usize,
        /// The names of the voting members that have made no declaration.
        silent: Vec<String>,
        /// The members without a declaration that still respond.
        survivors: Vec<Survivor>,
    },
    /// The restore would create a different etcd cluster than the recovery plan specifies.
    #[error(
        "the restored cluster would have ID {found}, but the recovery plan specifies \
             {planned}"
    )]
    PlanDiffers {
        /// The ID of the cluster that the restore would create.
        found: ClusterId,
        /// The cluster ID in the recovery plan.
        planned: ClusterId,
    },

    /// The cluster is a restored copy of one that is still backed up under the same name.
    #[error("refusing to take over the backups: {0}")]
    AncestorRunning(Box<LivingAncestor>),
    /// The agent cannot be installed.
    #[error(transparent)]
    AgentInstall(#[from] InstallError),

    // Recovery of a kubeadm host (`etcdr recover`).
    /// A recovery cannot proceed.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A step of a recovery failed after the recovery had begun to change the host.
    #[error(transparent)]
    DuringRecovery(Box<Error>),
    /// Another recovery holds the lock.
    #[error("another `etcdr recover` is running on this host")]
    RecoveryRuns,
    /// etcd is still running on the listed members.
    #[error("refusing to create a second cluster: etcd is still running on {}", .0.join(", "))]
    OthersRun(Vec<String>),
    /// The cluster was already restored on the host with this URL.
    #[error(
        "refusing to start etcd with its old data: the cluster was restored on another host ({0})"
    )]
    RestoredAt(String),
    /// The listed members do not respond, and may still be running behind a network partition.
    #[error("cannot confirm that etcd is stopped on {}", .0.join(", "))]
    OthersUnconfirmed(Vec<String>),
    /// The API server lacks the listed encryption-at-rest keys.
    #[error(
        "this host's API server lacks the encryption-at-rest keys needed to decrypt the data: {}",
        .0.join(", ")
    )]
    UnknownKeys(Vec<String>),
    /// A file that the control plane needs is missing, and no snapshot contains it.
    #[error("the required file {} is missing, and no snapshot has a copy of it", .0.display())]
    MissingFile(PathBuf),
    /// There is not enough disk space for both the old and the restored data.
    #[error(
        "not enough disk space: the restore needs {} MiB, but only {} MiB is free",
        needed >> 20, free >> 20
    )]
    NoRoom {
        /// The required space, in bytes.
        needed: u64,
        /// The available space, in bytes.
        free: u64,
    },
    /// No earlier recovery on this host can be undone.
    #[error("nothing to undo: no recovery has moved any data aside on this host")]
    NothingToUndo,
    /// A file on this host cannot be read or modified.
    #[error("{}: {source}", path.display())]
    HostFile {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The recovery journal or a static pod manifest cannot be written.
    #[error(transparent)]
    HostWrite(etcdr_restore_engine::Error),
    /// The flags in etcd's static pod manifest cannot be edited.
    #[error(
        "cannot set --initial-cluster in the static pod manifest etcd.yaml: etcd's flags are not \
         in a format that etcdr can edit"
    )]
    OtherManifest,
    /// The kubelet did not stop a pod in time.
    #[error(
        "{program} did not stop within {} seconds",
        POD_START_STOP_TIMEOUT.as_secs()
    )]
    StillRuns {
        /// The name of the program that is still running.
        program: &'static str,
    },
    /// A pod did not start or did not become ready in time.
    #[error(
        "{program} did not become ready within {} seconds after its static pod was enabled: \
         {reason}",
        POD_START_STOP_TIMEOUT.as_secs()
    )]
    PodSilent {
        /// The name of the program that is not ready.
        program: &'static str,
        /// The reason why the readiness check failed.
        reason: String,
    },
    /// This member could not join the restored cluster.
    #[error("cannot join the cluster at {url}: {source}")]
    Join {
        /// The URL of the restored cluster.
        url: String,
        /// The error from the join request.
        source: etcdr_node::Error,
    },
    /// etcd is running on data other than the restored data.
    #[error(
        "etcd is serving unexpected data: its HashKV at revision {revision} is {found} \
         instead of {wanted}"
    )]
    OtherData {
        /// The revision at which the hashes were compared.
        revision: Revision,
        /// The HashKV that etcd reports.
        found: u32,
        /// The HashKV computed from the restored data.
        wanted: u32,
    },
}

impl Error {
    /// Converts an error from opening a repository. `secondary_name` is the repository's name if it
    /// is a secondary one.
    pub(crate) fn from_open_error(
        error: etcdr_repository::Error,
        secondary_name: Option<&str>,
    ) -> Self {
        match secondary_name {
            Some(name) if is_repository_missing(&error) => {
                Self::FurtherMissing { name: name.to_owned(), error: Box::new(error) }
            }
            _ => error.into(),
        }
    }

    /// Wraps an error from the destination repository of a copy.
    pub(crate) fn from_copy_target_error(to: &Repository, error: etcdr_repository::Error) -> Self {
        Self::CopyTarget { location: to.location().to_string(), error: Box::new(error) }
    }

    /// Returns `true` if the repository or its bucket does not exist.
    #[must_use]
    pub const fn is_missing(&self) -> bool {
        match self {
            Self::Repository(error) => is_repository_missing(error),
            Self::FurtherMissing { .. } => true,
            _ => false,
        }
    }

    /// Converts [`Error::Object`] into [`Error::Repository`] if the inner error is no longer
    /// shared.
    pub(crate) fn unwrap_shared_object_error(self) -> Self {
        match self {
            Self::Object(error) => {
                Arc::try_unwrap(error).map_or_else(Self::Object, Self::Repository)
            }
            error => error,
        }
    }

    /// Returns `true` if the repository was read, and has no such snapshot or cluster.
    pub(crate) const fn is_unknown_name(&self) -> bool {
        use etcdr_repository::Error::{UnknownCluster, UnknownSnapshot};
        matches!(self, Self::Repository(UnknownSnapshot { .. } | UnknownCluster { .. }))
    }

    /// Returns the repository's error, even if it occurred while the engine was reading.
    pub(crate) fn repository_error(&self) -> Option<&etcdr_repository::Error> {
        use etcdr_restore_engine::Error::{Read, Source};
        match self {
            Self::Repository(error) => Some(error),
            Self::Object(error) => Some(error),
            Self::Engine(Source { source } | Read { source, .. }) => {
                (wrapped_error(source)? as &(dyn std::error::Error + 'static)).downcast_ref()
            }
            _ => None,
        }
    }

    /// Returns `true` if an object was deleted after it was listed, for example a short segment
    /// that an agent has merged. A retry finds the merged segment.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        let fault = self.repository_error().and_then(etcdr_repository::Error::store_fault);
        fault == Some(etcdr_repository::StoreFault::Missing)
    }
}

const fn is_repository_missing(error: &etcdr_repository::Error) -> bool {
    use etcdr_repository::Error::{BucketMissing, RepositoryMissing};
    matches!(error, RepositoryMissing { .. } | BucketMissing { .. })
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

/// Describes who has reported data loss. The voters are known only from those reports.
fn describe_declared_losses(declared: usize, voters: usize, silent: &[String]) -> String {
    if voters == 0 {
        return "no member of this host's current cluster has reported data loss".to_owned();
    }
    format!(
        "only {declared} of {voters} voting members have reported data loss; still waiting for {}",
        silent.join(", ")
    )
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
