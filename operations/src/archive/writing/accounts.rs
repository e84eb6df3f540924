//! Takes a snapshot when etcd's users, roles or passwords change.
//!
//! Such changes have no revision, and no API returns the passwords, so only a snapshot captures
//! them. Without a prompt snapshot, later recovery points would be restored with outdated accounts.

use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::{Error as EngineError, buckets};
use etcdr_schemas::EtcdVersion;
use etcdr_schemas::stream::AccountsState;
use tokio::time::{Instant, sleep};

use super::archiver::{Archiver, SeenAccounts, newest_timeline};
use crate::Error;
use crate::archive::reading::builder::WrittenMoment;
use crate::archive::reading::finder::FoundMoment;
use crate::backup::member_records::read_last_segments;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::older_accounts;

/// The interval at which the member's authentication state is polled.
const AUTH_STATE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between two snapshots that are triggered by account changes.
const MIN_AUTH_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(300);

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
}

impl Accounts {
    /// Returns the authentication state of the last snapshot, and the member's state if it differs.
    #[must_use]
    pub fn seen(&self) -> SeenAccounts {
        let TrackedAuthState { in_last_snapshot: saved, current, .. } = self.tracked_auth_state();
        let changed = current.filter(|_| saved.is_some() && saved != current);
        SeenAccounts { saved, changed }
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
    pub async fn follow(&self, archiver: &Archiver<'_>) -> Infallible {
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
        let member = archiver.settings.own_member()?.with_endpoint(client.endpoint());
        if !all_members_support_auth_status(&etcdr_node::read_versions(&member).await?) {
            return Ok(());
        }

        let (enabled, revision) = client.auth_revision().await?;
        let current = Some(AccountsState { enabled, revision });
        let mut tracked = TrackedAuthState { current, ..self.tracked_auth_state() };
        self.set_tracked_auth_state(tracked);

        if tracked.in_last_snapshot == current {
            return Ok(());
        }

        // Only the agent that writes the archive takes the snapshot. The other agents read the
        // saved state from the newest segment.
        if tracked.in_last_snapshot.is_none() || (archiver.rank)() > 0 {
            let repository = archiver.settings.open().await?;
            let cluster = &archiver.settings.config.cluster;
            let histories = repository.histories(cluster).await?;
            let newest =
                newest_timeline(&repository, cluster, histories, status.cluster_id).await?;
            let recorded = match newest {
                Some(history) => read_last_segments(&repository, cluster, history).await?.1,
                None => None,
            };
            let recorded = recorded.and_then(|head| head.accounts);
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
                    current,
                    last_snapshot_at: Some(Instant::now()),
                }),
                Err(error) => {
                    tracing::warn!(error, "cannot take a snapshot of the changed users and roles");
                }
            }
        }
        Ok(())
    }
}

/// Returns `true` if a member's response to `GET /version` has a cluster version of at least 3.5.
/// That is the lowest version among the members, so it is still 3.4 during a rolling upgrade.
fn all_members_support_auth_status(response: &[u8]) -> bool {
    let read_version = || {
        let versions: serde_json::Value = serde_json::from_slice(response).ok()?;
        versions.get("etcdcluster")?.as_str()?.parse::<EtcdVersion>().ok()
    };
    read_version().is_some_and(|version| (version.major, version.minor) >= (3, 5))
}

/// Returns a warning if the accounts at a recovery point differed from those in its rebuilt
/// database, which has the accounts of the base snapshot.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn stale_accounts_warning(
    moment: &FoundMoment,
    written: &WrittenMoment,
) -> Result<Option<String>, EngineError> {
    let changed = moment.segments.last().and_then(|(_, head)| head.changed_accounts);
    let Some(AccountsState { enabled, revision }) = changed else { return Ok(None) };

    let db = Db::open(written.reader()?)?;
    let Some(bucket) = db.bucket(buckets::AUTH)? else { return Ok(None) };
    let auth_revision = db.get(&bucket, buckets::auth::REVISION)?;
    let auth_revision =
        auth_revision.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);

    Ok((auth_revision.unwrap_or_default() < revision).then(|| {
        let auth = if enabled { "enabled" } else { "disabled" };
        format!(
            "users, roles or passwords changed after snapshot {}. The change archive does not \
             record such changes, so the snapshot's users, roles and authentication setting are \
             used. Authentication was {auth} at this recovery point. Review the accounts before \
             clients connect",
            moment.base
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_status_needs_a_known_cluster_version_of_3_5() {
        let cases = [
            (r#"{"etcdserver":"3.5.30","etcdcluster":"3.5.0"}"#, true),
            (r#"{"etcdserver":"3.6.4","etcdcluster":"3.6.0","storage":"3.6.0"}"#, true),
            (r#"{"etcdserver":"3.5.30","etcdcluster":"3.4.0"}"#, false),
            (r#"{"etcdserver":"3.5.30","etcdcluster":"not_decided"}"#, false),
            (r#"{"etcdserver":"3.5.30"}"#, false),
            ("404 page not found", false),
        ];
        for (response, expected) in cases {
            assert_eq!(
                all_members_support_auth_status(response.as_bytes()),
                expected,
                "{response}"
            );
        }
    }
}
