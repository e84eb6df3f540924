//! This crate's error type, and the diagnosis of each error.

use std::borrow::Cow;
use std::io;
use std::time::Duration;

use etcdr_schemas::diagnose::{take_wrapped_error, wrap_in_io_error};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::manifest::ManifestError;
use etcdr_schemas::secrets::hide_in_answer;
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose, Diagnosis, ExitCode, Message, Sha256Digest, SnapshotId,
    Subcommand, message,
};
use response::StoreErrorResponse;

mod fault;
pub(crate) mod response;

pub use fault::StoreFault;
pub(crate) use fault::{IdentityFailure, RepositoryGone, RequestTimeout};

/// An error from a caller's [`crate::Tap`], which is passed through unchanged.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The `operation` of an [`Error::Store`] for a failed write. It also appears in the message.
pub(crate) const WRITE_OPERATION: &str = "write";

/// An error from a repository operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A repository URL is invalid.
    #[error("invalid repository URL {text:?}: {reason}")]
    BadLocation {
        /// The URL as given, with secrets removed.
        text: String,
        /// The reason why the URL is invalid.
        reason: String,
    },
    /// The parent directory of a new local repository does not exist.
    #[error("cannot create the repository directory {path}: its parent directory does not exist")]
    ParentMissing {
        /// The path of the repository directory.
        path: String,
    },
    /// No repository exists at the location.
    #[error("no repository found at {location}: {detail}")]
    RepositoryMissing {
        /// The repository URL.
        location: String,
        /// A description of the missing directory or object.
        detail: String,
    },
    /// `init` was run on a location that already contains a repository.
    #[error("a repository already exists at {location} (ID {id})")]
    AlreadyRepository {
        /// The repository URL.
        location: String,
        /// The ID of the existing repository.
        id: String,
    },
    /// The repository uses a newer format than this version supports.
    #[error(
        "the repository at {location} uses format {found}, but this version of etcdr supports \
         only format 1"
    )]
    UnknownFormat {
        /// The repository URL.
        location: String,
        /// The format version in `etcdr.json`.
        found: u64,
    },
    /// No recipient was specified, and encryption was not explicitly disabled.
    #[error("no encryption recipient was specified")]
    NoRecipients,
    /// An encryption recipient is invalid.
    #[error("invalid recipient {text:?}: {reason}")]
    BadRecipient {
        /// The recipient as given. Recipients are public keys, so they are safe to print.
        text: String,
        /// The reason why the recipient is invalid.
        reason: String,
    },
    /// A snapshot name cannot be parsed.
    #[error("invalid snapshot name {text:?}: {reason}")]
    BadName {
        /// The name as given.
        text: String,
        /// The reason why the name is invalid.
        reason: String,
    },
    /// No snapshot matches the name.
    #[error("snapshot {name} not found in cluster {cluster}{}", ClosestMatchesSuffix(nearest))]
    UnknownSnapshot {
        /// The name of the cluster that was searched.
        cluster: ClusterName,
        /// The requested snapshot name.
        name: String,
        /// Up to five snapshot IDs that are the closest matches.
        nearest: Vec<SnapshotId>,
    },
    /// Several snapshots match the name.
    #[error("{name:?} matches {count} snapshots of cluster {cluster}: {}", CommaSeparated(first))]
    AmbiguousSnapshot {
        /// The name of the cluster that was searched.
        cluster: ClusterName,
        /// The requested snapshot name.
        name: String,
        /// The number of matching snapshots.
        count: usize,
        /// The IDs of the newest matching snapshots, at most five.
        first: Vec<SnapshotId>,
    },
    /// A snapshot name is ambiguous, because several etcd clusters use the same cluster name.
    #[error("snapshot name {name} is ambiguous because the cluster name {cluster} is used by {}: \
             {}",
        ClusterCount(clusters.len()), NewestSnapshotPerCluster(clusters))]
    TwoClusters {
        /// The shared cluster name.
        cluster: ClusterName,
        /// The requested snapshot name.
        name: String,
        /// The ID and the newest snapshot of each etcd cluster.
        clusters: Vec<(ClusterId, SnapshotId)>,
    },
    /// The repository contains no cluster with the given name.
    #[error(
        "cluster {cluster} was not found in the repository; available clusters: {}",
        CommaSeparated(known)
    )]
    UnknownCluster {
        /// The requested cluster name.
        cluster: ClusterName,
        /// The names of up to 20 clusters in the repository.
        known: Vec<ClusterName>,
    },
    /// A cluster has no snapshot, and no deletion was logged.
    #[error("the repository has no snapshot of cluster {cluster}")]
    NoSnapshots {
        /// The requested cluster name.
        cluster: ClusterName,
    },
    /// A cluster has more snapshots than a listing can hold.
    #[error("cluster {cluster} exceeds etcdr's limit of {limit} snapshots per cluster")]
    TooManySnapshots {
        /// The name of the cluster.
        cluster: ClusterName,
        /// The maximum number of snapshots per cluster.
        limit: usize,
    },
    /// Another process wrote the object first.
    #[error("{key} already exists: another process wrote it first")]
    AlreadyExists {
        /// The object key.
        key: String,
    },

    /// A retention policy is invalid.
    #[error("invalid retention policy: {what}")]
    BadPolicy {
        /// The reason why the policy is invalid.
        what: String,
    },

    /// The data is encrypted, but no decryption key was given.
    #[error(
        "cannot decrypt {key} because no decryption key was given (the data is encrypted to {})",
        CommaSeparated(recipients)
    )]
    NoIdentity {
        /// The object key or path of the encrypted data.
        key: String,
        /// The recipients listed in the manifest.
        recipients: Vec<String>,
    },
    /// None of the given decryption keys can decrypt the data.
    #[error(
        "cannot decrypt {key}: none of the decryption keys match; the data is encrypted to {}",
        CommaSeparated(recipients)
    )]
    WrongIdentity {
        /// The object key or path of the encrypted data.
        key: String,
        /// The recipients listed in the manifest.
        recipients: Vec<String>,
    },
    /// A key file or CA bundle is invalid.
    #[error("cannot use {origin}: {reason}")]
    BadKey {
        /// The path or other source of the key.
        origin: String,
        /// The reason why the file is invalid. It never includes the file's contents.
        reason: String,
    },
    /// A public key is configured, but the manifest has no signature.
    #[error(
        "the manifest of snapshot {id} is not signed, but a signature is required because a \
         public key is configured"
    )]
    Unsigned {
        /// The ID of the unsigned snapshot.
        id: SnapshotId,
    },
    /// A manifest's signature does not match the manifest and the public key.
    #[error("the manifest of snapshot {id} has an invalid signature: {reason}")]
    BadSignature {
        /// The ID of the snapshot.
        id: SnapshotId,
        /// The reason why the signature is invalid.
        reason: String,
    },
    /// An object belongs to another repository, and no valid record shows that it was copied here.
    #[error(
        "{what} belongs to repository {found}, not to this repository ({expected}), and is not \
         an authorized copy"
    )]
    OtherRepository {
        /// A description of the object.
        what: String,
        /// The ID of the repository that the object was originally written to.
        found: String,
        /// The ID of this repository.
        expected: String,
    },
    /// The recipients listed in the repository's `etcdr.json` cannot be trusted.
    #[error(
        "cannot trust the encryption recipients listed in the repository's etcdr.json: {reason}"
    )]
    UntrustedRecipients {
        /// The reason why the recipients are not trusted.
        reason: String,
    },
    /// A change of the recipients would replace the signature of `etcdr.json` with another key's.
    #[error(
        "cannot change the recipients: etcdr.json has no valid signature from this signing key, so \
         other hosts would reject the new list"
    )]
    OtherInfoSigner,
    /// A deletion from a signed repository would be logged without a valid signature.
    #[error("cannot delete signed backups: {reason}, so every audit would report them as lost")]
    UnsignedDeletion {
        /// What is wrong with the signing key.
        reason: &'static str,
    },
    /// A stored report does not match its signature.
    #[error("{key} has an invalid signature: {reason}")]
    BadReportSignature {
        /// The object key of the report.
        key: String,
        /// The reason why the signature is invalid.
        reason: String,
    },
    /// Encryption failed, for example because an age plugin is not installed.
    #[error("cannot encrypt the data: {reason}")]
    Encrypt {
        /// The error message from age.
        reason: String,
    },

    /// A manifest may or may not have been written, and the write could not be undone.
    #[error("cannot determine whether the manifest of snapshot {id} was written: {cause}")]
    CommitUnsure {
        /// The ID of the snapshot.
        id: SnapshotId,
        /// The error that occurred while writing the manifest.
        cause: Box<Error>,
    },

    /// A request to the storage backend failed or was rejected.
    #[error("cannot {operation} {}: {fault}: {}{}",
        key_or_root(key), StoreErrorMessage(said), RetryTimeSuffix(*waited))]
    Store {
        /// The operation that failed, such as `read`.
        operation: &'static str,
        /// The object key, relative to the repository's root.
        key: String,
        /// The classified cause of the failure.
        fault: StoreFault,
        /// The underlying error from the backend or its client. It is not exposed as the `source`,
        /// because the message already summarizes it and its long text would be printed too.
        said: Box<object_store::Error>,
        /// The time spent on the request and its retries before giving up.
        waited: Duration,
    },
    /// A storage variable in the environment or the credentials file has an invalid value.
    #[error("{name} {reason}")]
    BadVariable {
        /// The name of the variable. The value is omitted, because it may be a secret.
        name: String,
        /// The reason why the value is invalid.
        reason: String,
    },
    /// The storage settings are incomplete or inconsistent.
    #[error("invalid storage settings for {location}: {reason}")]
    BadStoreSettings {
        /// The repository URL.
        location: String,
        /// The error message from the backend's client.
        reason: String,
    },
    /// The repository's bucket does not exist.
    #[error("the bucket for {location} does not exist")]
    BucketMissing {
        /// The repository URL.
        location: String,
    },
    /// A panic was caught, which indicates a bug.
    #[error("internal error: {what}")]
    Panicked {
        /// The panic message.
        what: String,
    },
    /// A local file could not be read.
    #[error("cannot read {path}: {source}")]
    File {
        /// The path of the file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// A manifest refers to snapshot data that does not exist.
    #[error("the snapshot data object {key} is missing")]
    ImageMissing {
        /// The object key of the snapshot data.
        key: String,
    },
    /// A stored object does not have the expected size.
    #[error("size mismatch for {key}: expected {expected} bytes, found {found}")]
    SizeMismatch {
        /// The object key.
        key: String,
        /// The size recorded in the manifest, in bytes.
        expected: u64,
        /// The size of the stored object, in bytes.
        found: u64,
    },
    /// A SHA-256 checksum does not match.
    #[error("checksum mismatch in {what} of {key}: expected SHA-256 {expected}, found {found}")]
    DigestMismatch {
        /// The object key.
        key: String,
        /// The part that was hashed, such as `the stored bytes`. It is never the plaintext.
        what: &'static str,
        /// The recorded checksum.
        expected: Sha256Digest,
        /// The computed checksum.
        found: Sha256Digest,
    },
    /// An object or file is corrupt.
    #[error("{key} is damaged: {reason}")]
    Damaged {
        /// The object key or file path.
        key: String,
        /// A description of the corruption.
        reason: String,
        /// Whether the cause is a truncated compressed file or archive.
        truncated: bool,
    },
    /// A snapshot manifest is invalid or unsupported.
    #[error("{key}: {source}")]
    Manifest {
        /// The object key of the manifest.
        key: String,
        /// The reason why the manifest was rejected.
        source: ManifestError,
    },
    /// A snapshot cannot be extracted from a file, for example because the format is unsupported or
    /// several entries could be the snapshot.
    #[error("{path}: {reason}")]
    Archive {
        /// The path of the file.
        path: String,
        /// The reason why no snapshot could be extracted.
        reason: String,
        /// Whether the end of the archive is missing or corrupt.
        truncated: bool,
    },

    /// The caller's [`crate::Tap`] rejected the data.
    #[error("{0}")]
    Tap(#[source] BoxError),
    /// Compression failed.
    #[error("cannot compress the data: {0}")]
    Compress(#[source] io::Error),
    /// A pipeline stage stopped because a neighboring stage did. Report that stage's error instead.
    #[error("the upload was stopped")]
    Stopped,
    /// A worker thread failed or panicked.
    #[error("a worker thread failed: {0}")]
    Worker(String),
}

// Constructors, modifiers and accessors.

impl Error {
    /// Wraps and classifies an error from the storage backend.
    pub(crate) fn from_store_error(
        operation: &'static str,
        key: impl std::fmt::Display,
        source: object_store::Error,
    ) -> Self {
        if let object_store::Error::Generic { source, .. } = &source
            && let Some(gone @ RepositoryGone(path)) = source.downcast_ref()
        {
            let location = format!("file://{}", path.display());
            return Self::RepositoryMissing { location, detail: gone.to_string() };
        }

        let fault = StoreFault::from_error(&source);
        Self::Store {
            operation,
            key: key.to_string(),
            fault,
            said: Box::new(source),
            waited: Duration::ZERO,
        }
    }

    /// Sets the time spent retrying, if this is an [`Error::Store`].
    pub(crate) fn with_retry_time(mut self, elapsed: Duration) -> Self {
        if let Self::Store { waited, .. } = &mut self {
            *waited = elapsed;
        }
        self
    }

    /// Overrides the fault of an [`Error::Store`], for faults that cannot be derived from its
    /// message.
    pub(crate) fn with_store_fault(mut self, new_fault: StoreFault) -> Self {
        if let Self::Store { fault, .. } = &mut self {
            *fault = new_fault;
        }
        self
    }

    pub(crate) fn damaged(key: impl std::fmt::Display, reason: impl Into<String>) -> Self {
        Self::Damaged { key: key.to_string(), reason: reason.into(), truncated: false }
    }

    /// Returns the storage fault behind this error, or `None` if the backend did not cause it.
    #[must_use]
    pub const fn store_fault(&self) -> Option<StoreFault> {
        match self {
            Self::Store { fault, .. } => Some(*fault),
            Self::CommitUnsure { cause, .. } => cause.store_fault(),
            _ => None,
        }
    }

    /// Returns `true` if the backend permanently rejected a write. A successful read does not show
    /// that writes work again.
    #[must_use]
    pub fn is_refused_write(&self) -> bool {
        matches!(
            self,
            Self::Store { operation: WRITE_OPERATION, fault, .. } if !fault.is_transient()
        )
    }

    /// Extracts this crate's error from an `io::Error`. Any other I/O error is reported as
    /// corruption of `key`.
    pub(crate) fn from_io(key: &str, error: io::Error) -> Self {
        take_wrapped_error(error).unwrap_or_else(|other| Self::damaged(key, other.to_string()))
    }

    /// Wraps this error in an `io::Error` for `Read` and `Write` implementations.
    /// [`take_wrapped_error`] extracts it again.
    pub(crate) fn into_io(self) -> io::Error {
        wrap_in_io_error(self)
    }
}

// The diagnosis of each error: the data that is safe, the advice and the exit code.

/// The default statement about which data is safe.
const SNAPSHOTS_UNMODIFIED_NOTE: &str = "No snapshots were modified.";
const SNAPSHOT_MAY_EXIST_NOTE: &str = "No earlier snapshots were modified. If the new snapshot \
     appears in the snapshot list, it is complete.";
const NO_DATA_USED_NOTE: &str =
    "No data from the affected object was used, and nothing was changed.";

const LOCATION_ADVICE: &str = "Use a URL of the form file:///path, s3://bucket/prefix, \
     gs://bucket/prefix or az://container/prefix.";

fn invalid_recipient_advice() -> Message {
    message![
        "Specify an age public key (age1…) or an SSH public key (ssh-ed25519 or ssh-rsa). You can \
         also specify a file with one recipient per line, such as the recipient.txt that ",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        " creates."
    ]
}

const SNAPSHOT_NAME_ADVICE: &str = "Specify `now`, `latest`, `latest~2`, a full or partial \
     snapshot ID, a time (@2026-11-22T07:00:00Z) or a revision (@r12345). If several etcd \
     clusters share the same cluster name, use now@<cluster ID>.";

fn ambiguous_cluster_advice() -> Message {
    message![
        "Select a cluster with now@<cluster ID>, or select its newest snapshot with \
         latest@<cluster ID>. You can also use a snapshot ID from ",
        Subcommand::SnapshotList,
        ". If you are recovering from data loss, choose the cluster that has your data, not the \
         one that started empty. If both clusters are in use, give each cluster its own \
         --cluster name (",
        Message::code("cluster"),
        " in its configuration)."
    ]
}

const NOTHING_CHANGED_NOTE: &str = "Nothing was changed.";
const EXISTING_REPOSITORY_ADVICE: &str = "Use the existing repository, or choose another URL.";
const MISSING_PARENT_ADVICE: &str = "Check the path, or create the parent directory first.";

fn missing_repository_advice() -> Message {
    message![
        "Check that --repository is correct and that the repository's disk is mounted. If the \
         repository has never existed, or has lost only etcdr.json, create that file with ",
        Subcommand::Init.args(["--recipient", "AGE"]),
        ". If a bucket with versioning has lost its objects, see \
         docs/how-to/recover-old-versions.md."
    ]
}

fn damaged_object_advice(error: &Error) -> Message {
    if !error.is_info_damaged() {
        return damaged_snapshot_advice();
    }
    message![
        "To restore now, add --repository-id ID. To repair the repository, move etcdr.json out of \
         it and run ",
        Subcommand::Init.args(["--recipient", "AGE"]),
        " with the original recipients. If the bucket has versioning, see \
         docs/how-to/recover-old-versions.md."
    ]
}

const UNKNOWN_CLUSTER_ADVICE: &str = "Select one of the available clusters with --cluster.";
const NO_SNAPSHOTS_ADVICE: &str = "Save a snapshot. If the cluster had backups, check the \
    repository's URL, and whether a lifecycle rule or another program has deleted them.";
const UPGRADE_ADVICE: &str = "Upgrade etcdr.";

fn snapshot_id_advice() -> Message {
    message!["Run ", Subcommand::SnapshotList, " to see the snapshot IDs, and specify one in full."]
}

const DECRYPTION_KEY_ADVICE: &str =
    "Pass a matching decryption key (age identity) with --identity FILE.";

fn untrusted_recipients_advice() -> Message {
    message![
        "Set repository.recipients (or pass --recipient) to override the recipients in \
         etcdr.json, and find out who changed that file. If the recipients in the file are \
         correct, run ",
        Subcommand::RepositorySign,
        " to sign the file."
    ]
}

fn other_signer_advice() -> Message {
    message![
        "Pass the key that signed etcdr.json with --signing-key. If every host trusts this key, \
         check the recipients with ",
        Subcommand::RepositoryShow,
        ", and first run ",
        Subcommand::RepositorySign.args(["--signing-key", "FILE"]),
        "."
    ]
}

fn deletion_key_advice() -> Message {
    message![
        "Pass the signing key of the backups with --signing-key FILE, or set \
         repository.signing_key. If the key is lost, replace it with ",
        Subcommand::Keygen.args(["--dir", "DIR", "--rotate-signing-key"]),
        "."
    ]
}

const SIGNATURE_ADVICE: &str = "Choose a signed snapshot, or find out who wrote this snapshot \
     before you use it.";

fn damaged_snapshot_advice() -> Message {
    message![
        "If you are restoring, add --fallback to use the previous snapshot, or run ",
        Subcommand::SnapshotList,
        " to choose another one. Keep the affected snapshot for investigation, and check the \
         storage backend. If the bucket has versioning, see docs/how-to/recover-old-versions.md."
    ]
}

const FILE_FORMAT_ADVICE: &str = "Check that the file contains a single snapshot in a \
     supported format: .db, .gz, .zst, .zip, .tar or .tar.gz.";
const UNREADABLE_FILE_ADVICE: &str =
    "Check that the path is correct and that the current user can read the file.";
const INVALID_VARIABLE_ADVICE: &str = "Correct the variable in the environment or in \
     repository.credentials_file. An empty value is treated as unset.";
const STORE_SETTINGS_ADVICE: &str = "Check the AWS_*, GOOGLE_* and AZURE_* variables.";
const REPORT_BUG_ADVICE: &str = "Check the AWS_*, GOOGLE_* and AZURE_* variables and the storage \
     endpoint. Please also report this error as a bug, because an incorrect setting should not \
     cause a crash.";

fn uncertain_commit_advice() -> Message {
    message![
        "Run ",
        Subcommand::SnapshotList,
        " to see whether the snapshot exists, and check the storage backend."
    ]
}

fn encryption_failure_advice() -> Message {
    message![
        "Check that all recipients are of the same type and that any age plugins are in PATH. To \
         switch a repository to another type of recipient, replace all recipients at once with ",
        Subcommand::KeyReplace,
        "."
    ]
}

const RETRY_ADVICE: &str = "Run the command again.";

fn missing_recipient_advice() -> Message {
    message![
        "Specify a recipient with --recipient (",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        " generates a key pair), or pass --no-encryption to store backups unencrypted."
    ]
}

fn key_file_advice() -> Message {
    message![
        "Use a key file generated by ",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        ", age-keygen or minisign."
    ]
}

fn changed_report_advice() -> Message {
    message![
        "Find out who modified the report, and run ",
        Subcommand::Audit,
        " to check the repository again."
    ]
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        use ExitCode::{Claimed, Damaged, Failed, Key, NotCovered, RepositoryMissing, Usage};

        match self {
            Self::BadLocation { .. } => permanent(Usage, LOCATION_ADVICE),
            Self::ParentMissing { .. } => permanent(Failed, MISSING_PARENT_ADVICE),
            Self::RepositoryMissing { .. } => {
                permanent(RepositoryMissing, missing_repository_advice())
                    .with_safe(NOTHING_CHANGED_NOTE)
            }
            Self::AlreadyRepository { .. } => {
                permanent(Failed, EXISTING_REPOSITORY_ADVICE).with_safe(NOTHING_CHANGED_NOTE)
            }
            Self::UnknownFormat { .. }
            | Self::Manifest { source: ManifestError::UnknownFormat(_), .. } => {
                permanent(Failed, UPGRADE_ADVICE)
            }
            Self::NoRecipients => permanent(Usage, missing_recipient_advice()),
            Self::BadRecipient { .. } => permanent(Usage, invalid_recipient_advice()),
            Self::BadName { .. } => permanent(Usage, SNAPSHOT_NAME_ADVICE),
            Self::UnknownSnapshot { .. } | Self::AmbiguousSnapshot { .. } => {
                permanent(NotCovered, snapshot_id_advice())
            }
            Self::TwoClusters { .. } => permanent(NotCovered, ambiguous_cluster_advice()),
            Self::UnknownCluster { .. } => permanent(NotCovered, UNKNOWN_CLUSTER_ADVICE),
            Self::NoSnapshots { .. } => permanent(NotCovered, NO_SNAPSHOTS_ADVICE),
            Self::BadPolicy { .. } => {
                permanent(Usage, "Correct the retention rules; see docs/cli.md.")
            }
            Self::TooManySnapshots { .. } => permanent(
                Failed,
                "Use a separate --cluster name for each etcd cluster, and prune old snapshots.",
            ),
            Self::AlreadyExists { .. } => {
                permanent(Claimed, "Before you retry, check what the other process wrote.")
            }
            Self::NoIdentity { .. } | Self::WrongIdentity { .. } => {
                permanent(Key, DECRYPTION_KEY_ADVICE)
            }
            Self::BadKey { .. } => permanent(Key, key_file_advice()),
            Self::UntrustedRecipients { .. } => permanent(Key, untrusted_recipients_advice()),
            Self::OtherInfoSigner => {
                permanent(Key, other_signer_advice()).with_safe(NOTHING_CHANGED_NOTE)
            }
            Self::UnsignedDeletion { .. } => {
                permanent(Key, deletion_key_advice()).with_safe(NOTHING_CHANGED_NOTE)
            }
            Self::Unsigned { .. } | Self::BadSignature { .. } => permanent(Key, SIGNATURE_ADVICE),
            Self::Encrypt { .. } => permanent(Key, encryption_failure_advice()),
            Self::BadReportSignature { .. } => permanent(Damaged, changed_report_advice()),
            Self::ImageMissing { .. } | Self::Manifest { .. } => {
                permanent(Damaged, damaged_snapshot_advice())
            }
            Self::OtherRepository { .. }
            | Self::SizeMismatch { .. }
            | Self::DigestMismatch { .. }
            | Self::Damaged { .. } => {
                permanent(Damaged, damaged_object_advice(self)).with_safe(NO_DATA_USED_NOTE)
            }
            Self::CommitUnsure { .. } => {
                transient(uncertain_commit_advice()).with_safe(SNAPSHOT_MAY_EXIST_NOTE)
            }
            Self::Store { fault, .. } => diagnose_store_fault(*fault),
            Self::BadVariable { .. } => permanent(Usage, INVALID_VARIABLE_ADVICE),
            Self::BadStoreSettings { .. } => permanent(Usage, STORE_SETTINGS_ADVICE),
            Self::BucketMissing { .. } => {
                permanent(RepositoryMissing, StoreFault::NoBucket.info().advice())
                    .with_safe(NOTHING_CHANGED_NOTE)
            }
            Self::Panicked { .. } => permanent(Failed, REPORT_BUG_ADVICE),
            Self::File { .. } => permanent(Failed, UNREADABLE_FILE_ADVICE),
            Self::Archive { .. } => permanent(Failed, FILE_FORMAT_ADVICE),
            Self::Tap(_) | Self::Compress(_) => permanent(Failed, RETRY_ADVICE),
            Self::Stopped | Self::Worker(_) => transient(RETRY_ADVICE),
        }
    }
}

fn permanent(code: ExitCode, advice: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(code, SNAPSHOTS_UNMODIFIED_NOTE, advice)
}

fn transient(advice: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(ExitCode::Failed, SNAPSHOTS_UNMODIFIED_NOTE, advice)
}

fn diagnose_store_fault(fault: StoreFault) -> Diagnosis {
    let info = fault.info();
    let code = match fault {
        StoreFault::NotAsWritten => ExitCode::Damaged,
        _ => ExitCode::Failed,
    };
    let safe = match fault {
        // The snapshots may be gone, so do not claim that they are intact.
        StoreFault::NoBucket | StoreFault::Missing => NOTHING_CHANGED_NOTE,
        _ => SNAPSHOTS_UNMODIFIED_NOTE,
    };

    if info.is_transient {
        Diagnosis::transient(code, safe, info.advice())
    } else {
        Diagnosis::permanent(code, safe, info.advice())
    }
}

// Helpers that format parts of error messages.

/// Returns the key for a message. The key of the repository's root is empty.
fn key_or_root(key: &str) -> &str {
    if key.is_empty() { "the repository" } else { key }
}

/// The maximum length of an object_store error in a message.
const MAX_STORE_MESSAGE_CHARS: usize = 900;

/// Displays the backend's error response if there is one, and otherwise the library's error with
/// its causes. Duplicates are skipped, because some errors repeat their cause in their own text.
struct StoreErrorMessage<'a>(&'a object_store::Error);

impl std::fmt::Display for StoreErrorMessage<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let texts: Vec<String> =
            fault::error_chain(self.0).iter().map(ToString::to_string).collect();
        if let Some(response) =
            texts.iter().rev().find_map(|text| StoreErrorResponse::find_in_text(text))
        {
            return write!(f, "{response}");
        }

        let mut combined = String::new();
        for text in texts.iter().map(|text| simplify_store_message(text)) {
            if combined.is_empty() {
                combined = text.into_owned();
            } else if !combined.contains(&*text) {
                combined = format!("{combined}: {text}");
            }
        }
        f.write_str(&response::truncate_chars(&hide_in_answer(&combined), MAX_STORE_MESSAGE_CHARS))
    }
}

/// Removes boilerplate from an object_store error message, leaving text such as
/// `GET http://…: Connection refused`.
fn simplify_store_message(text: &str) -> Cow<'_, str> {
    let summarize_request = || {
        let (_, request) = text.split_once("Error performing ")?;
        let (request, rest) = request.split_once(" in ")?;
        let (_, cause) = rest.split_once(" - ")?;
        Some(format!("{request}: {}", cause.trim().trim_start_matches("HTTP error: ")))
    };
    if let Some(summary) = summarize_request() {
        return Cow::Owned(summary.trim_end_matches([':', ' ', '\n']).to_owned());
    }

    let strip_generic =
        || text.strip_prefix("Generic ")?.split_once(" error: ").map(|(_, rest)| rest);
    let rest = text.strip_prefix("HTTP error: ").or_else(strip_generic).unwrap_or(text);
    Cow::Borrowed(rest.trim_end_matches([':', ' ', '\n']))
}

/// Displays a suffix such as ` (gave up after 61 s)`, or nothing for less than a second.
struct RetryTimeSuffix(Duration);

impl std::fmt::Display for RetryTimeSuffix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.as_secs() {
            0 => Ok(()),
            seconds => write!(f, " (gave up after {seconds} s)"),
        }
    }
}

/// Displays strings or IDs as `a, b, c`, and an empty list as `an unlisted recipient`.
struct CommaSeparated<'a, T>(&'a [T]);

impl<T: std::fmt::Display> std::fmt::Display for CommaSeparated<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("an unlisted recipient");
        }
        self.0.iter().enumerate().try_for_each(|(index, item)| {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{}", shortened(&item.to_string()))
        })
    }
}

/// Displays a number of clusters as `two etcd clusters` or `3 etcd clusters`.
struct ClusterCount(usize);

impl std::fmt::Display for ClusterCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            2 => f.write_str("two etcd clusters"),
            count => write!(f, "{count} etcd clusters"),
        }
    }
}

/// Displays each cluster ID with its newest snapshot: `cdf8… (newest 2026…) and 1f… (newest
/// 2026…)`.
struct NewestSnapshotPerCluster<'a>(&'a [(ClusterId, SnapshotId)]);

impl std::fmt::Display for NewestSnapshotPerCluster<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().enumerate().try_for_each(|(index, (cluster, newest))| {
            let separator = if index == 0 { "" } else { " and " };
            write!(f, "{separator}{cluster} (newest {newest})")
        })
    }
}

/// Displays the suffix `; closest matches: …`, or nothing if there are no matches.
struct ClosestMatchesSuffix<'a>(&'a [SnapshotId]);

impl std::fmt::Display for ClosestMatchesSuffix<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            Ok(())
        } else {
            write!(f, "; closest matches: {}", CommaSeparated(self.0))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_repository_does_not_claim_snapshots_are_intact() {
        let store_error = |fault| Error::Store {
            operation: "read",
            key: "etcdr.json".to_owned(),
            fault,
            said: Box::new(object_store::Error::NotImplemented {
                operation: "reading".to_owned(),
                implementer: "a test".to_owned(),
            }),
            waited: Duration::ZERO,
        };
        let cases = [
            (Error::BucketMissing { location: "s3://b".to_owned() }, false),
            (
                Error::RepositoryMissing { location: "s3://b".to_owned(), detail: String::new() },
                false,
            ),
            (store_error(StoreFault::NoBucket), false),
            (store_error(StoreFault::Missing), false),
            (store_error(StoreFault::Denied), true),
            (store_error(StoreFault::Unanswered), true),
        ];
        for (error, claims_intact) in cases {
            assert_eq!(
                error.diagnosis().safe == SNAPSHOTS_UNMODIFIED_NOTE,
                claims_intact,
                "{error}"
            );
        }
    }

    #[test]
    fn transport_error_message_is_simplified() {
        let text = "Generic S3 error: Error performing GET http://h:1/b/k in 310.101µs - HTTP \
                    error: error sending request";
        assert_eq!(simplify_store_message(text), "GET http://h:1/b/k: error sending request");
        assert_eq!(simplify_store_message("Unable to walk dir: x"), "Unable to walk dir: x");
    }
}
