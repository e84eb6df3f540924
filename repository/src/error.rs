//! The one error type of this crate: what happened, and whose fault it is.

use std::borrow::Cow;
use std::io;
use std::time::Duration;

use etcdr_schemas::diagnose::{carry, uncarry};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::manifest::ManifestError;
use etcdr_schemas::secrets::hide_in_answer;
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose, Diagnosis, ExitCode, Message, Sha256Digest, SnapshotId,
    Subcommand, message,
};

use answer::Answer;

pub(crate) mod answer;
mod fault;

pub use fault::StoreFault;

/// Error of a caller's own stage (a [`crate::Tap`]), carried through unchanged.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The `operation` of an [`Error::Store`] for a failed write. It also appears in the message.
pub(crate) const WRITE: &str = "write";

/// Everything that can go wrong with a repository.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The text is not the URL of a repository.
    #[error("{text:?} is not a repository URL: {reason}")]
    BadLocation {
        /// What was given, without secrets.
        text: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The directory that a local repository should be made in is not there.
    #[error("cannot make the repository directory {path}: its parent directory does not exist")]
    ParentMissing {
        /// Directory of the repository.
        path: String,
    },
    /// There is no repository.
    #[error("there is no repository at {location}: {detail}")]
    RepositoryMissing {
        /// Its URL.
        location: String,
        /// What exactly is missing.
        detail: String,
    },
    /// `init` on something that is a repository already.
    #[error("{location} is a repository already (id {id})")]
    AlreadyRepository {
        /// Its URL.
        location: String,
        /// The id of the repository that is there.
        id: String,
    },
    /// A later format.
    #[error(
        "the repository at {location} has format {found}; this version of etcdr reads format 1"
    )]
    UnknownFormat {
        /// Its URL.
        location: String,
        /// The number in `etcdr.json`.
        found: u64,
    },
    /// Neither a recipient nor an explicit wish to do without.
    #[error("no recipient to encrypt to")]
    NoRecipients,
    /// A recipient that cannot be used.
    #[error("{text:?} is not a recipient: {reason}")]
    BadRecipient {
        /// The text; recipients are public.
        text: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A snapshot name that cannot be read.
    #[error("{text:?} is not a snapshot name: {reason}")]
    BadName {
        /// What was given.
        text: String,
        /// What is wrong with it.
        reason: String,
    },
    /// No snapshot goes by that name.
    #[error("cluster {cluster} has no snapshot {name}{}", Nearest(nearest))]
    UnknownSnapshot {
        /// The cluster.
        cluster: ClusterName,
        /// What was asked for.
        name: String,
        /// At most five ids that come close.
        nearest: Vec<SnapshotId>,
    },
    /// Several snapshots go by that name.
    #[error("{name:?} fits {count} snapshots of cluster {cluster}: {}", List(first))]
    AmbiguousSnapshot {
        /// The cluster.
        cluster: ClusterName,
        /// What was asked for.
        name: String,
        /// How many fit.
        count: usize,
        /// The newest five.
        first: Vec<SnapshotId>,
    },
    /// Two etcd clusters save under one name, and a name does not say which is meant.
    #[error("{} save under the name {cluster}, and {name} does not say which: {}",
        Count(clusters.len()), Newest(clusters))]
    TwoClusters {
        /// The name.
        cluster: ClusterName,
        /// What was asked for.
        name: String,
        /// The ids of the etcd clusters, and the newest snapshot of each.
        clusters: Vec<(ClusterId, SnapshotId)>,
    },
    /// There is nothing of that cluster.
    #[error("the repository has no cluster {cluster}; it has {}", List(known))]
    UnknownCluster {
        /// The name.
        cluster: ClusterName,
        /// The clusters there are: at most 20.
        known: Vec<ClusterName>,
    },
    /// More manifests than a listing holds.
    #[error("cluster {cluster} has more than {limit} snapshots")]
    TooManySnapshots {
        /// The cluster.
        cluster: ClusterName,
        /// The limit.
        limit: usize,
    },
    /// Someone else was first.
    #[error("{key} exists already: another process has written it")]
    AlreadyExists {
        /// Key of the object.
        key: String,
    },

    /// A retention that cannot be followed.
    #[error("the retention cannot be followed: {what}")]
    BadPolicy {
        /// What is wrong with it.
        what: String,
    },

    /// An encrypted image and no identity at all.
    #[error("{key} is encrypted to {}, and no identity was given", List(recipients))]
    NoIdentity {
        /// Key of the image.
        key: String,
        /// The recipients that the manifest lists.
        recipients: Vec<String>,
    },
    /// None of the identities opens the image.
    #[error("none of the identities opens {key}, which is encrypted to {}", List(recipients))]
    WrongIdentity {
        /// Key of the image.
        key: String,
        /// The recipients that the manifest lists.
        recipients: Vec<String>,
    },
    /// An identity or key file that cannot be used.
    #[error("{origin} is not a usable key: {reason}")]
    BadKey {
        /// The file.
        origin: String,
        /// What is wrong with it; never its content.
        reason: String,
    },
    /// A public key is configured and the manifest has no signature.
    #[error("the manifest of {id} is not signed, and a public key is configured")]
    Unsigned {
        /// The snapshot.
        id: SnapshotId,
    },
    /// The signature does not fit manifest and public key.
    #[error("the signature of the manifest of {id} is not good: {reason}")]
    BadSignature {
        /// The snapshot.
        id: SnapshotId,
        /// What is wrong.
        reason: String,
    },
    /// An object was written into another repository, and nobody says that it was copied.
    #[error(
        "{what} was written into the repository {found}, and this one is {expected}: somebody put \
         it here"
    )]
    OtherRepository {
        /// Which.
        what: String,
        /// The repository that it was written into.
        found: String,
        /// This repository.
        expected: String,
    },
    /// Nobody knows which recipients are meant.
    #[error("etcdr.json cannot be trusted with the recipients: {reason}")]
    UntrustedRecipients {
        /// Why.
        reason: String,
    },
    /// A report is not the one that was signed.
    #[error("the signature of {key} is not good: {reason}")]
    BadReportSignature {
        /// Key of the report.
        key: String,
        /// What is wrong.
        reason: String,
    },
    /// Encryption itself failed, e.g. a plugin that is not installed.
    #[error("cannot encrypt: {reason}")]
    Encrypt {
        /// What age says.
        reason: String,
    },

    /// It could not be found out whether a manifest was written, nor could it be taken back.
    #[error("nobody knows whether the manifest of {id} was written: {cause}")]
    CommitUnsure {
        /// The snapshot.
        id: SnapshotId,
        /// What happened when it was written.
        cause: Box<Error>,
    },

    /// The object store refused or failed.
    #[error("{operation} {key}: {fault}: {}{}", StoreMessage(said), Waited(*waited))]
    Store {
        /// What was tried, e.g. `read`.
        operation: &'static str,
        /// Key under the repository's root.
        key: String,
        /// Whose fault it is.
        fault: StoreFault,
        /// What the store or its library said. The sentence has what matters of it; so it is no
        /// source, whose long text would be printed as well.
        said: Box<object_store::Error>,
        /// For how long it was tried.
        waited: Duration,
    },
    /// A variable of the environment, or of the credentials file, that no store can use.
    #[error("{name} {reason}")]
    BadVariable {
        /// The variable; its value may be a secret.
        name: String,
        /// What is wrong with its value.
        reason: String,
    },
    /// The variables of the store do not go together.
    #[error("the settings of the store {location} cannot be used: {reason}")]
    BadStoreSettings {
        /// URL of the repository.
        location: String,
        /// What the store's client says.
        reason: String,
    },
    /// The bucket of the repository does not exist.
    #[error("the bucket of {location} does not exist")]
    BucketMissing {
        /// URL of the repository.
        location: String,
    },
    /// A part of the program gave up in a way that it never should.
    #[error("the program failed unexpectedly: {what}")]
    Panicked {
        /// What it said.
        what: String,
    },
    /// A local file could not be read.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: String,
        /// What the system said.
        source: io::Error,
    },

    /// A manifest without its image.
    #[error("the image {key} is gone")]
    ImageMissing {
        /// Key of the image.
        key: String,
    },
    /// The stored object has another size.
    #[error("{key} has {found} bytes and should have {expected}")]
    SizeMismatch {
        /// Key of the image.
        key: String,
        /// Size in the manifest, in bytes.
        expected: u64,
        /// Size in the store, in bytes.
        found: u64,
    },
    /// A digest does not match.
    #[error("the SHA-256 of {what} of {key} is {found} and should be {expected}")]
    DigestMismatch {
        /// Key of the image.
        key: String,
        /// `the stored bytes` or `the content`.
        what: &'static str,
        /// The digest that is recorded.
        expected: Sha256Digest,
        /// The digest that was computed.
        found: Sha256Digest,
    },
    /// Bytes that cannot be what they should be.
    #[error("{key} is damaged: {reason}")]
    Damaged {
        /// Key or path.
        key: String,
        /// What is wrong.
        reason: String,
        /// Whether a compressed file or an archive ends before its last byte.
        truncated: bool,
    },
    /// A manifest that cannot be used.
    #[error("{key}: {source}")]
    Manifest {
        /// Key of the manifest.
        key: String,
        /// What is wrong with it.
        source: ManifestError,
    },
    /// An archive in which it is not clear which file is the snapshot.
    #[error("{path}: {reason}")]
    Archive {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: String,
        /// Whether the end of the archive is missing or corrupt.
        truncated: bool,
    },

    /// The caller's own stage refused the bytes.
    #[error("{0}")]
    Tap(#[source] BoxError),
    /// Compression failed.
    #[error("cannot compress: {0}")]
    Compress(#[source] io::Error),
    /// A stage ended because its neighbour did; the neighbour's error is the one to report.
    #[error("the upload was stopped")]
    Stopped,
    /// A worker thread died.
    #[error("a worker failed: {0}")]
    Worker(String),
}

// Errors of what went wrong, what was learnt of it later, and what is asked of them.

impl Error {
    pub(crate) fn store(
        operation: &'static str,
        key: impl std::fmt::Display,
        source: object_store::Error,
    ) -> Self {
        let fault = StoreFault::of(&source);
        let (key, waited) = (key.to_string(), Duration::ZERO);
        Self::Store { operation, key, fault, said: Box::new(source), waited }
    }

    /// This error, after it was tried for that long.
    pub(crate) fn after(mut self, time: Duration) -> Self {
        if let Self::Store { waited, .. } = &mut self {
            *waited = time;
        }
        self
    }

    /// This error of a store, with a fault that its words do not tell.
    pub(crate) fn with_fault(mut self, of: StoreFault) -> Self {
        if let Self::Store { fault, .. } = &mut self {
            *fault = of;
        }
        self
    }

    pub(crate) fn damaged(key: impl std::fmt::Display, reason: impl Into<String>) -> Self {
        Self::Damaged { key: key.to_string(), reason: reason.into(), truncated: false }
    }

    /// The store's fault, where it is one.
    #[must_use]
    pub const fn store_fault(&self) -> Option<StoreFault> {
        match self {
            Self::Store { fault, .. } => Some(*fault),
            Self::CommitUnsure { cause, .. } => cause.store_fault(),
            _ => None,
        }
    }

    /// Whether the store refused a write and would refuse it again. That it can be read shows
    /// nothing of that.
    #[must_use]
    pub fn is_refused_write(&self) -> bool {
        matches!(self, Self::Store { operation: WRITE, fault, .. } if !fault.passes())
    }

    /// Takes this crate's error back out of an `io::Error`; any other one means damaged data.
    pub(crate) fn from_io(key: &str, error: io::Error) -> Self {
        uncarry(error).unwrap_or_else(|other| Self::damaged(key, other.to_string()))
    }

    /// Wraps this error for readers; [`uncarry`] gets it back.
    pub(crate) fn into_io(self) -> io::Error {
        carry(self)
    }
}

// What each error means for the person who reads it: what is safe, what to do next, how it ends.

/// What is safe, in the words that most errors share.
const SNAPSHOTS_KEPT: &str = "Every snapshot that is listed is whole, and as it was.";
const PERHAPS_RECORDED: &str =
    "All earlier snapshots are as they were; this one is whole if it is listed.";
const NOTHING_RELEASED: &str =
    "Nothing was released from the damaged object, and nothing was changed.";

const LOCATIONS: &str =
    "Use file:///path, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix.";

fn give_recipient() -> Message {
    message![
        "Give a recipient (age1…, or an ssh-ed25519 or ssh-rsa public key), or a file with one a \
         line: the recipient.txt that ",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        " wrote."
    ]
}

const NAMES: &str = "Names are now, latest, latest~2, an id or a part of one, \
     @2026-11-22T07:00:00Z, @r12345, and now@<cluster id> where there are several clusters.";

fn name_one() -> Message {
    message![
        "Say which: now@<cluster id> or latest@<cluster id> (the newest snapshot), or an id of ",
        Subcommand::SnapshotList,
        ". After a loss, you want the one with the data, and not the one that began with nothing. \
         Of two that are alive, give each its own --cluster (",
        Message::code("cluster"),
        " in its configuration)."
    ]
}

const UNCHANGED: &str = "Nothing was changed.";
const CHOOSE: &str = "Use it as it is, or choose another URL.";
const MAKE_PARENT: &str = "Check the path, or make the parent directory first.";

fn make_one() -> Message {
    message![
        "Check --repository, and whether its disk is mounted. If there never was one, make it: ",
        Subcommand::Init.args(["--recipient", "AGE"]),
        "."
    ]
}

const NAME_CLUSTER: &str = "Name one of these with --cluster.";
const NEWER: &str = "Use a newer etcdr.";

fn more_of_the_id() -> Message {
    message!["Run ", Subcommand::SnapshotList, ", and give more of the id."]
}

const GIVE_IDENTITY: &str = "Give the identity that belongs to this key: --identity FILE.";

fn say_recipients() -> Message {
    message![
        "Set repository.recipients in the configuration (or --recipient): then etcdr.json is not \
         asked. Find out who changed it. ",
        Subcommand::RepositorySign,
        " signs it."
    ]
}

const WHO_WROTE: &str =
    "Find out who wrote this manifest before using it; choose a signed snapshot.";

fn another_snapshot() -> Message {
    message![
        "To restore, add --fallback: it takes the snapshot before this one. ",
        Subcommand::SnapshotList,
        " shows them all. Keep this one, and check the store."
    ]
}

const CHECK_FILE: &str =
    "Check the file; .db, .gz, .zst, .zip, .tar and .tar.gz of one snapshot are read.";
const CHECK_PATH: &str = "Check the path, and whether this user may read the file.";
const VARIABLES: &str = "Correct it in the environment or in \
     repository.credentials_file; an empty one counts as unset.";
const STORE_SETTINGS: &str = "Check the AWS_*, GOOGLE_* and AZURE_* variables.";
const REPORT: &str = "Look at the values of the AWS_*, GOOGLE_* and AZURE_* variables and at the \
     store's address; and report it, because no value may do this.";

fn is_it_listed() -> Message {
    message!["See whether ", Subcommand::SnapshotList, " shows it, and look at the store."]
}

fn recipients() -> Message {
    message![
        "Check the recipients: all of one kind, and plugins on PATH. To change the kind of a \
         repository, name all new ones at once: ",
        Subcommand::KeyReplace,
        "."
    ]
}

const AGAIN: &str = "Run the command again.";

fn missing_recipient_advice() -> Message {
    message![
        "Name one with --recipient (",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        " makes a pair), or say --no-encryption."
    ]
}

fn key_file_advice() -> Message {
    message![
        "Give the file that ",
        Subcommand::Keygen.args(["--dir", "DIR"]),
        ", age-keygen or minisign wrote."
    ]
}

fn changed_report_advice() -> Message {
    message!["Find out who changed it. ", Subcommand::Audit, " looks at everything again."]
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        use ExitCode::{Claimed, Damaged, Failed, Key, NotCovered, RepositoryMissing, Usage};

        match self {
            Self::BadLocation { .. } => permanent(Usage, LOCATIONS),
            Self::ParentMissing { .. } => permanent(Failed, MAKE_PARENT),
            Self::RepositoryMissing { .. } => {
                permanent(RepositoryMissing, make_one()).with_safe(UNCHANGED)
            }
            Self::AlreadyRepository { .. } => permanent(Failed, CHOOSE).with_safe(UNCHANGED),
            Self::UnknownFormat { .. }
            | Self::Manifest { source: ManifestError::UnknownFormat(_), .. } => {
                permanent(Failed, NEWER)
            }
            Self::NoRecipients => permanent(Usage, missing_recipient_advice()),
            Self::BadRecipient { .. } => permanent(Usage, give_recipient()),
            Self::BadName { .. } => permanent(Usage, NAMES),
            Self::UnknownSnapshot { .. } | Self::AmbiguousSnapshot { .. } => {
                permanent(NotCovered, more_of_the_id())
            }
            Self::TwoClusters { .. } => permanent(NotCovered, name_one()),
            Self::UnknownCluster { .. } => permanent(NotCovered, NAME_CLUSTER),
            Self::BadPolicy { .. } => permanent(Usage, "Correct it; docs/cli.md tells the rules."),
            Self::TooManySnapshots { .. } => {
                permanent(Failed, "Use one cluster name per cluster, and prune.")
            }
            Self::AlreadyExists { .. } => {
                permanent(Claimed, "Look at what the other process wrote before trying again.")
            }
            Self::NoIdentity { .. } | Self::WrongIdentity { .. } => permanent(Key, GIVE_IDENTITY),
            Self::BadKey { .. } => permanent(Key, key_file_advice()),
            Self::UntrustedRecipients { .. } => permanent(Key, say_recipients()),
            Self::Unsigned { .. } | Self::BadSignature { .. } => permanent(Key, WHO_WROTE),
            Self::Encrypt { .. } => permanent(Key, recipients()),
            Self::BadReportSignature { .. } => permanent(Damaged, changed_report_advice()),
            Self::ImageMissing { .. } | Self::Manifest { .. } => {
                permanent(Damaged, another_snapshot())
            }
            Self::OtherRepository { .. }
            | Self::SizeMismatch { .. }
            | Self::DigestMismatch { .. }
            | Self::Damaged { .. } => {
                permanent(Damaged, another_snapshot()).with_safe(NOTHING_RELEASED)
            }
            Self::CommitUnsure { .. } => transient(is_it_listed()).with_safe(PERHAPS_RECORDED),
            Self::Store { fault, .. } => of_store(*fault),
            Self::BadVariable { .. } => permanent(Usage, VARIABLES),
            Self::BadStoreSettings { .. } => permanent(Usage, STORE_SETTINGS),
            Self::BucketMissing { .. } => {
                permanent(RepositoryMissing, StoreFault::NoBucket.meaning().advice())
                    .with_safe(UNCHANGED)
            }
            Self::Panicked { .. } => permanent(Failed, REPORT),
            Self::File { .. } => permanent(Failed, CHECK_PATH),
            Self::Archive { .. } => permanent(Failed, CHECK_FILE),
            Self::Tap(_) | Self::Compress(_) => permanent(Failed, AGAIN),
            Self::Stopped | Self::Worker(_) => transient(AGAIN),
        }
    }
}

fn permanent(code: ExitCode, next: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(code, SNAPSHOTS_KEPT, next)
}

fn transient(next: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(ExitCode::Failed, SNAPSHOTS_KEPT, next)
}

fn of_store(fault: StoreFault) -> Diagnosis {
    let meaning = fault.meaning();
    let code = match fault {
        StoreFault::NotAsWritten => ExitCode::Damaged,
        _ => ExitCode::Failed,
    };
    let safe = match fault {
        // Nobody knows what became of the snapshots.
        StoreFault::NoBucket | StoreFault::Missing => UNCHANGED,
        _ => SNAPSHOTS_KEPT,
    };
    if meaning.passes {
        Diagnosis::transient(code, safe, meaning.advice())
    } else {
        Diagnosis::permanent(code, safe, meaning.advice())
    }
}

// Parts of an error's sentence: lists, and what a store or its library said.

/// Most characters of what a library says about a failed request.
const MAX_SAID: usize = 400;

/// The store's own words where it answered; else the library's, with the causes, each once: stores
/// repeat the cause in their own text or leave it out.
struct StoreMessage<'a>(&'a object_store::Error);

impl std::fmt::Display for StoreMessage<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let texts: Vec<String> = fault::chain(self.0).iter().map(ToString::to_string).collect();
        if let Some(answer) = texts.iter().rev().find_map(|text| Answer::in_text(text)) {
            return write!(f, "{answer}");
        }
        let mut all = String::new();
        for text in texts.iter().map(|text| plain(text)) {
            if all.is_empty() {
                all = text.into_owned();
            } else if !all.contains(&*text) {
                all = format!("{all}: {text}");
            }
        }
        f.write_str(&answer::shortened_to(&hide_in_answer(&all), MAX_SAID))
    }
}

/// The library's sentence about a request that was not answered, without what says nothing:
/// `GET http://…: Connection refused`.
fn plain(text: &str) -> Cow<'_, str> {
    let parts = || {
        let (_, request) = text.split_once("Error performing ")?;
        let (request, rest) = request.split_once(" in ")?;
        let (_, why) = rest.split_once(" - ")?;
        Some(format!("{request}: {}", why.trim().trim_start_matches("HTTP error: ")))
    };
    let generic = || text.strip_prefix("Generic ")?.split_once(" error: ").map(|(_, rest)| rest);
    let rest = text.strip_prefix("HTTP error: ").or_else(generic).unwrap_or(text);
    let rest = rest.trim_end_matches([':', ' ', '\n']);
    parts().map_or(Cow::Borrowed(rest), |text| {
        Cow::Owned(text.trim_end_matches([':', ' ', '\n']).to_owned())
    })
}

/// ` (tried for 61 s)`, or nothing for what was tried once.
struct Waited(Duration);

impl std::fmt::Display for Waited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.as_secs() {
            0 => Ok(()),
            seconds => write!(f, " (tried for {seconds} s)"),
        }
    }
}

/// `a, b, c`, of strings or ids.
struct List<'a, T>(&'a [T]);

impl<T: std::fmt::Display> std::fmt::Display for List<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("a key that is not named here");
        }
        self.0.iter().enumerate().try_for_each(|(index, item)| {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{}", shortened(&item.to_string()))
        })
    }
}

/// `two clusters`, `3 clusters`.
struct Count(usize);

impl std::fmt::Display for Count {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            2 => f.write_str("two clusters"),
            count => write!(f, "{count} clusters"),
        }
    }
}

/// `cdf8… (newest 2026…) and 1f… (newest 2026…)`.
struct Newest<'a>(&'a [(ClusterId, SnapshotId)]);

impl std::fmt::Display for Newest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().enumerate().try_for_each(|(index, (cluster, newest))| {
            let and = if index == 0 { "" } else { " and " };
            write!(f, "{and}{cluster} (newest {newest})")
        })
    }
}

/// `; nearest: …`, or nothing.
struct Nearest<'a>(&'a [SnapshotId]);

impl std::fmt::Display for Nearest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() { Ok(()) } else { write!(f, "; nearest: {}", List(self.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_that_snapshots_are_whole_whose_place_is_gone() {
        let store = |fault| Error::Store {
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
            (store(StoreFault::NoBucket), false),
            (store(StoreFault::Missing), false),
            (store(StoreFault::Denied), true),
            (store(StoreFault::Unanswered), true),
        ];
        for (error, whole) in cases {
            assert_eq!(error.diagnosis().safe == SNAPSHOTS_KEPT, whole, "{error}");
        }
    }

    #[test]
    fn a_request_without_an_answer_is_said_in_few_words() {
        let text = "Generic S3 error: Error performing GET http://h:1/b/k in 310.101µs - HTTP \
                    error: error sending request";
        assert_eq!(plain(text), "GET http://h:1/b/k: error sending request");
        assert_eq!(plain("Unable to walk dir: x"), "Unable to walk dir: x");
    }
}
