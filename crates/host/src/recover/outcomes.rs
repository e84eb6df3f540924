//! What an execution has done, and what it leaves to the operator.

use etcdr_schemas::report::RecoverStep;

use super::omissions::Omissions;
use super::plan::RestoreSource;
use super::step::Step;

/// The result of a whole execution. Its report has no other source.
pub(crate) struct Outcomes {
    /// What the stages have done, in order.
    pub(crate) steps: Vec<RecoverStep>,
    /// What is left to the operator, most urgent first.
    pub(crate) follow_ups: Vec<FollowUp>,
    /// `true` if this host's member, and whatever depends on it, was confirmed to work.
    pub(crate) is_running: bool,
    /// The source that was verified.
    pub(crate) source: Option<RestoreSource>,
    pub(crate) omissions: Omissions,
    /// `true` if `--undo` has something to return to.
    pub(crate) can_undo: bool,
}

/// The result of one stage.
#[derive(Default)]
pub(crate) struct Done {
    /// What the stage has done and observed, in sentences. Empty if there was nothing to do.
    pub(crate) did: Vec<String>,
    /// What is left to the operator and cannot wait, because clients have no cluster until then.
    pub(crate) urgent: Vec<FollowUp>,
    pub(crate) left: Vec<FollowUp>,
    /// `true` if the stage completes a recovery whose result has been confirmed.
    pub(crate) is_running: bool,
}

/// Something that is left to the operator.
#[derive(Debug, Clone)]
pub(crate) enum FollowUp {
    /// A task that has no command to copy.
    Task(String),
    /// A step without which the recovery is not complete.
    Required(Step),
    /// A step that belongs to a task, or that is only offered.
    Offered(Step),
}

impl FollowUp {
    pub(crate) fn to_step(&self) -> Step {
        match self {
            Self::Task(task) => Step::text(task),
            Self::Required(step) | Self::Offered(step) => step.clone(),
        }
    }

    /// Returns `true` if the recovery is not complete without this.
    pub(crate) const fn is_required(&self) -> bool {
        matches!(self, Self::Task(_) | Self::Required(_))
    }
}

impl Done {
    pub(crate) fn with(sentence: impl Into<String>) -> Self {
        Self { did: vec![sentence.into()], ..Self::default() }
    }

    pub(crate) fn leaving(left: impl IntoIterator<Item = FollowUp>) -> Self {
        Self { left: left.into_iter().collect(), ..Self::default() }
    }

    /// Adds tasks for the operator.
    pub(crate) fn and_tasks(mut self, tasks: impl IntoIterator<Item = String>) -> Self {
        self.left.extend(tasks.into_iter().map(FollowUp::Task));
        self
    }

    /// Adds tasks that cannot wait.
    pub(crate) fn and_urgent_tasks(mut self, tasks: impl IntoIterator<Item = String>) -> Self {
        self.urgent.extend(tasks.into_iter().map(FollowUp::Task));
        self
    }

    /// Returns what cannot wait, then the steps that complete the cluster, and then the rest.
    pub(crate) fn into_follow_ups(self) -> Vec<FollowUp> {
        let Self { urgent, mut left, .. } = self;
        left.sort_by_key(|follow_up| !matches!(follow_up, FollowUp::Required(_)));
        [urgent, left].concat()
    }

    /// Adds the result of a later part of the same stage.
    pub(crate) fn and(mut self, later: Self) -> Self {
        self.did.extend(later.did);
        self.urgent.extend(later.urgent);
        self.left.extend(later.left);
        Self { is_running: self.is_running || later.is_running, ..self }
    }

    pub(crate) fn running(self) -> Self {
        Self { is_running: true, ..self }
    }
}
