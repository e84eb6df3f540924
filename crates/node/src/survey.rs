//! Asks the members of a cluster for their status, for a save, for maintenance and for a recovery.

use std::io::ErrorKind;
use std::time::Duration;

use etcdr_schemas::MemberId;
use etcdr_schemas::address::Address;
use etcdr_schemas::manifest::{Alarm, Member};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;

use crate::client::{Client, Status};
use crate::error::Error;
use crate::options::ConnectOptions;
use crate::response_timeout::response_timeout;

/// The maximum number of client URLs to try for each member.
pub const MAX_CLIENT_URLS: usize = 8;
/// The maximum number of members to query. etcd recommends at most seven members.
pub const MAX_QUERIED_MEMBERS: usize = 32;

/// The credentials with which members are asked, and the time that each has to respond.
#[derive(Debug, Clone, Copy)]
pub struct Survey<'a> {
    options: &'a ConnectOptions,
    timeout: Duration,
}

/// A member that reported its status, with the connection to that member.
pub struct ReachableMember {
    /// The open connection.
    pub client: Client,
    /// The options with which the connection was made, including the URL that responded.
    pub options: ConnectOptions,
    /// The member's response.
    pub status: Status,
}

/// The reason why a member is unreachable.
#[derive(Debug, thiserror::Error)]
pub enum ReachError {
    /// The member was added to the cluster but has never started.
    #[error("the member has not started yet")]
    NotStarted,
    /// The member advertises no client URL.
    #[error("the member does not advertise a client URL")]
    NoUrl,
    /// The connection or the request failed.
    #[error(transparent)]
    Node(#[from] Error),
    /// A different member responded at the URL. Contains the URL and that member's ID.
    #[error("endpoint {0} returned an unexpected member ID ({1})")]
    Other(String, MemberId),
    /// The member did not respond within the timeout.
    #[error("timed out after {} s", .0.as_secs())]
    Late(Duration),
    /// The member has been removed from the cluster.
    #[error("the member was removed from the cluster")]
    Removed,
}

impl<'a> Survey<'a> {
    /// Creates a survey. The endpoint of `options` is replaced with each member's URLs.
    #[must_use]
    pub const fn new(options: &'a ConnectOptions, timeout: Duration) -> Self {
        Self { options, timeout }
    }

    /// Asks the first [`MAX_QUERIED_MEMBERS`] of `members` at once, and keeps their order.
    pub async fn ask_all<'m>(
        self,
        members: impl IntoIterator<Item = &'m Member>,
    ) -> Vec<(&'m Member, Result<ReachableMember, ReachError>)> {
        let mut queries = Vec::new();
        for member in members.into_iter().take(MAX_QUERIED_MEMBERS) {
            queries.push(async move { (member, self.ask(member).await) });
        }
        join_all(queries).await
    }

    /// Asks a member at all of its client URLs at once, because some may be unroutable from this
    /// host, and a loopback URL may lead to another member.
    ///
    /// # Errors
    /// Returns the error of the URL that got furthest, or the reason why the member has no URL.
    pub async fn ask(self, member: &Member) -> Result<ReachableMember, ReachError> {
        let mut queries = FuturesUnordered::new();
        for url in member.client_urls.iter().take(MAX_CLIENT_URLS) {
            queries.push(response_timeout(self.timeout, self.ask_at(member.id, url)));
        }

        let mut failure =
            if member.name.is_empty() { ReachError::NotStarted } else { ReachError::NoUrl };
        while let Some(result) = queries.next().await {
            let is_refused = matches!(&failure, ReachError::Node(it) if it.is_access_problem());
            match result.unwrap_or(Err(ReachError::Late(self.timeout))) {
                Ok(reached) => return Ok(reached),
                Err(_) if is_refused => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn ask_at(self, id: MemberId, url: &str) -> Result<ReachableMember, ReachError> {
        let reached = probe_endpoint(self.options.with_endpoint(url)).await?;
        if reached.status.member_id != id {
            return Err(ReachError::Other(reached.options.endpoint, reached.status.member_id));
        }
        Ok(reached)
    }
}

/// Queries the status of whichever member responds at the endpoint of `options`.
///
/// # Errors
/// Fails if the connection or the request fails.
pub async fn probe_endpoint(options: ConnectOptions) -> Result<ReachableMember, Error> {
    let client = Client::connect(&options).await?;
    let status = client.status().await?;
    Ok(ReachableMember { client, options, status })
}

/// Opens a TCP connection to a URL. Returns `None` if the URL has no host or no port.
pub async fn connect_to_port(endpoint: &str, limit: Duration) -> Option<Result<(), ErrorKind>> {
    let Address { host, port, .. } = Address::parse(endpoint)?;
    let address = format!("{host}:{}", port?);

    Some(match response_timeout(limit, TcpStream::connect(address)).await {
        Ok(connected) => connected.map(drop).map_err(|error| error.kind()),
        Err(_) => Err(ErrorKind::TimedOut),
    })
}

impl Status {
    /// Returns the alarms among the member's errors. Unlike listing alarms, this needs no quorum.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.errors.iter().filter_map(|error| parse_alarm(error)).collect()
    }
}

/// Parses etcd's `AlarmMember` in text form, such as `memberID:7 alarm:CORRUPT`. The text omits a
/// member ID of 0, which etcd uses if it cannot tell which member is corrupt.
#[must_use]
pub fn parse_alarm(error: &str) -> Option<Alarm> {
    let field = |name: &str| error.split_whitespace().find_map(|word| word.strip_prefix(name));
    let member_id = field("memberID:").map_or(Some(0), |id| id.parse().ok())?;
    Some(Alarm { member_id: MemberId(member_id), kind: field("alarm:")?.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_parsed_from_member_status() {
        let errors = [
            "memberID:7 alarm:CORRUPT ",
            "etcdserver: no leader",
            "memberID:x alarm:Y",
            "alarm:CORRUPT ",
        ];
        let status = Status { errors: errors.map(str::to_owned).to_vec(), ..Status::default() };

        let alarm = |id| Alarm { member_id: MemberId(id), kind: "CORRUPT".to_owned() };
        assert_eq!(status.alarms(), [alarm(7), alarm(0)]);
    }
}
