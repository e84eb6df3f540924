//! Builds the report of a plan. With the undo instructions it is the receipt, which has no values.
//!
//! Created Kubernetes objects are deleted with kubectl, so that finalizers and allocators run.
//! `undelete --undo` reverts every other write.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::Revision;
use etcdr_schemas::report::undelete::{ObjectVerdict, UndoEntry, Verdict, WriteResult};
use etcdr_schemas::report::{LostObjects, UndeleteReport};

use super::Objects;
use super::plan::{Lost, Plan, object_verdict};
use super::undo::value_checksum;
use super::write::Outcome;

/// Names in one command. Linux limits the argument of `bash -c` to 128 KiB.
const MAX_NAMES_PER_COMMAND: usize = 200;

/// The commands that undo instructions start with, quoted for a shell.
#[derive(Debug, Clone)]
pub struct UndoTools {
    /// `kubectl`, with any flags that select the target.
    pub kubectl: String,
    /// The whole `undelete --undo` command for this receipt.
    pub undo: String,
}

impl Plan {
    /// Returns the report of a preview.
    #[must_use]
    pub fn preview(&self, objects: &Objects) -> UndeleteReport {
        UndeleteReport {
            from: objects.from.clone(),
            lost: group_by_kind(self.lost.iter().map(|write| &*write.object.key)),
            left: self.left as u64,
            replaced: self.lost.iter().filter(|write| write.replaces.is_some()).count() as u64,
            being_deleted: self.being_deleted.clone(),
            unread: objects.unread.clone(),
            objects: self.verdicts.clone(),
            not_found: objects.not_found.clone(),
            ..UndeleteReport::default()
        }
    }

    /// Turns a preview into a receipt. Without an outcome, it is the receipt to store before the
    /// first write, and covers all planned writes. `before` is etcd's revision at that time.
    #[must_use]
    pub fn receipt(
        &self,
        mut report: UndeleteReport,
        before: Revision,
        outcome: Option<&Outcome<'_>>,
        tools: &UndoTools,
    ) -> UndeleteReport {
        report.revision_before = Some(before);
        report.in_progress = outcome.is_none();
        if let Some(outcome) = outcome {
            self.add_results(&mut report, outcome);
        }

        let mut deletions = Vec::new();
        for write in &self.lost {
            let state = outcome.and_then(|outcome| outcome.states.get(&write.position));
            let may_exist = match state.map(|state| state.result) {
                Some(WriteResult::Conflict) => false,
                Some(WriteResult::DeletedAgain) => write.previous.is_some(),
                Some(_) => true,
                None => outcome.is_none(),
            };
            let revision = state.and_then(|state| state.revision);

            let name = ObjectKey::parse(&write.object.key).filter(suits_kubectl);
            match name.filter(|_| write.is_object && write.previous.is_none()) {
                _ if !may_exist => {}
                Some(name) => {
                    deletions.push(Deletion { write, name, is_certain: revision.is_some() });
                }
                None => report.undo_entries.push(UndoEntry {
                    key: STANDARD.encode(&write.object.key),
                    revision,
                    previous: write.previous,
                    value_checksum: revision.is_none().then(|| value_checksum(&write.object.value)),
                }),
            }
        }

        report.undo_commands.extend((!report.undo_entries.is_empty()).then(|| tools.undo.clone()));
        report.undo_commands.extend(kubectl_commands(&deletions, &tools.kubectl));
        report.undo_limits = undo_limits(&report.undo_entries, &deletions, before);
        report
    }

    fn add_results(&self, report: &mut UndeleteReport, outcome: &Outcome<'_>) {
        let mut missing = Vec::new();
        for write in &self.lost {
            let state = outcome.states.get(&write.position);
            let result = state.map_or(WriteResult::NotWritten, |state| state.result);
            if !matches!(result, WriteResult::Written | WriteResult::Confirmed) {
                missing.push(&*write.object.key);
            }
            if let Some(object) = report.objects.get_mut(write.position) {
                object.result = Some(result);
                object.reasons.extend(state.and_then(|state| state.reason.clone()));
            }
        }

        report.back = Some((self.lost.len() - missing.len()) as u64);
        report.overtaken = outcome.overtaken as u64;
        report.not_back = group_by_kind(missing);
    }
}

/// Groups keys by their kind and namespace.
pub fn group_by_kind<'k>(keys: impl IntoIterator<Item = &'k [u8]>) -> Vec<LostObjects> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for key in keys {
        let ObjectVerdict { kind, namespace, name, .. } =
            object_verdict(key, Verdict::Create, Vec::new());
        kinds.entry((kind, namespace)).or_default().push(name);
    }
    let group = |((kind, namespace), names)| LostObjects { kind, namespace, names };
    kinds.into_iter().map(group).collect()
}

/// A created object that kubectl can delete.
struct Deletion<'p> {
    write: &'p Lost,
    name: ObjectKey<'p>,
    /// Whether the write is known to have happened.
    is_certain: bool,
}

impl Deletion<'_> {
    fn is_container(&self) -> bool {
        self.name.is_namespace() || self.name.is_definition()
    }
}

fn kubectl_commands(deletions: &[Deletion<'_>], kubectl: &str) -> Vec<String> {
    // The undo must not erase a disk that was there before.
    let volumes = deletions.iter().filter_map(|deletion| deletion.write.erases_volume.as_deref());
    let retain = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;
    let mut commands: Vec<_> = volumes
        .filter(|volume| is_plain_word(volume))
        .map(|volume| format!("{kubectl} patch persistentvolumes {volume} -p {retain}"))
        .collect();
    commands.sort_unstable();
    commands.dedup();

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for deletion in deletions {
        let Deletion { name, .. } = deletion;
        let group = (deletion.is_container(), name.full_resource(), name.namespace);
        groups.entry(group).or_default().push(deletion);
    }

    for ((_, kind, namespace), group) in groups {
        let namespace = namespace.map(|name| format!(" -n {name}")).unwrap_or_default();
        // kubectl would wait for a claim until a later command has deleted the pods that use it.
        let wait = if kind.starts_with("persistentvolume") { " --wait=false" } else { "" };
        // An earlier command may have deleted an owner.
        let may_be_gone = group.iter().any(|it| it.write.has_owners || !it.is_certain);
        let lenient = if may_be_gone { " --ignore-not-found" } else { "" };

        for chunk in group.chunks(MAX_NAMES_PER_COMMAND) {
            let names = chunk.iter().map(|it| it.name.name).collect::<Vec<_>>().join(" ");
            commands.push(format!("{kubectl} delete {kind}{namespace} {names}{wait}{lenient}"));
        }
    }
    commands
}

fn undo_limits(entries: &[UndoEntry], deletions: &[Deletion<'_>], before: Revision) -> Vec<String> {
    let mut limits = Vec::new();
    if entries.iter().any(|entry| entry.previous.is_some()) {
        limits.push(format!(
            "Replaced values are read from etcd's history, which Kubernetes compacts after 5 \
             minutes. After that, undelete the replaced objects from the change archive at \
             @r{before}."
        ));
    }
    if !deletions.is_empty() {
        limits.push(
            "kubectl must be configured for this cluster. Anything that controllers and workloads \
             have done in the meantime is not undone."
                .to_owned(),
        );
    }
    if deletions.iter().any(|deletion| !deletion.is_certain) {
        limits.push(
            "Some writes may not have happened. kubectl deletes by name, so first check that no \
             other client has created these objects."
                .to_owned(),
        );
    }
    if deletions.iter().any(Deletion::is_container) {
        limits.push(
            "Deleting a namespace or a CRD also deletes any objects that have been added to it \
             since the undelete."
                .to_owned(),
        );
    }
    limits
}

/// Returns whether neither a shell nor kubectl can misread a part of the name.
fn suits_kubectl(object: &ObjectKey<'_>) -> bool {
    let parts = [object.group, Some(object.resource), object.namespace, Some(object.name)];
    parts.into_iter().flatten().all(is_plain_word)
}

fn is_plain_word(word: &str) -> bool {
    !word.starts_with('-') && word.chars().all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c))
}
