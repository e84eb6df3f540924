//! Builds a user's hold on a recovery point, and selects the hold to release.

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{self, FoundPoint, HoldEntry};
use etcdr_backup::save::SaveOutcome;
use etcdr_repository::{Error, HoldState, Repository};
use etcdr_schemas::hold::StreamHold;
use etcdr_schemas::{ClusterName, Hold, NoticeKind, SnapshotId, Subcommand, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;

/// The recovery point to hold or release.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// The repository that contains the recovery point.
    pub repository: &'a Repository,
    /// The name of the cluster.
    pub cluster: &'a ClusterName,
    /// The snapshot, or the base snapshot of the point in time.
    pub snapshot: SnapshotId,
    /// The point in time, or `None` if the target is a snapshot.
    pub point_in_time: Option<&'a FoundPoint>,
}

/// The result of [`Target::release`].
#[derive(Debug)]
pub enum Release {
    /// One hold was released.
    Released {
        /// The holds of other owners on the same snapshot.
        remaining: Option<Box<Hold>>,
    },
    /// Nothing was changed, because either no hold or several holds match.
    Unchanged {
        /// All holds that protect the target.
        holds: Vec<HoldEntry>,
        /// The holds that match: none or several.
        matching: Vec<HoldEntry>,
    },
}

/// Holds the snapshot that was folded from the point in time `label`, and updates its notices.
///
/// The snapshot is dated like that point, so the next prune would usually delete it.
///
/// # Errors
/// Returns the errors of [`archive::hold`].
pub async fn hold_folded(
    repository: &Repository,
    saved: &mut SaveOutcome,
    label: &str,
    now: DateTime<Utc>,
) -> Result<Hold, crate::Error> {
    let snapshot = saved.manifest.id;
    let cluster = &saved.manifest.cluster;
    let target = Target { repository, cluster, snapshot, point_in_time: None };
    let requested = target.new_hold(format!("folded from {label}"), None, None, now);
    let hold = archive::hold(repository, cluster, requested).await?;

    let notices = &mut saved.notices;
    // That note advises the hold which now exists.
    notices.retain(|notice| !notice.is(NoticeKind::ImportTakenAt));
    notices.push(NoticeKind::HoldFolded.with(message![
        "the snapshot is held. To let the retention policy delete it, run ",
        Subcommand::SnapshotHold.command().value(snapshot).args(["--release"])
    ]));
    Ok(hold)
}

impl Target<'_> {
    /// Returns the hold that protects this target once [`archive::hold`] has stored it.
    #[must_use]
    pub fn new_hold(
        &self,
        reason: String,
        owner: Option<String>,
        expires_at: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Hold {
        let held_range = self.point_in_time.and_then(FoundPoint::to_hold);
        Hold {
            snapshot: self.snapshot,
            reason,
            by: owner,
            created_at: now,
            expires_at,
            stream: held_range.map(|held| StreamHold { points: Some(held), needed_until: None }),
            holders: Vec::new(),
            of_archive: Some(false),
            extra: serde_json::Map::new(),
        }
    }

    /// Releases the hold on exactly this target, if only one matches. Without an `owner`, the holds
    /// of all owners match.
    ///
    /// # Errors
    /// Fails if the storage backend fails.
    pub async fn release(
        &self,
        settings: &Settings,
        owner: Option<&str>,
        now: DateTime<Utc>,
    ) -> Result<Release, Error> {
        let Self { repository, cluster, snapshot, point_in_time } = *self;
        let holds = match point_in_time {
            Some(point) => archive::holds_of_point(repository, cluster, point, now).await?,
            None => archive::holds_of(repository, cluster, snapshot, now).await?,
        };
        let matching: Vec<_> =
            holds.iter().filter(|hold| self.matches(hold, owner)).cloned().collect();

        if let [hold] = matching.as_slice() {
            // Otherwise the next prune on this host would report the hold as missing. That prune
            // records the remaining holds again.
            Memory::from_settings(settings).forget_hold(&hold.snapshot);
            let remaining = archive::release(repository, cluster, hold, now).await?;
            return Ok(Release::Released { remaining: remaining.map(Box::new) });
        }

        if holds.is_empty() && point_in_time.is_none() && owner.is_none() {
            let state = repository.hold_of(cluster, &snapshot, now).await?;
            // An active hold that no user owns is the archive's.
            if !matches!(state, Some(HoldState::Holds(_))) {
                Memory::from_settings(settings).forget_hold(&snapshot);
            }
            // An unreadable hold has no known owner, so it is released by snapshot ID alone. An
            // expired one, which is also what a release leaves, protects nothing.
            if matches!(state, Some(HoldState::Unreadable(_)))
                && repository.release(cluster, &snapshot).await?
            {
                return Ok(Release::Released { remaining: None });
            }
        }
        Ok(Release::Unchanged { holds, matching })
    }

    /// Reads the stored hold object that contains the first entry of `holds`.
    ///
    /// # Errors
    /// Fails if the storage backend fails.
    pub async fn stored_hold(
        &self,
        holds: &[HoldEntry],
        now: DateTime<Utc>,
    ) -> Result<Option<Hold>, Error> {
        let Some(first) = holds.first() else { return Ok(None) };
        Ok(match self.repository.hold_of(self.cluster, &first.snapshot, now).await? {
            Some(HoldState::Holds(hold)) => Some(hold),
            _ => None,
        })
    }

    /// Returns `true` if `hold` is on exactly this target and, if `owner` is given, has that owner.
    fn matches(&self, hold: &HoldEntry, owner: Option<&str>) -> bool {
        let is_on_target = match hold.last {
            Some(last) => self.point_in_time.is_some_and(|point| point.revision == last),
            None => hold.snapshot == self.snapshot,
        };
        is_on_target && (owner.is_none() || hold.by.as_deref() == owner)
    }
}
