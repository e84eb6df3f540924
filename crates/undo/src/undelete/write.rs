//! Applies a plan. A transaction succeeds only if its keys are unchanged since the preflight.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_node::{Client, Error, GuardedChange};
use etcdr_schemas::Revision;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::undelete::{Reason, ReasonCode, WriteResult};
use etcdr_setup::support::stop::StopFlag;
use futures_util::{StreamExt as _, stream};

use super::plan::{PendingWrite, Plan};
use super::{MAX_CONCURRENT_REQUESTS, batches};

/// The result of applying a plan.
#[derive(Debug, Default)]
pub struct Outcome<'p> {
    /// The writes that were committed.
    pub back: Vec<&'p PendingWrite>,
    /// The number of objects that were not written because of a conflicting write by another
    /// client.
    pub overtaken: usize,
    /// The key and the error of the first transaction that failed.
    pub refused: Option<(String, Error)>,
    /// The state of each attempted write, keyed by its index in [`Plan::verdicts`]. A write that
    /// etcd rejected has no entry, so that an undo does not touch its key.
    pub(super) write_states: HashMap<usize, WriteState>,
}

/// The result of one attempted write.
#[derive(Debug)]
pub(super) struct WriteState {
    pub(super) result: WriteResult,
    /// The revision at which the write was committed, or `None` if it is not known to be committed.
    pub(super) revision: Option<Revision>,
    pub(super) reason: Option<Reason>,
}

impl Plan {
    /// Writes the objects, stage by stage, until a transaction fails or `stop` is raised. Completed
    /// writes are not rolled back, and a second run writes the remaining objects.
    pub async fn carry_out(&self, client: &Client, stop: &StopFlag) -> Outcome<'_> {
        let mut outcome = Outcome::default();
        let mut conflicted = HashSet::new();
        let error_count = &AtomicUsize::new(0);

        for stage in self.lost.chunk_by(|write, next| write.stage == next.stage) {
            let transactions =
                stage.chunk_by(|write, next| write.transaction_number == next.transaction_number);
            let (ready, blocked): (Vec<_>, Vec<_>) = transactions.partition(|writes| {
                !writes
                    .iter()
                    .flat_map(|write| &write.required_transactions)
                    .any(|required| conflicted.contains(required))
            });

            for write in blocked.into_iter().flatten() {
                conflicted.insert(write.transaction_number);
                let text =
                    "another client wrote an object that this object needs; run the command again";
                outcome.add_conflict(write, Reason::warning(ReasonCode::Dependency, text));
            }

            // A single oversized value must not stop the rest of its stage.
            let can_continue =
                || error_count.load(Relaxed) < MAX_CONCURRENT_REQUESTS && !stop.is_raised();
            let batches = batches::pack(ready, |write| &write.object);
            let commits = batches.iter().take_while(|_| can_continue());
            let commits = commits.map(|batch| commit_batch(client, batch, error_count));

            let mut commits = stream::iter(commits).buffered(MAX_CONCURRENT_REQUESTS);
            while let Some(results) = commits.next().await {
                for (writes, committed) in results {
                    if matches!(committed, Ok(None)) {
                        conflicted.extend(writes.iter().map(|write| write.transaction_number));
                    }
                    outcome.record_commit(&writes, committed);
                }
            }

            if outcome.refused.is_some() {
                break;
            }
        }
        outcome
    }
}

/// The writes of one etcd transaction, and its revision unless another client wrote first.
type Commit<'p> = (Vec<&'p PendingWrite>, Result<Option<Revision>, Error>);

/// Commits a batch of atomic groups. If etcd rejects it, or one of its keys has changed, its halves
/// are tried in turn, so that only the group at fault is lost.
async fn commit_batch<'p>(
    client: &Client,
    batch: &[&'p [PendingWrite]],
    error_count: &AtomicUsize,
) -> Vec<Commit<'p>> {
    let mut commits = Vec::new();
    let mut pending = vec![batch];
    while let Some(groups) = pending.pop() {
        let writes: Vec<_> = groups.iter().copied().flatten().collect();
        let changes: Vec<_> = writes.iter().copied().map(to_guarded_change).collect();
        let committed = client.writer().commit_if_unchanged(changes).await;

        let wrote_nothing = committed.as_ref().map_or_else(Error::is_rejection, Option::is_none);
        if wrote_nothing && groups.len() > 1 {
            let (first, second) = groups.split_at(groups.len() / 2);
            pending.extend([second, first]);
            continue;
        }

        let has_failed = committed.is_err();
        commits.push((writes, committed));
        if has_failed
            && (error_count.fetch_add(1, Relaxed) >= MAX_CONCURRENT_REQUESTS || !wrote_nothing)
        {
            break;
        }
    }
    commits
}

fn to_guarded_change(write: &PendingWrite) -> GuardedChange {
    GuardedChange {
        key: write.object.key.clone(),
        value: Some(write.object.value.clone()),
        lease: 0,
        mod_revision: write.replaces.map_or(0, |revision| revision.0),
    }
}

impl<'p> Outcome<'p> {
    /// Records the result of one transaction. `Ok(None)` means that another client wrote first.
    fn record_commit(
        &mut self,
        writes: &[&'p PendingWrite],
        committed: Result<Option<Revision>, Error>,
    ) {
        match committed {
            Ok(revision @ Some(_)) => {
                for write in writes {
                    self.back.push(write);
                    let state = WriteState { result: WriteResult::Written, revision, reason: None };
                    self.write_states.insert(write.verdict_index, state);
                }
            }
            Ok(None) => {
                let text = "another client was first to write this object or another object in the \
                            same transaction";
                for write in writes {
                    self.add_conflict(write, Reason::warning(ReasonCode::NotRestored, text));
                }
            }
            Err(error) => {
                let key = writes.first().map(|write| key_text(&write.object.key));
                // Unless etcd rejected the transaction, the writes may have been applied.
                let uncertain = if error.is_rejection() { &[] } else { writes };
                self.refused.get_or_insert((key.unwrap_or_default(), error));

                for write in uncertain {
                    let result = WriteResult::NotWritten;
                    let state = WriteState { result, revision: None, reason: None };
                    self.write_states.insert(write.verdict_index, state);
                }
            }
        }
    }

    fn add_conflict(&mut self, write: &PendingWrite, reason: Reason) {
        self.overtaken += 1;
        let state =
            WriteState { result: WriteResult::Conflict, revision: None, reason: Some(reason) };
        self.write_states.insert(write.verdict_index, state);
    }
}
