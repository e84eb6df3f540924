//! The errors of reclaiming space, with advice for each.

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Revision, Subcommand, message};

use super::member_name;
use crate::maintenance::{ObservedMember, Refusal};

const SAFETY_NOTE: &str = "No keys were changed or deleted, and every step is safe to repeat.";

/// The reason why space could not be reclaimed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A member does not respond.
    #[error("cannot reclaim space: member {member} is unreachable: {cause}")]
    Unreachable {
        /// The name of the member.
        member: String,
        /// The message of the connection error.
        cause: String,
    },
    /// A safety check failed for a reason other than an unreachable member.
    #[error("cannot reclaim space: {}", .0.cause())]
    Unhealthy(Refusal),
    /// A member could not be defragmented, or did not catch up afterward.
    #[error("cannot defragment member {member}: {cause}")]
    Defragment {
        /// The name of the member.
        member: String,
        /// The error message.
        cause: String,
    },
    /// The revisions that the change archive has not stored yet fill the quota.
    #[error(
        "cannot reclaim enough space: etcd is at revision {current}, but changes are only archived \
         up to revision {archived}, and compacting further would leave a gap in the change archive"
    )]
    ArchiveBehind {
        /// The last revision that the change archive has stored.
        archived: Revision,
        /// The current revision of the cluster.
        current: Revision,
    },
    /// A request to etcd failed, possibly after the revision history was compacted.
    #[error(transparent)]
    Etcd(etcdr_node::Error),
    /// A member raised the alarm again after every attempt to disarm it.
    #[error("cannot disarm the NOSPACE alarm: etcd keeps raising it")]
    AlarmReturned,
    /// A signal interrupted the operation.
    #[error("etcdr was interrupted while reclaiming space")]
    Interrupted,
}

impl Failure {
    /// Converts a failed safety check into a failure, looking up member names in `statuses`.
    pub(super) fn from_refusal(refusal: Refusal, statuses: &[ObservedMember]) -> Self {
        match refusal {
            Refusal::Unreachable(id, cause) => {
                Self::Unreachable { member: member_name(id, statuses), cause }
            }
            other => Self::Unhealthy(other),
        }
    }
}

impl Diagnose for Failure {
    fn diagnosis(&self) -> Diagnosis {
        let advice = match self {
            Self::Unreachable { member, .. } => message![
                format!("Start member {member}, or run "),
                Subcommand::Recover,
                " on its host. Then run this command again."
            ],
            Self::Unhealthy(refusal) if refusal.is_transient() => {
                message!["Run this command again when the snapshot has finished."]
            }
            Self::Unhealthy(_) => message![
                "Run ",
                Subcommand::Recover,
                " to diagnose the cluster. Run this command again when all members are healthy."
            ],
            Self::Defragment { .. } => message![
                "Check that member's log, and make sure that its disk has space for a second copy \
                 of the live data. Then run this command again."
            ],
            Self::ArchiveBehind { .. } => message![
                "Run ",
                Subcommand::Status,
                " to see why the archive is behind. Run this command again when the archive has \
                 caught up."
            ],
            Self::AlarmReturned => message![
                "Check --quota-backend-bytes on every member, and stop the client that is filling \
                 the database. Then run this command again."
            ],
            Self::Etcd(error) => return error.diagnosis().with_safe(SAFETY_NOTE),
            Self::Interrupted => {
                let advice = "Run the same command again.";
                return Diagnosis::permanent(ExitCode::Interrupted, SAFETY_NOTE, advice);
            }
        };
        Diagnosis::transient(ExitCode::Failed, SAFETY_NOTE, advice)
    }
}
