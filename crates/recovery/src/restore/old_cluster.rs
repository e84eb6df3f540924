//! Detects a restore in the place of one member of a cluster that is still serving.
//!
//! The restored member would form a second cluster at an address of the first, and clients that use
//! all addresses would write to both. The plan need not show that: etcd takes its addresses from
//! its own settings. So a new cluster of one member is also refused while an old member is silent,
//! because it is probably meant for that member's host.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::list::timeline;
use etcdr_node::survey::MAX_CLIENT_URLS;
use etcdr_node::{ConnectOptions, response_timeout};
use etcdr_platform::detect::{is_data_dir_of_this_host, saved_member};
use etcdr_platform::saved::{find_saved_tls_files, use_saved_tls_files};
use etcdr_platform::{LocalControlPlane, SavedFiles};
use etcdr_repository::HostFile;
use etcdr_restore_engine::facts::FormerMember;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::restore::old_member;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, MemberId, Notice, NoticeKind, Revision};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};
use futures_util::future::join_all;

use super::PlannedRestore;
use super::members::{MemberState, MemberStatus, query_member_state};
use super::revision::was_restored_after_revision;
use crate::error::restore::{RestoreRefusal, ServingCluster, ServingState};

/// The time that the old members have to respond.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of each request. It is shorter, because a read without quorum uses all of it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for reading the saved certificates or the loss alarm. A file can be restored while
/// the repository is down.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of snapshots to search for saved certificates.
const MAX_SEARCHED_SNAPSHOTS: usize = 5;

/// The cluster that a restore replaces, as the source and the replaced data directories record it.
#[derive(Debug)]
struct OldCluster {
    members: Vec<FormerMember>,
    member_ids: Vec<MemberId>,
    cluster_ids: Vec<ClusterId>,
    /// The revision of the source.
    revision: Revision,
    /// The peer addresses of the members that the restore writes.
    taken_addresses: PeerAddresses,
    /// Whether a target is the data directory of an old member, as far as this host shows.
    takes_data_dir: bool,
    /// Whether the new cluster has one member, which would accept writes as soon as it starts.
    is_single_member: bool,
    /// Whether the old cluster may serve until the new directories take the place of its own.
    is_staged: bool,
    new_cluster_id: ClusterId,
}

/// The state of an old member at one of its client URLs.
#[derive(Debug)]
struct Response {
    name: String,
    url: String,
    state: MemberState,
}

/// Asks the old members whether their cluster is still serving. Returns a note if one is running,
/// but cannot be asked. `is_staged` allows a member's address while the whole cluster is running.
/// `new_file` creates the temporary files for saved certificates.
///
/// # Errors
/// Returns [`RestoreRefusal::ClusterServing`] if the restore would create a second cluster.
pub async fn check_stopped(
    planned: &PlannedRestore,
    is_staged: bool,
    settings: &Settings,
    new_file: &(dyn Fn() -> Result<OutFile, etcdr_backup::Error> + Sync),
    now: DateTime<Utc>,
) -> Result<Option<Notice>, RestoreRefusal> {
    let mut old = OldCluster::read(planned, is_staged);
    let mut unread_note = None;
    if !planned.is_last_snapshot {
        match read_last_members(settings).await {
            Some(members) => old.add_members(&members),
            None => unread_note = old.unread_members_note(),
        }
    }
    let peers = old.peers_to_ask();
    if peers.is_empty() {
        return Ok(unread_note);
    }

    let mut connect = settings.own_member().unwrap_or_else(|_| ConnectOptions::new(""));
    let mut responses = ask(&peers, &connect).await;
    let mut _temporary_files = None;
    let configured = connect.clone();
    if needs_other_certificates(&responses)
        && let Some(host) = LocalControlPlane::detect()
    {
        connect = host.connect;
        responses = ask(&peers, &connect).await;
    }
    if needs_other_certificates(&responses)
        && let Some(files) = read_saved_certificates(settings, &configured).await
    {
        connect = configured;
        if let Ok(files) = use_saved_tls_files(&mut connect, &files, new_file) {
            _temporary_files = Some(files);
            responses = ask(&peers, &connect).await;
        }
    }

    // Members may have joined since the last backup.
    for status in responses.iter().filter_map(|response| response.state.status()) {
        if old.is_served_by(status) {
            old.add_members(&status.members);
        }
    }
    let mut joined = old.peers_to_ask();
    joined.retain(|peer| !peers.contains(peer));
    responses.extend(ask(&joined, &connect).await);

    let Some(mut cluster) = old.find_serving(&responses) else {
        if responses.iter().any(|response| response.state.status().is_some()) {
            unread_note = None;
        }
        return Ok(old.unqueryable_note(&responses).or(unread_note));
    };
    if has_loss_alarm(settings, now).await {
        cluster.state = ServingState::LostData;
    }
    Err(RestoreRefusal::ClusterServing(cluster))
}

impl OldCluster {
    fn read(planned: &PlannedRestore, is_staged: bool) -> Self {
        let (source, report) = (planned.source(), planned.report());
        let mut old = Self {
            members: source.members.clone(),
            member_ids: source.facts.membership.members.clone(),
            cluster_ids: Vec::from_iter(source.facts.membership.cluster_id()),
            revision: source.facts.revision,
            taken_addresses: PeerAddresses::default(),
            takes_data_dir: false,
            is_single_member: report.members.len() == 1,
            is_staged,
            new_cluster_id: report.cluster_id,
        };

        for member in &report.members {
            let Some(data_dir) = &member.data_dir else { continue };
            let urls = member.peer_urls.iter().map(String::as_str);
            old.taken_addresses = old.taken_addresses.with_urls(urls);

            old.takes_data_dir |= is_data_dir_of_this_host(data_dir.as_ref());
            let wal_dir = member.wal_dir.as_deref().map(AsRef::as_ref);
            if let Some(replaced) = old_member(data_dir.as_ref(), wal_dir) {
                old.members.extend(replaced.members);
                old.cluster_ids.extend(replaced.cluster_id);
            }
        }
        old
    }

    fn add_members(&mut self, members: &[Member]) {
        for Member { name, peer_urls, client_urls, .. } in members.iter().cloned() {
            self.members.push(FormerMember { name, peer_urls, client_urls });
        }
    }

    /// Returns `true` if a restored member has the peer address or the directory of an old one.
    fn takes_place_of_member(&self) -> bool {
        self.takes_data_dir || self.takes_address_at_once()
    }

    fn takes_address_at_once(&self) -> bool {
        !self.is_staged && self.members.iter().any(|member| self.is_taken(&member.peer_urls))
    }

    /// Returns the name and each client URL of the members that the restore does not replace.
    /// Returns none for several members at other addresses, as for a clone.
    fn peers_to_ask(&self) -> Vec<(String, String)> {
        let mut peers = Vec::new();
        if !self.takes_place_of_member() && !self.is_single_member {
            return peers;
        }
        for member in self.members.iter().filter(|member| !self.is_taken(&member.peer_urls)) {
            for url in member.client_urls.iter().take(MAX_CLIENT_URLS) {
                let peer = (member.name.clone(), url.clone());
                if !peers.contains(&peer) {
                    peers.push(peer);
                }
            }
        }
        peers
    }

    fn is_taken(&self, peer_urls: &[String]) -> bool {
        let addresses = PeerAddresses::default().with_urls(peer_urls.iter().map(String::as_str));
        addresses.overlap(&self.taken_addresses) == Overlap::Shared
    }

    /// Returns the cluster that would keep serving beside the restored one, if there is one.
    fn find_serving(&self, responses: &[Response]) -> Option<ServingCluster> {
        let mut found = None;
        for Response { name, url, state } in responses {
            let Some(status) = state.status() else { continue };
            if !self.is_served_by(status) || !self.would_split(status, responses) {
                continue;
            }

            let cluster = found.get_or_insert(ServingCluster {
                cluster_id: status.cluster_id,
                members: Vec::new(),
                state: ServingState::NoQuorum,
            });
            if !cluster.members.contains(name) {
                cluster.members.push(name.clone());
            }
            if cluster.state == ServingState::NoQuorum && state.status_if_serving().is_some() {
                cluster.state = if status.revision < self.revision {
                    ServingState::LostData
                } else {
                    ServingState::Healthy(url.clone())
                };
            }
        }
        found
    }

    /// Returns `true` if the restored member may start in place of a member that `status` lists.
    fn would_split(&self, status: &MemberStatus, responses: &[Response]) -> bool {
        // A cluster of one member stops before the restored member can use its directory.
        if self.takes_address_at_once() || self.takes_data_dir && status.members.len() > 1 {
            return true;
        }

        let is_silent = |member: &Member| {
            let mut own = responses.iter().filter(|response| response.name == member.name);
            member.id != status.member_id && own.all(Response::is_silent)
        };
        self.is_single_member && status.members.iter().any(is_silent)
    }

    /// Returns a note if a member that joined after the source was saved could be split off.
    fn unread_members_note(&self) -> Option<Notice> {
        if !self.takes_place_of_member() {
            return None;
        }
        Some(NoticeKind::RestoreOldCluster.with(
            "Make sure that the old cluster is stopped before you start this member: the \
             repository cannot be read, so members that joined later were not asked",
        ))
    }

    /// Returns a note if a member whose place is taken may have peers that cannot be asked.
    fn unqueryable_note(&self, responses: &[Response]) -> Option<Notice> {
        if !self.takes_place_of_member() && !responses.iter().any(Response::is_silent) {
            return None;
        }
        for Response { name, state, .. } in responses {
            let has_responded =
                responses.iter().any(|other| other.name == *name && other.state.status().is_some());
            if matches!(state, MemberState::Unqueryable(_)) && !has_responded {
                return Some(NoticeKind::RestoreOldCluster.with(format!(
                    "Make sure that the old cluster is stopped before you start this member: \
                     {name} {}",
                    state.describe()
                )));
            }
        }
        None
    }

    /// Returns `true` if `status` is from a member that stays, and that serves this cluster or
    /// another restore of it. Members that were restored with the same plan do not count.
    fn is_served_by(&self, status: &MemberStatus) -> bool {
        let mut lists_taken_address = false;
        for member in status.members.iter().filter(|member| self.is_taken(&member.peer_urls)) {
            // A loopback URL or a load balancer can lead to the member that is being replaced.
            if member.id == status.member_id {
                return false;
            }
            lists_taken_address = true;
        }

        status.cluster_id != self.new_cluster_id
            && (lists_taken_address
                || status.members.iter().any(|member| self.member_ids.contains(&member.id))
                || self.cluster_ids.contains(&status.cluster_id)
                || was_restored_after_revision(status.revision, self.revision))
    }
}

impl Response {
    const fn is_silent(&self) -> bool {
        use MemberState::{ConnectionRefused, NotReady, Unreachable};
        matches!(self.state, ConnectionRefused | NotReady | Unreachable)
    }
}

/// Returns the members in the snapshot that was taken last, which may have joined after the source
/// was saved. Returns `None` if a configured repository cannot be read.
async fn read_last_members(settings: &Settings) -> Option<Vec<Member>> {
    let configured = &settings.config.repository;
    if configured.url.is_empty() || configured.has_files() {
        return Some(Vec::new());
    }

    let read = async {
        let cluster = &settings.config.cluster;
        let repository = settings.open().await.ok()?;
        let listing = repository.list(cluster).await.ok()?;
        let Some(last) = listing.ids.first() else { return Some(Vec::new()) };
        Some(repository.listed_manifest(cluster, &listing, last).await.ok()?.manifest.members)
    };
    response_timeout(PEER_TIMEOUT, read).await.ok()?
}

/// Queries all `peers` at once.
async fn ask(peers: &[(String, String)], connect: &ConnectOptions) -> Vec<Response> {
    let mut queries = Vec::new();
    for (name, url) in peers {
        let mut options = connect.with_endpoint(url);
        options.dial_timeout = REQUEST_TIMEOUT;
        options.command_timeout = REQUEST_TIMEOUT;
        queries.push(async move {
            let state = response_timeout(PEER_TIMEOUT, query_member_state(&options)).await;
            let state = state.unwrap_or(MemberState::Unreachable);
            Response { name: name.clone(), url: url.clone(), state }
        });
    }
    join_all(queries).await
}

/// Returns `true` if no member has reported its status, and one has rejected a TLS connection.
fn needs_other_certificates(responses: &[Response]) -> bool {
    let mut is_rejected = false;
    for Response { url, state, .. } in responses {
        if state.status().is_some() {
            return false;
        }
        is_rejected |= url.starts_with("https") && matches!(state, MemberState::Unqueryable(_));
    }
    is_rejected
}

/// Returns the CA certificate, the client certificate and the key in the newest host files.
async fn read_saved_certificates(
    settings: &Settings,
    configured: &ConnectOptions,
) -> Option<[HostFile; 3]> {
    let search = async {
        let cluster = &settings.config.cluster;
        let identities = settings.identities().ok()?;
        let repository = settings.open().await.ok()?;
        let ids = repository.list(cluster).await.ok()?.ids.into_iter().take(MAX_SEARCHED_SNAPSHOTS);
        // Every member accepts the client certificate of any host.
        SavedFiles::find(&repository, cluster, ids, &identities, |_| true).await.ok()?
    };
    let saved = response_timeout(REPOSITORY_TIMEOUT, search).await.ok()??;

    if let Some(files) = find_saved_tls_files(configured, &saved.files) {
        return Some(files);
    }
    find_saved_tls_files(&saved_member(&saved.files, "", None)?.connect, &saved.files)
}

async fn has_loss_alarm(settings: &Settings, now: DateTime<Utc>) -> bool {
    let read = async {
        let repository = settings.open().await.ok()?;
        timeline::read_latest(settings, &repository, now).await.ok()?.active_loss
    };
    matches!(response_timeout(REPOSITORY_TIMEOUT, read).await, Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use etcdr_backup::lookup::records::RecordEvidence;
    use etcdr_schemas::{RaftIndex, Term};

    use super::*;

    const OLD: u64 = 1;
    const NEW: u64 = 2;
    const OTHER: u64 = 3;

    fn peer_url(host: char) -> String {
        format!("http://{host}:2380")
    }

    /// Returns the members a, b and c at revision 100, of which a restore writes `restored`.
    fn old_cluster(restored: &str) -> OldCluster {
        let member = |host: char| FormerMember {
            name: host.to_string(),
            peer_urls: vec![peer_url(host)],
            client_urls: vec![format!("http://{host}:2379")],
        };
        let urls: Vec<_> = restored.chars().map(peer_url).collect();
        OldCluster {
            members: "abcabc".chars().map(member).collect(),
            member_ids: "abc".chars().map(|host| member_id(OLD, host)).collect(),
            cluster_ids: Vec::new(),
            revision: Revision(100),
            taken_addresses: PeerAddresses::default().with_urls(urls.iter().map(String::as_str)),
            takes_data_dir: false,
            is_single_member: restored.len() == 1,
            is_staged: false,
            new_cluster_id: ClusterId(NEW),
        }
    }

    fn member_id(cluster: u64, host: char) -> MemberId {
        MemberId(cluster * 1000 + u64::from(host))
    }

    /// Returns the status of the first of `hosts`.
    fn status(cluster: u64, hosts: &str, revision: i64) -> MemberStatus {
        let member = |host: char| Member {
            id: member_id(cluster, host),
            name: host.to_string(),
            peer_urls: vec![peer_url(host)],
            client_urls: Vec::new(),
            learner: false,
        };
        let members: Vec<_> = hosts.chars().map(member).collect();
        MemberStatus {
            cluster_id: ClusterId(cluster),
            member_id: members[0].id,
            revision: Revision(revision),
            raft_term: Term(1),
            raft_index: RaftIndex(1),
            cluster_uid: None,
            alarms: Vec::new(),
            members,
            records: RecordEvidence::default(),
        }
    }

    #[test]
    fn only_a_clone_of_several_members_asks_no_peer() {
        for (restored, expected) in
            [("c", "ab"), ("bc", "a"), ("abc", ""), ("x", "abc"), ("xy", "")]
        {
            let old = old_cluster(restored);
            let asked: String = old.peers_to_ask().iter().map(|(name, _)| name.as_str()).collect();
            assert_eq!(asked, expected, "{restored}");
        }
    }

    #[test]
    fn serving_cluster_stops_a_restore_that_may_replace_one_of_its_members() {
        // The restored hosts, other signs, the members now, those that respond, and the refusal.
        let cases = [
            ("x", "", "abc", "abc", false),
            ("x", "", "abc", "ab", true),
            ("x", "", "abcd", "abc", true),
            ("x", "", "ab", "ab", false),
            ("x", "", "abc", "", false),
            ("x", "directory", "abc", "abc", true),
            ("x", "directory", "a", "a", false),
            ("xy", "", "abc", "ab", false),
            ("c", "staged", "abc", "ab", false),
            ("c", "staged directory", "abc", "ab", true),
        ];
        for (restored, signs, members, responding, expected) in cases {
            let mut old = old_cluster(restored);
            old.takes_data_dir = signs.contains("directory");
            old.is_staged = signs.contains("staged");
            old.is_single_member &= !old.is_staged;

            let mut responses = Vec::new();
            for host in members.chars() {
                let mut state = MemberState::ConnectionRefused;
                if responding.contains(host) {
                    let status = status(OLD, members, 100);
                    let member_id = member_id(OLD, host);
                    state = MemberState::Serving(MemberStatus { member_id, ..status });
                }
                responses.push(Response { name: host.to_string(), url: String::new(), state });
            }
            let is_refused = old.find_serving(&responses).is_some();
            assert_eq!(is_refused, expected, "{restored} {signs} {members} {responding}");
        }
    }

    #[test]
    fn only_the_old_cluster_or_another_restore_of_it_stops_a_restore() {
        use MemberState::{ConnectionRefused, NoQuorum, NotReady, Serving, Unqueryable};
        const BUMPED: i64 = 1_000_000_100;
        let healthy = || Some(ServingState::Healthy("url".to_owned()));
        let cases = [
            ("quorum", Serving(status(OLD, "abc", 100)), healthy()),
            ("no quorum", NoQuorum(status(OLD, "abc", 90)), Some(ServingState::NoQuorum)),
            ("restarted empty", Serving(status(OLD, "abc", 1)), Some(ServingState::LostData)),
            ("the member was removed", Serving(status(OLD, "ab", 200)), healthy()),
            ("an earlier restore", Serving(status(OTHER, "abc", 200)), healthy()),
            ("a host restored alone", Serving(status(OTHER, "a", BUMPED)), healthy()),
            ("the same restore", Serving(status(NEW, "abc", BUMPED)), None),
            ("an unrelated cluster", Serving(status(OTHER, "ax", 200)), None),
            ("the replaced member", NoQuorum(status(OLD, "cab", 100)), None),
            ("stopped", ConnectionRefused, None),
            ("waiting for its peers", NotReady, None),
            ("no certificate", Unqueryable(String::new()), None),
        ];
        for (case, state, expected) in cases {
            let response = Response { name: "a".to_owned(), url: "url".to_owned(), state };
            let found = old_cluster("c").find_serving(&[response]);
            assert_eq!(found.map(|cluster| cluster.state), expected, "{case}");
        }
    }
}
