//! The errors of a recovery, with advice for each.

use std::net::IpAddr;
use std::path::PathBuf;

use etcdr_backup::error::list_sources_advice;
use etcdr_platform::error::with_commands;
use etcdr_schemas::ExitCode::{Claimed, Failed, Key, NotCovered};
use etcdr_schemas::notice::Unevaluated;
use etcdr_schemas::{ClusterId, Diagnose, Diagnosis, Message, Revision, Subcommand, message};
use etcdr_setup::error::safe::{DATA_MOVED_ASIDE, NOTHING_STOPPED};

use crate::Error;

const DATA_KEPT_NOTE: &str = "This host's data was not replaced.";
const DATA_DIR_ADVICE: &str = "Check which data directory etcd.yaml or the unit uses, and make \
    sure that no other etcd process uses the same ports. Then run the command again.";
const DUPLICATE_ADVICE: &str =
    "Move the duplicate out of the static pod manifest directory, then run the command again.";
const NO_PEER_URL_ADVICE: &str = "To restore the saved settings, add --repository and --identity, \
    as `etcdr agent install` printed them. Otherwise, set this member's URLs in etcd's settings.";
const FOREIGN_ADVICE: &str = "Check --repository and --cluster. To restore a copy of that cluster \
    on this machine, see docs/how-to/rehearse.md.";
const UNRELATED_ADVICE: &str =
    "Check the URL and --unit. To move this member to that cluster anyway, add --restore.";
const PREVIEW_ADVICE: &str = "Run this command again without --yes to see the options.";

/// The reason why a recovery cannot proceed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A second manifest, at this path, would make the kubelet keep running a stopped pod.
    #[error(
        "cannot stop the control plane because there is a duplicate static pod manifest: {}",
        .0.display()
    )]
    DuplicateManifest(PathBuf),
    /// etcd is configured to listen on this address, which the host does not have.
    #[error("cannot recover this host: etcd listens on {0}, which is not one of its addresses")]
    AddressLost(IpAddr),
    /// k3s or RKE2 could not decrypt the CAs and keys in the data.
    #[error("cannot recover this host: {reason}")]
    WrongToken {
        /// The problem that must be fixed first.
        reason: String,
        /// The way to fix it.
        advice: String,
        /// The commands that the advice refers to.
        commands: Vec<String>,
    },
    /// etcd would not serve with any data, for this reason.
    #[error("cannot recover this host, because new data would not help: {0}")]
    EtcdCannotServe(String),
    /// The restore needs a decision or a declaration. Contains the flag and the reason.
    #[error("refusing to restore without {0}")]
    ConsentRequired(String),
    /// Data that could not be evaluated may be newer than the result. Contains its names.
    #[error("refusing to proceed, because {0} cannot be evaluated and may have newer data")]
    Unevaluated(String),
    /// There is neither a backup nor an intact local database.
    #[error("cannot restore: there is no backup or intact local database with any writes")]
    NoSource,
    /// There is no intact local database, and the backups are those of another cluster.
    #[error("refusing to restore: the backups belong to a cluster at other addresses")]
    OnlyForeignBackups,
    /// No source is left, but there may be one that cannot be read.
    #[error("cannot restore: {} cannot be used: {}", .0.name, .0.error)]
    NoReadableSource(Box<Unevaluated>),
    /// The requested directory contains no readable database.
    #[error("cannot restore {}: it contains no readable database", .0.display())]
    NoDatabase(PathBuf),
    /// The cluster to join is not the one that this host belongs to.
    #[error("refusing to join the cluster at {url}: {reason}")]
    WrongCluster {
        /// The client URL of the cluster.
        url: String,
        /// A description of how the cluster differs from the expected one.
        reason: String,
    },
    /// The members of the cluster to join are not those of this host's cluster.
    #[error(
        "refusing to join the cluster at {url}: it has the peers {target_peers}, but this member's \
         cluster has the peers {own_peers}"
    )]
    UnrelatedCluster {
        /// The client URL of the cluster.
        url: String,
        /// The peer addresses of this host's cluster.
        own_peers: String,
        /// The peer addresses of the cluster at `url`.
        target_peers: String,
    },
    /// etcd has no settings on this host, so other members could not reach it.
    #[error("refusing to join: etcd has no settings on this host, and advertises only localhost")]
    NoPeerUrl,
    /// Joining would discard writes that only this host has.
    #[error(
        "refusing to join the restored cluster: this host has writes up to revision {local}, but \
         the restored data only goes up to revision {seed}"
    )]
    NewerLocalData {
        /// The revision of this host's database.
        local: Revision,
        /// The highest revision on the host that performed the restore.
        seed: Revision,
        /// This host's data directory.
        data_dir: PathBuf,
    },
    /// etcd has run again after the stop, and the operator has not agreed to discard its writes.
    #[error(
        "refusing to replace the data: etcd started again during the recovery, and may have \
         accepted writes"
    )]
    StartedAgain,
    /// etcd started, but not on the restored data.
    #[error(
        "etcd is serving unexpected data: it reports cluster {} at revision {}, but the \
         restore created cluster {} at revision {}",
        found.0, found.1, expected.0, expected.1
    )]
    NotRestoredData {
        /// The cluster ID and revision that etcd reports.
        found: (ClusterId, Revision),
        /// The cluster ID and revision in the receipt.
        expected: (ClusterId, Revision),
    },
    /// The database is still too large after compaction and defragmentation.
    #[error(
        "cannot reclaim enough space: the database still takes up {size} of its {quota} \
         quota{largest}"
    )]
    QuotaTooSmall {
        /// The size of the database, formatted for display.
        size: String,
        /// The quota, formatted for display.
        quota: String,
        /// A clause that lists the largest key prefixes, or an empty string if they are unknown.
        largest: String,
        /// A quota in bytes that would leave free space.
        suggested_quota: u64,
    },
}

impl Diagnose for RecoverError {
    fn diagnosis(&self) -> Diagnosis {
        let (code, safe, next) = match self {
            Self::DuplicateManifest(_) => (NotCovered, NOTHING_STOPPED, DUPLICATE_ADVICE.into()),
            Self::AddressLost(_) => (NotCovered, NOTHING_STOPPED, diagnose_advice()),
            Self::WrongToken { advice, commands, .. } => {
                (Key, NOTHING_STOPPED, with_commands(advice, commands))
            }
            Self::EtcdCannotServe(_) => (NotCovered, NOTHING_STOPPED, fix_service_advice()),
            Self::ConsentRequired(_) | Self::Unevaluated(_) => {
                (NotCovered, NOTHING_STOPPED, PREVIEW_ADVICE.into())
            }
            Self::NoReadableSource(data) if !data.fix.is_empty() => {
                (NotCovered, NOTHING_STOPPED, data.fix.clone().into())
            }
            Self::NoSource | Self::NoReadableSource(_) => {
                (NotCovered, NOTHING_STOPPED, no_source_advice())
            }
            Self::OnlyForeignBackups => (NotCovered, NOTHING_STOPPED, FOREIGN_ADVICE.into()),
            Self::NoDatabase(_) => (NotCovered, NOTHING_STOPPED, list_sources_advice()),
            Self::WrongCluster { .. } => (
                NotCovered,
                DATA_KEPT_NOTE,
                message!["Run ", Subcommand::Recover, " on that host to see what that host needs."],
            ),
            Self::NoPeerUrl => (NotCovered, DATA_KEPT_NOTE, NO_PEER_URL_ADVICE.into()),
            Self::UnrelatedCluster { .. } => (NotCovered, DATA_KEPT_NOTE, UNRELATED_ADVICE.into()),
            Self::NewerLocalData { data_dir, .. } => (
                NotCovered,
                DATA_KEPT_NOTE,
                message![
                    "To keep these writes, restore this host instead: ",
                    Subcommand::Recover.args(["--restore", "--from"]).value(data_dir.display()),
                    " prints the commands. To discard the writes, add --rollback."
                ],
            ),
            Self::StartedAgain => (Claimed, DATA_KEPT_NOTE, diagnose_advice()),
            Self::NotRestoredData { .. } => (Failed, DATA_MOVED_ASIDE, DATA_DIR_ADVICE.into()),
            Self::QuotaTooSmall { suggested_quota, .. } => (
                Failed,
                "No keys were deleted. If a NOSPACE alarm was raised, it is still active.",
                quota_advice(*suggested_quota),
            ),
        };
        Diagnosis::permanent(code, safe, next)
    }
}

/// Wraps an error that occurred after the recovery began to change the host. The error's own
/// statement of what is safe, such as "nothing was changed", covers only the step that failed.
pub(crate) fn wrap_error_after_changes(error: Error) -> Error {
    match error {
        // These errors give a stronger guarantee: the data was not replaced.
        Error::Recover(
            RecoverError::WrongCluster { .. }
            | RecoverError::UnrelatedCluster { .. }
            | RecoverError::NoPeerUrl
            | RecoverError::StartedAgain
            | RecoverError::NewerLocalData { .. },
        ) => error,
        _ => Error::DuringRecovery(Box::new(error)),
    }
}

fn diagnose_advice() -> Message {
    message!["Run ", Subcommand::Recover, " to see the steps."]
}

fn fix_service_advice() -> Message {
    message![
        "Fix that first. If etcd must not start on its current data in the meantime, hold it down \
         with ",
        Subcommand::Recover.args(["--stop", "--yes"]),
        "."
    ]
}

fn no_source_advice() -> Message {
    message![
        "Check the value of --repository, or use --from DIR to restore from a copy of a data \
         directory. ",
        Subcommand::Inspect.args(["DIR"]),
        " shows what can be recovered from a corrupt data directory."
    ]
}

fn quota_advice(suggested_quota: u64) -> Message {
    message![
        "Run ",
        Subcommand::Diff,
        " to see who wrote these keys, and delete those that are not needed. Or set ",
        Message::code(format!("--quota-backend-bytes={suggested_quota}")),
        " in etcd.yaml (or etcd's configuration) on one host at a time. Then run the \
         command again."
    ]
}
