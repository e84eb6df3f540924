//! Why an operation was not carried out. Damage that a check finds is no error, but a finding.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use chrono::{DateTime, Utc};
use etcdr_repository::Repository;
use etcdr_restore_engine::kubernetes::AmbiguousKind;
use etcdr_schemas::diagnose::carried;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{FileState, FindingKind};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterId, ClusterName, MemberId, MessagePart, Revision, SnapshotId};

use crate::archive::MomentName;
use crate::recovery::member::survivor::Survivor;
use crate::recovery::recover::{POD_TIMEOUT, RecoverError};
use crate::setup::trust::memory::changes::MissingChanges;

mod diagnosis;

pub use diagnosis::Work;

/// Why an operation was not carried out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// etcd could not be asked or run, or its stream broke.
    #[error(transparent)]
    Node(#[from] etcdr_node::Error),
    /// A database could not be read or written.
    #[error(transparent)]
    Engine(#[from] etcdr_restore_engine::Error),
    /// The repository could not be read or written, or not opened with these keys.
    #[error(transparent)]
    Repository(#[from] etcdr_repository::Error),
    /// Bytes could not be read or written. An error of ours may travel inside.
    #[error("{}{}", if carried(.0).is_some() { "" } else { "cannot read or write a file: " }, .0)]
    Io(#[from] io::Error),
    /// A worker thread ended early.
    #[error("a worker thread failed: {0}")]
    Worker(#[from] tokio::task::JoinError),

    // Configuration.
    /// One of the further repositories is not there.
    #[error("{error}")]
    FurtherMissing {
        /// Its name.
        name: String,
        /// What is missing.
        #[source]
        error: Box<etcdr_repository::Error>,
    },
    /// The repository holds other programs' files, and more than reading them was asked for.
    #[error("{location} contains external snapshots, which are read-only and have no manifests")]
    OnlyFiles {
        /// Where it is.
        location: String,
    },
    /// A member is needed, and the configuration says that there is none.
    #[error("this command requires a live etcd, but the configuration sets `etcd: none`")]
    NoEtcd,
    /// A repository did not respond within the time allowed for comparing repositories.
    #[error("the repository did not respond in time")]
    NoResponse,
    /// The list of recipients is to be signed by somebody who may not.
    #[error(
        "cannot sign the recipient list: repository.operator_key is set, so only the operator key \
         may sign the list"
    )]
    NotOperator,
    /// Two repositories of the configuration are one.
    #[error(
        "{name} and {other} are the same repository: an object written to one appears in the other"
    )]
    OneRepository {
        /// The one that was to be changed.
        name: String,
        /// The other one.
        other: String,
    },
    /// Nobody can say whether they are.
    #[error("cannot confirm that {name} and {other} are separate repositories: {why}")]
    MaybeOneRepository {
        /// The one that was to be changed.
        name: String,
        /// The other one.
        other: String,
        /// Why it cannot be found out.
        why: String,
    },
    /// A file of this machine that the configuration names.
    #[error("{what}: {source}")]
    Local {
        /// What was tried.
        what: String,
        /// Why it failed.
        source: io::Error,
    },

    // Saving.
    /// etcd's read transaction was open for as long as it may be, and the stream was not over.
    #[error(
        "the snapshot transfer from etcd exceeded the time limit of {} s after only \
         {taken} of {}",
        limit.as_secs_f32(), Bytes(*total)
    )]
    HeldTooLong {
        /// The longest time.
        limit: Duration,
        /// Bytes that had come.
        taken: u64,
        /// Bytes of the whole stream.
        total: u64,
    },
    /// No endpoint was given.
    #[error("no etcd endpoint specified")]
    NoEndpoint,
    /// The manifest may or may not have been written.
    #[error(
        "cannot confirm that the manifest of snapshot {id} was written: the storage backend did \
         not respond within {limit:?}"
    )]
    CommitUnsure {
        /// The snapshot.
        id: SnapshotId,
        /// How long it was waited for.
        limit: Duration,
    },

    // Verifying.
    /// The level needs a file that it can read at random.
    #[error(
        "cannot verify {file}: --level structure and --level semantic need random access to the \
         file, but it is compressed or inside an archive"
    )]
    Packed {
        /// The file.
        file: String,
    },

    // Reading keys.
    /// Several definitions have that name.
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousKind),
    /// There is more than is held at once.
    #[error("the selected keys and values exceed the limit of {} MiB", .most >> 20)]
    TooMuch {
        /// The limit, in bytes.
        most: usize,
    },

    // Exporting.
    /// There is a file of that name.
    #[error("{} already exists", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },

    // Maintenance.
    /// Space could not be reclaimed in etcd.
    #[error(transparent)]
    Reclaim(#[from] crate::recovery::reclaim::Failure),

    // Audits.
    /// Stopped before the first snapshot was checked.
    #[error("the audit was interrupted while it was reading manifests")]
    AuditInterrupted,
    /// There is no report.
    #[error("no audit report found for cluster {cluster}")]
    NoReport {
        /// The cluster.
        cluster: ClusterName,
    },
    /// The newest report is not to be believed.
    #[error("{key}: {message}")]
    BadReport {
        /// Its key.
        key: String,
        /// What is wrong.
        kind: FindingKind,
        /// What is wrong with it, as a sentence.
        message: String,
    },

    // Deleting.
    /// The policy keeps everything.
    #[error("no retention rule specified")]
    NoRule,
    /// Somebody holds it.
    #[error("snapshot {id} is {why}")]
    Held {
        /// The snapshot.
        id: SnapshotId,
        /// `held …`, by whom and why.
        why: String,
    },
    /// A restore would be made of it.
    #[error("cannot delete snapshot {id} because a restore would use it: {why}")]
    NewestSnapshot {
        /// The snapshot.
        id: SnapshotId,
        /// Which it is.
        why: &'static str,
    },
    /// Nobody knows what it is.
    #[error("cannot tell what would be deleted: snapshot {id} has an unusable manifest")]
    UnusableManifest {
        /// The snapshot.
        id: SnapshotId,
    },

    // Copying.
    /// The repository that they are in cannot be read.
    #[error("cannot read the source repository: {0}")]
    CopySource(#[source] etcdr_repository::Error),
    /// The repository that they are copied to does not take them.
    #[error("cannot copy to {location}: {error}")]
    CopyTarget {
        /// Its URL.
        location: String,
        /// Why.
        #[source]
        error: Box<etcdr_repository::Error>,
    },
    /// Source and target are one repository.
    #[error("cannot copy {location} to itself")]
    CopyIntoItself {
        /// Its URL.
        location: String,
    },
    /// Nobody can sign that these are copies, and readers would refuse them.
    #[error(
        "cannot copy to {location} without a signing key: hosts that verify signatures reject \
         backups from another repository unless a signed record authorizes the copy"
    )]
    UnsignedCopy {
        /// URL of the target.
        location: String,
    },
    /// The target has other changes under the name of a history.
    #[error("timeline {history} already exists in {location}, but contains different changes")]
    OtherHistory {
        /// URL of the target.
        location: String,
        /// The history.
        history: HistoryId,
    },

    // Changing keys.
    /// No identity was given: what is there cannot be opened.
    #[error("cannot decrypt the snapshots: no decryption key specified")]
    NoIdentity,
    /// None of the identities opens what is encrypted to the new recipients.
    #[error("none of the decryption keys matches any of the new recipients ({recipients})")]
    UntriedRecipients {
        /// The new recipients.
        recipients: String,
    },
    /// What was copied is encrypted to others than the list of this repository has.
    #[error(
        "snapshot {newest} was copied from another repository and is not encrypted to this \
         repository's recipients"
    )]
    CopiedForOthers {
        /// The newest snapshot.
        newest: SnapshotId,
    },
    /// Snapshots are signed, and there is no key to sign the new ones with.
    #[error("cannot sign the re-encrypted snapshots: no signing key specified")]
    NoSigningKey,
    /// `etcdr.json` is not what this machine knows.
    #[error("the repository's etcdr.json differs from the version recorded on this host: {change}")]
    RepositoryChanged {
        /// How it differs.
        change: String,
    },
    /// Encrypted never falls to plain.
    #[error(
        "cannot remove {removed}: no recipient would remain, so snapshots would no longer be \
         encrypted"
    )]
    LastRecipient {
        /// Who was to be removed.
        removed: String,
    },
    /// It is none of the recipients.
    #[error("{text} is not a recipient of this repository; current recipients: {listed}")]
    UnknownRecipient {
        /// What was typed.
        text: String,
        /// The recipients.
        listed: String,
    },

    // Other programs' files.
    /// The folder of files cannot be opened or listed.
    #[error(transparent)]
    Folder(etcdr_repository::Error),
    /// It is not clear which folder is meant.
    #[error("no snapshot files found for cluster {cluster}; available clusters: {known}")]
    UnknownCluster {
        /// What was asked for.
        cluster: ClusterName,
        /// Some that there are.
        known: String,
    },
    /// The name fits no file, or several.
    #[error("{name} matches {fitting} of {}", counted(*files, "snapshot file"))]
    UnknownFile {
        /// What was asked for.
        name: String,
        /// How many it fits.
        fitting: usize,
        /// How many there are.
        files: usize,
    },
    /// Something was asked for that files cannot give.
    #[error("{0} requires snapshot manifests, which external snapshots do not have")]
    NeedsManifest(String),
    /// The file cannot be used.
    #[error("{name} {}: {reason}", verb(*state))]
    UnusableFile {
        /// Its name.
        name: String,
        /// What it is.
        state: FileState,
        /// Why.
        reason: String,
    },
    /// No identity opens the file.
    #[error(
        "cannot decrypt {0}: the file is encrypted with age, and no matching decryption key was \
         provided"
    )]
    LockedFile(String),

    // The archive.
    /// An object of the repository that is needed and cannot be used.
    #[error(transparent)]
    Object(#[from] Arc<etcdr_repository::Error>),
    /// There is no snapshot from which the stream could go on.
    #[error("the change archive needs a new base snapshot: {why}")]
    NoBase {
        /// Why the last one is of no use.
        why: String,
    },
    /// A member has other rows than the stream.
    #[error(
        "the data diverges at revision {first}, because the cluster was restored or its members \
         are inconsistent: {what}"
    )]
    Parted {
        /// Which members.
        what: String,
        /// The first revision that was compared.
        first: Revision,
    },
    /// The member that is watched holds other data than most of them.
    #[error("the data on member {member} differs from that of the majority at revision {revision}")]
    Outvoted {
        /// The member.
        member: MemberId,
        /// The revision at which they were compared.
        revision: Revision,
    },
    /// The agents of the cluster go on with another history.
    #[error("the change archive now continues on a newer timeline, {newest}")]
    Replaced {
        /// That one.
        newest: HistoryId,
    },
    /// The moment is in no snapshot and in no segment.
    #[error("no recovery point matches {wanted}{}", around(*before, *after))]
    NotCovered {
        /// What was asked for.
        wanted: String,
        /// The nearest revision before it that is.
        before: Option<Revision>,
        /// The nearest after it.
        after: Option<Revision>,
    },
    /// It was covered, as this machine has seen, and the changes that led there are gone.
    #[error("recovery point `{wanted}` is no longer available: {gone}")]
    Gone {
        /// What was asked for.
        wanted: String,
        /// The nearest revision before it that is left, where it is between two snapshots.
        before: Option<Revision>,
        /// What is gone.
        gone: Box<MissingChanges>,
    },
    /// Another etcd cluster had it, which was saved under the same name before.
    #[error(
        "{wanted} belongs to an earlier etcd cluster that was backed up under the same cluster \
         name"
    )]
    OtherCluster {
        /// What was asked for.
        wanted: MomentName,
        /// The other one.
        cluster_id: ClusterId,
    },
    /// The cluster had it before it was set back. It has not come to it again, or with other rows.
    #[error("{wanted} refers to the state of the cluster before a rollback")]
    SetBack {
        /// What was asked for.
        wanted: MomentName,
        /// When it was there.
        at: DateTime<Utc>,
    },
    /// A moment cannot be built from a snapshot, which is damaged.
    #[error("cannot rebuild revision {revision} from snapshot {base}: {source}")]
    Damaged {
        /// The moment.
        revision: Revision,
        /// The snapshot.
        base: SnapshotId,
        /// What was found.
        source: Box<Self>,
    },
    /// A moment cannot be built from a segment, which is damaged.
    #[error("{source}")]
    DamagedSegment {
        /// Its key.
        key: String,
        /// The nearest revision before it that can be built.
        before: Option<Revision>,
        /// What was found.
        source: Box<Self>,
    },
    /// What was written is not what a member said that it held.
    #[error(
        "hash mismatch at revision {revision}: the rebuilt data has HashKV {found}, but a member \
         reported {expected}"
    )]
    Differs {
        /// The revision.
        revision: Revision,
        /// The hash of what was written.
        found: u32,
        /// That of the member.
        expected: u32,
    },

    // Drills.
    /// There is no repository that a report could be of, or it cannot be reached.
    #[error("cannot run the drill, so there is no verdict on the backup: {0}")]
    NoDrill(#[source] Box<Self>),
    /// It was asked to end.
    #[error("the drill was interrupted; its temporary resources have been cleaned up")]
    DrillInterrupted,

    // Opening a moment.
    /// The sandbox, the data or the API server do not suit.
    #[error("{what}")]
    Unfit {
        /// What happened.
        what: String,
        /// What to do.
        next: String,
        /// The parts of `next`; empty if it is plain text.
        next_parts: Vec<MessagePart>,
    },

    // A node's recovery.
    /// A file of this machine.
    #[error("cannot move the restored data into place: {0}")]
    Install(io::Error),
    /// What is in the place of the plan is none that was confirmed.
    #[error(
        "cannot create a recovery plan: {key} already exists in the repository and is invalid: \
         {reason}"
    )]
    NoPlan {
        /// Its key in the repository.
        key: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The store does not let exactly one plan win.
    #[error("the storage backend does not support conditional writes (If-None-Match)")]
    NoCondition,
    /// Voters have not declared their data lost.
    #[error(
        "only {declared} of {voters} voting members have declared that they lost their data; \
         declarations are missing from {}{}",
        silent.join(", "), survivors.iter().map(|one| format!("; {one}")).collect::<String>()
    )]
    TooFewVoters {
        /// Voters that have.
        declared: usize,
        /// All voters.
        voters: usize,
        /// Names of the others.
        silent: Vec<String>,
        /// Those of them that answer.
        survivors: Vec<Survivor>,
    },
    /// What was restored is not what the plan says.
    #[error("the restore would create cluster {found}, but the recovery plan specifies {planned}")]
    PlanDiffers {
        /// The cluster that the restore comes to.
        found: ClusterId,
        /// That of the plan.
        planned: ClusterId,
    },

    // A host's recovery.
    /// A recovery cannot proceed.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// Another recovery holds the lock.
    #[error("another `etcdr recover` is running on this host")]
    RecoveryRuns,
    /// Other members answer.
    #[error("refusing to create a second cluster: etcd is still running on {}", .0.join(", "))]
    OthersRun(Vec<String>),
    /// The cluster was restored on another host.
    #[error(
        "refusing to start etcd on its old data: the cluster was restored on another host ({0})"
    )]
    RestoredAt(String),
    /// Other members are silent, and may run where this host does not reach them.
    #[error("cannot tell whether etcd is stopped on {}", .0.join(", "))]
    OthersUnconfirmed(Vec<String>),
    /// The API server lacks keys of encryption at rest.
    #[error(
        "this host's API server lacks the encryption-at-rest keys needed to decrypt the data: {}",
        .0.join(", ")
    )]
    UnknownKeys(Vec<String>),
    /// A file without which the control plane does not start.
    #[error("{} is missing, and no snapshot contains it", .0.display())]
    MissingFile(PathBuf),
    /// The old data and the new do not both fit.
    #[error(
        "not enough disk space: the restore needs {} MiB, but only {} MiB is free",
        needed >> 20, free >> 20
    )]
    NoRoom {
        /// Bytes that are needed.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// There is nothing to go back to.
    #[error("nothing to undo: no recovery has moved any data aside on this host")]
    NothingToUndo,
    /// A file of this machine.
    #[error("{}: {source}", path.display())]
    HostFile {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: io::Error,
    },
    /// The journal or a manifest cannot be written.
    #[error(transparent)]
    HostWrite(etcdr_restore_engine::Error),
    /// The flags in the manifest of etcd cannot be edited.
    #[error(
        "cannot set --initial-cluster in the static pod manifest etcd.yaml: etcdr cannot edit \
         etcd's flags in that file"
    )]
    OtherManifest,
    /// The kubelet did not end a pod.
    #[error("{program} is still running {} s after it was told to stop", POD_TIMEOUT.as_secs())]
    StillRuns {
        /// The program.
        program: &'static str,
    },
    /// The kubelet did not start a pod, or it does not work.
    #[error(
        "{program} is still not ready {} s after its static pod manifest was restored: {reason}",
        POD_TIMEOUT.as_secs()
    )]
    PodSilent {
        /// The program.
        program: &'static str,
        /// What came instead of an answer.
        reason: String,
    },
    /// The restored cluster does not take this member.
    #[error("cannot join the cluster at {url}: {source}")]
    Join {
        /// Where it was asked.
        url: String,
        /// What came of it.
        source: etcdr_node::Error,
    },
    /// etcd runs on something else than what was restored.
    #[error(
        "etcd is not running on the restored data: its HashKV at revision {revision} is {found} \
         instead of {wanted}"
    )]
    OtherData {
        /// The revision.
        revision: Revision,
        /// What etcd says.
        found: u32,
        /// What was computed.
        wanted: u32,
    },
}

impl Error {
    /// An error of opening a repository, which is one of the further ones where it has a name.
    pub(crate) fn of_opening(error: etcdr_repository::Error, further: Option<&str>) -> Self {
        match further {
            Some(name) if is_missing(&error) => {
                Self::FurtherMissing { name: name.to_owned(), error: Box::new(error) }
            }
            _ => error.into(),
        }
    }

    /// That a repository does not take the copies.
    pub(crate) fn target(to: &Repository, error: etcdr_repository::Error) -> Self {
        Self::CopyTarget { location: to.location().to_string(), error: Box::new(error) }
    }

    /// Whether there is no repository.
    #[must_use]
    pub const fn is_missing(&self) -> bool {
        match self {
            Self::Repository(error) => is_missing(error),
            Self::FurtherMissing { .. } => true,
            _ => false,
        }
    }

    /// The error of an object as its repository gave it, where nobody else has it any more.
    pub(crate) fn of_repository(self) -> Self {
        match self {
            Self::Object(error) => {
                Arc::try_unwrap(error).map_or_else(Self::Object, Self::Repository)
            }
            error => error,
        }
    }

    /// Whether an object was deleted after it was listed, as short segments are that an agent has
    /// packed. Whoever looks again finds the pack.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        let gone = |error: &etcdr_repository::Error| {
            error.store_fault() == Some(etcdr_repository::StoreFault::Missing)
        };
        match self {
            Self::Repository(error) => gone(error),
            Self::Engine(etcdr_restore_engine::Error::Source { source }) => {
                let inner =
                    carried(source).map(|error| error as &(dyn std::error::Error + 'static));
                inner.and_then(|error| error.downcast_ref()).is_some_and(gone)
            }
            _ => false,
        }
    }
}

const fn is_missing(error: &etcdr_repository::Error) -> bool {
    use etcdr_repository::Error::{BucketMissing, RepositoryMissing};
    matches!(error, RepositoryMissing { .. } | BucketMissing { .. })
}

const fn verb(state: FileState) -> &'static str {
    match state {
        FileState::Incomplete => "is incomplete",
        FileState::Damaged => "is corrupt",
        FileState::Listed | FileState::Unreadable => "cannot be read",
    }
}

fn around(before: Option<Revision>, after: Option<Revision>) -> String {
    match (before, after) {
        (Some(before), Some(after)) => {
            format!("; the nearest recovery points are @r{before} and @r{after}")
        }
        (Some(one), None) | (None, Some(one)) => format!("; the nearest recovery point is @r{one}"),
        (None, None) => String::new(),
    }
}

/// A number of bytes; `u64::MAX` for a stream that did not announce its size.
struct Bytes(u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            u64::MAX => f.write_str("an unknown number of bytes"),
            bytes => write!(f, "{bytes} bytes"),
        }
    }
}
