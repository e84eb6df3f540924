//! The reasons for refusing a restore whose result would be harmful, with advice for each.

use std::path::PathBuf;

use etcdr_schemas::{
    ClusterId, Diagnose, Diagnosis, ExitCode, Message, Revision, Subcommand, SuggestedCommand,
    message,
};

const REJOIN_GUIDE: &str = "docs/how-to/restore-one-member.md";

/// The reason why a restore stops before its first change.
#[derive(Debug, thiserror::Error)]
pub enum RestoreRefusal {
    /// The restored member would take the place of a member of a cluster that is still serving.
    #[error(
        "the old etcd cluster {} is still serving on {}, and would split from the restored one",
        .0.cluster_id, .0.members.join(", ")
    )]
    ClusterServing(ServingCluster),
    /// The target has no member, but contains a data directory that etcd may keep using.
    #[error(
        "{} is not an etcd data directory, but {} is",
        target.display(), nested.display()
    )]
    NestedData {
        /// The directory to restore into.
        target: PathBuf,
        /// The data directory inside it.
        nested: PathBuf,
    },
    /// A fixed revision bump may reuse revisions of an earlier restore.
    #[error(
        "the file is at revision {revision}, but {} records an earlier restore at revision \
         {reached}, so Kubernetes could silently miss updates",
        receipt.display()
    )]
    RevisionReached {
        /// The revision of the file.
        revision: Revision,
        /// The path of the earlier restore's receipt.
        receipt: PathBuf,
        /// The revision at which the earlier restore started its cluster.
        reached: Revision,
        /// The command that restores the file above that revision.
        command: Box<SuggestedCommand>,
    },
}

/// A cluster that serves at the addresses of the old members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServingCluster {
    /// The ID that its members report.
    pub cluster_id: ClusterId,
    /// The names of the members that have responded.
    pub members: Vec<String>,
    /// The state of the cluster, which determines the advice.
    pub state: ServingState,
}

/// The fitness of a serving cluster for a member that rejoins it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServingState {
    /// The member at this client URL has quorum, and no loss of data is known.
    Healthy(String),
    /// No member that has responded has quorum.
    NoQuorum,
    /// A loss alarm is active, or the cluster is behind the backup.
    LostData,
}

impl Diagnose for RestoreRefusal {
    fn diagnosis(&self) -> Diagnosis {
        let advice = match self {
            Self::ClusterServing(cluster) => cluster.advice(),
            Self::NestedData { nested, .. } => {
                format!("Check whether etcd's --data-dir is {}.", nested.display()).into()
            }
            Self::RevisionReached { command, .. } => message![
                "To start above that revision, run ",
                (**command).clone(),
                ", and then the commands that it prints for any other members. To choose the bump \
                 yourself, pass --bump-revision N and --mark-compacted on every host."
            ],
        };
        Diagnosis::permanent(ExitCode::NotCovered, "Nothing was changed.", advice)
    }
}

impl ServingCluster {
    fn advice(&self) -> Message {
        let stop = "stop etcd on every member, and run this command again.";
        match &self.state {
            ServingState::Healthy(url) => message![
                "Rejoin that cluster, which has quorum and needs no restore: run ",
                Subcommand::Recover.args(["--join"]).value(url).args(["--yes"]),
                format!(
                    " on kubeadm or under systemd, or follow {REJOIN_GUIDE}. To roll back the \
                     whole cluster instead, {stop}"
                )
            ],
            ServingState::NoQuorum => {
                format!("Start enough members for a quorum if you can. Otherwise, {stop}").into()
            }
            ServingState::LostData => {
                format!("Do not rejoin that cluster, because it has lost data. Instead, {stop}")
                    .into()
            }
        }
    }
}
