//! Decides which of the deletions that a search has found is the one to undo. The rules are pure.
//!
//! etcd does not record who deleted an object, or why. A named object therefore uses its own last
//! deletion, and a wider selection uses the last one only if no other could be meant.

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::{ObjectKey, ObjectName, Selector};
use etcdr_schemas::Revision;
use etcdr_schemas::plural::counted;

use crate::support::object_keys::describe_key;
use crate::archive::reading::incidents::grouping::{
    Incident, Member, find_incidents, may_be_several_commands,
};
use crate::archive::reading::incidents::point_before;
use crate::archive::reading::incidents::removals::{Removals, is_routinely_deleted};
use crate::archive::spans_all_kinds;

/// The period before a deletion in which another one makes the choice ambiguous.
pub(super) const AMBIGUITY_PERIOD: TimeDelta = TimeDelta::days(1);
/// The time that must have been searched before a deletion, to know that it did not begin earlier.
const START_MARGIN: TimeDelta = TimeDelta::minutes(1);
/// The maximum number of earlier snapshots, or of later requests, to offer in place of a deletion.
const MAX_ALTERNATIVES: usize = 3;
pub(super) const TIME_FORMAT: &str = "%Y-%m-%d %H:%M:%S UTC";

/// The requested names that share one deletion: a single object, or all wider selections.
#[derive(Debug, Clone)]
pub(super) struct NameGroup {
    pub(super) names: Vec<Selector>,
    pub(super) is_wide: bool,
}

impl NameGroup {
    /// Splits a selection into its groups. The wide one comes first.
    pub(super) fn split(selector: &Selector) -> Vec<Self> {
        let mut wide = Vec::new();
        let mut groups = Vec::new();
        for mut name in selector.split() {
            // The first word of `KIND NAME…` is the kind of the other names, or else a key.
            if name.objects.len() > 1 {
                if name.objects.iter().all(ObjectName::is_resolved) {
                    continue;
                }
                name.objects.clear();
            }
            if name.is_single() {
                groups.push(Self { names: vec![name], is_wide: false });
            } else {
                wide.push(name);
            }
        }
        if !wide.is_empty() {
            groups.insert(0, Self { names: wide, is_wide: true });
        }
        groups
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        self.names.iter().any(|name| name.matches(key))
    }

    /// Returns `true` if `key` is of a kind that only counts when it is requested, such as a pod.
    pub(super) fn ignores(&self, key: &[u8]) -> bool {
        self.is_wide && self.names.iter().any(spans_all_kinds) && is_routinely_deleted(key)
    }

    /// Returns `true` if `key` is the namespace to which every name is limited.
    pub(super) fn lies_within(&self, key: &[u8]) -> bool {
        let Some(object) = ObjectKey::parse(key).filter(ObjectKey::is_namespace) else {
            return false;
        };
        self.names
            .iter()
            .all(|it| !it.all_namespaces && it.namespace.as_deref() == Some(object.name))
    }

    /// Returns `true` if the user has named each of the `keys`. A word such as `config` may be a
    /// kind or a key.
    fn has_named(&self, keys: &[Vec<u8>]) -> bool {
        let is_literal = |key| self.names.iter().any(|it| !it.prefix && it.keys.contains(key));
        !self.is_wide || keys.len() == 1 && keys.iter().all(is_literal)
    }
}

/// The deletion of some selected keys: an incident, or a difference between two backups.
#[derive(Debug, Clone, Default)]
pub(super) struct Loss {
    /// The pinned name of the last recovery point before the deletion.
    pub(super) point: String,
    /// The first change, or `None` if the archive has not observed the deletion.
    pub(super) start: Option<ArchivedChange>,
    /// The earliest time at which the deletion can have begun.
    pub(super) from: DateTime<Utc>,
    /// The latest time at which the deletion can have ended.
    pub(super) until: DateTime<Utc>,
    /// The selected keys that were deleted.
    pub(super) keys: Vec<Vec<u8>>,
    /// Those of `keys` that have not come back or been deleted again since.
    pub(super) missing: Vec<Vec<u8>>,
    /// All keys of an observed deletion, including those that it caused.
    pub(super) members: BTreeMap<Vec<u8>, LastValue>,
    /// The namespace, CRD or Helm release that was deleted as a whole.
    pub(super) whole: Option<Vec<u8>>,
    pub(super) is_routine: bool,
    /// Whether `point` is only known to precede the deletion.
    pub(super) is_cut: bool,
    /// Whether it was archived late, so that it may consist of unrelated commands.
    pub(super) may_be_several: bool,
    /// Whether the cluster has been restored, rolled back or reset since.
    pub(super) is_across_break: bool,
}

/// The place of a deleted key's last value in the archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastValue {
    /// The request that deleted the key.
    pub(super) request: ArchivedChange,
    /// The key's last write, if it lies within the searched period.
    pub(super) written: Option<Revision>,
}

impl Loss {
    /// Returns the observed deletions of a group's keys, newest first.
    pub(super) fn observed(group: &NameGroup, removals: &Removals) -> Vec<Self> {
        let mut losses = Vec::new();
        for incident in find_incidents(removals, &|key| group.matches(key)).iter().rev() {
            if group.is_wide {
                let (start, members) = (incident.start, &incident.members);
                losses.push(Self::of_incident(group, incident, start, members, removals));
                continue;
            }
            // Each deletion of a named object stands alone.
            for own in incident.members.iter().rev() {
                if group.matches(&own.removal.key) {
                    let mut members = incident.members.clone();
                    members.retain(|member| {
                        std::ptr::eq(member.root, own.root)
                            && member.removal.start.revision >= own.removal.start.revision
                    });
                    let loss =
                        Self::of_incident(group, incident, own.request(), &members, removals);
                    losses.push(Self { is_routine: false, is_cut: false, ..loss });
                }
            }
        }
        losses.retain(|loss| !loss.keys.is_empty());
        losses
    }

    fn of_incident(
        group: &NameGroup,
        incident: &Incident<'_>,
        start: ArchivedChange,
        members: &[Member<'_>],
        removals: &Removals,
    ) -> Self {
        let mut loss = Self {
            point: point_before(start).to_string(),
            start: Some(start),
            from: start.at,
            until: start.at,
            whole: incident.whole.map(|removal| removal.key.clone()),
            is_routine: incident.is_routine(),
            is_cut: incident.is_cut,
            may_be_several: may_be_several_commands(members, removals),
            ..Self::default()
        };
        let volumes = incident.reclaimed_volumes.iter().map(|it| Member { removal: it, root: it });
        for member in members.iter().copied().chain(volumes) {
            let removal = member.removal;
            // A key that was deleted twice comes back as it was before the first time.
            if loss.members.contains_key(&removal.key) {
                continue;
            }
            let last = LastValue { request: member.request(), written: removal.written };
            loss.members.insert(removal.key.clone(), last);
            loss.until = loss.until.max(removal.last.at);

            let is_skipped = group.ignores(&removal.key)
                || removal
                    .facts
                    .as_ref()
                    .is_some_and(|facts| facts.lacks_labels || facts.has_lease && !loss.is_routine);
            if group.matches(&removal.key) && (!group.is_wide || !is_skipped) {
                loss.keys.push(removal.key.clone());
            }
        }
        loss
    }

    /// Returns the deletion as it would be if it had begun with one of its last requests.
    pub(super) fn endings(&self) -> Vec<Self> {
        let mut requests = Vec::new();
        for key in &self.missing {
            requests.extend(self.members.get(key).map(|last| (last.request, key)));
        }
        requests.sort_by_key(|(request, _)| request.revision);

        let mut endings = Vec::new();
        for index in (1..requests.len()).rev() {
            let (request, _) = requests[index];
            if request != requests[index - 1].0 && endings.len() < MAX_ALTERNATIVES {
                endings.push(Self {
                    point: point_before(request).to_string(),
                    start: Some(request),
                    from: request.at,
                    missing: requests[index..].iter().map(|(_, key)| (*key).clone()).collect(),
                    ..Self::default()
                });
            }
        }
        endings
    }

    /// Describes the deletion in one line.
    pub(super) fn describe(&self) -> String {
        let time = self.from.format(TIME_FORMAT);
        let time = if self.start.is_some() { time.to_string() } else { format!("after {time}") };
        let count = counted(self.missing.len(), "object");
        match (&self.whole, self.missing.as_slice()) {
            (Some(whole), _) => format!("{time}: all of {}, {count} missing", describe_key(whole)),
            (None, [key]) => format!("{time}: {}", describe_key(key)),
            (None, [key, ..]) => format!("{time}: {count}, such as {}", describe_key(key)),
            (None, []) => format!("{time}: nothing is missing"),
        }
    }
}

/// The reason why etcdr does not undo a deletion that it has chosen itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// Another deletion in the day before has also left selected objects missing.
    SeveralIncidents,
    /// The deletions were archived late, so their times do not show which belong together.
    LateChanges,
    /// There is a change archive, but it lacks the deletion.
    Unobserved,
    /// The recovery point precedes a restore, rollback or reset of the cluster.
    AcrossBreak,
    /// A limit ended the search.
    Limit,
}

/// The deletions of one group that a search has found so far.
#[derive(Debug)]
pub(super) struct Findings {
    pub(super) group: NameGroup,
    /// The recovery point before the deletion that the user has chosen.
    pub(super) pin: Option<String>,
    pub(super) has_archive: bool,
    /// The deletions, newest first.
    pub(super) losses: Vec<Loss>,
    /// The newest recovery point that has any of the keys.
    pub(super) holder: Option<String>,
    /// Whether a limit ended the search.
    pub(super) is_cut: bool,
    /// Whether a snapshot before the deletions has no further missing keys.
    pub(super) has_quiet_snapshot: bool,
}

impl Findings {
    /// Returns `true` if `loss` is the one to undo, unless a newer one is.
    pub(super) fn qualifies(&self, loss: &Loss) -> bool {
        if let Some(pin) = &self.pin {
            return loss.point == *pin;
        }
        self.group.has_named(&loss.keys) || !loss.is_routine && !loss.missing.is_empty()
    }

    pub(super) fn primary(&self) -> Option<&Loss> {
        self.losses.iter().find(|loss| self.qualifies(loss))
    }

    /// Returns the deletion to undo. Routine ones, and then those that have left nothing missing,
    /// count only if there is no other.
    pub(super) fn chosen(&self) -> Option<&Loss> {
        if self.pin.is_some() {
            return self.primary();
        }
        let routine = self.losses.iter().find(|loss| !loss.missing.is_empty());
        let undone = self.losses.iter().find(|loss| !loss.is_routine);
        self.primary().or(routine).or(undone)
    }

    /// Returns `true` if no deletion before `reached` can change the result.
    pub(super) fn is_complete(&self, reached: DateTime<Utc>) -> bool {
        let Some(primary) = self.primary() else { return false };
        if primary.start.is_none() {
            // Without an archive, only the snapshot before shows whether one was taken in the
            // middle of a deletion.
            return self.has_archive
                || self.stands_alone(primary)
                || self.has_quiet_snapshot
                || self.rivals().len() >= MAX_ALTERNATIVES;
        }
        let margin = if self.stands_alone(primary) { START_MARGIN } else { AMBIGUITY_PERIOD };
        reached + margin <= primary.from
    }

    /// Returns `true` if earlier deletions cannot make the choice of `loss` ambiguous.
    pub(super) fn stands_alone(&self, loss: &Loss) -> bool {
        self.pin.is_some() || loss.whole.is_some() || self.group.has_named(&loss.keys)
    }

    /// Returns the other deletions that have left selected objects missing, back to a day before
    /// the chosen one.
    pub(super) fn rivals(&self) -> Vec<&Loss> {
        let Some(primary) = self.primary() else { return Vec::new() };
        let mut rivals = Vec::new();
        for loss in &self.losses {
            let is_recent = loss.until + AMBIGUITY_PERIOD >= primary.from;
            if !std::ptr::eq(loss, primary) && self.qualifies(loss) && is_recent {
                rivals.push(loss);
            }
        }
        rivals.retain(|loss| !loss.missing.is_empty());
        rivals
    }

    pub(super) fn doubt(&self) -> Option<Doubt> {
        let chosen = self.chosen()?;
        if self.pin.is_some() || chosen.missing.is_empty() && !chosen.is_across_break {
            None
        } else if chosen.is_across_break {
            Some(Doubt::AcrossBreak)
        } else if chosen.is_cut || self.is_cut {
            Some(Doubt::Limit)
        } else if chosen.may_be_several {
            Some(Doubt::LateChanges)
        } else if self.stands_alone(chosen) {
            None
        } else if chosen.start.is_none() && self.has_archive {
            Some(Doubt::Unobserved)
        } else if self.rivals().is_empty() {
            None
        } else {
            Some(Doubt::SeveralIncidents)
        }
    }
}
