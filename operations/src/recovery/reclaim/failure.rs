//! The reasons why space cannot be reclaimed, each with its advice.

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Revision, Subcommand, message};

use super::name_of;
use crate::recovery::maintenance::{MemberSeen, Refusal};

const SAFE: &str = "No keys were changed or deleted, and every step is safe to repeat.";

/// Why space was not reclaimed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// A member does not respond.
    #[error("cannot reclaim space: member {member} is unreachable: {cause}")]
    Unreachable {
        /// Its name.
        member: String,
        /// The error of the connection.
        cause: String,
    },
    /// Another safety check failed.
    #[error("cannot reclaim space: {}", .0.cause())]
    Unhealthy(Refusal),
    /// A member was not defragmented, or did not catch up afterwards.
    #[error("cannot defragment member {member}: {cause}")]
    Defragment {
        /// Its name.
        member: String,
        /// The error.
        cause: String,
    },
    /// The revisions that the change archive has not stored yet fill the quota.
    #[error(
        "cannot reclaim enough space: etcd is at revision {current}, but changes are only archived \
         up to revision {archived}, and compacting further would leave a gap in the change archive"
    )]
    ArchiveBehind {
        /// The last stored revision.
        archived: Revision,
        /// The revision of the cluster.
        current: Revision,
    },
    /// A call to etcd failed, possibly after its history was compacted.
    #[error(transparent)]
    Etcd(etcdr_node::Error),
    /// A member raised the alarm again each time.
    #[error("cannot disarm the NOSPACE alarm: etcd keeps raising it")]
    AlarmReturned,
    /// A signal stopped the work.
    #[error("etcdr was interrupted while reclaiming space")]
    Interrupted,
}

impl Failure {
    pub(super) fn refused(refusal: Refusal, seen: &[MemberSeen]) -> Self {
        match refusal {
            Refusal::Unreachable(id, cause) => {
                Self::Unreachable { member: name_of(id, seen), cause }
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
            Self::Unhealthy(refusal) if refusal.passes() => {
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
            Self::Etcd(error) => return error.diagnosis().with_safe(SAFE),
            Self::Interrupted => {
                let advice = "Run the same command again.";
                return Diagnosis::permanent(ExitCode::Interrupted, SAFE, advice);
            }
        };
        Diagnosis::transient(ExitCode::Failed, SAFE, advice)
    }
}
