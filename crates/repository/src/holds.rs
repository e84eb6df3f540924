//! Stores holds, which protect snapshots from pruning for a given reason and time.
//!
//! An unreadable hold still protects its snapshot, because it was presumably placed on purpose.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::hold::{Hold, MAX_HOLD_BYTES};
use etcdr_schemas::{ClusterName, Diagnose as _, SnapshotId};
use futures_util::StreamExt;
use object_store::UpdateVersion;
use object_store::path::Path;
use tokio::time::sleep;

use crate::error::{Error, Result, StoreFault};
use crate::layout;
use crate::records::JsonRecord as _;
use crate::repository::{MAX_SNAPSHOTS, Repository};
use crate::store::location::StoreKind;
use crate::store::objects::WriteCondition;
use crate::store::overlap::Work;

pub mod holders;
mod owners;

/// The maximum number of attempts to lock a local repository, which amounts to ten seconds.
const MAX_LOCK_ATTEMPTS: usize = 500;
/// The delay between attempts to lock a local repository.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of times to retry a hold update that conflicts with another writer.
const MAX_CONFLICT_RETRIES: usize = 8;

/// The reason shown for a snapshot that the change archive needs.
const BASE_SNAPSHOT_HOLD_REASON: &str = "base snapshot for point-in-time recovery";

/// The state of a hold at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldState {
    /// The hold is active.
    Holds(Hold),
    /// The hold has expired, and no longer protects the snapshot.
    Expired(Hold),
    /// The hold exists but is unreadable for the given reason. It still protects the snapshot.
    Unreadable(String),
    /// The hold has disappeared without a known release. It protects the snapshot for one more
    /// prune.
    Vanished,
    /// The snapshot has no hold, but is protected because the change archive needs it as a base.
    Needed,
}

impl HoldState {
    /// Returns a description of why the snapshot is held, or `None` if the hold has expired.
    #[must_use]
    pub fn hold_description(&self) -> Option<String> {
        match self {
            Self::Holds(hold) => {
                let by = hold.by.as_deref().map(|by| format!(" by {by}")).unwrap_or_default();
                let until = hold.expires_at.map(|end| format!(" until {}", format_time(end)));
                let until = until.unwrap_or_default();
                let recovery_points = hold.stream.and_then(|stream| stream.points);
                let recovery_points = recovery_points
                    .map(|range| format!(" (including recovery points up to @r{})", range.last));
                let recovery_points = recovery_points.unwrap_or_default();
                Some(format!("held{recovery_points}{by}{until}: {}", hold_reason_for_display(hold)))
            }
            Self::Unreadable(reason) => Some(format!("held: the hold is unreadable ({reason})")),
            Self::Vanished => {
                Some("held until the next prune: the hold has disappeared".to_owned())
            }
            Self::Needed => Some(format!("held: {BASE_SNAPSHOT_HOLD_REASON}")),
            Self::Expired(_) => None,
        }
    }

    /// Returns a description of the hold if it has expired, or `None` otherwise.
    #[must_use]
    pub fn expired(&self) -> Option<String> {
        let Self::Expired(hold) = self else { return None };
        let end = hold.expires_at.map(format_time).unwrap_or_default();
        Some(format!("the hold ended at {end}: {}", hold_reason_for_display(hold)))
    }
}

/// Returns the reason to show. The change archive's own holds store a fixed identifier instead.
fn hold_reason_for_display(hold: &Hold) -> &str {
    if hold.of_archive == Some(true) { BASE_SNAPSHOT_HOLD_REASON } else { &hold.reason }
}

fn format_time(time: DateTime<Utc>) -> String {
    time.format("%Y-%m-%dT%H:%M:%SZ").to_string()
}

impl Repository {
    /// Places a hold on a snapshot, replacing any existing hold. Does not check that the snapshot
    /// exists.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if the hold is too large to read back.
    pub async fn hold(&self, cluster: &ClusterName, hold: &Hold) -> Result<()> {
        if self.write_condition() == WriteCondition::NotKept {
            // The owners of the existing hold must be released.
            let replace = |_| Some(hold.clone());
            let changed = self.change_hold(cluster, &hold.snapshot, hold.created_at, replace);
            return Box::pin(changed).await.map(drop);
        }
        let key = layout::hold(cluster, &hold.snapshot);
        self.put_record(&key, hold).await
    }

    /// Updates a snapshot's hold with a read-modify-write cycle.
    ///
    /// `change` receives the current state, and returns the new hold or `None` to leave it
    /// unchanged. After a concurrent write, `change` is called again, so that no update is lost.
    /// `change` must be idempotent, because a write that is overwritten before it is read back
    /// looks like a lost write.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::hold`], and [`Error::AlreadyExists`] if conflicts
    /// with other writers persist.
    pub async fn change_hold(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        now: DateTime<Utc>,
        change: impl Fn(Option<HoldState>) -> Option<Hold>,
    ) -> Result<Option<Hold>> {
        let key = layout::hold(cluster, id);
        let _lock = self.lock_local_repository().await;

        let mut retries = 0;
        let mut last_conflict = None;
        loop {
            let (state, version) = self.read_hold(cluster, id, now).await?;
            // No writer stores an unreadable hold, so the backend must have corrupted the last
            // write.
            if let (Some(HoldState::Unreadable(_)), Some(error)) = (&state, last_conflict.take()) {
                return Err(error);
            }

            let Some(hold) = change(state.clone()) else { return Ok(None) };
            let json = hold.encode(&key)?;
            self.write_owner_objects(cluster, state.as_ref(), &hold, now).await?;
            let written = match version {
                HoldObjectVersion::Known(version) => {
                    self.put_if_version(&key, &json, &version).await
                }
                HoldObjectVersion::Absent => self.create_object(&key, &json).await,
                HoldObjectVersion::Unknown => self.put_object(&key, &json).await,
            };

            match written {
                Err(error) if is_write_conflict(&error) && retries < MAX_CONFLICT_RETRIES => {
                    retries += 1;
                    last_conflict = Some(error);
                }
                written => return written.map(|_| Some(hold)),
            }
        }
    }

    /// Locks the directory of a local repository against other processes, because a file system has
    /// no conditional overwrite. Returns `None` for other backends and if locking fails, in which
    /// case the caller proceeds without a lock.
    async fn lock_local_repository(&self) -> Option<File> {
        let StoreKind::File(path) = self.location.kind() else { return None };
        let directory = file_watch::access(Access::Read, path, |path| File::open(path)).ok()?;
        for _ in 0..MAX_LOCK_ATTEMPTS {
            match directory.try_lock() {
                Err(TryLockError::WouldBlock) => sleep(LOCK_RETRY_INTERVAL).await,
                locked => return locked.is_ok().then_some(directory),
            }
        }
        None
    }

    /// Releases the hold on a snapshot. Returns `false` if there was no hold.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn release(&self, cluster: &ClusterName, id: &SnapshotId) -> Result<bool> {
        let key = layout::hold(cluster, id);
        // Check first, because some backends report success for deleting a missing object. A listed
        // hold counts as existing, even if the backend cannot find the object itself.
        if !self.object_exists(&key).await? && !self.list_held_ids(cluster).await?.contains(id) {
            return Ok(false);
        }
        for part in self.list_owner_objects(cluster, id).await? {
            self.delete_and_verify(&part).await?;
        }
        self.delete_and_verify(&key).await
    }

    /// Returns the state of a snapshot's hold, or `None` if there is no hold.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend is unavailable. A hold that is unreadable
    /// for another reason is returned as [`HoldState::Unreadable`].
    pub async fn hold_of(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        now: DateTime<Utc>,
    ) -> Result<Option<HoldState>> {
        Ok(self.read_hold(cluster, id, now).await?.0)
    }

    /// Reads the state of a hold, along with the object version for a conditional update.
    async fn read_hold(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        now: DateTime<Utc>,
    ) -> Result<(Option<HoldState>, HoldObjectVersion)> {
        let key = layout::hold(cluster, id);
        let is_missing = |error: &Error| error.store_fault() == Some(StoreFault::Missing);
        let mut read = self.read_with_version(&key, MAX_HOLD_BYTES).await;
        if read.as_ref().is_err_and(is_missing) {
            if !self.list_held_ids(cluster).await?.contains(id) {
                return Ok((None, HoldObjectVersion::Absent));
            }
            // The hold was just written, or the backend lists an object that it cannot return.
            read = self.read_with_version(&key, MAX_HOLD_BYTES).await;
        }

        let reason = match read {
            Ok((bytes, version)) => {
                let state = hold_state(id, Hold::decode(&key, &bytes), now);
                let state = Box::pin(self.merge_owner_objects(cluster, id, state, now)).await?;
                return Ok((Some(state), HoldObjectVersion::Known(version)));
            }
            Err(error) if is_missing(&error) => {
                "the storage backend lists the object but cannot find it".to_owned()
            }
            Err(error) if !error.is_permanent() => return Err(error),
            // Keeping a snapshot too long is recoverable, but deleting a held snapshot is not.
            Err(error) => error.to_string(),
        };
        Ok((Some(HoldState::Unreadable(reason)), HoldObjectVersion::Unknown))
    }

    /// Returns the states of all of a cluster's holds.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::TooManySnapshots`] if there are too many holds to
    /// list.
    pub async fn holds(
        &self,
        cluster: &ClusterName,
        now: DateTime<Utc>,
    ) -> Result<BTreeMap<SnapshotId, HoldState>> {
        self.holds_including(cluster, &[], now).await
    }

    /// Like [`Repository::holds`], but also finds the holds on `snapshots` that the listing omits.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::holds`].
    pub async fn holds_including(
        &self,
        cluster: &ClusterName,
        snapshots: &[SnapshotId],
        now: DateTime<Utc>,
    ) -> Result<BTreeMap<SnapshotId, HoldState>> {
        let mut ids = self.list_held_ids(cluster).await?;
        let unlisted = snapshots.iter().filter(|id| !ids.contains(id));
        let unlisted = unlisted.map(|id| layout::hold(cluster, id)).collect();
        let found = self.look_up_unlisted(unlisted).await?;
        ids.extend(found.iter().filter_map(|hold| layout::parse_hold(cluster, &hold.location)));

        let reads =
            ids.into_iter().map(|id| async move { (id, self.hold_of(cluster, &id, now).await) });
        let mut states = self.overlap(Work::Request).run(reads);

        let mut holds = BTreeMap::new();
        while let Some((id, state)) = states.next().await {
            if let Some(state) = state? {
                holds.insert(id, state);
            }
        }
        Ok(holds)
    }

    async fn list_held_ids(&self, cluster: &ClusterName) -> Result<Vec<SnapshotId>> {
        let prefix = layout::holds(cluster);
        let ids = self.list_records(&prefix, MAX_SNAPSHOTS + 1, |entry| {
            layout::parse_hold(cluster, &entry.location)
        });
        let ids = ids.await?;
        if ids.len() > MAX_SNAPSHOTS {
            return Err(Error::TooManySnapshots { cluster: cluster.clone(), limit: MAX_SNAPSHOTS });
        }
        Ok(ids)
    }

    async fn object_exists(&self, key: &Path) -> Result<bool> {
        Ok(self.head_object(key).await?.is_some())
    }
}

/// The version of a stored hold, which determines how an update is written.
enum HoldObjectVersion {
    /// The hold exists with this version.
    Known(UpdateVersion),
    /// The hold does not exist.
    Absent,
    /// The hold exists, but its version could not be read.
    Unknown,
}

/// Returns `true` if the error shows that another process wrote or deleted the object concurrently.
fn is_write_conflict(error: &Error) -> bool {
    let fault = error.store_fault();
    matches!(error, Error::AlreadyExists { .. })
        || matches!(fault, Some(StoreFault::NotAsWritten | StoreFault::Missing))
}

/// Classifies the decoded hold of snapshot `id` as active, expired or unreadable.
fn hold_state(id: &SnapshotId, hold: Result<Hold>, now: DateTime<Utc>) -> HoldState {
    match hold {
        Ok(hold) if hold.snapshot != *id => HoldState::Unreadable(format!(
            "it contains the hold for a different snapshot ({})",
            hold.snapshot
        )),
        Ok(hold) if hold.is_active(now) => HoldState::Holds(hold),
        Ok(hold) => HoldState::Expired(hold),
        Err(error) => HoldState::Unreadable(error.to_string()),
    }
}
