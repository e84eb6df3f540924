//! Queries the members of a lost cluster that still respond. A member without quorum cannot serve
//! clients, but still reports its revision and Raft position.

use std::fmt;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, response_timeout};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{RaftIndex, Revision, Term};

use crate::restore::members::read_without_login;

/// The maximum time to wait for a member's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// A member of a lost cluster that is still running, with the position of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The name of the member.
    pub name: String,
    /// The revision that the member reports.
    pub revision: Revision,
    /// The member's Raft term and the last index of its log. Reading them may need a login.
    pub raft_position: Option<(Term, RaftIndex)>,
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is still running at revision {}", self.name, self.revision)?;
        if let Some((Term(term), RaftIndex(index))) = self.raft_position {
            write!(f, " (Raft term {term}, index {index})")?;
        }
        Ok(())
    }
}

impl Survivor {
    /// Queries the status of `member`. Returns `None` if it does not respond at any of its client
    /// URLs.
    pub(super) async fn query(connect: &ConnectOptions, member: &Member) -> Option<Self> {
        for url in &member.client_urls {
            let connect = connect.with_endpoint(url);
            let request = async { Client::connect(&connect).await?.status().await };
            let (id, revision, raft_position) = match response_timeout(STATUS_TIMEOUT, request)
                .await
            {
                Ok(Ok(status)) => {
                    (status.member_id, status.revision, Some((status.raft_term, status.raft_index)))
                }
                _ => match read_without_login(&connect).await {
                    Some((id, revision)) => (id, revision, None),
                    None => continue,
                },
            };
            if id == member.id {
                return Some(Self { name: member.name.clone(), revision, raft_position });
            }
        }
        None
    }
}
