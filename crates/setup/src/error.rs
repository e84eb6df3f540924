//! The errors of the libraries, the configuration and local files.

use std::io;
use std::io::ErrorKind;
use std::sync::Arc;

use etcdr_schemas::ExitCode::{Config, Failed, Key, Usage};
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::message::quote;
use etcdr_schemas::{Diagnose, Diagnosis, Message, Subcommand, SuggestedCommand, message};

use self::safe::{DATA_UNMODIFIED, NOTHING_CHANGED, SNAPSHOT_NOT_SAVED};

mod cause;
pub mod safe;

pub use cause::{OperationError, OperationKind};
// For `wraps_setup_error!`.
#[doc(hidden)]
pub use {
    etcdr_node::Error as NodeError, etcdr_repository::Error as RepositoryError,
    etcdr_restore_engine::Error as EngineError, tokio::task::JoinError,
};

const NOTHING_CHANGED_OR_DELETED: &str = "Nothing was changed or deleted.";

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
    Worker(#[from] JoinError),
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
    /// A required repository object is unusable. The error is shared, so that it can be returned
    /// more than once.
    #[error(transparent)]
    Object(#[from] Arc<etcdr_repository::Error>),
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Node(error) => error.diagnosis(),
            Self::Engine(error) => error.diagnosis(),
            Self::Repository(error) => error.diagnosis(),
            Self::Object(error) => error.diagnosis(),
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
            Self::Io(source) => Diagnosis::transient(
                Failed,
                DATA_UNMODIFIED,
                "Check that the disk is healthy and has enough free space, then run the command \
                 again.",
            )
            .caused_by(source),
            Self::Local { source, .. } => {
                Diagnosis::permanent(Failed, NOTHING_CHANGED, file_or_address_advice(source))
                    .caused_by(source)
            }
            Self::Worker(_) => Diagnosis::unknown(),
            Self::OnlyFiles { .. } => {
                Diagnosis::permanent(Usage, NOTHING_CHANGED_OR_DELETED, copy_files_advice())
            }
            Self::NoEtcd => Diagnosis::permanent(
                Config,
                NOTHING_CHANGED_OR_DELETED,
                "Set etcd.endpoint in the configuration.",
            ),
            Self::NoResponse => Diagnosis::transient(
                Failed,
                NOTHING_CHANGED_OR_DELETED,
                "Check the repository's URL and the network connection.",
            ),
            Self::NotOperator => Diagnosis::permanent(
                Key,
                NOTHING_CHANGED_OR_DELETED,
                "Pass the private key that matches repository.operator_key with --signing-key \
                 FILE. Do not copy that key to the hosts that take backups; run this command on \
                 a separate host.",
            ),
            Self::OneRepository { name, other } => Diagnosis::permanent(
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
            Self::MaybeOneRepository { other, .. } => Diagnosis::transient(
                Failed,
                NOTHING_CHANGED_OR_DELETED,
                format!(
                    "Make sure that etcdr can read repository {other}, and can write a test \
                     object under claims/_check/ in this repository. If {other} is permanently \
                     lost, remove it from the configuration."
                ),
            ),
            Self::UnlistedRecipients { configured, .. } => Diagnosis::permanent(
                Key,
                SNAPSHOT_NOT_SAVED,
                message![
                    "Set repository.recipients or --recipient to your own public key. If you have \
                     the decryption key of the configured one, add that recipient with ",
                    configured.iter().fold(Subcommand::KeyAdd.command(), SuggestedCommand::value),
                    "."
                ],
            ),
        }
    }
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
}

const fn is_repository_missing(error: &etcdr_repository::Error) -> bool {
    use etcdr_repository::Error::{BucketMissing, RepositoryMissing};
    matches!(error, RepositoryMissing { .. } | BucketMissing { .. })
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

/// Returns the advice for a command that external snapshots do not support.
#[must_use]
pub fn copy_files_advice() -> Message {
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
}
