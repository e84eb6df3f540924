//! Finds the latest restart of kube-controller-manager in etcd's revision history.
//!
//! Each process holds the leader Lease under an identity of its own, starts its controllers only
//! after it has acquired the Lease, and exits when it loses the Lease. A new holder therefore has
//! empty caches. The Lease's `acquireTime` is weaker evidence: it also changes when a running
//! process recreates a deleted Lease, and etcd records no time of deletion to compare it with.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_backup::save::watch_gate::WatchGate;
use etcdr_node::{Client, Error, WatchEvent};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd as pb;
use etcdr_setup::support::at_rest::EncryptionConfig;
use tokio::time::timeout;

use super::candidate::ObjectContent;
use super::reads::{get_at_revision, get_key_value};
use crate::object_keys::RegistryRoot;

/// The maximum number of revisions to read after a restart, which limits the load on etcd.
const MAX_REVISIONS_SINCE_RESTART: i64 = 100_000;
/// The maximum number of those revisions that can be probed within [`HISTORY_TIMEOUT`].
const MAX_PROBED_REVISIONS: i64 = 20_000;
/// The time that the kubelet and kube-controller-manager need for a restart.
const RESTART_SECONDS: u64 = 15;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(20);

/// The evidence about the kube-controller-manager that runs the garbage collector.
#[derive(Debug, Default)]
pub(super) struct ControllerManager {
    /// The host name of the leader, if there is a leader Lease.
    pub(super) host: Option<String>,
    /// The time at which the Lease was last renewed, and its duration in seconds.
    pub(super) term: Option<(DateTime<Utc>, u64)>,
    /// The relevant keys that were deleted after the leader started, or `None` if etcd's history
    /// does not reach back to a previous leader.
    pub(super) deleted_since_restart: Option<HashSet<Bytes>>,
}

impl ControllerManager {
    /// Reads the leader Lease and its history. Only the deletions of keys that satisfy
    /// `is_relevant` are kept.
    pub(super) async fn read(
        client: &Client,
        root: RegistryRoot,
        encryption: &EncryptionConfig,
        is_relevant: impl Fn(&[u8]) -> bool,
    ) -> Result<Self, Error> {
        let key = root.key("leases", Some("kube-system"), "kube-controller-manager");
        let Some(lease) = get_key_value(client, key).await? else { return Ok(Self::default()) };
        let Some(holder) = lease_holder(&lease, encryption) else { return Ok(Self::default()) };

        let mut deleted_since_restart = None;
        if let Some(restart) = find_takeover(client, &lease, &holder, encryption).await? {
            let deletions = read_deletions(client, restart, is_relevant);
            deleted_since_restart = timeout(HISTORY_TIMEOUT, deletions).await.ok().flatten();
        }

        // The identity has the form HOST_UUID.
        let host = holder.rsplit_once('_').map(|(host, _)| host.to_owned());
        let term = encryption.object(&lease.key, &lease.value).lease_term();
        Ok(Self { host, term, deleted_since_restart })
    }

    /// Returns the seconds that a new process needs to become the leader. It waits for one whole
    /// duration of the Lease, counted from its own start.
    pub(super) fn takeover_seconds(&self) -> u64 {
        self.term.map_or(15, |(_, duration)| duration).saturating_add(RESTART_SECONDS)
    }

    /// Returns `true` if the leader has stopped renewing its Lease, and a successor may still be
    /// waiting for it to expire. A leader renews several times per duration.
    pub(super) fn is_awaiting_takeover(&self, now: DateTime<Utc>) -> bool {
        self.term.is_some_and(|(renewed_at, duration)| {
            let age = u64::try_from((now - renewed_at).num_seconds()).unwrap_or(0);
            age > duration / 3 && age <= self.takeover_seconds().saturating_mul(2)
        })
    }

    /// Returns `true` if the leader is known to have started after the last deletion of `key`.
    pub(super) fn started_after_deletion_of(&self, key: &[u8]) -> bool {
        self.deleted_since_restart.as_ref().is_some_and(|deleted| !deleted.contains(key))
    }
}

fn lease_holder(lease: &pb::KeyValue, encryption: &EncryptionConfig) -> Option<String> {
    match ObjectContent::new(&lease.key, &lease.value, encryption).details() {
        Details::Lease(holder) => Some(holder.clone()),
        _ => None,
    }
}

/// Bisects the history of `lease` for the revision at which `holder` replaced another holder.
/// Returns `None` if there was no other holder, or if etcd has compacted that revision.
async fn find_takeover(
    client: &Client,
    lease: &pb::KeyValue,
    holder: &str,
    encryption: &EncryptionConfig,
) -> Result<Option<Revision>, Error> {
    let mut before = lease.create_revision.saturating_sub(1).max(0);
    let mut after = lease.mod_revision;
    let mut has_previous_holder = false;

    while after.saturating_sub(before) > 1 {
        let middle = before.midpoint(after);
        let stored = get_at_revision(client, lease.key.clone(), middle).await?;
        let holder_then = stored.and_then(|stored| lease_holder(&stored, encryption));
        if holder_then.as_deref() == Some(holder) {
            after = middle;
        } else {
            before = middle;
            has_previous_holder = holder_then.is_some();
        }
    }
    Ok(has_previous_holder.then_some(Revision(after)))
}

/// Returns the relevant keys that were deleted since revision `from`, or `None` if that part of the
/// history cannot be read. The etcd user may not have permission to watch all keys, for example.
async fn read_deletions(
    client: &Client,
    from: Revision,
    is_relevant: impl Fn(&[u8]) -> bool,
) -> Option<HashSet<Bytes>> {
    let current = client.current_revision().await.ok()?;
    if current.0.saturating_sub(from.0) > MAX_REVISIONS_SINCE_RESTART {
        return None;
    }

    let mut watch = WatchGate::new(client, MAX_PROBED_REVISIONS).open(from).await.ok()??;
    let mut deleted = HashSet::new();
    let mut reached = Revision(0);
    while reached < current {
        let changes = match watch.next().await.ok()? {
            WatchEvent::Begun { .. } => continue,
            WatchEvent::Changes(changes) => changes,
            WatchEvent::Compacted(_) | WatchEvent::TooLarge => return None,
        };
        for change in changes {
            let record = KeyValue::parse(&change.message)?;
            reached = record.mod_revision;
            if change.deletes && is_relevant(record.key) {
                deleted.insert(Bytes::copy_from_slice(record.key));
            }
        }
    }
    Some(deleted)
}
