//! Watches the change archive, which shows whether unreachable members are still serving.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::Finder;
use etcdr_recovery::restore::members::MemberState;
use etcdr_repository::Identities;
use etcdr_setup::support::wait::PollTimer;
use tokio::time::{Instant, sleep};

use super::facts::ClusterFacts;
use crate::recover::context::Context;
use crate::recover::request::{Action, Request};

/// The change archive is watched only if its last change is more recent than this.
const MAX_LAST_CHANGE_AGE: TimeDelta = TimeDelta::seconds(75);
/// The maximum time to watch the change archive. It covers two of the default write intervals.
const ARCHIVE_WATCH_TIMEOUT: Duration = Duration::from_secs(11);
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A watch that starts before the members are queried, so that the two waits overlap.
pub(super) struct ArchiveWatch {
    started_at: DateTime<Utc>,
    started: Instant,
}

impl ArchiveWatch {
    pub(super) fn start(context: &Context<'_>) -> Self {
        Self { started_at: (context.clock)(), started: Instant::now() }
    }

    /// Returns `true` if the archive stores a change that was received after the watch started.
    pub(super) async fn is_advancing(
        &self,
        request: &Request,
        context: &Context<'_>,
        facts: &ClusterFacts,
    ) -> bool {
        let Some(duration) = watch_duration(request, facts, self.started_at) else { return false };
        let Some(last) = facts.backups.last_archived_change else { return false };
        let Ok(repository) = context.settings.open().await else { return false };
        let cluster = &context.settings.config.cluster;
        let identities = Identities::none();

        let remaining = duration.saturating_sub(self.started.elapsed());
        let mut wait = PollTimer::start(context.on_event);
        let waiting_for = "new changes in the archive, in case the unreachable members are serving";
        loop {
            let finder = Finder::new(&repository, cluster, &identities, self.started_at);
            if let Ok(Some(newest)) = finder.last_change().await
                && newest.revision > last.revision
                && newest.at > self.started_at
            {
                return true;
            }
            if !wait.sleep_before_retry(remaining, waiting_for).await {
                return false;
            }
            sleep(ARCHIVE_POLL_INTERVAL).await;
        }
    }
}

/// Returns how long to watch from `now` on, or `None` if the answer would change nothing.
///
/// If the operator has given up every unreachable host, the time since the last change counts. A
/// busy cluster is then still noticed, and an archive that has fallen silent is read only once.
pub(crate) fn watch_duration(
    request: &Request,
    facts: &ClusterFacts,
    now: DateTime<Utc>,
) -> Option<Duration> {
    let unreachable: Vec<_> =
        facts.peers.iter().filter(|peer| peer.state == MemberState::Unreachable).collect();
    let may_serve_elsewhere = facts.own_member_state.status_if_serving().is_none()
        && facts.serving_peer().is_none()
        && (!unreachable.is_empty() || facts.moving().is_some());
    if !may_serve_elsewhere {
        return None;
    }

    // An undeclared rehearsal on another machine is forced, and its steps depend on the answer.
    let is_new_machine = facts.moving().is_some_and(|record| record.is_new_machine);
    let may_restore = (!request.force || is_new_machine)
        && !facts.are_backups_from_clone
        && !facts.is_rehearsal()
        && matches!(
            request.action,
            Action::Recover | Action::RestoreBackup(_) | Action::RestoreDirectory(_)
        );
    if !may_restore {
        return None;
    }

    let age = now - facts.backups.last_archived_change?.at;
    if age >= MAX_LAST_CHANGE_AGE {
        return None;
    }

    let is_given_up = unreachable.iter().all(|peer| request.give_up.contains(&peer.member.name));
    if is_given_up {
        let silence = age.to_std().unwrap_or_default();
        return Some(ARCHIVE_WATCH_TIMEOUT.saturating_sub(silence));
    }
    Some(ARCHIVE_WATCH_TIMEOUT)
}
