//! The error type of this crate, and the diagnosis of each error.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use etcdr_schemas::message::quote;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;
use etcdr_schemas::{
    Diagnose, Diagnosis, ExitCode, Message, Revision, Sha256Digest, Subcommand, TargetVersion,
    message,
};

use crate::format::bolt::Problem;

/// The problem of an [`Error::Stream`] if a snapshot is from another history than the changes.
pub(crate) const DIVERGED_TIMELINE_MESSAGE: &str =
    "the snapshot and the archive contain different changes for the same revision";

/// A `Result` whose error type defaults to this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from reading, checking or writing a database or a data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Reading the database from its underlying storage failed.
    #[error("cannot read the database at byte {offset}: {source}")]
    Read {
        /// The byte offset of the failed read.
        offset: u64,
        /// The I/O error. A reader of snapshot data may wrap its own error type in it.
        source: io::Error,
    },
    /// A local file or directory could not be read or written.
    #[error("cannot {action} {}: {source}", path.display())]
    Local {
        /// The operation that failed, as a verb: `open`, `write` or `rename`, for example.
        action: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Records in the change archive are corrupt or out of sequence.
    #[error("the change archive contains invalid data: {problem}")]
    Stream {
        /// A description of the invalid data.
        problem: &'static str,
    },
    /// Database pages could not be written to their destination.
    #[error("cannot write page {page} of the database: {source}")]
    Write {
        /// The ID of the page that could not be written.
        page: u64,
        /// The I/O error from the destination.
        source: io::Error,
    },
    /// The file has no valid meta page, or its meta page is inconsistent with the file.
    #[error("not a valid bbolt database: {problem}")]
    NotBolt {
        /// The defect that was found.
        problem: Problem,
    },
    /// A database page is corrupt.
    #[error("the database is corrupt at page {page} (byte {offset}): {problem}")]
    Page {
        /// The ID of the corrupt page.
        page: u64,
        /// The byte offset of the page in the database.
        offset: u64,
        /// The defect that was found.
        problem: Problem,
    },
    /// The file is a valid bbolt database, but not an etcd database.
    #[error("not an etcd database: {reason}")]
    NotEtcd {
        /// A description of the missing or unexpected content.
        reason: String,
    },
    /// A database record contains data that etcd would not write.
    #[error("invalid data in database bucket {bucket}, record {key}: {problem}")]
    Row {
        /// The name of the bucket that contains the record.
        bucket: String,
        /// The key of the record, in hex or as escaped text.
        key: String,
        /// A description of the invalid data.
        problem: &'static str,
    },
    /// The checksum at the end of a snapshot file does not match the file's contents.
    #[error(
        "snapshot checksum mismatch: the embedded SHA-256 is {expected}, but the data hashes to \
         {actual}"
    )]
    Digest {
        /// The checksum stored at the end of the file.
        expected: Sha256Digest,
        /// The SHA-256 of the bytes before the stored checksum.
        actual: Sha256Digest,
    },
    /// The size of a snapshot file does not match the database size in its meta page.
    #[error("{}", describe_wrong_length(*expected, *actual))]
    Length {
        /// The expected size in bytes: the database plus its checksum.
        expected: u64,
        /// The number of bytes received. This is a lower bound if reading stopped early.
        actual: u64,
    },
    /// The input exceeds one of etcdr's built-in limits.
    #[error("too many {what}: the limit is {limit}")]
    Limit {
        /// The items that were counted, such as `keys in a database`.
        what: &'static str,
        /// The maximum number of items.
        limit: u64,
    },
    /// The requested revision is outside the range that the database covers.
    #[error(
        "revision {asked} is not available: the database covers revisions {oldest} to {newest}"
    )]
    NotCovered {
        /// The requested revision.
        asked: Revision,
        /// The oldest revision that the database covers.
        oldest: Revision,
        /// The newest revision that the database covers.
        newest: Revision,
    },
    /// The caller passed records that cannot be written. This indicates a programming error.
    #[error("cannot write to database bucket {bucket}: {problem}")]
    Rows {
        /// The name of the bucket that was being written.
        bucket: String,
        /// The reason why the records cannot be written.
        problem: &'static str,
    },
    /// The source was written by a newer etcd than this version of etcdr supports.
    #[error(
        "the database has {what} {version}, but this release of etcdr can convert only the data \
         of etcd up to version {newest}"
    )]
    Newer {
        /// The kind of version: `storage version` or `cluster version`.
        what: &'static str,
        /// The version recorded in the source.
        version: String,
        /// The newest supported minor version of etcd.
        newest: TargetVersion,
    },
    /// The source is from an untested etcd version, and has contents that no tested one writes.
    #[error("{description}")]
    UnknownContents {
        /// The version and the unknown contents.
        description: String,
        /// The name of the source in its repository, unless it is a file.
        backup: Option<String>,
    },
    /// The caller's arguments are invalid.
    #[error("{message}")]
    Request {
        /// A description of the invalid argument and the rule that it breaks.
        message: String,
    },
    /// The source of a restore could not be read completely.
    #[error("cannot read the source data: {source}")]
    Source {
        /// The I/O error from the source. It may wrap another crate's error.
        source: io::Error,
    },
    /// The snapshot data does not match the restore plan or the manifest.
    #[error("snapshot data mismatch: {what} is {actual}, but should be {expected}")]
    NotAsPlanned {
        /// The property that differs, such as `the size`.
        what: &'static str,
        /// The value in the plan or the manifest.
        expected: String,
        /// The value computed from the received data.
        actual: String,
    },
    /// The file has no trailing checksum and is not a whole number of database pages.
    #[error(
        "the file may be truncated: it has no etcd checksum at the end, and its size ({size} \
         bytes) is not a multiple of the database page size"
    )]
    NoDigest {
        /// The size of the file in bytes.
        size: u64,
    },
    /// Corrupt pages may have records that the caller needs.
    #[error(
        "the database is corrupt from revision {first} to {}",
        last.map_or("the end".to_owned(), |last| last.to_string())
    )]
    Unread {
        /// The first revision that may be incomplete.
        first: Revision,
        /// The last one, or `None` if the corruption reaches the end of the database.
        last: Option<Revision>,
    },
    /// The structural check found corruption.
    #[error("{}", summarize_findings(findings))]
    Damaged {
        /// The findings of the check, including the most severe one.
        findings: Vec<Finding>,
    },
    /// The target directory of a restore is not empty.
    #[error("{} exists and is not empty", path.display())]
    Occupied {
        /// The target directory.
        path: PathBuf,
    },
    /// The target directory has a layout that a restore cannot preserve.
    #[error("{obstacle}")]
    Layout {
        /// The part of the layout that prevents the restore.
        obstacle: Obstacle,
    },
    /// Another process is using a file or directory.
    #[error("{} is in use: {by}", path.display())]
    Busy {
        /// The file or directory that is in use.
        path: PathBuf,
        /// A description of the process that is using the path.
        by: &'static str,
    },
    /// The target file system does not have enough free space for the restore.
    #[error(
        "not enough disk space in {}: the restore needs {needed} bytes, but only {available} are \
         available",
        path.display()
    )]
    NoSpace {
        /// A directory on the file system that is too full.
        path: PathBuf,
        /// The number of bytes that the restore needs on this file system.
        needed: u64,
        /// The number of bytes that are free on this file system.
        available: u64,
    },
    /// A temporary file does not fit, or would take the space that a running etcd needs.
    #[error(
        "not enough temporary space in {}: at least {} MiB is needed, but only {} MiB may be used",
        path.display(), needed.div_ceil(1 << 20), available >> 20
    )]
    NoTemporarySpace {
        /// The directory of the file.
        path: PathBuf,
        /// A lower bound on the size of the file, in bytes.
        needed: u64,
        /// The size that the file may have, in bytes.
        available: u64,
    },
    /// A newly written file failed verification when it was read back.
    #[error("{} failed verification after it was written: {reason}", path.display())]
    SelfCheck {
        /// The file that failed verification.
        path: PathBuf,
        /// A description of the mismatch.
        reason: String,
    },
    /// A write-ahead log (WAL) is corrupt.
    #[error("the write-ahead log (WAL) {} is corrupt at byte {offset}: {reason}", path.display())]
    Wal {
        /// The corrupt segment file, or the WAL directory.
        path: PathBuf,
        /// The byte offset of the corrupt record in the segment.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// A data directory has no database that can be restored without losing records.
    #[error("cannot restore {}: {reason}", path.display())]
    NoBase {
        /// The data directory.
        path: PathBuf,
        /// The reason why each candidate database was rejected.
        reason: String,
        /// Whether some records of the directory's database are still readable.
        has_readable_records: bool,
    },
    /// A WAL does not continue the snapshot that it was to be replayed on.
    #[error("cannot replay the WAL in {} on top of this snapshot: {reason}", path.display())]
    WalMismatch {
        /// The WAL directory.
        path: PathBuf,
        /// A description of the mismatch between the WAL and the snapshot.
        reason: String,
    },
    /// A database reader thread ended early. This indicates a programming error.
    #[error("a database reader thread stopped unexpectedly")]
    Stopped,
    /// A raft snapshot (`.snap`) file is corrupt.
    #[error("the raft snapshot file {} is corrupt: {reason}", path.display())]
    Snap {
        /// The corrupt file.
        path: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// A restore failed while it was moving data into place, and could not undo its renames.
    #[error("the restore failed and could not be rolled back: {cause}")]
    RollbackFailed {
        /// The error that failed the restore.
        cause: Box<Error>,
    },
}

fn describe_wrong_length(expected: u64, actual: u64) -> String {
    if actual < expected {
        format!("the snapshot is truncated: expected {expected} bytes, found {actual}")
    } else {
        format!(
            "the snapshot is too large: expected at most {expected} bytes, found at least {actual}"
        )
    }
}

/// Describes the most severe finding in one sentence, and counts the remaining findings.
fn summarize_findings(findings: &[Finding]) -> String {
    let Some(worst) = findings.iter().max_by_key(|finding| finding.severity) else {
        return "the database is corrupt".to_owned();
    };

    let suffix = match findings.len() - 1 {
        0 => String::new(),
        remaining => format!(", and {}", counted(remaining, "more finding")),
    };
    format!("the database is corrupt: {}: {} ({}){suffix}", worst.place, worst.message, worst.code)
}

impl Error {
    /// Returns `true` if a file could not be read, although it is neither missing nor too short.
    #[must_use]
    pub fn is_io_failure(&self) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound, UnexpectedEof};
        let (Self::Local { source, .. } | Self::Read { source, .. }) = self else { return false };
        !matches!(source.kind(), NotFound | NotADirectory | UnexpectedEof)
    }

    /// Creates an [`Error::Local`] for a failed operation on a file or directory.
    pub(crate) fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Local { action, path: path.to_owned(), source }
    }

    /// Creates an [`Error::Request`] for invalid arguments.
    pub(crate) const fn invalid_request(message: String) -> Self {
        Self::Request { message }
    }
}

// Sentences that several diagnoses use to state which data is safe.

const DATABASE_UNCHANGED: &str = "The database was not modified.";
const SOURCE_UNCHANGED: &str = "No existing files were modified.";
const TARGET_UNCHANGED: &str =
    "The target directory is unchanged, and any temporary files were removed.";
const NO_FILES_MOVED: &str = "No existing files were changed or moved.";
const OLD_DATA_MAY_HAVE_MOVED: &str = "The old data was not deleted, but it may have been moved. \
    Look for a directory with `.etcdr-moved-` in its name.";

fn use_other_snapshot_advice() -> Message {
    message![
        "Use a different snapshot. Run ",
        Subcommand::SnapshotList,
        " to see which snapshots are available."
    ]
}

const CHECK_FILE_ADVICE: &str = "Check that the file is a complete etcd snapshot or a complete \
    copy of member/snap/db. If the file is compressed or encrypted in an unsupported format, \
    extract or decrypt it first.";
const REPORT_BUG_ADVICE: &str =
    "Report this error to the etcdr maintainers, and include the full output.";
const CHECK_STORAGE_ADVICE: &str = "Check the disk or the network connection, then retry.";
const CHECK_COPY_ADVICE: &str =
    "Check that the file was copied completely. To restore it anyway, pass --skip-hash-check.";
const CHECK_DISK_ADVICE: &str = "Check the file permissions, the available disk space and the \
    health of the disk, then retry.";

const CHOOSE_REVISION_ADVICE: &str = "Choose a revision in the available range, or use a \
    snapshot that contains the revision you need.";
const STOP_PROCESS_ADVICE: &str = "Stop the process that is using this path, then retry.";
const FREE_SPACE_ADVICE: &str = "Free up disk space, or restore to a different file system.";
const TEMPORARY_SPACE_ADVICE: &str = "Free up room for the whole database, or choose another disk \
    with TMPDIR (for a restore, with --data-dir). etcdr leaves 256 MiB free on the disk of a \
    running etcd.";
const CHECK_BACKUP_ADVICE: &str =
    "Check that the backup is readable and that the network connection works, then retry.";
const CHECK_HOST_ADVICE: &str = "Check this host for disk or memory errors.";

const CHECK_TARGET_ADVICE: &str = "Do not start etcd, because its data directory may be missing \
    or incomplete. Check the disk, then run the command again. If you used `etcdr restore`, add \
    --replace.";

const CHOOSE_TARGET_ADVICE: &str = "Choose another directory, or pass --replace to move the \
    existing data aside. etcdr never deletes that data.";

const WAL_MISMATCH_ADVICE: &str = "Use the newest snapshot of the cluster that this WAL belongs \
    to, or omit --replay. Snapshots from before the cluster was \
    last restored cannot be used with this WAL.";

fn no_base_snapshot_advice(has_readable_records: bool) -> Message {
    let last_resort = " If you have no backup, pass --allow-data-loss to recover the records that \
        are still readable.";
    message![
        "If the other members are healthy, remove this member and add it back with an empty data \
         directory. Otherwise, replay the WAL on a snapshot: ",
        Subcommand::Restore.args(["latest", "--replay", "DIR", "--data-dir", "NEW-DIR"]),
        ".",
        if has_readable_records { last_resort } else { "" }
    ]
}

fn usage_advice() -> Message {
    message![
        "Correct the command-line arguments. See ",
        Subcommand::Restore.args(["--help"]),
        " for details."
    ]
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        use ExitCode::{Claimed, Damaged, Failed, NotCovered, Usage};
        let lacks_space = |safe, advice| Diagnosis::transient(Failed, safe, advice);
        let refused = |advice: Message| Diagnosis::permanent(Failed, NO_FILES_MOVED, advice);
        match self {
            Self::Read { source, .. } => {
                Diagnosis::transient(Failed, DATABASE_UNCHANGED, CHECK_STORAGE_ADVICE)
                    .caused_by(source)
            }
            Self::Local { source, .. } | Self::Write { source, .. } => {
                Diagnosis::transient(Failed, SOURCE_UNCHANGED, CHECK_DISK_ADVICE).caused_by(source)
            }
            Self::Source { source } => {
                Diagnosis::transient(Failed, TARGET_UNCHANGED, CHECK_BACKUP_ADVICE)
                    .caused_by(source)
            }
            Self::NotBolt { .. } | Self::NotEtcd { .. } => {
                Diagnosis::permanent(Damaged, DATABASE_UNCHANGED, CHECK_FILE_ADVICE)
            }
            Self::Page { .. }
            | Self::Row { .. }
            | Self::Unread { .. }
            | Self::Stream { .. }
            | Self::Digest { .. }
            | Self::Length { .. }
            | Self::Wal { .. }
            | Self::Snap { .. } => {
                Diagnosis::permanent(Damaged, DATABASE_UNCHANGED, use_other_snapshot_advice())
            }
            Self::NotAsPlanned { .. } | Self::Damaged { .. } => {
                Diagnosis::permanent(Damaged, TARGET_UNCHANGED, use_other_snapshot_advice())
            }
            Self::NoBase { has_readable_records, .. } => Diagnosis::permanent(
                Damaged,
                SOURCE_UNCHANGED,
                no_base_snapshot_advice(*has_readable_records),
            ),
            Self::WalMismatch { .. } => {
                Diagnosis::permanent(NotCovered, DATABASE_UNCHANGED, WAL_MISMATCH_ADVICE)
            }
            Self::NoDigest { .. } => {
                Diagnosis::permanent(Damaged, TARGET_UNCHANGED, CHECK_COPY_ADVICE)
            }
            Self::Limit { .. } | Self::Stopped => {
                Diagnosis::permanent(Failed, DATABASE_UNCHANGED, REPORT_BUG_ADVICE)
            }
            Self::Rows { .. } => Diagnosis::permanent(Failed, SOURCE_UNCHANGED, REPORT_BUG_ADVICE),
            Self::NotCovered { .. } => {
                Diagnosis::permanent(NotCovered, DATABASE_UNCHANGED, CHOOSE_REVISION_ADVICE)
            }
            Self::Newer { newest, .. } => refused(downgrade_advice(*newest).into()),
            Self::UnknownContents { backup, .. } => refused(etcdutl_advice(backup.as_deref())),
            Self::Request { .. } => Diagnosis::permanent(Usage, DATABASE_UNCHANGED, usage_advice()),
            Self::Occupied { .. } => {
                Diagnosis::permanent(Failed, NO_FILES_MOVED, CHOOSE_TARGET_ADVICE)
            }
            Self::Layout { obstacle } => {
                Diagnosis::permanent(Failed, NO_FILES_MOVED, obstacle.advice())
            }
            Self::Busy { .. } => Diagnosis::transient(Claimed, NO_FILES_MOVED, STOP_PROCESS_ADVICE),
            Self::NoSpace { .. } => lacks_space(TARGET_UNCHANGED, FREE_SPACE_ADVICE),
            Self::NoTemporarySpace { .. } => lacks_space(SOURCE_UNCHANGED, TEMPORARY_SPACE_ADVICE),
            Self::SelfCheck { .. } => {
                Diagnosis::permanent(Failed, TARGET_UNCHANGED, CHECK_HOST_ADVICE)
            }
            Self::RollbackFailed { .. } => {
                Diagnosis::permanent(Failed, OLD_DATA_MAY_HAVE_MOVED, CHECK_TARGET_ADVICE)
            }
        }
    }
}

fn downgrade_advice(newest: TargetVersion) -> String {
    format!(
        "Upgrade etcdr. To restore a later 3.x version as it is, request no target version. To \
         run an older version, start the restored cluster and run `etcdctl downgrade enable \
         {newest}`. When the downgrade has finished, take a new snapshot."
    )
}

fn etcdutl_advice(backup: Option<&str>) -> Message {
    let file = if backup.is_some() { "snapshot.db" } else { "FILE" };
    let export = backup.map(|name| {
        message!["run ", Subcommand::SnapshotExport.args([]).value(name).value(file), ", and then "]
    });
    message![
        "Upgrade etcdr. Alternatively, ",
        export.unwrap_or_default(),
        "use the etcdutl of that etcd release, with your members' flags: ",
        Message::code(format!(
            "etcdutl snapshot restore {file} --data-dir NEW-DIR --bump-revision 1000000000 \
             --mark-compacted"
        )),
        "."
    ]
}

// Directory layouts that prevent a restore.

/// A feature of a directory's layout that prevents a restore from replacing the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The data directory contains a database but no WAL, so the WAL is stored elsewhere.
    LogElsewhere {
        /// The data directory.
        data_dir: PathBuf,
    },
    /// The WAL ends before the database's raft index, so etcd must be using another WAL.
    LogOutdated {
        /// The directory of the outdated WAL.
        log: PathBuf,
        /// The data directory.
        data_dir: PathBuf,
        /// The raft index of the last entry in the WAL.
        last: u64,
        /// The raft index of the last entry applied to the database.
        index: u64,
    },
    /// The directory contains a mount point.
    Mount {
        /// The mount point.
        path: PathBuf,
    },
    /// The database is a symbolic link, which a restore cannot preserve.
    Link {
        /// The path of the symbolic link.
        path: PathBuf,
    },
    /// A symbolic link points to a path that does not exist.
    DanglingLink {
        /// The path of the broken link.
        path: PathBuf,
    },
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogElsewhere { data_dir } => write!(
                f,
                "{} contains an etcd database but no write-ahead log (WAL): if etcd uses a \
                 separate --wal-dir, etcd would replay the old WAL over the restored data",
                data_dir.display()
            ),
            Self::LogOutdated { log, data_dir, last, index } => write!(
                f,
                "the WAL in {} ends at index {last}, but the database in {} is at index {index}: \
                 etcd is using a WAL in another directory, and would replay it over the restored \
                 data",
                log.display(),
                data_dir.display()
            ),
            Self::Mount { path } => write!(
                f,
                "{} is a mount point inside the directory being replaced: the mount would be moved \
                 aside with the old data, and mounting it again would hide the restored data",
                path.display()
            ),
            Self::Link { path } => write!(
                f,
                "{} is a symbolic link to a file: replacing the link would put the restored \
                 database in a different location",
                path.display()
            ),
            Self::DanglingLink { path } => {
                write!(f, "{} is a broken symbolic link", path.display())
            }
        }
    }
}

impl Obstacle {
    /// Returns instructions for removing the obstacle.
    fn advice(&self) -> String {
        let quoted_wal_dir =
            |data_dir: &PathBuf| quote(&data_dir.join("member/wal").display().to_string());
        match self {
            Self::LogElsewhere { data_dir } => format!(
                "Pass the same --wal-dir that etcd uses, so that the old WAL is moved aside too. \
                 To keep the WAL inside the data directory instead, pass --wal-dir {} and remove \
                 --wal-dir (or ETCD_WAL_DIR) from etcd's configuration.",
                quoted_wal_dir(data_dir)
            ),
            Self::LogOutdated { data_dir, .. } => format!(
                "Pass the same --wal-dir that etcd uses, so that the old WAL is moved aside too. \
                 If etcd uses the default WAL directory, pass --wal-dir {}.",
                quoted_wal_dir(data_dir)
            ),
            Self::Mount { .. } => {
                "Unmount that path and retry with --replace. Alternatively, restore to another \
                 directory and start etcd from there."
                    .to_owned()
            }
            Self::Link { .. } => {
                "Replace the link with the file that it points to. Alternatively, \
                restore to another directory and start etcd from there."
                    .to_owned()
            }
            Self::DanglingLink { .. } => {
                "Either mount the disk that the link points to or remove the link. Then \
                 retry."
                    .to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn quote_escapes_shell_metacharacters() {
        assert_eq!(quote("a=http://a:1,b=http://b:2"), "a=http://a:1,b=http://b:2");
        assert_eq!(quote("/my dir/it's"), r"'/my dir/it'\''s'");
        assert_eq!(quote("http://[::1]:1"), "'http://[::1]:1'");
        assert_eq!(quote("$(x)"), "'$(x)'");
    }
}
