//! What each error means: whether another try helps, the exit code, what is safe, what to do next.

use etcdr_repository::Error as RepositoryError;
use etcdr_schemas::ExitCode::{
    self, Claimed, Config, Damaged, Failed, Interrupted, Key, NotCovered, RepositoryMissing, Usage,
};
use etcdr_schemas::message::quote;
use etcdr_schemas::report::{FileState, Severity};
use etcdr_schemas::{Diagnose, Diagnosis, Message, Revision, Subcommand, message};

use super::Error;
use crate::archive::MomentName;
use crate::stop;
use crate::verify::use_another;

/// Work that can promise more after a failure than the library that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// A save or an import.
    Save,
    /// A prune, or a deletion by name.
    Delete,
    /// A rotation of keys.
    Rotate,
}

impl Error {
    /// The diagnosis of an error that ended this work.
    #[must_use]
    pub fn diagnosis_after(&self, work: Work) -> Diagnosis {
        let safe = match work {
            Work::Save => NOT_RECORDED,
            Work::Delete => ONLY_DECIDED,
            Work::Rotate => ALL_OPEN,
        };
        match self {
            Self::Repository(RepositoryError::CommitUnsure { .. }) => self.diagnosis(),
            Self::Node(_) | Self::Engine(_) | Self::Repository(_) | Self::Local { .. } => {
                self.diagnosis().with_safe(safe)
            }
            _ => self.diagnosis(),
        }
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
            Self::CopySource(error) => error.diagnosis().with_safe(COPIES_WHOLE),
            Self::CopyTarget { error, .. } => error.diagnosis().with_safe(COPIES_WHOLE),
            Self::Folder(error) if error.exit_code() == RepositoryMissing => permanent(
                RepositoryMissing,
                ONLY_READ,
                "Check the URL, and that its disk is mounted.",
            ),
            Self::Folder(error) => error.diagnosis().with_safe(ONLY_READ),
            // Without its name, the advice would make, or look at, the first one.
            Self::FurtherMissing { name, error } => {
                let diagnosis = error.diagnosis();
                let advice = diagnosis.advice().edit_commands(|command| {
                    if command.is(Subcommand::Init) {
                        command.args.splice(0..0, ["--repository".to_owned(), quote(name)]);
                    }
                });
                diagnosis.with_advice(advice)
            }
            Self::Io(source) => {
                transient(Failed, AS_THEY_WERE, "Free space there, or mend the disk.")
                    .caused_by(source)
            }
            Self::Local { source, .. } => permanent(
                Failed,
                "Nothing was done.",
                "Mend what is named, or the key of the configuration that names it.",
            )
            .caused_by(source),
            Self::Install(source) => {
                transient(Failed, NOT_STARTED, "Mend what is named.").caused_by(source)
            }
            Self::Worker(_) => Diagnosis::unknown(),
            Self::DrillInterrupted => stop::Interrupted.diagnosis().with_safe(NOTHING_LEFT),
            Self::OnlyFiles { .. } => permanent(Usage, UNCHANGED, copy_files()),
            Self::NoEtcd => permanent(Config, UNCHANGED, "Set etcd.endpoint."),
            Self::NoResponse => {
                transient(Failed, UNCHANGED, "Check the repository's URL and the network.")
            }
            Self::NotOperator => permanent(
                Key,
                UNCHANGED,
                "Name the secret half of that key: --signing-key FILE. Do it on a machine that \
                 does not save, and leave the file there.",
            ),
            Self::OneRepository { name, other } => permanent(
                Config,
                UNCHANGED,
                message![
                    format!("Give {name} a place of its own: another "),
                    Message::code("url"),
                    ", then ",
                    Subcommand::Init.args(["--repository"]).value(name),
                    " and ",
                    Subcommand::Copy
                        .args(["--all", "--repository"])
                        .value(other)
                        .args(["--to"])
                        .value(name),
                    ". Or take it out of the configuration."
                ],
            ),
            Self::MaybeOneRepository { other, .. } => transient(
                Failed,
                UNCHANGED,
                format!(
                    "Run it again when {other} can be read. If it is lost, take it out of the \
                     configuration first. Where both have one id, these credentials must be \
                     allowed to write below claims/_check/."
                ),
            ),
            Self::HeldTooLong { .. } => transient(
                Failed,
                NOT_RECORDED,
                "Give sealed bytes a place to wait (capture.spool), raise capture.rate_limit or \
                 capture.max_hold, or use a store that takes bytes faster.",
            ),
            Self::NoEndpoint => {
                permanent(Usage, NOT_RECORDED, "Name one with --endpoints or ETCDCTL_ENDPOINTS.")
            }
            Self::CommitUnsure { .. } => transient(
                Failed,
                PERHAPS_RECORDED,
                message![
                    "See whether ",
                    Subcommand::SnapshotList,
                    " shows it. Where the store is always this slow, raise agent.takeover: half of \
                     it is the limit."
                ],
            ),
            Self::Packed { .. } => permanent(
                Usage,
                "Looking changed nothing.",
                "Say --level content, unpack the file first, or import it and verify the \
                 snapshot.",
            ),
            Self::Ambiguous(_) => permanent(Usage, NOTHING, "Name the kind with its group."),
            Self::TooMuch { .. } => {
                permanent(Usage, NOTHING, "Take one kind at a time, or give more of the key.")
            }
            Self::Exists { .. } => permanent(
                Failed,
                "It was not touched.",
                "Name another file, or move it away; `snapshot save FILE` takes its place with \
                 --replace.",
            ),
            Self::AuditInterrupted => {
                transient(Interrupted, ONLY_REPORTS, "Run the same command again.")
            }
            Self::NoReport { .. } => {
                permanent(NotCovered, ONLY_REPORTS, message!["Make one: ", Subcommand::Audit, "."])
            }
            // Not signed at all: the key decides that it is not believed. Otherwise it was changed.
            Self::BadReport { kind, .. } if kind.severity == Severity::Notice => {
                permanent(Key, ONLY_REPORTS, kind.advice)
            }
            Self::BadReport { kind, .. } => permanent(Damaged, ONLY_REPORTS, kind.advice),
            Self::NoRule => permanent(
                Usage,
                NOT_DELETED,
                "Give at least one of --keep-last, --keep-hourly, --keep-daily, --keep-weekly, \
                 --keep-monthly, --keep-yearly, --keep-within, --max-total-size.",
            ),
            Self::Held { .. } => permanent(
                Failed,
                NOT_DELETED,
                message![
                    "Release it first: ",
                    Subcommand::SnapshotHold.args(["NAME", "--release"]),
                    ". --force deletes it all the same."
                ],
            ),
            Self::NewestSnapshot { .. } => permanent(
                Failed,
                NOT_DELETED,
                "Take a new snapshot first. --force deletes it all the same.",
            ),
            Self::UnusableManifest { .. } => permanent(
                Failed,
                NOT_DELETED,
                message![
                    "--force deletes it all the same. ",
                    Subcommand::Verify.args(["NAME", "--level", "manifest"]),
                    " says what is wrong with it: one that is only not signed may be good."
                ],
            ),
            Self::CopyIntoItself { .. } => permanent(
                Usage,
                COPIES_WHOLE,
                "Name another repository with --to, or the one to copy from with --repository.",
            ),
            Self::OtherHistory { .. } => {
                permanent(Failed, COPIES_WHOLE, "Copy to another folder of that store.")
            }
            Self::UnsignedCopy { .. } => permanent(
                Key,
                COPIES_WHOLE,
                "Run it once with --signing-key FILE (or repository.signing_key): then the \
                 copies are known, and later runs need no key.",
            ),
            Self::NoIdentity => permanent(
                Key,
                NOTHING,
                "Name the identity of an old recipient with --identity, and that of a new one.",
            ),
            Self::UntriedRecipients { .. } => permanent(
                Key,
                NOTHING,
                "Name the identity of a new recipient, too (--identity, repeatable): each new \
                 image is tried with it before the old one goes. If nobody here may have it, say \
                 --untried.",
            ),
            // No command to be copied: it would be one for this repository.
            Self::CopiedForOthers { .. } => permanent(
                Key,
                NOTHING,
                "The list of the first repository counts: name its recipients with --to, or this \
                 would go back to an old key. `key list` shows them, without this --repository.",
            ),
            Self::NoSigningKey => permanent(
                Key,
                NOTHING,
                "Name it with --signing-key, or in repository.signing_key: whoever checks \
                 signatures would refuse the new snapshots.",
            ),
            Self::RepositoryChanged { .. } => permanent(
                Failed,
                NOTHING,
                message![
                    "If the change is yours, accept it first: ",
                    Subcommand::RepositoryShow,
                    " prints the command."
                ],
            ),
            Self::LastRecipient { .. } => permanent(
                Usage,
                NOTHING,
                message!["Add the new recipient first: ", Subcommand::KeyAdd, "."],
            ),
            Self::UnknownRecipient { .. } => permanent(
                Usage,
                NOTHING,
                message![Subcommand::KeyList, " shows whom snapshots are encrypted to."],
            ),
            Self::UnknownCluster { .. } => {
                permanent(NotCovered, ONLY_READ, "Name one of them: --cluster NAME.")
            }
            Self::UnknownFile { .. } => permanent(NotCovered, ONLY_READ, list_files()),
            Self::NeedsManifest(_) => permanent(Usage, ONLY_READ, copy_files()),
            Self::UnusableFile { state: FileState::Damaged, .. } => {
                permanent(Damaged, ONLY_READ, use_another())
            }
            Self::UnusableFile { state: FileState::Incomplete, .. } => transient(
                NotCovered,
                ONLY_READ,
                "Wait until it is written; `latest` is the newest complete one.",
            ),
            Self::UnusableFile { .. } => permanent(Failed, ONLY_READ, list_files()),
            Self::LockedFile(_) => permanent(Key, ONLY_READ, "Give its identity: --identity FILE."),
            Self::NoBase { .. } => transient(
                NotCovered,
                AS_THEY_WERE,
                message!["Take one: ", Subcommand::SnapshotSave, ". An agent does so by itself."],
            ),
            Self::Parted { .. } => transient(
                NotCovered,
                AS_THEY_WERE,
                "If nobody has restored the cluster, compare HashKV of its members.",
            ),
            Self::Outvoted { .. } => transient(
                NotCovered,
                AS_THEY_WERE,
                "Replace that member: remove it, delete its data directory, and add it anew.",
            ),
            Self::Replaced { .. } => {
                transient(NotCovered, AS_THEY_WERE, "The agent joins it by itself.")
            }
            Self::NotCovered { .. } => permanent(
                NotCovered,
                AS_THEY_WERE,
                message![
                    Subcommand::Timeline,
                    " shows what can be restored. With --snapshot-only, the snapshot at or before \
                     it is taken, where there is one."
                ],
            ),
            Self::Gone { wanted, before, .. } => {
                permanent(NotCovered, AS_THEY_WERE, what_is_left(wanted, *before))
            }
            Self::OtherCluster { wanted, cluster_id } => permanent(
                NotCovered,
                AS_THEY_WERE,
                format!("If you mean that cluster, name it: `{wanted}@{cluster_id}`."),
            ),
            Self::SetBack { at, .. } => permanent(
                NotCovered,
                AS_THEY_WERE,
                format!("If you mean the state of that time, name it: `{}`.", MomentName::At(*at)),
            ),
            Self::Differs { .. } => permanent(
                Damaged,
                AS_THEY_WERE,
                message!["Restore a snapshot (--snapshot-only), and run ", Subcommand::Audit, "."],
            ),
            Self::Unfit { next, next_parts, .. } => {
                permanent(Failed, COPY_GONE, Message::from_fields(next, next_parts))
            }
            Self::NoPlan { key, .. } => transient(
                Damaged,
                NOT_STARTED,
                message![
                    format!("Delete {key} from the repository, then "),
                    Subcommand::NodeRecover.args(["--yes"]),
                    ". Find out who wrote it: whoever can write there can delete snapshots, too."
                ],
            ),
            Self::NoCondition => permanent(
                Config,
                NOT_STARTED,
                message![
                    "Restore by hand, on all machines: ",
                    Subcommand::Restore.args(["--help"]),
                    "."
                ],
            ),
            Self::TooFewVoters { .. } => transient(
                NotCovered,
                NOT_STARTED,
                message![
                    "Look at the machines that are named first: their data may be newer than any \
                     snapshot (",
                    Subcommand::SnapshotImport.args(["DATA-DIR/member/snap/db"]),
                    " saves them). Start their nodes; give up only what is lost for good: \
                     --give-up NAME."
                ],
            ),
            Self::PlanDiffers { .. } => permanent(
                Failed,
                NOT_STARTED,
                "Use the same version of etcdr on all nodes. If they do, somebody has forged the \
                 plan: delete its `plan.json` from the repository.",
            ),
            Self::RecoveryRuns => permanent(Claimed, NOT_STOPPED, "Wait until it has ended."),
            Self::OthersRun(_) => permanent(
                NotCovered,
                NOT_STOPPED,
                message![
                    "Run ",
                    Subcommand::Recover.args(["--stop", "--yes"]),
                    " on each of these hosts, then this command again."
                ],
            ),
            Self::RestoredAt(url) => permanent(
                NotCovered,
                NOT_STOPPED,
                message![
                    "Join it: ",
                    Subcommand::Recover.args(["--join"]).value(url).args(["--yes"]),
                    "."
                ],
            ),
            Self::OthersUnconfirmed(_) => permanent(
                NotCovered,
                NOT_STOPPED,
                message![
                    "Run ",
                    Subcommand::Recover.args(["--stop", "--yes"]),
                    " on each of these hosts. Where they cannot write to the repository, add \
                     --others-stopped here. For a dead host, keep it switched off, and add \
                     --give-up HOST."
                ],
            ),
            Self::UnknownKeys(_) => permanent(
                Key,
                NOT_STOPPED,
                message![
                    "Put these keys into the file of --encryption-provider-config, or name another \
                     moment. ",
                    Subcommand::SnapshotExport.args(["NAME", "--files", "DIR"]),
                    " has the file of then."
                ],
            ),
            Self::NoRoom { .. } => {
                permanent(Failed, NOT_STOPPED, "Make room on the disk of the data directory.")
            }
            Self::MissingFile(_) | Self::NothingToUndo => permanent(
                NotCovered,
                NOT_STOPPED,
                message![Subcommand::Recover, " says what can be done."],
            ),
            Self::HostFile { .. } | Self::HostWrite(_) => {
                permanent(Failed, MOVED_ASIDE, "Mend that, and run the command again: it goes on.")
            }
            Self::OtherManifest => permanent(
                Failed,
                MOVED_ASIDE,
                "Restore by hand: docs/how-to/restore-kubernetes.md.",
            ),
            Self::StillRuns { .. } | Self::PodSilent { .. } => permanent(
                Failed,
                MOVED_ASIDE,
                "Look at the kubelet (`journalctl -u kubelet`) and at the log in /var/log/pods, \
                 then run the command again: it goes on.",
            ),
            Self::Join { .. } => permanent(
                Failed,
                MOVED_ASIDE,
                "Is the first host restored, and does it answer there? Then run the command \
                 again: it goes on.",
            ),
            Self::OtherData { .. } => permanent(
                Failed,
                MOVED_ASIDE,
                "Stop: find out which data directory etcd uses. The API server is still stopped.",
            ),
        }
    }
}

fn permanent(code: ExitCode, safe: &'static str, next: impl Into<Message>) -> Diagnosis {
    Diagnosis::permanent(code, safe, next)
}

fn transient(code: ExitCode, safe: &'static str, next: impl Into<Message>) -> Diagnosis {
    Diagnosis::transient(code, safe, next)
}

fn what_is_left(wanted: &str, before: Option<Revision>) -> Message {
    let left = match before {
        Some(before) => format!("`@r{before}` is the newest that is left. "),
        None if wanted == MomentName::Now.to_string() => {
            "`latest` is the newest snapshot. ".to_owned()
        }
        None => "--snapshot-only takes the snapshot before it. ".to_owned(),
    };
    message![left, Subcommand::Restore.args(["now", "--fallback"]), " restores what is left."]
}

const NOTHING: &str = "Nothing was changed.";
const UNCHANGED: &str = "Nothing was changed or deleted.";
const NOT_RECORDED: &str = "No snapshot was recorded; etcd and all earlier snapshots are as they \
    were.";
const PERHAPS_RECORDED: &str = "etcd and all earlier snapshots are as they were; this one is \
    whole if it is listed.";
const ONLY_REPORTS: &str = "An audit changes nothing but its own reports.";
const NOT_DELETED: &str = "Nothing was deleted.";
const ONLY_DECIDED: &str = "Every snapshot that is listed is whole. What was deleted until then \
    had been decided.";
const COPIES_WHOLE: &str = "Nothing was changed where the snapshots are. What was copied is \
    whole, and nothing half copied can be listed.";
const ALL_OPEN: &str = "Every snapshot is there and can be opened, by its old recipients or by \
    the new ones. Run it again to go on.";
const ONLY_READ: &str = "The files were only read.";
const AS_THEY_WERE: &str = "The repository and etcd are as they were.";
const NOTHING_LEFT: &str = "A drill changes neither the repository nor the live cluster, and it \
    leaves nothing behind.";
const COPY_GONE: &str = "Neither the repository nor the live cluster was changed, and the copy is \
    gone.";
const NOT_STARTED: &str = "Nothing was changed, and no etcd was started.";
const NOT_STOPPED: &str = "This command has stopped nothing, and replaced nothing.";
const MOVED_ASIDE: &str = "Nothing is deleted: what was replaced lies beside it.";

fn list_files() -> Message {
    message![Subcommand::SnapshotList, " shows the files, and the id of each."]
}

fn copy_files() -> Message {
    message![
        "Files can be listed, verified and audited from level content on, inspected, drilled, \
         restored, and read key by key. For more, copy them into a repository of etcdr's: ",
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
        let commands: Vec<_> = diagnosis.advice().commands().map(ToString::to_string).collect();
        assert_eq!(commands, ["etcdr init --repository usb --recipient AGE"]);
        assert!(diagnosis.next.contains(&commands[0]));
    }

    #[test]
    fn the_advice_of_findings_matches_its_typed_form() {
        assert_eq!(use_another().to_string(), crate::verify::USE_ANOTHER);
    }
}
