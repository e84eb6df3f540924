//! Joins the writes of one command into a change, and chooses the command that takes it back.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

use etcdr_backup::archive::{MAX_GAP_WITHIN_COMMAND, MAX_GAP_WITHIN_NAMESPACE};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_revert::{HelmRecord, ObjectId, Writers};
use etcdr_schemas::Subcommand;
use etcdr_schemas::escape::{is_hidden, key_text};
use etcdr_schemas::report::{ChangeKind, RecentChange};

use super::busy::point_before;
use super::judge::Write;
use crate::revert::commands::{Commands, helm_command, namespace_flag, object_argument};

/// The number of the latest changes that a write can join.
const MAX_OPEN_GROUPS: usize = 64;
/// The maximum number of plain keys that a command names.
const MAX_NAMED_KEYS: usize = 5;
const MAX_SHOWN_OBJECTS: usize = 20;

/// The writes of one command, oldest first. There is at least one.
struct Group<'w> {
    writes: Vec<&'w Write>,
    tool: Option<&'static str>,
    namespaces: BTreeSet<Option<&'w str>>,
    /// The revision of a Helm release that was deployed before.
    deployed_before: Option<u64>,
}

pub(super) fn count(writes: &VecDeque<Write>) -> usize {
    join(writes).len()
}

/// Returns the changes, newest first.
pub(super) fn describe(
    writes: &VecDeque<Write>,
    selection: Option<&Selector>,
    commands: &Commands,
) -> Vec<RecentChange> {
    let groups = join(writes);
    let mut later_releases = HashSet::new();
    let mut changes = Vec::new();
    for (index, group) in groups.iter().enumerate().rev() {
        let nearby = index.saturating_sub(MAX_OPEN_GROUPS)..groups.len().min(index + 2);
        let is_overlapped =
            nearby.into_iter().any(|other| other != index && group.overlaps(&groups[other]));

        let (summary, command) = match group.created_release() {
            Some(record) => {
                let is_last = later_releases.insert((record.namespace, record.release));
                describe_release(record, group.deployed_before, is_last)
            }
            None => (group.summary(), group.command(selection, is_overlapped, commands)),
        };
        let fields = group.writes.iter().filter_map(|write| write.fields.as_deref());
        changes.push(RecentChange {
            at: group.first().id.at,
            namespace: group.namespace().map(str::to_owned),
            writer: group.tool.map(str::to_owned),
            summary,
            objects: fields.take(MAX_SHOWN_OBJECTS).cloned().collect(),
            command,
        });
    }
    changes
}

fn join(writes: &VecDeque<Write>) -> Vec<Group<'_>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut group_of_release: HashMap<_, usize> = HashMap::new();
    for write in writes {
        let record = write.object.as_ref().and_then(ObjectId::helm_record);
        let release = record.map(|record| (record.namespace, record.release));

        // Helm updates its records once the workloads are ready, which can take minutes.
        let [old_status, new_status] = write.release_status.each_ref().map(Option::as_deref);
        let is_uninstall = new_status.is_some_and(|status| status.starts_with("uninstall"));
        if write.change == ChangeKind::Changed
            && !is_uninstall
            && let Some(index) = release.and_then(|release| group_of_release.get(&release))
        {
            if old_status == Some("deployed") {
                groups[*index].deployed_before = record.map(|record| record.revision);
            }
            continue;
        }

        let open = groups.len().saturating_sub(MAX_OPEN_GROUPS)..groups.len();
        let starts_release = release.is_some() && write.change == ChangeKind::Created;
        let found = open.rev().find(|index| !starts_release && groups[*index].accepts(write));
        let index = found.unwrap_or(groups.len());
        if found.is_none() {
            let mut writes = Vec::new();
            if let Some(previous) = groups.last_mut()
                && !starts_release
            {
                writes = previous.split_off_start_of(write);
            }
            let namespaces = writes.iter().map(|write| write.namespace()).collect();
            groups.push(Group { writes, tool: None, namespaces, deployed_before: None });
        }

        let group = &mut groups[index];
        group.writes.push(write);
        group.tool = group.tool.or(write.tool);
        group.namespaces.insert(write.namespace());
        if let Some(release) = release
            && starts_release
        {
            group.tool = group.tool.or(Some("helm"));
            group_of_release.insert(release, index);
        }
    }
    groups
}

fn describe_release(
    record: HelmRecord<'_>,
    previous: Option<u64>,
    is_last: bool,
) -> (String, String) {
    let HelmRecord { namespace, release, revision } = record;
    let summary = match previous {
        Some(previous) => format!("upgraded release {release} from {previous} to {revision}"),
        None => format!("created revision {revision} of release {release}"),
    };
    (summary, helm_command(namespace, release, if is_last { previous } else { None }))
}

/// Returns `true` for an edit that no tool has made, and that only `--by` selects.
fn stands_alone(write: &Write) -> bool {
    write.change == ChangeKind::Changed
        && write.tool.is_none()
        && write.managers.iter().any(|manager| Writers::tool_of(manager).is_none())
}

impl<'w> Group<'w> {
    fn first(&self) -> &'w Write {
        self.writes[0]
    }

    fn last(&self) -> &'w Write {
        self.writes[self.writes.len() - 1]
    }

    fn accepts(&self, write: &Write) -> bool {
        let last = self.last();
        if last.id.timeline != write.id.timeline || last.is_late != write.is_late {
            return false;
        }
        // Changes that were received late all have about the same time.
        let gap = write.id.at - last.id.at;
        if write.is_late {
            return gap <= MAX_GAP_WITHIN_NAMESPACE;
        }

        let is_same_writer = self.tool.is_none() || write.tool.is_none() || self.tool == write.tool;
        let is_same_namespace =
            write.namespace().is_some() && self.namespaces.contains(&write.namespace());
        let max_gap =
            if is_same_namespace { MAX_GAP_WITHIN_NAMESPACE } else { MAX_GAP_WITHIN_COMMAND };
        is_same_writer
            && gap <= max_gap
            && last.object.is_some() == write.object.is_some()
            && stands_alone(last) == stands_alone(write)
    }

    /// Removes the last deletions if they are the start of the command that made `next`. A deletion
    /// has no author, so the longest pause tells the two commands apart.
    fn split_off_start_of(&mut self, next: &Write) -> Vec<&'w Write> {
        let last = self.last();
        let mut longest = next.id.at - last.id.at;
        let is_adjacent = last.id.timeline == next.id.timeline && longest <= MAX_GAP_WITHIN_COMMAND;
        if !is_adjacent || next.tool.is_none() || next.is_late || self.tool.is_none() {
            return Vec::new();
        }

        let mut start = self.writes.len();
        for index in (1..self.writes.len()).rev() {
            if self.writes[index].change != ChangeKind::Deleted {
                break;
            }
            let pause = self.writes[index].id.at - self.writes[index - 1].id.at;
            if pause > longest {
                (start, longest) = (index, pause);
            }
        }
        let deletions = self.writes.split_off(start);
        self.namespaces = self.writes.iter().map(|write| write.namespace()).collect();
        deletions
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.first().id.revision <= other.last().id.revision
            && other.first().id.revision <= self.last().id.revision
    }

    /// Returns the namespace if all objects are in the same one.
    fn namespace(&self) -> Option<&'w str> {
        if self.namespaces.len() == 1 { *self.namespaces.first()? } else { None }
    }

    fn created_release(&self) -> Option<HelmRecord<'w>> {
        let first = self.first();
        if first.change != ChangeKind::Created || first.is_late {
            return None;
        }
        first.object.as_ref()?.helm_record()
    }

    /// Returns the net effect on each key, and its last write.
    fn effects(&self) -> BTreeMap<&'w [u8], (ChangeKind, &'w Write)> {
        let mut effects = BTreeMap::new();
        for write in self.writes.iter().copied() {
            let change = match (effects.get(&write.key[..]), write.change) {
                (Some((ChangeKind::Created, _)), ChangeKind::Changed) => ChangeKind::Created,
                (Some((ChangeKind::Deleted, _)), ChangeKind::Created) => ChangeKind::Changed,
                (_, change) => change,
            };
            effects.insert(&write.key[..], (change, write));
        }
        effects
    }

    fn summary(&self) -> String {
        let effects = self.effects();
        let is_unread = |write: &Write| write.object.is_some() && write.managers.is_empty();
        let kinds = [
            (ChangeKind::Changed, "changed"),
            (ChangeKind::Created, "created"),
            (ChangeKind::Deleted, "deleted"),
        ];

        let mut parts = Vec::new();
        for (kind, word) in kinds {
            let writes: Vec<_> = effects.values().filter(|(change, _)| *change == kind).collect();
            match writes[..] {
                [] => {}
                [(_, write)] if effects.len() == 1 => {
                    let name =
                        write.object.as_ref().map_or_else(|| key_text(&write.key), object_argument);
                    parts.push(format!("{word} {name}"));
                }
                _ => parts.push(format!("{} {word}", writes.len())),
            }
        }
        match effects.values().filter(|(_, write)| is_unread(write)).count() {
            0 => {}
            count => parts.push(format!("{count} not checked")),
        }
        if self.first().is_late {
            parts.push("at this time or earlier".to_owned());
        }
        parts.join(", ")
    }

    fn command(
        &self,
        selection: Option<&Selector>,
        is_overlapped: bool,
        commands: &Commands,
    ) -> String {
        let points = [point_before(self.first().id), self.last().id.pinned_name()];
        let points = points.each_ref().map(String::as_str);
        let effects = self.effects();
        let objects: Vec<_> =
            effects.values().filter_map(|(_, write)| write.object.as_ref()).collect();
        let namespace = namespace_flag(self.namespace());

        if self.first().is_late || objects.is_empty() {
            let keys: Vec<_> = effects.keys().map(|key| key_text(key)).collect();
            let is_printable =
                |key: &&[u8]| str::from_utf8(key).is_ok_and(|text| !text.contains(is_hidden));
            let has_one_form = keys.iter().all(|key| key.starts_with('/')) || keys.len() == 1;
            if !self.first().is_late
                && keys.len() <= MAX_NAMED_KEYS
                && has_one_form
                && effects.keys().all(is_printable)
            {
                return commands.build(
                    Subcommand::Undelete,
                    &points[..1],
                    &keys,
                    &["--replace".into()],
                );
            }
            return match selection {
                Some(selector) => commands.for_selection(Subcommand::Diff, &points, selector, &[]),
                None => commands.build(Subcommand::Diff, &points, &[], &[]),
            };
        }

        let containers: Vec<_> = objects.iter().copied().filter(|id| id.is_container()).collect();
        let only_deletes = effects.values().all(|(change, _)| *change == ChangeKind::Deleted);
        if only_deletes && containers.iter().any(|id| id.namespace.is_none()) {
            let wholes: Vec<_> =
                containers.into_iter().filter(|id| id.namespace.is_none()).collect();
            if namespace.is_empty() {
                return commands.for_objects(Subcommand::Undelete, &points[..1], &wholes, &[]);
            }
            return commands.build(Subcommand::Undelete, &points[..1], &[], &namespace);
        }

        let managers: BTreeSet<_> = self.writes.iter().flat_map(|write| &write.managers).collect();
        let mut flags = Vec::new();
        if is_overlapped || managers.iter().any(|manager| Writers::tool_of(manager).is_none()) {
            for manager in managers {
                flags.extend(["--by".to_owned(), manager.clone()]);
            }
        }
        match selection {
            _ if self.tool.is_none() && objects.len() == 1 && !only_deletes => {
                commands.for_objects(Subcommand::Revert, &points, &objects, &flags)
            }
            Some(selector) => commands.for_selection(Subcommand::Revert, &points, selector, &flags),
            None => commands.build(Subcommand::Revert, &points, &[], &[namespace, flags].concat()),
        }
    }
}
