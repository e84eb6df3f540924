//! Queries the members of the cluster, and determines the state of each.

use std::io::ErrorKind;
use std::time::Duration;

use etcdr_backup::lookup::records::RecordEvidence;
use etcdr_node::survey::{
    MAX_CLIENT_URLS, ReachError, ReachableMember, Survey, connect_to_port, probe_endpoint,
};
use etcdr_node::{Client, ConnectOptions, Error as NodeError, Metrics, response_timeout};
use etcdr_restore_engine::kubernetes::Object;
use etcdr_schemas::address::{Address, host_of, is_loopback_url};
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};
use futures_util::future::join_all;

/// The etcd key of the `kube-system` namespace, whose UID identifies a Kubernetes cluster. etcd's
/// cluster ID is not enough, because a host that loses its data bootstraps an empty cluster with
/// the same ID.
pub const KUBE_SYSTEM_KEY: &str = "/registry/namespaces/kube-system";

/// The maximum number of members in a merged member list.
const MAX_MERGED_MEMBERS: usize = 32;
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of the one check of a host that the operator has given up. It lets a lost SYN be
/// repeated.
const GIVEN_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The status that a member reports about itself and its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The etcd cluster that it belongs to.
    pub cluster_id: ClusterId,
    /// The ID of the member that responded.
    pub member_id: MemberId,
    /// The cluster's revision if the member has quorum, and otherwise its own.
    pub revision: Revision,
    /// Its current Raft term.
    pub raft_term: Term,
    /// The index of its last committed Raft entry.
    pub raft_index: RaftIndex,
    /// The UID of the `kube-system` namespace, or `None` if it cannot be read.
    pub cluster_uid: Option<String>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Its member list, which is empty if the query failed.
    pub members: Vec<Member>,
    /// The result of looking up samples of the backups in this member.
    pub records: RecordEvidence,
}

/// The state of a member, as seen from this host. Only `ConnectionRefused` and `Unreachable`
/// suggest that the member is down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberState {
    /// The member serves linearizable reads.
    Serving(MemberStatus),
    /// The member responds, but has no quorum.
    NoQuorum(MemberStatus),
    /// The member cannot check a password without quorum, but its metrics show this revision.
    NoLogin(Revision),
    /// The member's port is open, but requests time out. etcd behaves this way until it first
    /// reaches a quorum.
    NotReady,
    /// The member's port is open, but queries fail, for example because there is no client
    /// certificate.
    Unqueryable(String),
    /// The member's host is up, but refuses the connection.
    ConnectionRefused,
    /// The member's host is down or behind a network partition.
    Unreachable,
}

impl MemberState {
    /// Returns the member's status if it responds, with or without quorum.
    pub const fn status(&self) -> Option<&MemberStatus> {
        match self {
            Self::Serving(status) | Self::NoQuorum(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the member's revision, if it is running and shows it.
    pub const fn revision(&self) -> Option<Revision> {
        match self {
            Self::Serving(status) | Self::NoQuorum(status) => Some(status.revision),
            Self::NoLogin(revision) => Some(*revision),
            _ => None,
        }
    }

    /// Returns the member's status if it serves linearizable reads.
    pub const fn status_if_serving(&self) -> Option<&MemberStatus> {
        if let Self::Serving(status) = self { Some(status) } else { None }
    }

    /// Returns the state of the member's data if the member responds. A member without quorum may
    /// lag, and may not have applied the entries that its Raft index counts.
    pub fn lineage_state(&self) -> Option<State> {
        let status = self.status()?;
        let is_serving = self.status_if_serving().is_some();
        let raft_index = is_serving.then_some(status.raft_index);

        let mut state = State::new(Some(status.cluster_id), status.revision, raft_index);
        state.is_current = is_serving;
        state.fingerprint.set_kube_system_uid(status.cluster_uid.as_deref().unwrap_or_default());
        Some(state)
    }

    /// Returns `true` if a process is listening on the member's port.
    pub const fn is_running(&self) -> bool {
        !matches!(self, Self::ConnectionRefused | Self::Unreachable)
    }

    /// Returns `true` if the member is running, and may lack only a leader.
    pub const fn may_be_electing(&self) -> bool {
        matches!(self, Self::NoQuorum(_) | Self::NoLogin(_) | Self::NotReady)
    }

    /// Returns the stable code that identifies this state in reports.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Serving(_) => "serving",
            Self::NoQuorum(_) => "no_quorum",
            Self::NoLogin(_) | Self::NotReady => "not_ready",
            Self::Unqueryable(_) => "unqueryable",
            Self::ConnectionRefused => "refused",
            Self::Unreachable => "unreachable",
        }
    }

    /// Returns a phrase such as "is serving", to follow the member's name in a sentence.
    pub fn describe(&self) -> String {
        match self {
            Self::Serving(_) => "is serving".to_owned(),
            Self::NoQuorum(_) => "is running without quorum".to_owned(),
            Self::NoLogin(_) | Self::NotReady => "is running, but not serving requests".to_owned(),
            Self::Unqueryable(reason) => format!("is running, but cannot be queried: {reason}"),
            Self::ConnectionRefused => "is not running (connection refused)".to_owned(),
            Self::Unreachable => "is unreachable".to_owned(),
        }
    }
}

/// A member on another host, with its observed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its entry in a member list.
    pub member: Member,
    /// What its ports and its responses show.
    pub state: MemberState,
    /// `true` if the member is no longer part of the cluster. A restore removes all other members.
    pub is_former_member: bool,
}

impl Peer {
    /// Returns the client URL at which the member was observed, or an empty string if it has none.
    pub fn client_url(&self) -> &str {
        self.member.client_urls.first().map_or("", String::as_str)
    }
}

/// Returns `true` if two members share a peer URL, and so run on the same host. Names are not
/// compared, because a clone at other addresses may use the same names.
pub fn is_same_host(first: &Member, second: &Member) -> bool {
    first.peer_urls.iter().any(|url| second.peer_urls.contains(url))
}

/// Merges member lists, keeping the first entry for each host.
pub fn merge_member_lists(listed: impl IntoIterator<Item = Member>) -> Vec<Member> {
    let mut merged: Vec<Member> = Vec::new();
    // Skip members without a name, because they have never started.
    for member in listed.into_iter().filter(|member| !member.name.is_empty()) {
        if merged.len() < MAX_MERGED_MEMBERS
            && !merged.iter().any(|other| is_same_host(other, &member))
        {
            merged.push(member);
        }
    }
    merged
}

/// Queries the state of all `members` concurrently, at each of their client URLs. `known` has the
/// addresses of every member that is queried, here or elsewhere.
pub async fn query_peers(
    connect: &ConnectOptions,
    members: Vec<Member>,
    known: &PeerAddresses,
    given_up: &[String],
) -> Vec<Peer> {
    let query_peer = async |mut member: Member| {
        if member.client_urls.is_empty() {
            member.client_urls = assumed_client_urls(&member, &connect.endpoint);
        }
        let is_given_up = given_up.contains(&member.name);
        let limit = if is_given_up { GIVEN_UP_TIMEOUT } else { TCP_CONNECT_TIMEOUT };
        let ((observed_at, mut state), listens) = tokio::join!(
            probe_peer(connect, &member, known, limit),
            is_any_port_open(&member.peer_urls, limit)
        );
        // The client port may be closed to this host.
        if listens == Some(true) && !state.is_running() {
            state = MemberState::NotReady;
        }
        member.client_urls.sort_by_key(|url| Some(url) != observed_at.as_ref());
        Peer { member, state, is_former_member: false }
    };
    join_all(members.into_iter().map(query_peer)).await
}

/// Returns the client URLs of a member that has published none, assuming that it uses the scheme
/// and the port of `endpoint`. A member that has never had a quorum knows only its peers' URLs.
fn assumed_client_urls(member: &Member, endpoint: &str) -> Vec<String> {
    let endpoint = Address::parse(endpoint);
    let port = endpoint.as_ref().and_then(|endpoint| endpoint.port).unwrap_or(2379);
    let scheme = endpoint.and_then(|endpoint| endpoint.scheme).unwrap_or_else(|| "http".to_owned());
    let hosts = member.peer_urls.iter().filter_map(|url| host_of(url));
    hosts.map(|host| format!("{scheme}://{host}:{port}")).collect()
}

/// Returns the options for querying this host's member, whose database lists `members`. A member
/// without quorum may not respond at all, so the wait is short if the operator has given up the
/// hosts that a quorum needs.
pub fn own_probe_options(
    connect: &ConnectOptions,
    members: &[Member],
    given_up: &[String],
) -> ConnectOptions {
    let lost = members.iter().filter(|member| given_up.contains(&member.name)).count();
    let mut options = connect.clone();
    // The database does not show which members vote, so one of two may be a learner.
    if 2 * lost > members.len() {
        options.dial_timeout = options.dial_timeout.min(GIVEN_UP_TIMEOUT);
        options.command_timeout = options.command_timeout.min(GIVEN_UP_TIMEOUT);
    }
    options
}

/// Returns the name and the peer URLs of each member that accepts connections only from clients.
pub async fn find_blocked_peer_urls(peers: impl Iterator<Item = &Peer>) -> Vec<(String, String)> {
    let check = async |member: &Member| {
        let is_open = |urls| is_any_port_open(urls, TCP_CONNECT_TIMEOUT);
        // etcd opens its peer port first and closes it last, but it may be restarting.
        let is_blocked = !is_open(&member.peer_urls).await?
            && is_open(&member.client_urls).await?
            && !is_open(&member.peer_urls).await?;
        is_blocked.then(|| (member.name.clone(), member.peer_urls.join(",")))
    };
    let running = peers.filter(|peer| peer.state.is_running());
    join_all(running.map(|peer| check(&peer.member))).await.into_iter().flatten().collect()
}

/// Returns whether any of `urls` accepts a connection, or `None` if none leads to another host.
async fn is_any_port_open(urls: &[String], limit: Duration) -> Option<bool> {
    let is_remote = |url: &&String| url.starts_with("http") && !is_loopback_url(url);
    let urls = urls.iter().filter(is_remote).take(MAX_CLIENT_URLS);
    let results = join_all(urls.map(|url| connect_to_port(url, limit))).await;
    results.into_iter().flatten().map(|result| result.is_ok()).max()
}

/// Returns the most informative state of `member`, and the client URL at which it was observed.
async fn probe_peer(
    connect: &ConnectOptions,
    member: &Member,
    known: &PeerAddresses,
    connect_limit: Duration,
) -> (Option<String>, MemberState) {
    let urls = remote_urls(member);
    let ports = join_all(urls.iter().map(|url| state_if_port_closed(url, connect_limit))).await;
    let (open, closed): (Vec<_>, Vec<_>) =
        urls.into_iter().zip(ports).partition(|(_, state)| state.is_none());
    // A refusal at one address does not prove that the member is down at an unreachable one.
    let closed = closed.into_iter().filter_map(|(url, state)| Some((Some(url), state?)));
    let closed = closed.min_by_key(|(_, state)| *state != MemberState::Unreachable);

    let client_urls: Vec<_> = open.into_iter().map(|(url, _)| url).collect();
    let Some(first_url) = client_urls.first().cloned() else {
        return closed.unwrap_or((None, MemberState::Unreachable));
    };
    let time_limit = connect.dial_timeout.saturating_add(connect.command_timeout);
    match Survey::new(connect, time_limit).ask(&Member { client_urls, ..member.clone() }).await {
        Ok(reached) => {
            let options = reached.options.clone();
            let state = state_of(Ok(reached), &options).await;
            (Some(options.endpoint), state)
        }
        // After a restore, the member has another ID, and only its peer URLs still match.
        Err(ReachError::Other(url, _)) => {
            let state = query_member_state(&connect.with_endpoint(&url)).await;
            let state = attribute_answer(state, member, known);
            state.map(|it| (Some(url), it)).or(closed).unwrap_or((None, MemberState::Unreachable))
        }
        Err(ReachError::Node(error)) => {
            let state = state_of(Err(error), &connect.with_endpoint(&first_url)).await;
            (Some(first_url), state)
        }
        Err(_) => {
            let state = state_without_status(&connect.with_endpoint(&first_url)).await;
            (Some(first_url), state)
        }
    }
}

/// Returns the state of `member`, given the `answer` at one of its client URLs. Returns `None` if
/// the answer is from another `known` member, such as one behind the same load balancer.
fn attribute_answer(
    answer: MemberState,
    member: &Member,
    known: &PeerAddresses,
) -> Option<MemberState> {
    let Some(status) = answer.status() else { return Some(answer) };
    let responder = PeerAddresses::of(status.members.iter().filter(|it| it.id == status.member_id));
    if responder.is_empty() || responder.overlap(&PeerAddresses::of([member])) == Overlap::Shared {
        return Some(answer);
    }
    (responder.overlap(known) != Overlap::Shared).then(|| {
        MemberState::Unqueryable(format!("another etcd member ({responder}) has its client URL"))
    })
}

/// Returns the client URLs of a member on another host. A loopback URL leads to this host's member,
/// so it is used only if there is no other.
fn remote_urls(member: &Member) -> Vec<String> {
    let urls = member.client_urls.iter().take(MAX_CLIENT_URLS).cloned();
    let (loopback, remote): (Vec<_>, Vec<_>) = urls.partition(|url| is_loopback_url(url));
    if remote.is_empty() { loopback } else { remote }
}

/// Queries the state of the member at `connect.endpoint`.
pub async fn query_member_state(connect: &ConnectOptions) -> MemberState {
    // Without certificates, the client fails before it connects, so check the port separately.
    match state_if_port_closed(&connect.endpoint, TCP_CONNECT_TIMEOUT).await {
        Some(state) => state,
        None => state_of(probe_endpoint(connect.clone()).await, connect).await,
    }
}

/// Returns the state of a member whose port was open, given the result of its probe.
async fn state_of(
    probed: Result<ReachableMember, NodeError>,
    connect: &ConnectOptions,
) -> MemberState {
    let endpoint = &connect.endpoint;
    match async { read_status(probed?).await }.await {
        Ok(state) => state,
        Err(NodeError::Timeout { .. } | NodeError::Unavailable { .. }) => {
            state_without_status(connect).await
        }
        Err(NodeError::Connect { .. }) if endpoint.starts_with("unix") => {
            MemberState::ConnectionRefused
        }
        // Check the port again, because an etcd in a crash loop may have exited since the first
        // check.
        Err(error) => state_if_port_closed(endpoint, TCP_CONNECT_TIMEOUT)
            .await
            .unwrap_or_else(|| MemberState::Unqueryable(error.to_string())),
    }
}

async fn state_without_status(connect: &ConnectOptions) -> MemberState {
    match read_without_login(connect).await {
        Some((_, revision)) => MemberState::NoLogin(revision),
        None => MemberState::NotReady,
    }
}

/// Reads the ID and the revision of a member from its metrics, if `connect` has a password. Since
/// 3.4.42, 3.5.28 and 3.6, `Status` needs a login, which needs quorum.
pub(crate) async fn read_without_login(connect: &ConnectOptions) -> Option<(MemberId, Revision)> {
    connect.user.as_ref()?;
    let read = response_timeout(TCP_CONNECT_TIMEOUT, Metrics::read_member_and_revision(connect));
    read.await.ok()?.ok()?
}

/// Returns `ConnectionRefused` or `Unreachable` if a TCP connection to the endpoint fails. Returns
/// `None` if the port is open, or if the endpoint is not a TCP address.
async fn state_if_port_closed(endpoint: &str, limit: Duration) -> Option<MemberState> {
    if endpoint.starts_with("unix") {
        return None;
    }
    Some(match connect_to_port(endpoint, limit).await?.err()? {
        ErrorKind::ConnectionRefused => MemberState::ConnectionRefused,
        _ => MemberState::Unreachable,
    })
}

/// Completes a member's status, and tests with a linearizable read whether the member has quorum.
async fn read_status(reached: ReachableMember) -> Result<MemberState, NodeError> {
    let ReachableMember { client, status: response, .. } = reached;

    // A member that has just lost quorum still reports its last leader.
    let read = if response.leader.is_some() { Some(client.current_revision().await) } else { None };
    let linearizable_revision = match read {
        // Missing credentials prove nothing about the quorum.
        Some(Err(error @ (NodeError::Unauthenticated { .. } | NodeError::Denied { .. }))) => {
            return Err(error);
        }
        read => read.and_then(Result::ok),
    };
    // The Raft index must include the entry of that revision.
    let response = if linearizable_revision.is_some() { client.status().await? } else { response };

    let status = MemberStatus {
        cluster_id: response.cluster_id,
        member_id: response.member_id,
        revision: linearizable_revision.unwrap_or(response.revision),
        raft_term: response.raft_term,
        raft_index: response.raft_index,
        cluster_uid: cluster_uid(&client).await,
        alarms: response.alarms(),
        members: client.member_list(false).await.unwrap_or_default(),
        records: RecordEvidence::default(),
    };

    Ok(match linearizable_revision {
        Some(_) => MemberState::Serving(status),
        None => MemberState::NoQuorum(status),
    })
}

/// Reads the UID of the `kube-system` namespace with a serializable read, which needs no quorum.
async fn cluster_uid(client: &Client) -> Option<String> {
    let key = KUBE_SYSTEM_KEY.as_bytes().into();
    let request = RangeRequest { key, serializable: true, ..RangeRequest::default() };
    object_uid(&client.range(request).await.ok()?.kvs.first()?.value)
}

/// Returns the UID of a stored Kubernetes object, or `None` if the object is encrypted.
pub fn object_uid(value: &[u8]) -> Option<String> {
    Some(Object::plain(b"", value).metadata().uid.clone()).filter(|uid| !uid.is_empty())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn member_with_open_port_is_not_reported_as_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connect =
            ConnectOptions::new(format!("https://{}", listener.local_addr().unwrap()));
        connect.dial_timeout = Duration::from_millis(200);
        connect.cacert = Some("/no/such/ca.crt".into());
        assert_eq!(query_member_state(&connect).await.code(), "unqueryable");

        let mut plain = ConnectOptions::new(connect.endpoint.replace("https", "http"));
        (plain.dial_timeout, plain.command_timeout) = (connect.dial_timeout, connect.dial_timeout);
        assert_eq!(query_member_state(&plain).await.code(), "not_ready");

        // Nothing listens on port 1.
        assert_eq!(
            query_member_state(&connect.with_endpoint("https://127.0.0.1:1")).await.code(),
            "refused"
        );
    }

    fn member(id: u64, peer_url: &str) -> Member {
        let (name, peer_urls) = ("m".to_owned(), vec![peer_url.to_owned()]);
        Member { id: MemberId(id), name, peer_urls, client_urls: Vec::new(), learner: false }
    }

    #[test]
    fn answer_of_an_unknown_member_never_counts_as_stopped() {
        let asked = member(1, "http://a:2380");
        let known = PeerAddresses::of(&[asked.clone(), member(2, "http://b:2380")]);
        let cases = [
            ("https://a:2380", Some("serving")),
            ("http://b:2380", None),
            ("http://a:2382", Some("unqueryable")),
            ("http://c:2380", Some("unqueryable")),
        ];
        for (responder, expected) in cases {
            let answer = MemberState::Serving(MemberStatus {
                cluster_id: ClusterId(1),
                member_id: MemberId(9),
                revision: Revision(5),
                raft_term: Term(1),
                raft_index: RaftIndex(9),
                cluster_uid: None,
                alarms: Vec::new(),
                members: vec![member(9, responder)],
                records: RecordEvidence::default(),
            });
            let state = attribute_answer(answer, &asked, &known);
            assert_eq!(state.map(|state| state.code()), expected, "{responder}");
        }
    }

    #[test]
    fn member_without_client_urls_is_asked_at_this_hosts_client_port() {
        let urls = assumed_client_urls(&member(1, "http://[fd00::2]:2380"), "https://a:2383");
        assert_eq!(urls, ["https://[fd00::2]:2383"]);
    }

    #[test]
    fn silent_port_at_a_loopback_url_is_not_attributed_to_a_remote_member() {
        let loopback = ["https://127.0.0.1:2379", "http://[::1]:2379", "http://localhost:2379"];
        for remote in ["https://10.0.0.2:2379", "https://127.example.com:2379"] {
            let client_urls = loopback.iter().chain([&remote]).map(ToString::to_string).collect();
            let (id, name, peer_urls) = (MemberId(1), "m".to_owned(), Vec::new());
            let member = Member { id, name, peer_urls, client_urls, learner: false };
            assert_eq!(remote_urls(&member), [remote]);
        }
    }

    #[tokio::test]
    async fn peer_is_observed_at_whichever_client_url_responds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (open, closed) =
            (format!("http://{}", listener.local_addr().unwrap()), "http://127.0.0.1:1");
        let mut connect = ConnectOptions::new(closed);
        connect.dial_timeout = Duration::from_millis(200);
        connect.command_timeout = connect.dial_timeout;

        let cases: [(&[&str], &str, &str); 4] = [
            (&[closed, &open], "not_ready", &open),
            (&[&open, closed], "not_ready", &open),
            (&[closed], "refused", closed),
            (&[], "unreachable", ""),
        ];
        for (urls, code, url) in cases {
            let client_urls = urls.iter().map(ToString::to_string).collect();
            let (id, name, peer_urls) = (MemberId(1), "m".to_owned(), Vec::new());
            let member = Member { id, name, peer_urls, client_urls, learner: false };
            let peer =
                query_peers(&connect, vec![member], &PeerAddresses::default(), &[]).await.remove(0);
            assert_eq!((peer.state.code(), peer.client_url()), (code, url), "{urls:?}");
        }
    }
}
