//! Chooses the source member, from which a snapshot is taken.

use std::time::Duration;

use etcdr_node::{
    Client, ConnectOptions, Error as NodeError, SnapshotStream, Status, response_timeout,
};
use etcdr_schemas::MemberId;
use etcdr_setup::Error as SetupError;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::query::{FailedQuery, OptionalEtcdQuery, run_optional_query};
use crate::Error;

/// The time to wait for the remaining endpoints after the first one has connected, so that an
/// endpoint that is down does not delay the backup.
const REMAINING_ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to the member from which a snapshot is taken.
pub struct SourceMember {
    /// The open connection.
    pub client: Client,
    pub(crate) options: ConnectOptions,
    /// The member's status, or the reason why the status query failed.
    pub status: Result<Status, FailedQuery>,
}

impl SourceMember {
    /// Returns the member's status, or `None` if the status query failed.
    pub fn status(&self) -> Option<&Status> {
        self.status.as_ref().ok()
    }

    /// Returns the member's ID, or `None` if the status query failed.
    pub fn member_id(&self) -> Option<MemberId> {
        self.status().map(|status| status.member_id)
    }

    /// Returns whether the member reports a leader, or `None` if the status query failed.
    pub(crate) fn has_leader(&self) -> Option<bool> {
        self.status().map(|status| status.leader.is_some())
    }

    /// Opens the snapshot stream. If the member has not responded to any query (`is_unresponsive`),
    /// the request is also limited by the command timeout.
    pub(crate) async fn open_snapshot_stream(
        &self,
        is_unresponsive: bool,
        stall_timeout: Duration,
    ) -> Result<SnapshotStream, Error> {
        let request = self.client.snapshot(stall_timeout);
        if !is_unresponsive {
            return Ok(request.await?);
        }

        let timeout = self.options.command_timeout;
        let endpoint = self.client.endpoint().to_owned();
        let timeout_error = |_| NodeError::Timeout { endpoint, call: "Snapshot", after: timeout };
        Ok(response_timeout(timeout, request).await.map_err(timeout_error)??)
    }
}

/// Queries the status of every endpoint, and returns the best member to take a snapshot from.
///
/// # Errors
/// Returns the error of the first endpoint if no connection succeeds.
pub async fn choose_source_member(
    endpoints: Vec<ConnectOptions>,
    max_lag: u64,
) -> Result<SourceMember, Error> {
    let indexed_endpoints = endpoints.into_iter().enumerate();
    let mut pending: FuturesUnordered<_> = indexed_endpoints
        .map(|(index, options)| async move {
            match connect(options).await {
                Ok(source) => Ok((index, source)),
                Err(error) => Err((index, error)),
            }
        })
        .collect();

    let mut candidates = Vec::new();
    let mut errors = Vec::new();
    while candidates.is_empty() {
        match pending.next().await {
            Some(Ok(source)) => candidates.push(source),
            Some(Err(error)) => errors.push(error),
            None => break,
        }
    }

    // Healthy endpoints respond at about the same time, so wait only briefly for the rest.
    let collect_remaining = async {
        while let Some(result) = pending.next().await {
            candidates.extend(result.ok());
        }
    };
    let _ = response_timeout(REMAINING_ENDPOINTS_TIMEOUT, collect_remaining).await;

    errors.sort_by_key(|(index, _)| *index);
    let first_error =
        errors.into_iter().next().map(|(_, error)| Error::Setup(SetupError::Node(error)));

    let revision = |source: &SourceMember| source.status().map(|status| status.revision.0);
    let highest_revision =
        candidates.iter().filter_map(|(_, source)| revision(source)).max().unwrap_or(0);
    candidates
        .into_iter()
        // Ties are broken by the order in which the endpoints were given.
        .min_by_key(|(index, source)| {
            (member_preference_key(source.status(), highest_revision, max_lag), *index)
        })
        .map(|(_, source)| source)
        .ok_or_else(|| first_error.unwrap_or(Error::NoEndpoint))
}

/// Connects to an endpoint and queries its status. Only a failed connection is an error.
async fn connect(options: ConnectOptions) -> Result<SourceMember, etcdr_node::Error> {
    let client = Client::connect(&options).await?;
    let status = run_optional_query(OptionalEtcdQuery::Status, client.status()).await;
    Ok(SourceMember { client, options, status })
}

/// Returns a sort key by which the best source member comes first.
///
/// In order of importance, the preferred member:
///
/// 1. reported its status;
/// 2. is a voter, because a learner may be far behind;
/// 3. has a leader, and so is not partitioned;
/// 4. reports no errors;
/// 5. is at most `max_lag` revisions behind `highest_revision`;
/// 6. is a follower, because the leader is busier.
fn member_preference_key(
    status: Option<&Status>,
    highest_revision: i64,
    max_lag: u64,
) -> [bool; 6] {
    let Some(status) = status else { return [true; 6] };
    let lag = u64::try_from(highest_revision.saturating_sub(status.revision.0)).unwrap_or(0);
    [
        false,
        status.learner,
        status.leader.is_none(),
        !status.errors.is_empty(),
        lag > max_lag,
        status.is_leader(),
    ]
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};

    use super::*;

    fn member_status(revision: i64, is_leader: bool) -> Status {
        Status {
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            revision: Revision(revision),
            raft_term: Term(1),
            raft_index: RaftIndex(1),
            raft_applied_index: RaftIndex(1),
            leader: Some(MemberId(if is_leader { 1 } else { 2 })),
            learner: false,
            version: String::new(),
            storage_version: None,
            db_size: 0,
            db_size_in_use: 0,
            quota: None,
            errors: Vec::new(),
        }
    }

    #[test]
    fn lagging_follower_is_chosen_after_the_leader() {
        let leader = member_status(2000, true);
        let follower = member_status(900, false);
        let key = |status, max_lag| member_preference_key(Some(status), 2000, max_lag);
        let prefers_follower = |max_lag| key(&follower, max_lag) < key(&leader, max_lag);

        assert!(prefers_follower(1100), "as far behind as it may be: the follower");
        assert!(!prefers_follower(1099), "further: the leader");
    }
}
