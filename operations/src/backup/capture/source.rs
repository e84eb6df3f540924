//! Chooses the member that is asked for the snapshot.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError, SnapshotStream, Status};
use etcdr_schemas::MemberId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::question::{NoAnswer, Question, ask};
use crate::Error;

/// Longest wait for the other endpoints when one has answered: one that is down must not hold up
/// the backup.
const OTHERS: Duration = Duration::from_secs(1);

/// A member that a connection stands to, and what it said of itself.
pub(crate) struct Source {
    pub(crate) client: Client,
    pub(crate) options: ConnectOptions,
    pub(crate) status: Result<Status, NoAnswer>,
}

impl Source {
    /// Its status, where it gave one.
    pub(crate) fn status(&self) -> Option<&Status> {
        self.status.as_ref().ok()
    }

    /// Its id, where it is known.
    pub(crate) fn member(&self) -> Option<MemberId> {
        self.status().map(|status| status.member_id)
    }

    /// Whether it knows a leader, where it said so.
    pub(crate) fn knows_leader(&self) -> Option<bool> {
        self.status().map(|status| status.leader.is_some())
    }

    /// Opens the snapshot stream. A member that has answered no question is not waited for as long
    /// as one that is at work.
    pub(crate) async fn open(
        &self,
        silent: bool,
        stall_timeout: Duration,
    ) -> Result<SnapshotStream, Error> {
        let opening = self.client.snapshot(stall_timeout);
        if !silent {
            return Ok(opening.await?);
        }
        let after = self.options.command_timeout;
        let endpoint = self.client.endpoint().to_owned();
        let late = |_| NodeError::Timeout { endpoint, call: "Snapshot", after };
        Ok(tokio::time::timeout(after, opening).await.map_err(late)??)
    }
}

/// Asks every endpoint for its status and picks the member to save from.
///
/// # Errors
/// The error of the first endpoint when none can be connected to.
pub(crate) async fn choose(endpoints: Vec<ConnectOptions>, max_lag: u64) -> Result<Source, Error> {
    let numbered = endpoints.into_iter().enumerate();
    let mut asked: FuturesUnordered<_> = numbered
        .map(|(number, options)| async move {
            match connect(options).await {
                Ok(source) => Ok((number, source)),
                Err(error) => Err((number, error)),
            }
        })
        .collect();
    let (mut answered, mut errors) = (Vec::new(), Vec::new());
    while answered.is_empty() {
        match asked.next().await {
            Some(Ok(source)) => answered.push(source),
            Some(Err(error)) => errors.push(error),
            None => break,
        }
    }
    // Those that are there are there at once; one that hangs gets a moment.
    let rest = async {
        while let Some(result) = asked.next().await {
            answered.extend(result.ok());
        }
    };
    let _ = tokio::time::timeout(OTHERS, rest).await;
    errors.sort_by_key(|(number, _)| *number);
    let first_error = errors.into_iter().next().map(|(_, error)| Error::Node(error));
    let revision = |source: &Source| source.status().map(|status| status.revision.0);
    let newest = answered.iter().filter_map(|(_, source)| revision(source)).max().unwrap_or(0);
    answered
        .into_iter()
        // The order in which endpoints were given decides between equals.
        .min_by_key(|(number, source)| (reluctance(source.status(), newest, max_lag), *number))
        .map(|(_, source)| source)
        .ok_or_else(|| first_error.unwrap_or(Error::NoEndpoint))
}

async fn connect(options: ConnectOptions) -> Result<Source, etcdr_node::Error> {
    let client = Client::connect(&options).await?;
    let status = ask(Question::Status, client.status()).await;
    Ok(Source { client, options, status })
}

/// Smaller is better: one that says how it is, a voter before a learner, which may be far behind,
/// one that knows the leader before one that is cut off, a healthy one before one with errors, one
/// that is as new as the others before one that is behind, a follower before the leader, which has
/// enough to do.
fn reluctance(status: Option<&Status>, newest: i64, max_lag: u64) -> [bool; 6] {
    let Some(status) = status else { return [true; 6] };
    let lag = u64::try_from(newest.saturating_sub(status.revision.0)).unwrap_or(0);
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

    fn member(revision: i64, leads: bool) -> Status {
        Status {
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            revision: Revision(revision),
            raft_term: Term(1),
            raft_index: RaftIndex(1),
            raft_applied_index: RaftIndex(1),
            leader: Some(MemberId(if leads { 1 } else { 2 })),
            learner: false,
            version: String::new(),
            storage_version: None,
            db_size: 0,
            db_size_in_use: 0,
            errors: Vec::new(),
        }
    }

    #[test]
    fn a_member_that_is_behind_is_chosen_last() {
        let (leader, behind) = (member(2000, true), member(900, false));
        let of = |member, max_lag| reluctance(Some(member), 2000, max_lag);
        let order = |max_lag| of(&behind, max_lag) < of(&leader, max_lag);
        assert!(order(1100), "as far behind as it may be: the follower");
        assert!(!order(1099), "further: the leader");
    }
}
