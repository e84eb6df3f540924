//! Decides which of the deletions that a search has found is the one to undo. The rules are pure.
//!
//! etcd does not record who deleted an object, or why. A named object therefore uses its own last
//! deletion, and a wider selection uses the last one only if no other could be meant.

use chrono::{DateTime, TimeDelta, Utc};

use super::loss::{Loss, MAX_ALTERNATIVES, Point, Since};
use super::names::NameGroup;

/// The period before a deletion in which another one makes the choice ambiguous.
pub(super) const AMBIGUITY_PERIOD: TimeDelta = TimeDelta::days(1);
/// The time that must have been searched before a deletion, to know that it did not begin earlier.
const START_MARGIN: TimeDelta = TimeDelta::minutes(1);

/// The reason why the user must choose the deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ambiguity {
    /// Another deletion in the day before has also left selected objects missing.
    SeveralIncidents,
    /// The deletions were archived late, so their times do not show which belong together.
    LateChanges,
    /// There is a change archive, but it lacks the deletion.
    NotArchived,
    /// The recovery point precedes a restore, rollback or reset of the cluster.
    AcrossBreak,
    /// A later backup is corrupt or cannot be rebuilt, and may have had later values.
    UnusableBackup,
    /// A limit ended the search.
    Limit,
}

/// The deletions of one group that a search has found so far.
#[derive(Debug)]
pub(super) struct Findings {
    pub(super) group: NameGroup,
    /// The recovery point before the deletion that the user has chosen.
    pin: Option<String>,
    pub(super) has_archive: bool,
    /// The deletions, newest first.
    pub(super) losses: Vec<Loss>,
    /// The newest recovery point that has any of the keys.
    pub(super) newest_backup: Option<(Point, Since)>,
    /// Whether a backup that the search needed is corrupt or cannot be rebuilt.
    pub(super) has_unusable_backup: bool,
    pub(super) has_reached_limit: bool,
    /// Whether a snapshot before the deletions has no further missing keys.
    pub(super) has_quiet_snapshot: bool,
}

impl Findings {
    pub(super) fn new(group: &NameGroup, pin: Option<&str>, has_archive: bool) -> Self {
        Self {
            group: group.clone(),
            pin: pin.map(str::to_owned),
            has_archive,
            losses: Vec::new(),
            newest_backup: None,
            has_unusable_backup: false,
            has_reached_limit: false,
            has_quiet_snapshot: false,
        }
    }

    /// Returns `true` if no backup so far has had any of the keys.
    pub(super) const fn is_empty(&self) -> bool {
        self.newest_backup.is_none() && self.losses.is_empty()
    }

    /// Returns `true` if the user could mean `loss`.
    pub(super) fn could_be_meant(&self, loss: &Loss) -> bool {
        if let Some(pin) = &self.pin {
            return loss.point.to_string() == *pin;
        }
        self.group.has_named(loss.deleted_keys()) || !loss.is_routine && !loss.missing.is_empty()
    }

    /// Returns the last deletion that the user could mean.
    pub(super) fn last_meant(&self) -> Option<&Loss> {
        self.losses.iter().find(|loss| self.could_be_meant(loss))
    }

    /// Returns the deletion to undo. Routine ones, and then those that have left nothing missing,
    /// count only if there is no other.
    pub(super) fn chosen(&self) -> Option<&Loss> {
        if self.pin.is_some() {
            return self.last_meant();
        }
        let routine = self.losses.iter().find(|loss| !loss.missing.is_empty());
        let undone = self.losses.iter().find(|loss| !loss.is_routine);
        self.last_meant().or(routine).or(undone)
    }

    /// Returns `true` if no deletion before `reached` can change the result.
    pub(super) fn is_complete(&self, reached: DateTime<Utc>) -> bool {
        let Some(last) = self.last_meant() else { return false };
        if last.archived().is_some() {
            let margin = if self.stands_alone(last) { START_MARGIN } else { AMBIGUITY_PERIOD };
            return reached + margin <= last.earliest_start();
        }

        // Without an archive, only the snapshot before shows whether one was taken in the middle of
        // a deletion.
        self.has_archive
            || self.stands_alone(last)
            || self.has_quiet_snapshot
            || self.earlier_losses().len() >= MAX_ALTERNATIVES
    }

    /// Returns `true` if no earlier deletion could make the choice of `loss` ambiguous: the user
    /// has named it or its keys, or it deleted the namespace of the whole selection.
    pub(super) fn stands_alone(&self, loss: &Loss) -> bool {
        self.pin.is_some()
            || self.group.has_named(loss.deleted_keys())
            || loss.wholes.iter().any(|whole| self.group.lies_within(whole))
    }

    /// Returns the other deletions that have left selected objects missing, back to a day before
    /// the last one.
    pub(super) fn earlier_losses(&self) -> Vec<&Loss> {
        let mut meant = self.losses.iter().filter(|loss| self.could_be_meant(loss));
        let Some(last) = meant.next() else { return Vec::new() };

        let mut earlier = Vec::new();
        for loss in meant {
            let is_recent = loss.latest_end() + AMBIGUITY_PERIOD >= last.earliest_start();
            if is_recent && !loss.missing.is_empty() {
                earlier.push(loss);
            }
        }
        earlier
    }

    /// Returns the reason why etcdr does not act on its own choice, if there is one.
    pub(super) fn ambiguity(&self) -> Option<Ambiguity> {
        if self.pin.is_some() {
            return None;
        }
        let Some(chosen) = self.chosen() else {
            let (_, since) = self.newest_backup?;
            return since.has_unusable_backup.then_some(Ambiguity::UnusableBackup);
        };

        if chosen.since.has_break {
            return Some(Ambiguity::AcrossBreak);
        }
        if chosen.since.has_unusable_backup {
            return Some(Ambiguity::UnusableBackup);
        }
        if chosen.missing.is_empty() {
            return None;
        }

        let archived = chosen.archived();
        if self.has_reached_limit || archived.is_some_and(|deletion| deletion.is_start_unknown) {
            return Some(Ambiguity::Limit);
        }
        if archived.is_some_and(|deletion| deletion.may_be_several) {
            return Some(Ambiguity::LateChanges);
        }
        if self.stands_alone(chosen) {
            return None;
        }
        if archived.is_none() && self.has_archive {
            return Some(Ambiguity::NotArchived);
        }
        if self.earlier_losses().iter().any(|earlier| !chosen.covers(earlier)) {
            return Some(Ambiguity::SeveralIncidents);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::kubernetes::Selector;

    use super::*;
    use crate::scripted::build_history;

    /// Returns the findings for a namespace, or else for `-A`, if nothing has come back.
    fn findings_of(steps: &str, namespace: Option<&str>) -> Findings {
        let namespace = namespace.map(str::to_owned);
        let selector =
            Selector { all_namespaces: namespace.is_none(), namespace, ..Selector::default() };
        let group = NameGroup::split(&selector).remove(0);

        let mut findings = Findings::new(&group, None, true);
        findings.losses = Loss::find_archived(&group, &build_history(steps, false).0.removals[0]);
        for loss in &mut findings.losses {
            loss.missing = loss.deleted_keys().to_vec();
        }
        findings
    }

    #[test]
    fn last_incident_is_used_unasked_only_if_it_covers_what_is_missing() {
        const RELEASE: &str = "30 uninstalling secrets/a/sh.helm.release.v1.r.v1;
            30 delete configmaps/a/r; 30 delete secrets/a/sh.helm.release.v1.r.v1";
        const NAMESPACE: &str =
            "30 mark namespaces/a; 31 delete secrets/a/s; 32 delete namespaces/a";
        const CRD: &str = "30 mark apiextensions.k8s.io/customresourcedefinitions/mice.a.io;
            31 delete a.io/mice/a/m";
        const VOLUME: &str = "29 bind persistentvolumes/v c; 30 delete persistentvolumes/v";
        // The earlier deletion, the last one, the namespace, and whether the user is asked.
        let cases = [
            ("configmaps/a/c", RELEASE, Some("a"), true),
            ("configmaps/b/c", RELEASE, Some("a"), false),
            ("pods/a/p", RELEASE, Some("a"), false),
            ("configmaps/a/c", NAMESPACE, Some("a"), false),
            ("configmaps/a/c", NAMESPACE, None, false),
            ("configmaps/b/c", NAMESPACE, None, true),
            ("configmaps/a/c", CRD, Some("a"), true),
            ("a.io/mice/b/old", CRD, None, false),
            ("persistentvolumeclaims/a/c", VOLUME, None, false),
            ("persistentvolumeclaims/a/other", VOLUME, None, true),
        ];
        for (earlier, last, namespace, is_asked) in cases {
            let findings = findings_of(&format!("0 delete {earlier}; {last}"), namespace);
            let expected = is_asked.then_some(Ambiguity::SeveralIncidents);
            assert_eq!(findings.ambiguity(), expected, "{earlier}; {last}");
        }
    }

    #[test]
    fn unusable_backup_matters_only_after_the_chosen_deletion() {
        let steps = "0 delete secrets/a/old; 30 mark namespaces/a";
        for (index, expected) in [(0, Some(Ambiguity::UnusableBackup)), (1, None)] {
            let mut findings = findings_of(steps, Some("a"));
            findings.has_unusable_backup = true;
            findings.losses[index].since.has_unusable_backup = true;
            assert_eq!(findings.ambiguity(), expected);
        }
    }
}
