//! Takes a snapshot when the cluster's membership changes.
//!
//! `recover` reads the other hosts from the newest snapshot. With an outdated list, it could start
//! a second cluster next to members that are still serving.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::save::SaveOutcome;
use etcdr_node::Client;
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, MemberId};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::snapshot_turn::SnapshotTurn;
use super::{SharedState, saving};
use crate::Error;

/// The interval at which the member list is read. A list counts once two polls have returned it.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The additional delay after the repository could not be read.
const REPOSITORY_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The number of snapshots that may follow each other at once. Growing from one member to five
/// takes eight changes if each member joins as a learner.
const MAX_SNAPSHOT_BURST: u32 = 8;
/// The time after which one more snapshot is allowed.
const SNAPSHOT_REFILL_INTERVAL: Duration = Duration::from_secs(300);

/// Keeps the member list of the newest snapshot up to date until the agent stops.
pub(super) async fn watch_membership(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut watcher = MembershipWatcher::default();
    while !*stop.borrow() {
        let due = tokio::select! {
            due = watcher.wait_for_unsaved_change(&shared) => due,
            _ = stop.changed() => return,
        };

        tracing::info!("the membership changed; taking a snapshot to save the member list");
        match saving::take_snapshot_in_turn(&shared, &watcher.turn).await {
            Ok(saved) if saved.is_empty() => continue,
            Ok(saved) if saved.iter().any(has_membership) => watcher.record_saved(due),
            Ok(_) | Err(Error::Stopping) => {}
            Err(error) => shared.report_snapshot_failure(None, &error, true),
        }
        watcher.budget.spend(Instant::now());
        shared.repository_changed.notify_one();
    }
}

/// A save succeeds even if etcd answers neither the request for its status nor for its members.
fn has_membership(saved: &SaveOutcome) -> bool {
    saved.manifest.cluster_id.is_some() && !saved.manifest.members.is_empty()
}

/// The members of an etcd cluster that have started. The others have no data and cannot serve.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Membership {
    cluster_id: ClusterId,
    /// The ID and peer URLs of each member, and whether it is a learner.
    members: BTreeSet<(MemberId, Vec<String>, bool)>,
}

impl Membership {
    /// Returns `None` for an empty list, as from `etcd grpc-proxy` or a failed request.
    fn new(cluster_id: ClusterId, members: Vec<Member>) -> Option<Self> {
        let started = members.into_iter().filter(|member| !member.name.is_empty());
        let members: BTreeSet<_> =
            started.map(|member| (member.id, member.peer_urls, member.learner)).collect();
        (!members.is_empty()).then_some(Self { cluster_id, members })
    }

    /// Returns `true` if this differs from the membership in the `newest_snapshot` or, without one,
    /// from an `earlier` one. A cluster's first snapshot is left to the schedules.
    fn needs_snapshot(&self, newest_snapshot: Option<&Self>, earlier: Option<&Self>) -> bool {
        let known = newest_snapshot.or(earlier);
        known.is_some_and(|known| known.cluster_id == self.cluster_id && known != self)
    }
}

#[derive(Default)]
struct MembershipWatcher {
    /// The connection is kept, because each login with a password appends to the Raft log.
    connection: Option<(Arc<Settings>, Client)>,
    /// The last membership that needed no further snapshot.
    saved: Option<Membership>,
    turn: SnapshotTurn,
    budget: SnapshotBudget,
}

impl MembershipWatcher {
    /// Waits until this agent should take a snapshot, and returns the membership that needs it.
    async fn wait_for_unsaved_change(&mut self, shared: &SharedState) -> Membership {
        let mut previous = None;
        loop {
            sleep(MEMBERSHIP_POLL_INTERVAL).await;
            // The member monitor reports failures of etcd.
            let live = self.read_live_membership(shared.settings()).await.ok().flatten();
            let is_settled = std::mem::replace(&mut previous, live.clone()) == live;
            let Some(live) = live.filter(|live| is_settled && self.saved.as_ref() != Some(live))
            else {
                self.turn.reset();
                continue;
            };
            if !self.is_turn_of_this_agent(shared).await {
                continue;
            }

            // This follows the check of the locks, so it sees a snapshot that has just ended.
            match read_saved_membership(shared, live.cluster_id).await {
                Ok(newest) if live.needs_snapshot(newest.as_ref(), self.saved.as_ref()) => {
                    return live;
                }
                Ok(_) => {
                    // Counting another agent's snapshot applies the limit to the whole cluster.
                    if self.saved.is_some() {
                        self.budget.spend(Instant::now());
                    }
                    self.record_saved(live);
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the member list of the newest snapshot");
                    sleep(REPOSITORY_RETRY_DELAY).await;
                }
            }
        }
    }

    fn record_saved(&mut self, membership: Membership) {
        tracing::debug!(members = membership.members.len(), "the member list needs no snapshot");
        self.saved = Some(membership);
    }

    /// Returns the local member's list, or `None` if the member has no leader and may be outdated.
    async fn read_live_membership(
        &mut self,
        settings: Arc<Settings>,
    ) -> Result<Option<Membership>, SetupError> {
        let client = match self.connection.take() {
            Some((used, client)) if Arc::ptr_eq(&used, &settings) => client,
            _ => Client::connect(&settings.own_member()?).await?,
        };
        let status = client.status().await?;
        let members = client.member_list(false).await?;
        self.connection = Some((settings, client));
        Ok(status.leader.and_then(|_| Membership::new(status.cluster_id, members)))
    }

    async fn is_turn_of_this_agent(&self, shared: &SharedState) -> bool {
        let is_idle = *shared.snapshots_in_progress.borrow() == 0;
        if !is_idle || !self.budget.allows(Instant::now()) || !takes_snapshots_unasked(shared) {
            self.turn.reset();
            return false;
        }
        self.turn.has_come(shared, false).await
    }
}

/// Returns `true` if a schedule is active, or if the agent has none and archives changes.
fn takes_snapshots_unasked(shared: &SharedState) -> bool {
    if shared.living_ancestor().is_some() {
        return false;
    }
    let config = &shared.settings().config;
    shared.has_active_schedule() || (config.schedules.is_empty() && config.stream.enabled)
}

/// Returns the membership in the newest snapshot of an etcd cluster, if there is one.
async fn read_saved_membership(
    shared: &SharedState,
    cluster_id: ClusterId,
) -> Result<Option<Membership>, Error> {
    let settings = shared.settings();
    let cluster = &settings.config.cluster;
    let repository = settings.open().await?;

    let latest = SnapshotName::latest_of(cluster_id);
    let manifest = async {
        let id = repository.resolve(cluster, &latest, (shared.clock)()).await?;
        Ok::<_, RepositoryError>(repository.manifest(cluster, &id).await?.manifest)
    };
    match manifest.await {
        Ok(manifest) => Ok(Membership::new(cluster_id, manifest.members)),
        Err(error) if error.store_fault().is_some() => Err(error.into()),
        // There is no snapshot, or none that can be used.
        Err(_) => Ok(None),
    }
}

/// A token bucket that limits the snapshots, so that a flapping member cannot fill the repository.
#[derive(Debug, Default)]
struct SnapshotBudget {
    /// The time at which the whole burst is available again.
    full_at: Option<Instant>,
}

impl SnapshotBudget {
    fn allows(&self, now: Instant) -> bool {
        let max_debt = SNAPSHOT_REFILL_INTERVAL * (MAX_SNAPSHOT_BURST - 1);
        self.full_at.is_none_or(|full_at| full_at.saturating_duration_since(now) <= max_debt)
    }

    fn spend(&mut self, now: Instant) {
        self.full_at = Some(self.full_at.unwrap_or(now).max(now) + SNAPSHOT_REFILL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster with members 1 and 2, after `change` has been applied to member 2.
    fn membership(cluster_id: u64, change: impl FnOnce(&mut Member)) -> Membership {
        let [first, mut second] = [1, 2].map(|id| Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            client_urls: Vec::new(),
            learner: false,
        });
        change(&mut second);
        Membership::new(ClusterId(cluster_id), vec![first, second]).unwrap()
    }

    #[test]
    fn snapshot_is_needed_if_the_started_members_of_the_same_cluster_differ() {
        let live = membership(7, |_| ());
        let smaller = membership(7, |member| member.name.clear());
        let cases = [
            ("unchanged", Some(live.clone()), None, false),
            ("started", Some(smaller.clone()), None, true),
            ("replaced", Some(membership(7, |member| member.id = MemberId(3))), None, true),
            ("promoted", Some(membership(7, |member| member.learner = true)), None, true),
            ("moved", Some(membership(7, |member| member.peer_urls.clear())), None, true),
            ("saved by another agent", Some(live.clone()), Some(smaller.clone()), false),
            ("first start", None, None, false),
            ("changed before the first snapshot", None, Some(smaller), true),
            ("restored", None, Some(membership(8, |_| ())), false),
        ];
        for (name, newest, earlier, expected) in cases {
            assert_eq!(live.needs_snapshot(newest.as_ref(), earlier.as_ref()), expected, "{name}");
        }
    }

    #[test]
    fn budget_allows_a_burst_and_then_one_snapshot_per_interval() {
        let start = Instant::now();
        let mut budget = SnapshotBudget::default();
        for (seconds, expected) in [(0, 8), (299, 0), (300, 1), (900, 2), (86_400, 8)] {
            let now = start + Duration::from_secs(seconds);
            let mut count = 0;
            while budget.allows(now) && count < 100 {
                budget.spend(now);
                count += 1;
            }
            assert_eq!(count, expected, "after {seconds} s");
        }
    }
}
