//! Builds the preview and the receipt of an undelete. The receipt adds the undo instructions to the
//! preview, and contains no values.
//!
//! Created Kubernetes objects are deleted with kubectl, so that finalizers and allocators run.
//! `undelete --undo` reverts every other write.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::Revision;
use etcdr_schemas::report::undelete::{ObjectVerdict, UndeleteVerdict, UndoEntry, WriteResult};
use etcdr_schemas::report::{LostObjects, UndeleteReport};

use super::Objects;
use super::plan::{PendingWrite, Plan, object_verdict};
use super::undo::value_checksum;
use super::write::Outcome;

/// The maximum number of names in one kubectl command. Linux limits the argument of `bash -c` to
/// 128 KiB.
const MAX_NAMES_PER_COMMAND: usize = 200;

/// The shell-quoted commands from which the undo instructions are built.
#[derive(Debug, Clone)]
pub struct UndoTools {
    /// `kubectl`, with any flags that select the target cluster.
    pub kubectl: String,
    /// The complete `undelete --undo` command for this receipt.
    pub undo: String,
}

impl Plan {
    /// Returns a report of the planned writes, without results or undo instructions.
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

    /// Turns a preview into a receipt by adding the results and the undo instructions.
    ///
    /// If `outcome` is `None`, the receipt covers all planned writes, and is meant to be stored
    /// before the first write. `before` is etcd's revision before the first write.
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
            self.add_results_to_report(&mut report, outcome);
        }

        let mut deletions = Vec::new();
        for write in &self.lost {
            let state = outcome.and_then(|outcome| outcome.write_states.get(&write.verdict_index));
            let may_exist = match state.map(|state| state.result) {
                Some(WriteResult::Conflict) => false,
                Some(WriteResult::DeletedAgain) => write.replaced_version.is_some(),
                Some(_) => true,
                None => outcome.is_none(),
            };
            let revision = state.and_then(|state| state.revision);

            let name = ObjectKey::parse(&write.object.key).filter(is_safe_for_kubectl);
            match name.filter(|_| write.is_kubernetes_object && write.replaced_version.is_none()) {
                _ if !may_exist => {}
                Some(name) => {
                    deletions.push(KubectlDeletion {
                        write,
                        name,
                        is_write_certain: revision.is_some(),
                    });
                }
                None => report.undo_entries.push(UndoEntry {
                    key: STANDARD.encode(&write.object.key),
                    revision,
                    previous: write.replaced_version,
                    value_checksum: revision.is_none().then(|| value_checksum(&write.object.value)),
                }),
            }
        }

        report.undo_commands.extend((!report.undo_entries.is_empty()).then(|| tools.undo.clone()));
        report.undo_commands.extend(kubectl_delete_commands(&deletions, &tools.kubectl));
        report.undo_limits = undo_caveats(&report.undo_entries, &deletions, before);
        report
    }

    /// Adds the result of each write, and the totals, to `report`.
    fn add_results_to_report(&self, report: &mut UndeleteReport, outcome: &Outcome<'_>) {
        let mut not_restored = Vec::new();
        for write in &self.lost {
            let state = outcome.write_states.get(&write.verdict_index);
            let result = state.map_or(WriteResult::NotWritten, |state| state.result);
            if !matches!(result, WriteResult::Written | WriteResult::Confirmed) {
                not_restored.push(&*write.object.key);
            }
            if let Some(object) = report.objects.get_mut(write.verdict_index) {
                object.result = Some(result);
                object.reasons.extend(state.and_then(|state| state.reason.clone()));
            }
        }

        report.back = Some((self.lost.len() - not_restored.len()) as u64);
        report.overtaken = outcome.overtaken as u64;
        report.not_back = group_by_kind(not_restored);
    }
}

/// Groups keys by their kind and namespace.
pub fn group_by_kind<'k>(keys: impl IntoIterator<Item = &'k [u8]>) -> Vec<LostObjects> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for key in keys {
        let ObjectVerdict { kind, namespace, name, .. } =
            object_verdict(key, UndeleteVerdict::Create, Vec::new());
        kinds.entry((kind, namespace)).or_default().push(name);
    }
    let group = |((kind, namespace), names)| LostObjects { kind, namespace, names };
    kinds.into_iter().map(group).collect()
}

/// A created object that kubectl can delete.
struct KubectlDeletion<'p> {
    write: &'p PendingWrite,
    name: ObjectKey<'p>,
    /// Whether the object is known to have been written.
    is_write_certain: bool,
}

impl KubectlDeletion<'_> {
    /// Returns `true` for a namespace or a CRD, whose deletion also deletes the objects in it.
    fn is_namespace_or_crd(&self) -> bool {
        self.name.is_namespace() || self.name.is_definition()
    }
}

/// Returns the kubectl commands that delete the created objects, with namespaces and CRDs last.
fn kubectl_delete_commands(deletions: &[KubectlDeletion<'_>], kubectl: &str) -> Vec<String> {
    // Retain the volumes first, because the undo must not erase a disk that already existed.
    let volumes =
        deletions.iter().filter_map(|deletion| deletion.write.volume_erased_on_delete.as_deref());
    let retain = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;
    let mut commands: Vec<_> = volumes
        .filter(|volume| is_safe_argument(volume))
        .map(|volume| format!("{kubectl} patch persistentvolumes {volume} -p {retain}"))
        .collect();
    commands.sort_unstable();
    commands.dedup();

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for deletion in deletions {
        let KubectlDeletion { name, .. } = deletion;
        let group = (deletion.is_namespace_or_crd(), name.full_resource(), name.namespace);
        groups.entry(group).or_default().push(deletion);
    }

    for ((_, kind, namespace), group) in groups {
        let namespace = namespace.map(|name| format!(" -n {name}")).unwrap_or_default();
        // kubectl would wait for a claim until a later command has deleted the pods that use it.
        let wait_flag = if kind.starts_with("persistentvolume") { " --wait=false" } else { "" };
        // An earlier command may have deleted an owner.
        let may_be_gone =
            group.iter().any(|deletion| deletion.write.has_owners || !deletion.is_write_certain);
        let ignore_flag = if may_be_gone { " --ignore-not-found" } else { "" };

        for chunk in group.chunks(MAX_NAMES_PER_COMMAND) {
            let names =
                chunk.iter().map(|deletion| deletion.name.name).collect::<Vec<_>>().join(" ");
            commands.push(format!(
                "{kubectl} delete {kind}{namespace} {names}{wait_flag}{ignore_flag}"
            ));
        }
    }
    commands
}

/// Returns the caveats that apply to the undo instructions.
fn undo_caveats(
    entries: &[UndoEntry],
    deletions: &[KubectlDeletion<'_>],
    before: Revision,
) -> Vec<String> {
    let mut limits = Vec::new();
    if entries.iter().any(|entry| entry.previous.is_some()) {
        limits.push(format!(
            "Replaced values are read from etcd's history, which Kubernetes compacts after 5 \
             minutes. After that, use undelete --replace to restore them from the change archive \
             at @r{before}."
        ));
    }
    if !deletions.is_empty() {
        limits.push(
            "kubectl must be configured for this cluster. Anything that controllers and workloads \
             have done in the meantime is not undone."
                .to_owned(),
        );
    }
    if deletions.iter().any(|deletion| !deletion.is_write_certain) {
        limits.push(
            "Some writes may not have happened. kubectl deletes by name, so first check that no \
             other client has created these objects."
                .to_owned(),
        );
    }
    if deletions.iter().any(KubectlDeletion::is_namespace_or_crd) {
        limits.push(
            "Deleting a namespace or a CRD also deletes any objects that have been added to it \
             since the undelete."
                .to_owned(),
        );
    }
    limits
}

/// Returns `true` if neither a shell nor kubectl can misinterpret any part of the object's name.
fn is_safe_for_kubectl(object: &ObjectKey<'_>) -> bool {
    let parts = [object.group, Some(object.resource), object.namespace, Some(object.name)];
    parts.into_iter().flatten().all(is_safe_argument)
}

fn is_safe_argument(word: &str) -> bool {
    !word.starts_with('-') && word.chars().all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c))
}
