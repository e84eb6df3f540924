//! Queries the health of the cluster before a snapshot is taken.
//!
//! The queries cover the member list, alarms, the linearizable revision and the status of the other
//! members. A failed query is recorded, and does not prevent the snapshot.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Status};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::{MemberId, Notice, NoticeKind, Quorum, Revision};
use etcdr_setup::support::response_timeout::response_timeout;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::query::{ETCD_QUERY_TIMEOUT, FailedQuery, OptionalEtcdQuery, run_optional_query};
use super::quorum::{self, ReadOutcome, VoterResponses};
use super::source::SourceMember;
use super::v2_store;

/// The maximum number of client URLs to try for each member.
pub const MAX_CLIENT_URLS: usize = 8;

/// The maximum number of members to query. etcd recommends at most seven members.
const MAX_QUERIED_MEMBERS: usize = 32;

/// The state of the cluster immediately before a snapshot.
pub struct ClusterHealth {
    /// The cluster's members, or an empty list if the query failed.
    pub members: Vec<Member>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// The highest revision that the cluster is known to have reached.
    pub(crate) revision: Revision,
    /// The quorum status, or `None` if it could not be determined.
    pub(crate) quorum: Option<Quorum>,
    /// The members that responded, excluding the source member.
    pub(crate) other_members: Vec<ReachableMember>,
    /// The queries that failed.
    pub failed_queries: Vec<FailedQuery>,
    /// Whether the source member did not respond to any query, not even with a rejection.
    pub(crate) is_source_unresponsive: bool,
    /// Whether the source member has keys in etcd's v2 store.
    pub(crate) has_v2_keys: bool,
    /// Warnings about v2 keys, alarms and errors that the source member reports.
    pub(crate) warnings: Vec<Notice>,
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

impl ClusterHealth {
    /// Returns the quorum status if the cluster is known to have lost quorum.
    pub fn lost_quorum(&self) -> Option<Quorum> {
        self.quorum.filter(|quorum| !quorum.held)
    }

    /// Returns the reasons to mark a snapshot at `snapshot_revision` as suspect: lost quorum, a
    /// lagging source member, or a CORRUPT alarm. A failed query is not such a reason.
    pub(crate) fn suspect_reasons(&self, snapshot_revision: Revision) -> Vec<String> {
        let mut reasons = Vec::new();
        if let Some(quorum) = self.lost_quorum() {
            reasons.push(format!("{quorum}; unreachable members may have newer data"));
        }

        if snapshot_revision < self.revision {
            reasons.push(format!(
                "the source member was at revision {snapshot_revision}, behind the cluster's \
                 revision {}",
                self.revision
            ));
        }

        let corrupt_alarms = self.alarms.iter().filter(|alarm| alarm.kind == "CORRUPT");
        reasons.extend(
            corrupt_alarms
                .map(|alarm| format!("member {} has raised a CORRUPT alarm", alarm.member_id)),
        );
        reasons
    }
}

/// Queries the member list, the alarms, the linearizable revision and the other members' status.
///
/// This function never fails. A cluster that responds to none of the queries is still backed up,
/// because this may be the last chance to do so.
///
/// The source member serves the linearizable read only after it has applied all earlier writes. A
/// snapshot stream that is opened afterwards therefore contains at least that revision.
pub async fn query_health(source: &SourceMember) -> ClusterHealth {
    let mut failures: Vec<FailedQuery> =
        source.status.as_ref().err().cloned().into_iter().collect();
    let (revision, alarms, members, v2_keys) = tokio::join!(
        query_linearizable_revision(source),
        query_alarms(source),
        // A linearizable list would need quorum, and a slightly stale list is good enough.
        run_optional_query(OptionalEtcdQuery::Members, source.client.member_list(false)),
        v2_store::has_v2_keys(source),
    );

    // A member that has just lost its quorum still reports a leader, and may have missed alarms.
    let is_cut_off = revision.as_ref().is_err_and(|failure| !failure.is_rejected);
    let alarms = match alarms {
        Ok(_) if is_cut_off && source.status().is_some() => {
            Err(FailedQuery::new(OptionalEtcdQuery::Alarms, "the member has no quorum"))
        }
        alarms => alarms,
    };

    let got_no_response =
        |failure: Option<&FailedQuery>| failure.is_some_and(|failure| !failure.is_rejected);
    let is_unresponsive = got_no_response(source.status.as_ref().err())
        && got_no_response(revision.as_ref().err())
        && got_no_response(alarms.as_ref().err())
        && got_no_response(members.as_ref().err());
    let read_outcome = match &revision {
        Ok(_) => ReadOutcome::Answered,
        Err(failure) if failure.is_rejected => ReadOutcome::NotAsked,
        Err(_) => ReadOutcome::Failed,
    };

    let mut record_failure = |failure: FailedQuery| failures.push(failure);
    let revision = revision.map_err(&mut record_failure).ok();
    let alarms = alarms.map_err(&mut record_failure).ok();
    let members = members.map_err(&mut record_failure).unwrap_or_default();

    let (others, member_failures) = query_other_members(source, &members).await;
    let quorum = quorum::evaluate_quorum(read_outcome, count_voters(source, &members, &others));
    failures.extend(member_failures);

    let status = source.status();
    let mut warnings = Vec::from_iter(v2_keys.then(v2_store::v2_keys_not_saved_warning));
    let alarms = alarms.unwrap_or_else(|| status.map(reported_alarms).unwrap_or_default());
    warnings.extend(alarms.iter().map(Alarm::notice));
    for error in status.map_or(&[][..], |status| &status.errors) {
        // Alarms and lost quorum are reported separately.
        if parse_alarm(error).is_none() && !error.contains("no leader") {
            warnings.push(NoticeKind::MemberErrors.with(format!("etcd reports: {error}")));
        }
    }

    ClusterHealth {
        revision: cluster_revision(revision, &others),
        members,
        alarms,
        quorum,
        other_members: others,
        failed_queries: failures,
        is_source_unresponsive: is_unresponsive,
        has_v2_keys: v2_keys,
        warnings,
    }
}

/// Reads the cluster's current revision. Fails immediately if the member has no leader, because the
/// read would only time out.
async fn query_linearizable_revision(source: &SourceMember) -> Result<Revision, FailedQuery> {
    match source.has_leader() {
        Some(false) => Err(FailedQuery::new(OptionalEtcdQuery::LinearizableRead, NO_LEADER_REASON)),
        _ => {
            run_optional_query(
                OptionalEtcdQuery::LinearizableRead,
                source.client.current_revision(),
            )
            .await
        }
    }
}

/// Returns the active alarms, or fails if the member has no leader and may have missed some.
/// Listing them appends to the Raft log, so it is only the fallback for a missing status.
async fn query_alarms(source: &SourceMember) -> Result<Vec<Alarm>, FailedQuery> {
    match source.status() {
        Some(status) if status.leader.is_some() => Ok(reported_alarms(status)),
        Some(_) => Err(FailedQuery::new(OptionalEtcdQuery::Alarms, NO_LEADER_REASON)),
        None => run_optional_query(OptionalEtcdQuery::Alarms, source.client.alarms()).await,
    }
}

const NO_LEADER_REASON: &str = "the member has no leader";

/// Parses the alarms from a member's status errors. Unlike listing alarms, this needs no quorum.
#[must_use]
pub fn reported_alarms(status: &Status) -> Vec<Alarm> {
    status.errors.iter().filter_map(|error| parse_alarm(error)).collect()
}

/// Parses etcd's `AlarmMember` in text form, such as `memberID:7 alarm:CORRUPT`. The text omits a
/// member ID of 0, which etcd uses if it cannot tell which member is corrupt.
#[must_use]
pub fn parse_alarm(error: &str) -> Option<Alarm> {
    let field = |name: &str| error.split_whitespace().find_map(|word| word.strip_prefix(name));
    let member_id = field("memberID:").map_or(Some(0), |id| id.parse().ok())?;
    Some(Alarm { member_id: MemberId(member_id), kind: field("alarm:")?.to_owned() })
}

/// Returns the linearizable revision or, if that read failed, the highest revision of the other
/// members.
///
/// The read takes precedence because the other members are queried later. Writes that happen in
/// between must not count as lag.
fn cluster_revision(linearizable: Option<Revision>, others: &[ReachableMember]) -> Revision {
    let highest = others.iter().map(|member| member.status.revision).max();
    linearizable.or(highest).unwrap_or_default()
}

/// Counts the voting members and those that responded, and checks if any member reports a leader.
fn count_voters(
    source: &SourceMember,
    members: &[Member],
    others: &[ReachableMember],
) -> VoterResponses {
    let is_voter = |id: MemberId| members.iter().any(|member| member.id == id && !member.learner);
    let statuses = source.status().into_iter().chain(others.iter().map(|member| &member.status));
    let has_leader: Vec<bool> = statuses.clone().map(|status| status.leader.is_some()).collect();

    VoterResponses {
        voters: members.iter().filter(|member| !member.learner).count(),
        answering: statuses.filter(|status| is_voter(status.member_id)).count(),
        leader: (!has_leader.is_empty()).then(|| has_leader.contains(&true)),
    }
}

/// Queries the status of all members except the source concurrently. Returns the members that
/// responded, and the failures of the rest.
async fn query_other_members(
    source: &SourceMember,
    members: &[Member],
) -> (Vec<ReachableMember>, Vec<FailedQuery>) {
    let source_id = source.member_id();
    let others =
        members.iter().filter(|member| Some(member.id) != source_id).take(MAX_QUERIED_MEMBERS);
    let queries = others.map(|member| async move {
        let query = OptionalEtcdQuery::MemberStatus(member.id);
        let result = probe_member(member, &source.options, ETCD_QUERY_TIMEOUT).await;
        result.map_err(|error| FailedQuery::new(query, error.to_string()))
    });

    let mut reachable = Vec::new();
    let mut failures = Vec::new();
    for result in join_all(queries).await {
        match result {
            Ok(member) => reachable.push(member),
            Err(failure) => failures.push(failure),
        }
    }
    (reachable, failures)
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
    Node(#[from] NodeError),
    /// A different member responded at the URL. Contains the URL and that member's ID.
    #[error("endpoint {0} returned an unexpected member ID ({1})")]
    Other(String, MemberId),
    /// The member did not respond within the timeout.
    #[error("timed out after {} s", ETCD_QUERY_TIMEOUT.as_secs())]
    Late,
    /// The member has been removed from the cluster.
    #[error("the member was removed from the cluster")]
    Removed,
}

/// Connects to a member at whichever of its client URLs responds first.
///
/// # Errors
/// Returns the error of the URL that got furthest, or the reason why the member has no client URL.
pub async fn connect_to_member(
    member: &Member,
    options: &ConnectOptions,
) -> Result<(Client, ConnectOptions), ReachError> {
    let reached = probe_member(member, options, ETCD_QUERY_TIMEOUT).await;
    reached.map(|reached| (reached.client, reached.options))
}

/// Queries the status of whichever member responds at the endpoint of `options`.
pub async fn probe_endpoint(options: ConnectOptions) -> Result<ReachableMember, NodeError> {
    let client = Client::connect(&options).await?;
    let status = client.status().await?;
    Ok(ReachableMember { client, options, status })
}

/// Queries a member's status at all of its client URLs at once, because some may be unroutable from
/// this host, and a loopback URL may lead to another member.
pub async fn probe_member(
    member: &Member,
    options: &ConnectOptions,
    time_limit: Duration,
) -> Result<ReachableMember, ReachError> {
    let query = |url: &String| {
        let options = options.with_endpoint(url);
        response_timeout(time_limit, async move {
            let reached = probe_endpoint(options).await?;
            if reached.status.member_id != member.id {
                return Err(ReachError::Other(reached.options.endpoint, reached.status.member_id));
            }
            Ok(reached)
        })
    };
    let mut queries = FuturesUnordered::new();
    for url in member.client_urls.iter().take(MAX_CLIENT_URLS) {
        queries.push(query(url));
    }

    let mut failure =
        if member.name.is_empty() { ReachError::NotStarted } else { ReachError::NoUrl };
    while let Some(result) = queries.next().await {
        match result.unwrap_or(Err(ReachError::Late)) {
            Ok(reached) => return Ok(reached),
            Err(_) if matches!(&failure, ReachError::Node(error) if error.is_access_problem()) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{ClusterId, RaftIndex, Term};

    use super::*;

    #[test]
    fn alarms_are_parsed_from_member_status() {
        let errors = [
            "memberID:7 alarm:CORRUPT ",
            "etcdserver: no leader",
            "memberID:x alarm:Y",
            "alarm:CORRUPT ",
        ];
        let status = Status {
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            revision: Revision(1),
            raft_term: Term(1),
            raft_index: RaftIndex(1),
            raft_applied_index: RaftIndex(1),
            leader: None,
            learner: false,
            version: String::new(),
            storage_version: None,
            db_size: 0,
            db_size_in_use: 0,
            quota: None,
            errors: errors.map(str::to_owned).to_vec(),
        };

        let alarm = |id| Alarm { member_id: MemberId(id), kind: "CORRUPT".to_owned() };
        assert_eq!(reported_alarms(&status), [alarm(7), alarm(0)]);
    }
}
