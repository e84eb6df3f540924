//! Finds the members of the cluster, and the state of each.

use std::io::ErrorKind;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_restore_engine::kubernetes::Metadata;
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};
use futures_util::future::join_all;
use reqwest::Url;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The UID of this namespace identifies a Kubernetes cluster. etcd's cluster ID does not: a host
/// that loses its data bootstraps an empty cluster with the same ID.
pub(super) const KUBE_SYSTEM: &str = "/registry/namespaces/kube-system";

const MAX_MEMBERS: usize = 32;
const TCP_TIMEOUT: Duration = Duration::from_secs(4);

/// What a member reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberStatus {
    pub(super) cluster_id: ClusterId,
    pub(super) member_id: MemberId,
    pub(super) revision: Revision,
    pub(super) raft_term: Term,
    pub(super) raft_index: RaftIndex,
    /// The UID of `kube-system`.
    pub(super) cluster_uid: Option<String>,
    pub(super) alarms: Vec<Alarm>,
    pub(super) members: Vec<Member>,
}

/// The state of a member. Only the last two suggest that it is down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MemberState {
    /// It serves linearizable reads.
    Serving(MemberStatus),
    /// It responds, but has no quorum.
    NoQuorum(MemberStatus),
    /// Its port is open, but requests time out. etcd does this until it first reaches a quorum.
    NotReady,
    /// Its port is open, but it cannot be queried, for example without a client certificate.
    Unqueryable(String),
    /// Its host is up, and refuses the connection.
    Refused,
    /// Its host is down, or on the other side of a partition.
    Unreachable,
}

impl MemberState {
    pub(super) const fn status(&self) -> Option<&MemberStatus> {
        match self {
            Self::Serving(status) | Self::NoQuorum(status) => Some(status),
            _ => None,
        }
    }

    pub(super) const fn serving(&self) -> Option<&MemberStatus> {
        if let Self::Serving(status) = self { Some(status) } else { None }
    }

    /// Returns whether a process is listening on the member's port.
    pub(super) const fn is_running(&self) -> bool {
        !matches!(self, Self::Refused | Self::Unreachable)
    }

    /// Returns the stable code for reports.
    pub(super) const fn code(&self) -> &'static str {
        match self {
            Self::Serving(_) => "serving",
            Self::NoQuorum(_) => "no_quorum",
            Self::NotReady => "not_ready",
            Self::Unqueryable(_) => "unqueryable",
            Self::Refused => "refused",
            Self::Unreachable => "unreachable",
        }
    }

    /// Returns a predicate for a sentence about the member.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Serving(_) => "is serving".to_owned(),
            Self::NoQuorum(_) => "is running without quorum".to_owned(),
            Self::NotReady => "is running, but not serving requests".to_owned(),
            Self::Unqueryable(reason) => format!("is running, but cannot be queried: {reason}"),
            Self::Refused => "is not running (connection refused)".to_owned(),
            Self::Unreachable => "is unreachable".to_owned(),
        }
    }
}

/// A member on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) member: Member,
    pub(super) state: MemberState,
    /// Whether it has left the cluster, as a restore makes every other member do.
    pub(super) is_former: bool,
}

impl Peer {
    pub(super) fn url(&self) -> &str {
        self.member.client_urls.first().map_or("", String::as_str)
    }
}

/// Returns whether two entries of member lists refer to the same host. Names do not show
/// that, because a clone at other addresses may use the same ones.
pub(super) fn is_same_host(first: &Member, second: &Member) -> bool {
    first.peer_urls.iter().any(|url| second.peer_urls.contains(url))
}

/// Merges member lists. For each host, the first entry applies.
pub(super) fn merge(listed: impl IntoIterator<Item = Member>) -> Vec<Member> {
    let mut merged: Vec<Member> = Vec::new();
    // A member without a name has never started.
    for member in listed.into_iter().filter(|member| !member.name.is_empty()) {
        if merged.len() < MAX_MEMBERS && !merged.iter().any(|known| is_same_host(known, &member)) {
            merged.push(member);
        }
    }
    merged
}

/// Queries all of `members` at once.
pub(super) async fn query_peers(connect: &ConnectOptions, members: Vec<Member>) -> Vec<Peer> {
    let query_peer = async |member: Member| {
        let state = match member.client_urls.first() {
            Some(url) => query(&connect.at(url)).await,
            None => MemberState::Unreachable,
        };
        Peer { member, state, is_former: false }
    };
    join_all(members.into_iter().map(query_peer)).await
}

/// Determines the state of one member.
pub(super) async fn query(connect: &ConnectOptions) -> MemberState {
    // Without certificates the client fails before it connects, so the port is tried separately.
    if let Some(state) = closed_port(&connect.endpoint).await {
        return state;
    }

    match read_status(connect).await {
        Ok(state) => state,
        Err(NodeError::Timeout { .. } | NodeError::Unavailable { .. }) => MemberState::NotReady,
        Err(NodeError::Connect { .. }) if connect.endpoint.starts_with("unix") => {
            MemberState::Refused
        }
        // An etcd in a crash loop may have exited meanwhile.
        Err(error) => closed_port(&connect.endpoint)
            .await
            .unwrap_or_else(|| MemberState::Unqueryable(error.to_string())),
    }
}

/// Returns the state of a member whose TCP port does not accept connections.
async fn closed_port(endpoint: &str) -> Option<MemberState> {
    if endpoint.starts_with("unix") {
        return None;
    }
    let address = endpoint.split_once("://").map_or(endpoint, |(_, address)| address);
    let url = Url::parse(&format!("tcp://{address}")).ok()?;
    let address = format!("{}:{}", url.host_str()?, url.port()?);

    match timeout(TCP_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Some(MemberState::Refused)
        }
        Ok(Err(_)) | Err(_) => Some(MemberState::Unreachable),
    }
}

async fn read_status(connect: &ConnectOptions) -> Result<MemberState, NodeError> {
    let client = Client::connect(connect).await?;
    let reply = client.status().await?;
    // A member that has just lost quorum still names its last leader.
    let agreed_revision =
        if reply.leader.is_some() { client.current_revision().await.ok() } else { None };

    let status = MemberStatus {
        cluster_id: reply.cluster_id,
        member_id: reply.member_id,
        revision: agreed_revision.unwrap_or(reply.revision),
        raft_term: reply.raft_term,
        raft_index: reply.raft_index,
        cluster_uid: cluster_uid(&client).await,
        alarms: reply.errors.iter().filter_map(|error| parse_alarm(error)).collect(),
        members: client.member_list(false).await.unwrap_or_default(),
    };
    Ok(match agreed_revision {
        Some(_) => MemberState::Serving(status),
        None => MemberState::NoQuorum(status),
    })
}

async fn cluster_uid(client: &Client) -> Option<String> {
    let key = KUBE_SYSTEM.as_bytes().into();
    let request = RangeRequest { key, serializable: true, ..RangeRequest::default() };
    uid_of(&client.range(request).await.ok()?.kvs.first()?.value)
}

/// Returns the UID of a stored Kubernetes object, unless it is encrypted.
pub(super) fn uid_of(value: &[u8]) -> Option<String> {
    Some(Metadata::of(value).uid).filter(|uid| !uid.is_empty())
}

/// Parses `memberID:7 alarm:CORRUPT` from a member's status. Unlike the alarm list, the status is
/// available without quorum.
fn parse_alarm(error: &str) -> Option<Alarm> {
    let field = |name: &str| error.split_whitespace().find_map(|word| word.strip_prefix(name));
    let member_id = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
    Some(Alarm { member_id: MemberId(member_id), kind: field("alarm:")?.to_owned() })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_port_that_is_open_never_counts_as_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connect =
            ConnectOptions::new(format!("https://{}", listener.local_addr().unwrap()));
        connect.dial_timeout = Duration::from_millis(200);
        connect.cacert = Some("/no/such/ca.crt".into());
        assert_eq!(query(&connect).await.code(), "unqueryable");

        let mut plain = ConnectOptions::new(connect.endpoint.replace("https", "http"));
        (plain.dial_timeout, plain.command_timeout) = (connect.dial_timeout, connect.dial_timeout);
        assert_eq!(query(&plain).await.code(), "not_ready");

        // Nothing listens on port 1.
        assert_eq!(query(&connect.at("https://127.0.0.1:1")).await.code(), "refused");
    }

    #[test]
    fn alarms_are_read_from_the_status() {
        let rows = [
            ("memberID:7 alarm:NOSPACE ", Some((7, "NOSPACE"))),
            ("alarm:CORRUPT", Some((0, "CORRUPT"))),
            ("etcdserver: no leader", None),
        ];
        for (error, expected) in rows {
            let alarm = parse_alarm(error);
            assert_eq!(alarm.as_ref().map(|alarm| (alarm.member_id.0, &*alarm.kind)), expected);
        }
    }
}
