//! Matches the users and roles of a point in time to the requested time.
//!
//! Changes to accounts have no revision, so a point in time has the accounts of its base snapshot,
//! and two snapshots with the same revision can have different ones.

use std::collections::BTreeSet;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::{Error as EngineError, buckets};
use etcdr_schemas::stream::AccountsState;
use etcdr_schemas::{ReadAt, SnapshotId};
use etcdr_setup::backup_cache::BackupCacheLoader;
use tokio::task::spawn_blocking;

use super::builder::WrittenPoint;
use super::finder::{Finder, FoundPoint, PointName};
use crate::Error;
use crate::archive::graph::recovery_point::{AccountsEvidence, SearchScope};

/// The state of a cluster that has never had a user or a role.
const NO_ACCOUNTS: AccountsState = AccountsState { enabled: false, revision: 1 };

impl Finder<'_> {
    /// Replaces a base snapshot from after the requested time with an earlier one, if their
    /// accounts differ. If they cannot be compared, the point gets a warning instead.
    pub(super) async fn match_accounts(
        &self,
        loader: &mut BackupCacheLoader<'_>,
        point: FoundPoint,
        scope: SearchScope,
    ) -> FoundPoint {
        let later = snapshots_after(loader, point.name);
        if !later.contains(&point.base) {
            return point;
        }

        let excluded = loader.cache.damaged_snapshots.clone();
        loader.cache.damaged_snapshots.extend(later);
        let compared = self.compare_with_earlier_base(loader, &point, scope).await;
        loader.cache.damaged_snapshots = excluded;
        match compared {
            Ok(Some(point)) => point,
            Ok(None) | Err(_) => FoundPoint { accounts: AccountsEvidence::BaseIsLater, ..point },
        }
    }

    /// Returns `point` with the base to use, or `None` if no earlier snapshot leads to it.
    async fn compare_with_earlier_base(
        &self,
        loader: &mut BackupCacheLoader<'_>,
        point: &FoundPoint,
        scope: SearchScope,
    ) -> Result<Option<FoundPoint>, Error> {
        // A later change cannot have happened by the requested time.
        let unchanged =
            || Ok(Some(FoundPoint { accounts: AccountsEvidence::None, ..point.clone() }));
        let later_accounts = self.accounts_in(&point.base).await?;
        if !is_newer(later_accounts, NO_ACCOUNTS) {
            return unchanged();
        }

        let earlier = self.find_with(loader, point.name, scope).await?;
        let is_same =
            |it: &FoundPoint| (it.timeline, it.revision) == (point.timeline, point.revision);
        let Some(earlier) = earlier.filter(is_same) else { return Ok(None) };
        if self.accounts_in(&earlier.base).await? == later_accounts {
            return unchanged();
        }
        Ok(Some(FoundPoint { accounts: AccountsEvidence::ChangedBy(point.base), ..earlier }))
    }

    async fn accounts_in(&self, id: &SnapshotId) -> Result<AccountsState, Error> {
        let image = self.repository.manifest(self.cluster, id).await?.manifest.image;
        let reader = self.repository.open_image(&image, self.identities).await?.random();
        Ok(spawn_blocking(move || read_accounts(reader)).await??)
    }
}

/// Returns the snapshots whose IDs are dated after the time that `name` asks for. An ID has whole
/// seconds, so a loaded manifest decides for a time within a second.
fn snapshots_after(loader: &BackupCacheLoader<'_>, name: PointName) -> BTreeSet<SnapshotId> {
    let (PointName::At(time), Ok(listing)) = (name, loader.cache.snapshots()) else {
        return BTreeSet::new();
    };
    let started_at = |id: &SnapshotId| match loader.cache.manifest(id) {
        Ok(Ok(loaded)) if id.time() < time => loaded.manifest.started_at,
        _ => id.time(),
    };
    listing.ids.iter().filter(|id| started_at(id) > time).copied().collect()
}

fn read_accounts(database: impl ReadAt) -> Result<AccountsState, EngineError> {
    let db = Db::open(database)?;
    let Some(bucket) = db.bucket(buckets::AUTH)? else { return Ok(NO_ACCOUNTS) };
    let revision = db.get(&bucket, buckets::auth::REVISION)?.and_then(|it| it.try_into().ok());
    Ok(AccountsState {
        enabled: db.get(&bucket, buckets::auth::ENABLED)?.is_some_and(|flag| flag == [1]),
        revision: revision.map_or(NO_ACCOUNTS.revision, u64::from_be_bytes),
    })
}

/// Enabling authentication is the only change that does not advance the revision.
fn is_newer(state: AccountsState, other: AccountsState) -> bool {
    (state.revision, state.enabled) > (other.revision, other.enabled)
}

/// Returns a warning if the accounts at a recovery point may have differed from those in its
/// rebuilt database, which has the accounts of the base snapshot.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn stale_accounts_warning(
    point: &FoundPoint,
    written: &WrittenPoint,
) -> Result<Option<String>, EngineError> {
    let changed = point.segments.last().and_then(|(_, header)| header.changed_accounts);
    let restored = read_accounts(written.reader()?)?;
    Ok(describe_doubt(restored, changed, point.accounts).map(|doubt| {
        format!(
            "users, roles, passwords and the authentication setting come from snapshot {}, because \
             the change archive does not record them. {doubt}. Review the accounts before clients \
             connect",
            point.base
        )
    }))
}

/// Returns the reason to doubt the `restored` accounts. `changed` is the state that no snapshot had
/// saved when the point's last change was archived.
fn describe_doubt(
    restored: AccountsState,
    changed: Option<AccountsState>,
    evidence: AccountsEvidence,
) -> Option<String> {
    if let Some(changed) = changed.filter(|changed| is_newer(*changed, restored)) {
        let auth = if changed.enabled { "enabled" } else { "disabled" };
        return Some(format!("They changed after it, and authentication was {auth} at this point"));
    }
    match evidence {
        AccountsEvidence::AtNextChange(next) if is_newer(next, restored) => {
            Some("They changed after it, possibly before the requested time".to_owned())
        }
        AccountsEvidence::ChangedBy(later) => Some(format!(
            "They changed before snapshot {later}, which has the same keys. If that happened \
             before the requested time, restore that snapshot instead"
        )),
        AccountsEvidence::BaseIsLater => Some("It was taken after the requested time".to_owned()),
        AccountsEvidence::AtNextChange(_) | AccountsEvidence::None => None,
    }
}

#[cfg(test)]
mod tests {
    use AccountsEvidence::{AtNextChange, BaseIsLater};

    use super::*;

    #[test]
    fn accounts_are_doubted_only_if_a_newer_state_may_apply() {
        let state = |revision, enabled| AccountsState { enabled, revision };
        for (case, changed, evidence, expected) in [
            ("no evidence", None, AccountsEvidence::None, false),
            ("changed before the last key", Some(state(6, false)), AccountsEvidence::None, true),
            ("only enabled", Some(state(5, true)), AccountsEvidence::None, true),
            ("change is in the snapshot", Some(state(5, false)), AccountsEvidence::None, false),
            ("changed while no key did", None, AtNextChange(state(6, false)), true),
            ("unchanged until the next key", None, AtNextChange(state(5, false)), false),
            ("agent lags behind the snapshot", None, AtNextChange(state(4, true)), false),
            ("only a later snapshot", None, BaseIsLater, true),
        ] {
            let doubt = describe_doubt(state(5, false), changed, evidence);
            assert_eq!(doubt.is_some(), expected, "{case}");
        }
    }
}
