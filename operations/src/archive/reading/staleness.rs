//! Whether a moment that was found is an older state than what was meant: the cluster was set back
//! after it, or changes are gone that led to it.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, SnapshotName};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterId, Revision};

use super::Decided;
use super::recovery_point::{FoundMoment, LastChange, MomentName};
use super::revision_times::newest_head;
use super::timelines::{Follows, History};
use crate::Error;
use crate::setup::trust::known::{KnownCluster, is_unusable};
use crate::setup::trust::memory::changes::{MissingChanges, SeenArchive, compare};

/// Histories that are looked at for a state that was lost.
const MOST_HISTORIES: usize = 16;

/// A state that would be taken for what was asked for.
#[derive(Debug, Clone, Copy)]
struct ClusterPosition {
    cluster_id: Option<ClusterId>,
    revision: Revision,
    at: DateTime<Utc>,
}

impl ClusterPosition {
    fn of(found: &FoundMoment) -> Self {
        let saved = found.base.time();
        let (cluster_id, revision) = (Some(found.history.cluster_id), found.revision);
        Self { cluster_id, revision, at: found.at.map_or(saved, |at| at.max(saved)) }
    }

    /// Whether changes that are gone came after it, and led to what was asked for.
    fn hides(self, gone: &MissingChanges, name: MomentName) -> bool {
        let Self { cluster_id, revision, at } = self;
        let is_exact = name == MomentName::Revision(revision);
        !is_exact && gone.led_to(name) && !gone.is_before(cluster_id, revision, at)
    }
}

impl MissingChanges {
    /// Whether a moment came after their history had begun.
    fn led_to(&self, name: MomentName) -> bool {
        match name {
            MomentName::Now => true,
            MomentName::Revision(revision) => revision > self.base.revision(),
            MomentName::At(time) => time >= self.base.time(),
        }
    }

    /// Whether a moment is one of those that are gone.
    fn had(&self, name: MomentName) -> bool {
        match name {
            MomentName::Now => true,
            MomentName::Revision(revision) => (self.first..=self.last).contains(&revision),
            MomentName::At(time) => (self.base.time()..=self.at).contains(&time),
        }
    }
}

/// Whether what was found can be an older state than what was asked for: the newest that is left,
/// or the snapshot before a moment. Whatever else is refused has its own reason.
fn may_be_older(name: MomentName, found: &Result<Option<FoundMoment>, Error>) -> bool {
    match found {
        Ok(Some(_)) => name == MomentName::Now,
        Ok(None) => true,
        Err(error) => name != MomentName::Now && matches!(error, Error::NotCovered { .. }),
    }
}

/// Refuses a moment that this machine knows to have been covered, where the changes that led to it
/// are gone: `found` would be an older state.
pub(super) fn unless_gone(
    known: &KnownCluster,
    seen: &SeenArchive,
    (name, cluster_id): (MomentName, Option<ClusterId>),
    found: Result<Option<FoundMoment>, Error>,
) -> Decided<Option<FoundMoment>> {
    let older = may_be_older(name, &found);
    if !older && found.is_err() {
        return Ok(found?);
    }
    // What is there is remembered, too: so it is compared also where nothing can be missing.
    let mut gone = compare(known, seen)?.gone;
    gone.retain(|one| cluster_id.is_none_or(|id| id == one.history.cluster_id));
    if gone.is_empty() || !older {
        return Ok(found?);
    }
    let left = match &found {
        Ok(Some(found)) => Some(ClusterPosition::of(found)),
        Ok(None) => snapshot_before(known, name, cluster_id)?,
        Err(_) => None,
    };
    let is_lost = |one: &MissingChanges| match (&found, left) {
        (Err(_), _) => one.had(name),
        (Ok(_), Some(left)) => left.hides(one, name),
        (Ok(_), None) => one.led_to(name),
    };
    let Some(gone) = gone.into_iter().find(is_lost) else { return Ok(found?) };
    let before = match found {
        Ok(found) => found.map(|found| found.revision),
        Err(Error::NotCovered { before, .. }) => before,
        Err(_) => None,
    };
    Err(Error::Gone { wanted: name.to_string(), before, gone: Box::new(gone) }.into())
}

/// The snapshot that a name means where no changes are archived.
fn snapshot_before(
    known: &KnownCluster,
    name: MomentName,
    cluster_id: Option<ClusterId>,
) -> Decided<Option<ClusterPosition>> {
    let of = cluster_id.map(|id| format!("@{id}")).unwrap_or_default();
    let name: SnapshotName = format!("{name}{of}").parse().map_err(Error::from)?;
    let id = match known.resolve(&name)? {
        Ok(id) => id,
        Err(error) if is_unusable(error) => return Ok(None),
        Err(error) if matches!(**error, RepositoryError::UnknownSnapshot { .. }) => {
            return Ok(None);
        }
        Err(error) => return Err(error.clone().into()),
    };
    let loaded = known.manifest(id)?.as_ref().map_err(Clone::clone)?;
    let (revision, at) = (id.revision(), id.time());
    Ok(Some(ClusterPosition { cluster_id: loaded.manifest.cluster_id, revision, at }))
}

/// The last change before the cluster was set back, where it has not come as far since, or that was
/// a short time ago: an etcd that is started on an empty directory, with the flags that it had, has
/// the same id.
pub(super) fn set_back(
    known: &KnownCluster,
    histories: &[History],
    found: &FoundMoment,
) -> Decided<Option<LastChange>> {
    let until = histories.iter().position(|one| one.id == found.history);
    let histories = histories.get(..=until.unwrap_or_default()).unwrap_or_default();
    for pair in histories.windows(2).rev().take(MOST_HISTORIES) {
        let [before, history] = pair else { continue };
        let Some(last) = last_change(known, before.id)? else { continue };
        match Follows::of(history, &last) {
            Follows::On => {}
            Follows::Restored => break,
            Follows::SetBack => {
                let told = last.is_told(Some(found.revision), known.now);
                return Ok(told.then_some(last));
            }
        }
    }
    Ok(None)
}

/// The last change of a history. `None` where it has none.
pub(super) fn last_change(known: &KnownCluster, history: HistoryId) -> Decided<Option<LastChange>> {
    // Any name but the newest moment: that would be refused where something is damaged.
    let any = MomentName::Revision(Revision(0));
    let head = newest_head(known, known.segments(history)?, any)?;
    let cluster_id = history.cluster_id;
    Ok(head.map(|head| LastChange { cluster_id, revision: head.last, at: head.to }))
}
