//! Decides whether a person may have made an archived change, or whether it is only counted.

use std::collections::BTreeSet;

use etcdr_backup::archive::ScannedChange;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::{ENCRYPTED_PREFIX, ObjectKey};
use etcdr_revert::{
    ObjectId, UNKNOWN_MANAGER, Version, Writers, attribute, has_pending_handover, has_same_view,
    is_terminating, main_manager,
};
use etcdr_schemas::report::{ChangeKind, ObjectDifference};
use serde_json::Value;

use crate::diff::{DiffRules, describe_edit};
use crate::object_keys::object_id;
use crate::revert::versions::{is_routine, may_have_labels, to_version};

/// The number of writes in one step above which a plain key counts as rewritten all the time.
const MAX_WRITES_OF_PLAIN_KEY: u32 = 10;

/// A change, with all that its verdict depends on.
pub(super) struct Case {
    pub(super) change: ScannedChange,
    /// The stored value before the change, and whether it had a lease.
    pub(super) previous: Option<(Vec<u8>, bool)>,
    /// The number of changes of the key in this step.
    pub(super) key_writes: u32,
    /// Whether a listed edit keeps its fields.
    pub(super) shows_fields: bool,
}

pub(super) enum Verdict {
    Listed(Box<Write>),
    /// The change counts toward a busy writer, and adds `objects` with a size of `bytes`.
    Counted {
        manager: Option<String>,
        objects: i64,
        bytes: i64,
    },
    Ignored,
}

/// A change that a person may have made.
#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) id: ArchivedChange,
    pub(super) is_late: bool,
    pub(super) key: Vec<u8>,
    /// `None` for a plain key.
    pub(super) object: Option<ObjectId>,
    pub(super) change: ChangeKind,
    /// The tool that is known to have made it.
    pub(super) tool: Option<&'static str>,
    /// The managers that select it in a revert. There is none if a value cannot be read.
    pub(super) managers: BTreeSet<String>,
    /// The `status` label before and after, for a record of Helm.
    pub(super) release_status: [Option<String>; 2],
    pub(super) fields: Option<Box<ObjectDifference>>,
}

impl Verdict {
    fn listed(write: Write) -> Self {
        Self::Listed(Box::new(write))
    }

    const fn counted(manager: Option<String>) -> Self {
        Self::Counted { manager, objects: 0, bytes: 0 }
    }
}

impl Case {
    pub(super) fn judge(&self, rules: &DiffRules) -> Verdict {
        match object_id(&self.change.key) {
            Some(id) => self.judge_object(rules, id),
            None => self.judge_plain_key(rules),
        }
    }

    fn judge_plain_key(&self, rules: &DiffRules) -> Verdict {
        let (change, previous) = (&self.change, self.previous.as_ref());
        let write = Write::new(change, None);
        let is_busy = self.key_writes > MAX_WRITES_OF_PLAIN_KEY;
        let has_lease = change.lease != 0 || previous.is_some_and(|(_, has_lease)| *has_lease);
        let is_same =
            !change.is_deletion && previous.is_some_and(|(value, _)| *value == change.value);
        if write.change == ChangeKind::Created
            || is_same
            || (is_busy || has_lease) && rules.omits_routine(&change.key)
        {
            return Verdict::counted(None);
        }
        Verdict::listed(write)
    }

    fn judge_object(&self, rules: &DiffRules, id: ObjectId) -> Verdict {
        let change = &self.change;
        let mut write = Write::new(change, Some(id));
        let key = &change.key;
        let old_value = self.previous.as_ref().map(|(value, _)| value.as_slice());
        if old_value.is_some_and(|value| is_routine(rules, key, value)) {
            return Verdict::counted(change.writer.clone());
        }

        let old = match old_value {
            _ if write.change == ChangeKind::Created => Version::Absent,
            Some(value) => to_version(rules, key, value, change.id.revision),
            None => Version::Unreadable,
        };
        let mut new = Version::Absent;
        if !change.is_deletion {
            new = to_version(rules, key, &change.value, change.id.revision);
        }
        if !may_have_labels(rules, key, &old) && !may_have_labels(rules, key, &new) {
            return Verdict::Ignored;
        }
        write.release_status = [&old, &new].map(|version| match version {
            Version::Object(object) => {
                object["metadata"]["labels"]["status"].as_str().map(Into::into)
            }
            _ => None,
        });

        match (old, new) {
            (Version::Unreadable, _) | (_, Version::Unreadable) => Verdict::listed(write),
            (Version::Object(old), _) if is_terminating(&old) => Verdict::Ignored,
            (Version::Object(old), Version::Object(new)) if !is_terminating(&new) => {
                let mut verdict = judge_edit(write, change, &old, &new);
                if let Verdict::Listed(write) = &mut verdict
                    && self.shows_fields
                {
                    let values = [old_value.unwrap_or_default(), &change.value];
                    let is_encrypted = values.iter().any(|it| it.starts_with(ENCRYPTED_PREFIX));
                    let fields = describe_edit(rules, key, is_encrypted, [old, new]);
                    write.fields = Some(Box::new(fields));
                }
                verdict
            }
            (Version::Object(old), _) => {
                judge_deletion(write, &old, old_value.map_or(0, <[u8]>::len))
            }
            (Version::Absent, Version::Object(new)) => judge_creation(write, change, &new),
            (Version::Absent, Version::Absent) => Verdict::Ignored,
        }
    }
}

fn judge_creation(mut write: Write, change: &ScannedChange, new: &Value) -> Verdict {
    let manager = main_manager(new);
    write.tool = Writers::tool_of(manager);
    if write.tool.is_none() {
        let bytes = i64::try_from(change.value_size).unwrap_or(0);
        return Verdict::Counted { manager: Some(manager.to_owned()), objects: 1, bytes };
    }
    write.managers.insert(manager.to_owned());
    Verdict::listed(write)
}

fn judge_deletion(mut write: Write, old: &Value, size: usize) -> Verdict {
    let manager = main_manager(old);
    // A provisioner deletes a volume after its claim, and the garbage collector what is owned.
    let is_owned = old["metadata"]["ownerReferences"].is_array();
    let holds_data =
        write.object.as_ref().is_some_and(|id| id.is_container() && !id.is("persistentvolumes"));
    let is_of_person = Writers::tool_of(manager).is_some() || manager == UNKNOWN_MANAGER;
    if !(is_of_person || holds_data && !is_owned) {
        let bytes = -i64::try_from(size).unwrap_or(0);
        return Verdict::Counted { manager: Some(manager.to_owned()), objects: -1, bytes };
    }
    write.change = ChangeKind::Deleted;
    write.managers.insert(manager.to_owned());
    Verdict::listed(write)
}

fn judge_edit(mut write: Write, change: &ScannedChange, old: &Value, new: &Value) -> Verdict {
    if has_same_view(old, new) {
        // The second write of a revert belongs to the change that is already listed.
        if has_pending_handover(old) && !has_pending_handover(new) {
            return Verdict::Ignored;
        }
        return Verdict::counted(change.writer.clone());
    }

    let edit = attribute(old, new, &Writers::tools());
    let is_scaled_to_zero = new["spec"]["replicas"] == 0 && old["spec"]["replicas"] != 0;
    let has_no_author = edit.authors.is_empty();
    write.tool = edit.authors.iter().find_map(|manager| Writers::tool_of(manager));
    write.managers = edit.selected;
    if has_no_author && (is_scaled_to_zero || edit.left_out.contains(UNKNOWN_MANAGER)) {
        write.managers.extend(edit.left_out);
    } else if write.managers.is_empty() {
        return Verdict::counted(edit.left_out.first().cloned());
    }
    Verdict::listed(write)
}

impl Write {
    fn new(change: &ScannedChange, object: Option<ObjectId>) -> Self {
        let kind = match change.version {
            _ if change.is_deletion => ChangeKind::Deleted,
            1 => ChangeKind::Created,
            _ => ChangeKind::Changed,
        };
        Self {
            id: change.id,
            is_late: change.is_late,
            key: change.key.clone(),
            object,
            change: kind,
            tool: None,
            managers: BTreeSet::new(),
            release_status: [None, None],
            fields: None,
        }
    }

    /// Returns the namespace of the object, or its name if it is a namespace.
    pub(super) fn namespace(&self) -> Option<&str> {
        let name = ObjectKey::parse(&self.key)?;
        if name.is_namespace() { Some(name.name) } else { name.namespace }
    }
}
