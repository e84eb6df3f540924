//! Describes one deletion that a search has found, and the evidence for it.

use std::collections::BTreeMap;
use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::reading::incidents::grouping::{
    Incident, Member, find_incidents, may_be_several_commands,
};
use etcdr_backup::archive::reading::incidents::removals::{Removal, Removals};
use etcdr_repository::SnapshotName;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_schemas::plural::counted;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{Revision, SnapshotId};

use super::names::NameGroup;
use crate::object_keys::{describe_key, namespace_and_crd_keys};

/// The maximum number of earlier snapshots, or of later requests, to offer in place of a deletion.
pub(super) const MAX_ALTERNATIVES: usize = 3;
pub(super) const TIME_FORMAT: &str = "%Y-%m-%d %H:%M:%S UTC";

/// The deletion of some selected keys.
#[derive(Debug, Clone)]
pub(super) struct Loss {
    /// The last recovery point before the deletion.
    pub(super) point: Point,
    pub(super) evidence: Evidence,
    /// The deleted keys that have not come back or been deleted again since.
    pub(super) missing: Vec<Vec<u8>>,
    /// The namespaces, CRDs and Helm releases that were deleted as a whole.
    pub(super) wholes: Vec<Vec<u8>>,
    /// Whether a healthy cluster makes such deletions automatically.
    pub(super) is_routine: bool,
    pub(super) since: Since,
}

/// How a deletion is known.
#[derive(Debug, Clone)]
pub(super) enum Evidence {
    /// The change archive has it.
    Archived(ArchivedDeletion),
    /// The point, of the time `from`, has keys that are missing from `until` on.
    Missing { from: DateTime<Utc>, until: DateTime<Utc> },
}

/// An incident, or the part of one that concerns a named object.
#[derive(Debug, Clone)]
pub(super) struct ArchivedDeletion {
    /// The first change.
    pub(super) start: ArchivedChange,
    /// The time of the last change.
    pub(super) until: DateTime<Utc>,
    /// The selected keys that were deleted.
    pub(super) keys: Vec<Vec<u8>>,
    /// All deleted keys, including those whose deletion was only caused.
    pub(super) members: BTreeMap<Vec<u8>, LastValue>,
    /// Whether `start` is only known to precede the deletion.
    pub(super) is_start_unknown: bool,
    /// Whether it was archived late, so that it may consist of unrelated commands.
    pub(super) may_be_several: bool,
}

/// What lies between a recovery point and the present.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Since {
    /// Whether the cluster has been restored, rolled back or reset.
    pub(super) has_break: bool,
    /// Whether a backup is corrupt or cannot be rebuilt, and may have had later values of the keys.
    pub(super) has_unusable_backup: bool,
}

/// The place of a deleted key's last value in the archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastValue {
    /// The request that deleted the key.
    pub(super) request: ArchivedChange,
    /// The key's last write, if it lies within the searched period.
    pub(super) written: Option<Revision>,
}

/// A recovery point that a search can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Point {
    Archived(TimelineId, Revision),
    Snapshot(SnapshotId),
}

/// A deletion that the user can choose.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The time of the deletion, and what it has left missing.
    pub description: String,
    /// The arguments that choose it.
    pub pin: Pin,
}

/// The pinned name of a recovery point, and the way in which a command must use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pin {
    /// The objects are restored as this point has them.
    Point(String),
    /// Only the incident that follows this point is undone.
    Incident(String),
}

impl Point {
    pub(super) const fn before(change: ArchivedChange) -> Self {
        Self::Archived(change.timeline, Revision(change.revision.0.saturating_sub(1)))
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Archived(timeline, revision) => {
                SnapshotName::in_timeline(*revision, *timeline).fmt(f)
            }
            Self::Snapshot(id) => id.fmt(f),
        }
    }
}

impl Loss {
    /// Returns the archived deletions of a group's keys, newest first. The caller must fill in
    /// which keys are missing.
    pub(super) fn find_archived(group: &NameGroup, removals: &Removals) -> Vec<Self> {
        let mut losses = Vec::new();
        for incident in find_incidents(removals, &|key| group.matches(key)).iter().rev() {
            if group.is_wide {
                losses.push(Self::of_incident(group, incident, removals));
                continue;
            }
            for member in incident.members.iter().rev() {
                if group.matches(&member.removal.key) {
                    losses.push(Self::of_named_object(group, member, incident, removals));
                }
            }
        }
        losses.retain(|loss| !loss.deleted_keys().is_empty());
        losses
    }

    fn of_incident(group: &NameGroup, incident: &Incident<'_>, removals: &Removals) -> Self {
        let is_routine = incident.is_routine();
        let is_wanted = |removal: &Removal| {
            let facts = removal.facts.as_ref();
            let is_left_out =
                facts.is_some_and(|facts| facts.lacks_labels || facts.has_lease && !is_routine);
            group.matches(&removal.key) && !group.ignores(&removal.key) && !is_left_out
        };

        let (start, members) = (incident.start, &incident.members);
        let mut deletion = ArchivedDeletion::new(start, members, incident, removals, is_wanted);
        deletion.is_start_unknown = incident.is_cut;
        Self { is_routine, ..Self::of_deletion(deletion, incident) }
    }

    /// Returns the deletion of one object, with what the same request has deleted since.
    fn of_named_object(
        group: &NameGroup,
        own: &Member<'_>,
        incident: &Incident<'_>,
        removals: &Removals,
    ) -> Self {
        let mut members = incident.members.clone();
        members.retain(|member| {
            std::ptr::eq(member.root, own.root)
                && member.removal.start.revision >= own.removal.start.revision
        });

        let is_wanted = |removal: &Removal| group.matches(&removal.key);
        let deletion =
            ArchivedDeletion::new(own.request(), &members, incident, removals, is_wanted);
        Self::of_deletion(deletion, incident)
    }

    fn of_deletion(deletion: ArchivedDeletion, incident: &Incident<'_>) -> Self {
        Self {
            point: Point::before(deletion.start),
            evidence: Evidence::Archived(deletion),
            missing: Vec::new(),
            wholes: incident.wholes.iter().map(|whole| whole.key.clone()).collect(),
            is_routine: false,
            since: Since::default(),
        }
    }

    pub(super) const fn archived(&self) -> Option<&ArchivedDeletion> {
        match &self.evidence {
            Evidence::Archived(deletion) => Some(deletion),
            Evidence::Missing { .. } => None,
        }
    }

    /// Returns the selected keys that are known to have been deleted.
    pub(super) fn deleted_keys(&self) -> &[Vec<u8>] {
        match &self.evidence {
            Evidence::Archived(deletion) => &deletion.keys,
            Evidence::Missing { .. } => &self.missing,
        }
    }

    /// Returns the earliest time at which the deletion can have begun.
    pub(super) const fn earliest_start(&self) -> DateTime<Utc> {
        match &self.evidence {
            Evidence::Archived(deletion) => deletion.start.at,
            Evidence::Missing { from, .. } => *from,
        }
    }

    /// Returns the latest time at which the deletion can have ended.
    pub(super) const fn latest_end(&self) -> DateTime<Utc> {
        match &self.evidence {
            Evidence::Archived(ArchivedDeletion { until, .. })
            | Evidence::Missing { until, .. } => *until,
        }
    }

    /// Returns `true` if this deletion would have deleted all that an `earlier` one left missing.
    pub(super) fn covers(&self, earlier: &Self) -> bool {
        let is_deleted = |container: &[u8]| self.wholes.iter().any(|whole| whole == container);
        let is_covered = |key: &Vec<u8>| {
            namespace_and_crd_keys(key).iter().any(|container| is_deleted(container))
        };
        earlier.missing.iter().all(is_covered)
    }

    /// Returns the choices that the deletion offers: itself, and if it may consist of several
    /// commands, the last of them.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let time = self.earliest_start().format(TIME_FORMAT);
        let objects = match self.wholes.first() {
            Some(whole) => {
                let count = counted(self.missing.len(), "object");
                format!("all of {}, {count} missing", describe_key(whole))
            }
            None => describe_keys(self.missing.first(), self.missing.len()),
        };
        let point = self.point.to_string();

        let Some(deletion) = self.archived() else {
            let description = format!("after {time}: {objects}");
            return vec![Candidate { description, pin: Pin::Point(point) }];
        };
        let description = format!("{time}: {objects}");
        let pin = if deletion.is_start_unknown { Pin::Point(point) } else { Pin::Incident(point) };
        let mut candidates = vec![Candidate { description, pin }];
        if deletion.may_be_several {
            candidates.extend(deletion.endings(&self.missing));
        }
        candidates
    }
}

impl ArchivedDeletion {
    /// Returns the deletion of some `members` of an incident, and of the volumes that followed its
    /// claims.
    fn new(
        start: ArchivedChange,
        members: &[Member<'_>],
        incident: &Incident<'_>,
        removals: &Removals,
        is_wanted: impl Fn(&Removal) -> bool,
    ) -> Self {
        let mut deletion = Self {
            start,
            until: start.at,
            keys: Vec::new(),
            members: BTreeMap::new(),
            is_start_unknown: false,
            may_be_several: may_be_several_commands(members, removals),
        };

        let volumes = incident.reclaimed_volumes.iter();
        let volumes = volumes.map(|volume| Member { removal: volume, root: volume });
        for member in members.iter().copied().chain(volumes) {
            let removal = member.removal;
            // A key that was deleted twice comes back as it was before the first time.
            if deletion.members.contains_key(&removal.key) {
                continue;
            }

            let last = LastValue { request: member.request(), written: removal.written };
            deletion.members.insert(removal.key.clone(), last);
            deletion.until = deletion.until.max(removal.last.at);
            if is_wanted(removal) {
                deletion.keys.push(removal.key.clone());
            }
        }
        deletion
    }

    /// Returns the deletion as it would be if it had begun with one of its last requests.
    fn endings(&self, missing: &[Vec<u8>]) -> Vec<Candidate> {
        let mut requests = Vec::new();
        for key in missing {
            if let Some(last) = self.members.get(key) {
                requests.push((last.request, key));
            }
        }
        requests.sort_by_key(|(request, _)| request.revision);

        let mut endings = Vec::new();
        for index in (1..requests.len()).rev() {
            let (request, key) = requests[index];
            if request != requests[index - 1].0 && endings.len() < MAX_ALTERNATIVES {
                let objects = describe_keys(Some(key), requests.len() - index);
                endings.push(Candidate {
                    description: format!("{}: {objects}", request.at.format(TIME_FORMAT)),
                    pin: Pin::Point(Point::before(request).to_string()),
                });
            }
        }
        endings
    }
}

fn describe_keys(first: Option<&Vec<u8>>, count: usize) -> String {
    match first {
        None => "nothing is missing".to_owned(),
        Some(key) if count == 1 => describe_key(key),
        Some(key) => format!("{}, such as {}", counted(count, "object"), describe_key(key)),
    }
}
