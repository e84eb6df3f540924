//! Takes a snapshot when etcd's users, roles or passwords change.
//!
//! Such changes have no revision, and no API returns the passwords, so only a snapshot captures
//! them. Without a prompt snapshot, later recovery points would be restored with outdated accounts.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use etcdr_schemas::stream::AccountsState;
use etcdr_schemas::{Notice, NoticeKind};
use tokio::time::{Instant, sleep};

use super::archiver::{Archiver, SeenAccounts, newest_timeline};
use super::auth_state::AuthStateSource;
use crate::Error;
pub use crate::archive::reading::accounts::stale_accounts_warning;
use crate::save::member_records::read_last_segments;

/// The interval at which the member's authentication state is polled.
const AUTH_STATE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between two snapshots that are triggered by account changes.
const MIN_AUTH_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(300);
const NOT_WATCHED_NOTE: &str = "only scheduled snapshots capture changes to users and roles, \
    because the metric etcd_debugging_auth_revision is unavailable and a member may run etcd 3.4. \
    Set etcd.metrics_url to one of etcd's --listen-metrics-urls";

/// Tracks whether the cluster's users and roles have changed since the last snapshot.
#[derive(Debug, Default)]
pub struct Accounts(Mutex<TrackedAuthState>);

#[derive(Debug, Default, Clone, Copy)]
struct TrackedAuthState {
    /// The authentication state that the member reported for the last snapshot.
    in_last_snapshot: Option<AccountsState>,
    /// The member's current authentication state.
    current: Option<AccountsState>,
    /// The time of the last snapshot that an account change triggered.
    last_snapshot_at: Option<Instant>,
    /// Whether the last poll found no safe way to read the state.
    is_unreadable: bool,
}

impl Accounts {
    /// Returns the authentication state of the last snapshot, and the member's state if it differs.
    #[must_use]
    pub fn seen(&self) -> SeenAccounts {
        let TrackedAuthState { in_last_snapshot: saved, current, .. } = self.tracked_auth_state();
        let changed = current.filter(|_| saved.is_some() && saved != current);
        SeenAccounts { saved, changed }
    }

    /// Returns a note if changes to the accounts cannot be detected.
    #[must_use]
    pub fn note(&self) -> Option<Notice> {
        let is_unreadable = self.tracked_auth_state().is_unreadable;
        is_unreadable.then(|| NoticeKind::StreamAuthNotWatched.with(NOT_WATCHED_NOTE))
    }

    fn tracked_auth_state(&self) -> TrackedAuthState {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_tracked_auth_state(&self, tracked: TrackedAuthState) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = tracked;
    }

    /// Polls the member and takes a snapshot after each account change, until the future is
    /// dropped.
    ///
    /// Accounts can also change while no agent is running, so the state of the last snapshot is
    /// initially read from the segment headers.
    pub async fn follow(&self, archiver: &Archiver<'_>) -> ! {
        loop {
            match self.check_for_auth_changes(archiver).await {
                Ok(()) => {}
                Err(error) => tracing::debug!(%error, "cannot check users and roles for changes"),
            }
            sleep(AUTH_STATE_POLL_INTERVAL).await;
        }
    }

    /// Polls the member once, and takes a snapshot if its accounts have changed.
    async fn check_for_auth_changes(&self, archiver: &Archiver<'_>) -> Result<(), Error> {
        let (client, status) = archiver.connect_to_member(None).await?;
        let own_member = archiver.settings.own_member()?;
        let metrics_url = archiver.settings.config.etcd.metrics_url.as_deref();
        let source = AuthStateSource {
            client: &client,
            options: own_member.with_endpoint(client.endpoint()),
            metrics_url: metrics_url.filter(|_| own_member.endpoint == client.endpoint()),
            version: &status.version,
        };

        let mut tracked = self.tracked_auth_state();
        let current = source.read(tracked.current).await?;
        if current.is_none() && !tracked.is_unreadable {
            tracing::info!("{NOT_WATCHED_NOTE}");
        }
        tracked.is_unreadable = current.is_none();
        tracked.current = current.or(tracked.current);
        self.set_tracked_auth_state(tracked);

        if tracked.is_unreadable || tracked.in_last_snapshot == current {
            return Ok(());
        }

        // Only the agent that writes the archive takes the snapshot. The other agents read the
        // saved state from the newest segment.
        if tracked.in_last_snapshot.is_none() || (archiver.rank)() > 0 {
            let repository = archiver.settings.open().await?;
            let cluster = &archiver.settings.config.cluster;
            let timelines = repository.timelines(cluster).await?;
            let newest =
                newest_timeline(&repository, cluster, timelines, status.cluster_id).await?;
            let recorded = match newest {
                Some(timeline) => read_last_segments(&repository, cluster, timeline).await?.1,
                None => None,
            };
            let recorded = recorded.and_then(|header| header.accounts);
            tracked.in_last_snapshot = recorded.or(tracked.in_last_snapshot).or(current);
            self.set_tracked_auth_state(tracked);
        }

        let is_snapshot_allowed = tracked
            .last_snapshot_at
            .is_none_or(|time| time.elapsed() >= MIN_AUTH_SNAPSHOT_INTERVAL);
        if tracked.in_last_snapshot != current && is_snapshot_allowed && (archiver.rank)() == 0 {
            tracing::info!("users or roles changed; taking a snapshot to save them");
            match (archiver.take_base)().await {
                Ok(_) => self.set_tracked_auth_state(TrackedAuthState {
                    in_last_snapshot: current,
                    last_snapshot_at: Some(Instant::now()),
                    ..tracked
                }),
                Err(error) => {
                    tracing::warn!(error, "cannot take a snapshot of the changed users and roles");
                }
            }
        }
        Ok(())
    }
}
