//! Describes the steps of a revert, what remains to be done, and the exit code.

use std::collections::BTreeMap;

use etcdr_revert::{Advice, ObjectId, Step};
use etcdr_schemas::message::quote;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{LeftOutWriter, NextStep, RevertOutcome, RevertedObject};
use etcdr_schemas::{ExitCode, Subcommand};

use super::PreparedRevert;
use super::commands::{Commands, helm_command, object_argument};
use crate::diff::{DiffRules, describe_edit};

/// The maximum number of objects that one printed command names.
const MAX_NAMED_OBJECTS: usize = 500;

/// The revert that the operator has requested, for the commands that repeat it.
pub struct RevertCommand<'a> {
    /// The flags of every command.
    pub commands: &'a Commands,
    /// The pinned names of the two points.
    pub points: [&'a str; 2],
    /// The flags that select the cluster and the writers.
    pub flags: Vec<String>,
    /// The flags that select the same cluster for Helm.
    pub helm_flags: Vec<String>,
    /// Whether `--partial` was given.
    pub is_partial: bool,
    /// Whether the requests were sent as more than dry runs.
    pub has_written: bool,
}

impl PreparedRevert {
    /// Returns the objects, with the values that `etcdr diff` would show.
    #[must_use]
    pub fn objects(&self, rules: &DiffRules) -> Vec<RevertedObject> {
        let mut objects = Vec::new();
        for step in &self.revert.steps {
            let id = step.id();
            let mut object = RevertedObject {
                kind: id.kind(),
                namespace: id.namespace.clone(),
                name: id.name.clone(),
                action: step.action(),
                outcome: step.outcome,
                reason: step.reason.clone(),
                fields: Vec::new(),
                more_fields: 0,
                conflicts: step.conflicts.clone(),
            };
            if let (Some(views), Some(stored)) = (&step.views, self.stored.get(id)) {
                let edit = describe_edit(rules, &stored.key, stored.is_encrypted, views.clone());
                (object.fields, object.more_fields) = (edit.fields, edit.more_fields);
            }
            objects.push(object);
        }
        objects
    }

    /// Returns the writers whose changes are not selected, the busiest first.
    #[must_use]
    pub fn left_out(&self) -> Vec<LeftOutWriter> {
        let mut writers = Vec::new();
        for (manager, objects) in &self.revert.left_out {
            writers.push(LeftOutWriter { manager: manager.clone(), objects: *objects });
        }
        writers.sort_by_key(|writer| std::cmp::Reverse(writer.objects));
        writers
    }

    fn has(&self, outcome: RevertOutcome) -> bool {
        self.revert.steps.iter().any(|step| step.outcome == outcome)
    }

    /// Returns the commands that continue the revert, in the order in which they should run.
    #[must_use]
    pub fn next_steps(&self, rules: &DiffRules, request: &RevertCommand<'_>) -> Vec<NextStep> {
        let RevertCommand { commands, points, .. } = request;
        let mut next = Vec::new();
        let mut unnamed = Vec::new();
        let mut unreadable = Vec::new();
        for advice in &self.revert.advice {
            match advice {
                Advice::Undelete(missing) => {
                    let why = "To bring back what only `undelete` can, first run this on a host \
                               that reaches etcd (see docs/how-to/restore-deleted-objects.md)";
                    for objects in by_namespace(missing.iter().collect()) {
                        let undelete = Subcommand::Undelete;
                        next.push(step(
                            why,
                            commands.for_objects(undelete, &points[..1], &objects, &[]),
                        ));
                    }
                }
                Advice::NameKind(id) => unnamed.push(id),
                Advice::Unreadable(id) => unreadable.push(id),
                other => next.extend(other_tool_step(other, &request.helm_flags)),
            }
        }

        next.extend(self.unreadable_steps(rules, unreadable, request));
        for objects in by_namespace(unnamed) {
            let command =
                commands.for_objects(Subcommand::Revert, points, &objects, &request.flags);
            next.push(step("To take the skipped steps despite their risk, preview them", command));
        }
        if self.plain_keys > 0 {
            let why =
                format!("To take back {} outside Kubernetes", counted(self.plain_keys, "key"));
            next.push(step(
                why,
                commands.for_selection(Subcommand::Diff, points, &rules.selector, &[]),
            ));
        }
        next.extend(self.repetition(rules, request));
        next
    }

    fn unreadable_steps(
        &self,
        rules: &DiffRules,
        objects: Vec<&ObjectId>,
        request: &RevertCommand<'_>,
    ) -> Vec<NextStep> {
        let RevertCommand { commands, points, .. } = request;
        let stored = |id: &ObjectId| self.stored.get(id);
        let (under_kms, others): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .partition(|id| stored(id).is_some_and(|object| object.is_under_kms));

        let mut next = Vec::new();
        for objects in by_namespace(under_kms) {
            let why = "To put back the earlier values that a KMS plugin has encrypted, run this \
                       on a host that reaches etcd";
            let flags = ["--replace".to_owned()];
            next.push(step(
                why,
                commands.for_objects(Subcommand::Undelete, &points[..1], &objects, &flags),
            ));
        }
        if others.iter().any(|id| stored(id).is_some_and(|object| object.is_encrypted)) {
            let flags =
                [&request.flags[..], &["--encryption-config".into(), "FILE".into()]].concat();
            let why = "To decrypt the values, pass the API server's --encryption-provider-config";
            next.push(step(
                why,
                commands.for_selection(Subcommand::Revert, points, &rules.selector, &flags),
            ));
        }
        next
    }

    /// Returns this command with the flags that it needs to go on.
    fn repetition(&self, rules: &DiffRules, request: &RevertCommand<'_>) -> Option<NextStep> {
        let is_blocked = self.revert.has_conflicts() && !request.is_partial;
        let (why, added): (_, &[&str]) = if request.has_written {
            if !self.has(RevertOutcome::Failed)
                && !self.has(RevertOutcome::Undone)
                && !self.has(RevertOutcome::Refused)
            {
                return None;
            }
            ("Once the causes are removed, preview what remains", &[])
        } else if !self.has(RevertOutcome::Planned) && !self.revert.needs_handover() {
            return None;
        } else if is_blocked {
            ("To revert all the rest, preview that", &["--partial"])
        } else if request.is_partial {
            ("To write", &["--partial", "--yes"])
        } else {
            ("To write", &["--yes"])
        };

        let mut flags = request.flags.clone();
        flags.extend(added.iter().map(|flag| (*flag).to_owned()));
        let commands = request.commands;
        Some(step(
            why,
            commands.for_selection(Subcommand::Revert, &request.points, &rules.selector, &flags),
        ))
    }

    /// Returns the exit code. `is_refused` is set if `--yes` wrote nothing because of conflicts.
    #[must_use]
    pub fn exit_code(&self, is_refused: bool) -> ExitCode {
        let is_clean = |step: &Step| {
            let is_done =
                [RevertOutcome::Planned, RevertOutcome::Written, RevertOutcome::Unchanged];
            is_done.contains(&step.outcome) && step.reason.is_none() && step.conflicts.is_empty()
        };
        let has_other_work = self.plain_keys > 0
            || self.revert.advice.iter().any(|advice| matches!(advice, Advice::Helm { .. }));

        if is_refused {
            ExitCode::NotCovered
        } else if self.has(RevertOutcome::Failed) || self.has(RevertOutcome::Undone) {
            ExitCode::Failed
        } else if self.revert.steps.is_empty()
            || has_other_work
            || !self.revert.steps.iter().all(is_clean)
        {
            ExitCode::Warnings
        } else {
            ExitCode::Done
        }
    }
}

fn step(why: impl Into<String>, command: String) -> NextStep {
    NextStep { why: why.into(), command }
}

fn other_tool_step(advice: &Advice, helm_flags: &[String]) -> Option<NextStep> {
    Some(match advice {
        Advice::Helm { record, previous } => {
            let record = record.helm_record()?;
            let mut command = helm_command(record.namespace, record.release, *previous);
            for flag in helm_flags {
                command = format!("{command} {}", quote(flag));
            }
            let why =
                format!("Helm has changed release {}, and must take that back", record.release);
            step(why, command)
        }
        Advice::ArgoCd(name) => step(
            format!("Argo CD would put the change back. Fix it in Git, or first suspend {name}"),
            format!("argocd app set {} --sync-policy none", quote(name)),
        ),
        Advice::Flux { kind, namespace, name } => step(
            format!("Flux would put the change back. Fix it in Git, or first suspend {name}"),
            format!("flux suspend {kind} {} -n {}", quote(name), quote(namespace)),
        ),
        Advice::Undelete(_) | Advice::NameKind(_) | Advice::Unreadable(_) => return None,
    })
}

/// Splits objects into the arguments of commands, those without a namespace first.
fn by_namespace(objects: Vec<&ObjectId>) -> Vec<Vec<&ObjectId>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for id in objects {
        // A comma would separate two names.
        if !object_argument(id).contains(',') {
            groups.entry(&id.namespace).or_default().push(id);
        }
    }
    groups.values().flat_map(|group| group.chunks(MAX_NAMED_OBJECTS)).map(<[_]>::to_vec).collect()
}
