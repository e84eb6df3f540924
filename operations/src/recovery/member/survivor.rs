//! A member of a lost cluster that still answers. Without quorum it serves no client, and it says
//! all the same how far it is.

use std::fmt;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{RaftIndex, Revision, Term};

/// Longest wait for it.
const PATIENCE: Duration = Duration::from_secs(3);

/// What it has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// Its name.
    pub name: String,
    /// Its revision.
    pub revision: Revision,
    /// Term of its raft log.
    pub term: Term,
    /// Last index of its raft log.
    pub index: RaftIndex,
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, revision, term: Term(term), index: RaftIndex(index) } = self;
        write!(
            f,
            "{name} is still running at revision {revision} (Raft term {term}, index {index})"
        )
    }
}

impl Survivor {
    /// Asks a member; `None` when it does not answer.
    pub(super) async fn ask(connect: &ConnectOptions, member: &Member) -> Option<Self> {
        for url in &member.client_urls {
            let connect = connect.at(url);
            let asked = async { Client::connect(&connect).await?.status().await };
            if let Ok(Ok(status)) = tokio::time::timeout(PATIENCE, asked).await
                && status.member_id == member.id
            {
                return Some(Self {
                    name: member.name.clone(),
                    revision: status.revision,
                    term: status.raft_term,
                    index: status.raft_index,
                });
            }
        }
        None
    }
}
