//! Queries the members of a lost cluster that still respond. A member without quorum cannot serve
//! clients, but still reports its revision and Raft position.

use std::fmt;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{RaftIndex, Revision, Term};

use crate::support::response_timeout::response_timeout;

/// The maximum time to wait for a member's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// A member of a lost cluster that is still running, with the position of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The name of the member.
    pub name: String,
    /// The revision that the member reports.
    pub revision: Revision,
    /// The member's Raft term.
    pub term: Term,
    /// The last index of the member's Raft log.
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
    /// Queries the status of `member`. Returns `None` if it does not respond at any of its client
    /// URLs.
    pub(super) async fn query(connect: &ConnectOptions, member: &Member) -> Option<Self> {
        for url in &member.client_urls {
            let connect = connect.with_endpoint(url);
            let request = async { Client::connect(&connect).await?.status().await };
            if let Ok(Ok(status)) = response_timeout(STATUS_TIMEOUT, request).await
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
