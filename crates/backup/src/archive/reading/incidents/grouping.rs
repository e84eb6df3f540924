//! Decides which removals belong to one incident.
//!
//! 1. A removal belongs to the request that caused it, however long it takes. A volume belongs to
//!    the deletion of its own claim.
//! 2. Requests in one namespace belong together if each starts within a few seconds of the previous
//!    one.
//! 3. Groups that overlap or immediately follow each other are one command across namespaces.
//!
//! Changes that an agent receives late all have about the same time, so rules 2 and 3 join them
//! whatever the pauses were. [`may_be_several_commands`] recognizes that.

use std::collections::{BTreeSet, HashMap};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedChange;

use super::causes::find_causes;
use super::removals::{Removal, Removals, recorded_release};

/// The minimum number of keys in a mass deletion that does not include a namespace.
pub(super) const MASS_DELETION_THRESHOLD: usize = 10;
/// The longest pause between two deletions of a script or controller in one namespace.
pub const MAX_GAP_WITHIN_NAMESPACE: TimeDelta = TimeDelta::seconds(10);
/// The longest pause between two requests of one command. client-go sends five a second.
pub const MAX_GAP_WITHIN_COMMAND: TimeDelta = TimeDelta::seconds(1);
/// The longest time between the deletion of a PersistentVolumeClaim and the deletion of its volume
/// by the provisioner.
const MAX_VOLUME_RECLAIM_DELAY: TimeDelta = TimeDelta::minutes(5);

/// One command's deletions, with all that they caused.
#[derive(Debug)]
pub struct Incident<'r> {
    /// The first change of the first request.
    pub start: ArchivedChange,
    /// Whether `start` is only known to precede the incident, because removals were dropped.
    pub is_cut: bool,
    /// The removals, in the order in which they started.
    pub members: Vec<Member<'r>>,
    /// The PersistentVolumes that followed their claims.
    pub reclaimed_volumes: Vec<&'r Removal>,
    /// The namespaces, CRDs and Helm releases that were deleted as a whole.
    pub wholes: Vec<&'r Removal>,
    /// Whether only routinely deleted kinds were requested, such as pods.
    pub(crate) has_routine_kinds: bool,
    /// The time of the last request.
    last_request_at: DateTime<Utc>,
}

/// A removal within an incident.
#[derive(Debug, Clone, Copy)]
pub struct Member<'r> {
    /// The deletion of the key.
    pub removal: &'r Removal,
    /// The removal that was requested: this one, or the one that caused it.
    pub root: &'r Removal,
}

impl Member<'_> {
    /// Returns the change before which the key still had its last value.
    pub fn request(&self) -> ArchivedChange {
        if self.removal.created > Some(self.root.start.revision) {
            return self.removal.start;
        }
        self.root.start
    }
}

impl<'r> Incident<'r> {
    fn new(root: &'r Removal) -> Self {
        Self {
            start: root.start,
            is_cut: false,
            members: Vec::new(),
            reclaimed_volumes: Vec::new(),
            wholes: Vec::new(),
            has_routine_kinds: root.is_routine_kind(),
            last_request_at: root.start.at,
        }
    }

    fn add(&mut self, member: Member<'r>) {
        let is_release = member.root.uninstalled_release().is_some();
        let is_known = self.wholes.iter().any(|whole| std::ptr::eq(*whole, member.root));
        if !is_known && (is_release || member.root.is_container()) {
            self.wholes.push(member.root);
        }
        // Helm sends a request for each object.
        let request = if is_release { member.removal.start } else { member.root.start };
        self.last_request_at = self.last_request_at.max(request.at);
        self.members.push(member);
    }

    fn absorb(&mut self, later: Self) {
        self.last_request_at = self.last_request_at.max(later.last_request_at);
        self.wholes.extend(later.wholes);
        self.members.extend(later.members);
        self.reclaimed_volumes.extend(later.reclaimed_volumes);
    }

    pub(crate) fn keys(&self) -> BTreeSet<&'r [u8]> {
        self.members.iter().map(|member| member.removal.key.as_slice()).collect()
    }

    /// Returns `true` if leases or controllers explain every request.
    pub fn is_routine(&self) -> bool {
        let is_routine = |root: &Removal| {
            let is_old_release = root.uninstalled_release().is_none()
                && root.object().is_some_and(|object| recorded_release(&object).is_some());
            is_old_release || root.facts.as_ref().is_some_and(|facts| facts.is_short_lived())
        };
        self.has_routine_kinds
            || self.wholes.is_empty() && self.members.iter().all(|member| is_routine(member.root))
    }

    pub(super) fn is_mass_deletion(&self) -> bool {
        !self.has_routine_kinds
            && (self.deletes_namespace() || self.keys().len() >= MASS_DELETION_THRESHOLD)
    }

    /// Returns the namespace if all removals belong to the same one.
    pub(super) fn common_namespace(&self) -> Option<&'r str> {
        let first = self.members.first()?.removal.namespace()?;
        if self.members.iter().any(|member| member.removal.namespace() != Some(first)) {
            return None;
        }
        Some(first)
    }

    fn deletes_namespace(&self) -> bool {
        self.members.iter().any(|member| member.root.is_namespace())
    }
}

/// Returns the incidents that removed selected keys, in the order in which they started. They have
/// the selected removals, and those that a selected one caused.
pub fn find_incidents<'r>(
    removals: &'r Removals,
    is_selected: &dyn Fn(&[u8]) -> bool,
) -> Vec<Incident<'r>> {
    let all = &removals.all;
    let mut roots: Vec<usize> = Vec::with_capacity(all.len());
    let mut is_member: Vec<bool> = Vec::with_capacity(all.len());
    let mut members = Vec::new();
    for (index, cause) in find_causes(all).into_iter().enumerate() {
        roots.push(cause.map_or(index, |cause| roots[cause]));
        is_member.push(is_selected(&all[index].key) || cause.is_some_and(|it| is_member[it]));
        if is_member[index] {
            members.push((roots[index], &all[index]));
        }
    }

    let mut groups = group_by_namespace(all, members);
    groups.sort_by_key(|group| group.start.revision);
    let (routine, deliberate) = groups.into_iter().partition(|group| group.has_routine_kinds);
    let mut incidents = join_commands(deliberate);
    incidents.extend(join_commands(routine));
    incidents.sort_by_key(|incident| incident.start.revision);

    for incident in &mut incidents {
        incident.members.sort_by_key(|member| member.removal.start.revision);
        if let Some((dropped, oldest)) = removals.dropped_since.zip(all.first())
            && incident.start.at - oldest.last.at <= MAX_GAP_WITHIN_NAMESPACE
        {
            (incident.start, incident.is_cut) = (dropped, true);
        }
    }
    incidents
}

/// Returns `true` if the members were joined across a pause of unknown length: that after a request
/// which was received late.
pub fn may_be_several_commands(members: &[Member<'_>], removals: &Removals) -> bool {
    let last_request = members.iter().map(|member| member.root.start.revision).max();
    members.iter().any(|Member { root, .. }| {
        let is_followed = root.is_start_inferred || Some(root.start.revision) < last_request;
        is_followed && removals.late.contains(&root.start.revision)
    })
}

/// Applies rules 1 and 2 to the removals, each of which comes with the index of its root in `all`.
fn group_by_namespace<'r>(
    all: &'r [Removal],
    members: Vec<(usize, &'r Removal)>,
) -> Vec<Incident<'r>> {
    let mut groups: Vec<Incident<'r>> = Vec::new();
    let mut group_of_root: HashMap<usize, usize> = HashMap::new();
    let mut open_groups: HashMap<(Option<&str>, bool), usize> = HashMap::new();
    // The group and the time of each deleted claim, by its namespace and name.
    let mut claims: HashMap<(&str, &str), (usize, DateTime<Utc>)> = HashMap::new();

    for (root_index, removal) in members {
        let root = &all[root_index];
        if let Some(claim) = removal.facts.as_ref().and_then(|facts| facts.claim.as_ref())
            && let Some(&(group, at)) = claims.get(&(&*claim.namespace, &*claim.name))
            && removal.start.at - at <= MAX_VOLUME_RECLAIM_DELAY
        {
            groups[group].reclaimed_volumes.push(removal);
            continue;
        }

        let scope = (root.namespace(), root.is_routine_kind());
        let mut found = group_of_root.get(&root_index).copied();
        if found.is_none()
            && !root.is_container()
            && let Some(open) = open_groups.get(&scope)
            && root.start.at - groups[*open].last_request_at <= MAX_GAP_WITHIN_NAMESPACE
            && root.start.revision >= groups[*open].start.revision
        {
            found = Some(*open);
        }
        let group = found.unwrap_or(groups.len());
        if found.is_none() {
            groups.push(Incident::new(root));
            if !root.is_container() {
                open_groups.insert(scope, group);
            }
        }

        groups[group].add(Member { removal, root });
        let Some(object) = removal.object() else { continue };
        group_of_root.insert(root_index, group);
        if (object.group, object.resource) == (None, "persistentvolumeclaims")
            && let Some(namespace) = object.namespace
        {
            claims.insert((namespace, object.name), (group, removal.last.at));
        }
    }
    groups
}

/// Applies rule 3 to groups that are sorted by their start. Beside the deletion of a namespace,
/// small groups are unrelated.
fn join_commands(groups: Vec<Incident<'_>>) -> Vec<Incident<'_>> {
    let mut commands: Vec<Vec<Incident<'_>>> = Vec::new();
    let mut last_request_at = DateTime::<Utc>::MIN_UTC;
    for group in groups {
        let follows = group.start.at - last_request_at <= MAX_GAP_WITHIN_COMMAND;
        last_request_at = last_request_at.max(group.last_request_at);
        match commands.last_mut() {
            Some(command) if follows => command.push(group),
            _ => commands.push(vec![group]),
        }
    }

    let mut incidents = Vec::new();
    for command in commands {
        let deletes_namespace = command.iter().any(Incident::deletes_namespace);
        let mut joined: Option<Incident<'_>> = None;
        for group in command {
            if deletes_namespace && !group.is_mass_deletion() {
                incidents.push(group);
            } else if let Some(joined) = &mut joined {
                joined.absorb(group);
            } else {
                joined = Some(group);
            }
        }
        incidents.extend(joined);
    }
    incidents
}
