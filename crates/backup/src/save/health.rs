//! Queries the health of the cluster before a snapshot is taken.
//!
//! The queries cover the member list, alarms, the linearizable revision and the status of the other
//! members. A failed query is recorded, and does not prevent the snapshot.

use etcdr_node::quorum::{ReadOutcome, VoterResponses, evaluate_quorum};
use etcdr_node::survey::{ReachError, ReachableMember, Survey, parse_alarm};
use etcdr_node::{Client, ConnectOptions, Status};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::{Notice, NoticeKind, Quorum, Revision};

use super::query::{ETCD_QUERY_TIMEOUT, FailedQuery, OptionalEtcdQuery, run_optional_query};
use super::source::SourceMember;
use super::v2_store;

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
    let statuses = source.status().into_iter().chain(others.iter().map(|member| &member.status));
    let quorum = evaluate_quorum(read_outcome, VoterResponses::count(&members, statuses));
    failures.extend(member_failures);

    let status = source.status();
    let mut warnings = Vec::from_iter(v2_keys.then(v2_store::v2_keys_not_saved_warning));
    let alarms = alarms.unwrap_or_else(|| status.map(Status::alarms).unwrap_or_default());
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
        Some(status) if status.leader.is_some() => Ok(status.alarms()),
        Some(_) => Err(FailedQuery::new(OptionalEtcdQuery::Alarms, NO_LEADER_REASON)),
        None => run_optional_query(OptionalEtcdQuery::Alarms, source.client.alarms()).await,
    }
}

const NO_LEADER_REASON: &str = "the member has no leader";

/// Returns the linearizable revision or, if that read failed, the highest revision of the other
/// members.
///
/// The read takes precedence because the other members are queried later. Writes that happen in
/// between must not count as lag.
fn cluster_revision(linearizable: Option<Revision>, others: &[ReachableMember]) -> Revision {
    let highest = others.iter().map(|member| member.status.revision).max();
    linearizable.or(highest).unwrap_or_default()
}

/// Queries the status of all members except the source concurrently. Returns the members that
/// responded, and the failures of the rest.
async fn query_other_members(
    source: &SourceMember,
    members: &[Member],
) -> (Vec<ReachableMember>, Vec<FailedQuery>) {
    let source_id = source.member_id();
    let others = members.iter().filter(|member| Some(member.id) != source_id);

    let mut reachable = Vec::new();
    let mut failures = Vec::new();
    for (member, result) in Survey::new(&source.options, ETCD_QUERY_TIMEOUT).ask_all(others).await {
        let query = OptionalEtcdQuery::MemberStatus(member.id);
        match result {
            Ok(reached) => reachable.push(reached),
            Err(error) => failures.push(FailedQuery::new(query, error.to_string())),
        }
    }
    (reachable, failures)
}

/// Connects to a member at whichever of its client URLs responds first.
///
/// # Errors
/// Returns the error of the URL that got furthest, or the reason why the member has no client URL.
pub async fn connect_to_member(
    member: &Member,
    options: &ConnectOptions,
) -> Result<(Client, ConnectOptions), ReachError> {
    let reached = Survey::new(options, ETCD_QUERY_TIMEOUT).ask(member).await;
    reached.map(|reached| (reached.client, reached.options))
}
