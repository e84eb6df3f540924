//! Decides what a run does and what the operator types next, without side effects.

mod advice;
mod choice;
mod instructions;
mod relocation;
mod repairs;
mod vetting;

use etcdr_schemas::ExitCode;
use etcdr_upkeep::exit_code::with_warnings;

pub(crate) use self::relocation::{OLD_CLUSTER_RUNS, join_of_peer};
use super::assessment::{Assessment, Cause, Problem};
use super::plan::stages::{Stage, list_stages};
use super::plan::{RecoveryPlan, SourceChoiceReason, TaskObjection};
use super::preflight::Checks;
use super::probe::facts::RecoveryFacts;
use super::request::{Action, Mode, Request};
use super::step::{Place, Step};

/// A request, with the facts and their assessment. All advice is derived from these three.
#[derive(Clone, Copy)]
pub(crate) struct Case<'a> {
    pub(crate) request: &'a Request,
    pub(crate) facts: &'a RecoveryFacts,
    pub(crate) assessment: &'a Assessment,
}

/// What a run does. The instructions and the exit code follow from it.
#[derive(Debug)]
pub(crate) enum Decision {
    /// The cluster needs no recovery. The steps only offer what else etcdr can do.
    NothingToDo(Vec<Step>),
    /// The operator first tries to bring etcd back on its own data.
    FixCause {
        cause: Cause,
        steps: Vec<Step>,
        /// `true` if that should end the outage, and nothing else was asked for.
        is_enough: bool,
        /// The decision that applies if the steps do not help.
        otherwise: Box<Self>,
    },
    /// The operator must choose between these options.
    Choose(Vec<Step>),
    /// etcdr runs these stages.
    Execute(Vec<Stage>),
    /// The operator types these steps.
    Type {
        steps: Vec<Step>,
        /// `true` if they carry out the request, and `false` if they replace it.
        is_requested: bool,
    },
    /// The request cannot be carried out as it is.
    Refuse {
        reason: Refusal,
        /// The way forward.
        instead: Box<Self>,
    },
}

/// The reason why a request is not carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// A check has failed, with the error in [`Checks::failure`].
    CheckFailed,
    /// A declaration about clients is missing. Contains its flag and the reason.
    NoConsent(String),
    /// Data that cannot be evaluated may be newer than the result.
    Unevaluated,
    /// The name of the source could mean other data.
    Ambiguous,
    /// `--yes` was passed for a backup that etcdr has chosen, and that may be forged.
    Unverified,
    /// `--yes` was passed on a host whose etcd only the operator can control.
    NotAutomated,
    /// `--yes` was passed on a blank machine, without the member that it is to take over.
    MoveNotRequested,
}

/// Decides on a plan, given the results of its checks.
pub(crate) fn decide(case: Case<'_>, plan: &RecoveryPlan, checks: &Checks) -> Decision {
    let Case { request, facts, .. } = case;
    let decision = match case.find_refusal(plan, checks) {
        Some(reason) => Decision::Refuse { reason, instead: Box::new(case.preview(plan, checks)) },
        None if plan.is_ordered => return Decision::Execute(list_stages(facts, plan)),
        None => case.preview(plan, checks),
    };

    let Some(cause) = case.cause_to_fix().cloned() else { return decision };
    let is_enough = cause.fault.is_known_and_local()
        && cause.start.allows_start()
        && request.mode == Mode::Diagnose
        && !request.force
        && !checks.omissions.need_attention();
    let steps = case.fix_cause(&cause);
    let steps = case.vet(&steps, None).unwrap_or(steps);
    Decision::FixCause { cause, steps, is_enough, otherwise: Box::new(decision) }
}

impl Decision {
    /// Returns the exit code, unless a failed check or the execution has its own. `has_doubts`
    /// means that the source may not be what the operator expects.
    pub(crate) fn exit_code(&self, has_doubts: bool) -> ExitCode {
        match self {
            Self::Execute(_) => ExitCode::Done,
            Self::Type { is_requested, .. } => {
                with_warnings(ExitCode::Done, !is_requested || has_doubts)
            }
            Self::NothingToDo(_) | Self::Choose(_) => ExitCode::Warnings,
            Self::FixCause { otherwise, .. } => otherwise.exit_code(has_doubts),
            Self::Refuse { reason, .. } => match reason {
                Refusal::CheckFailed => ExitCode::Warnings,
                Refusal::NoConsent(_)
                | Refusal::Unevaluated
                | Refusal::Ambiguous
                | Refusal::Unverified
                | Refusal::NotAutomated
                | Refusal::MoveNotRequested => ExitCode::NotCovered,
            },
        }
    }

    /// Returns the steps to type, apart from those that fix a cause.
    pub(crate) fn steps(&self) -> &[Step] {
        match self {
            Self::NothingToDo(steps) | Self::Choose(steps) | Self::Type { steps, .. } => steps,
            Self::FixCause { otherwise: next, .. } | Self::Refuse { instead: next, .. } => {
                next.steps()
            }
            Self::Execute(_) => &[],
        }
    }

    /// Returns `true` if [`Self::steps`] are something other than the request.
    pub(crate) fn replaces_request(&self) -> bool {
        match self {
            Self::NothingToDo(_) | Self::Choose(_) => true,
            Self::Type { is_requested, .. } => !is_requested,
            Self::FixCause { otherwise: next, .. } | Self::Refuse { instead: next, .. } => {
                next.replaces_request()
            }
            Self::Execute(_) => false,
        }
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refuse { reason, .. } => Some(reason),
            Self::FixCause { otherwise, .. } => otherwise.refusal(),
            Self::NothingToDo(_) | Self::Choose(_) | Self::Execute(_) | Self::Type { .. } => None,
        }
    }
}

impl Case<'_> {
    /// Returns the cause that the operator fixes first, unless a source or an action is named.
    fn cause_to_fix(&self) -> Option<&Cause> {
        if self.request.action != Action::Recover {
            return None;
        }
        self.assessment.cause.as_ref()
    }

    fn find_refusal(self, plan: &RecoveryPlan, checks: &Checks) -> Option<Refusal> {
        let Self { request, facts, .. } = self;
        let is_blocked = checks.omissions.blockers().is_some();
        let is_undisputed = plan.objection.is_none();
        let failure = if checks.failure.is_some() { Some(Refusal::CheckFailed) } else { None };
        let unverified = TaskObjection::SourceChoiceRequired(SourceChoiceReason::Unverified);

        match request.mode {
            Mode::Execute if plan.is_ordered => {
                if failure.is_some() {
                    return failure;
                }
                if is_blocked {
                    return Some(Refusal::Unevaluated);
                }
                if checks.ambiguity().is_some() {
                    return Some(Refusal::Ambiguous);
                }
                checks.impact_of(&plan.task).missing_consent(request).map(Refusal::NoConsent)
            }
            Mode::Execute if plan.objection == Some(unverified) => Some(Refusal::Unverified),
            Mode::Execute => match &facts.proposal {
                Some(proposal) if proposal.is_bare => Some(Refusal::MoveNotRequested),
                Some(_) => failure,
                None if !plan.task.is_supported(facts) => Some(Refusal::NotAutomated),
                None if is_undisputed => Some(Refusal::Unevaluated),
                None => None,
            },
            Mode::DryRun if is_blocked && is_undisputed => {
                if checks.impact_of(&plan.task).needs_lease_choice(request) {
                    return None;
                }
                Some(Refusal::Unevaluated)
            }
            Mode::DryRun if is_undisputed && checks.ambiguity().is_some() => {
                Some(Refusal::Ambiguous)
            }
            Mode::DryRun | Mode::Diagnose => failure,
        }
    }

    /// Returns what the operator types, if this run changes nothing.
    fn preview(self, plan: &RecoveryPlan, checks: &Checks) -> Decision {
        let Self { request, facts, assessment } = self;
        let problem = assessment.after_move;
        // Data that cannot be evaluated has its own way forward, unless a key has only hidden it.
        let is_named = request.action != Action::Recover;
        if let Some(ambiguity) = checks.ambiguity()
            && plan.objection.is_none()
            && (checks.omissions.blockers().is_none() || is_named && ambiguity.unverified.is_some())
            && facts.proposal.is_none()
        {
            return Decision::Choose(self.meanings_of_name(ambiguity));
        }

        let mut steps = match plan.objection {
            Some(TaskObjection::WrongRemedy) => self.advise(problem),
            Some(TaskObjection::ForeignBackup) => self.foreign_backup_steps(),
            Some(TaskObjection::SourceChoiceRequired(reason)) => self.source_choices(reason),
            None if checks.failure.is_some() => self.lift_veto(&plan.task),
            None => self.requested_steps(&plan.task, checks),
        };
        let is_wrong_remedy = plan.objection == Some(TaskObjection::WrongRemedy);
        if !is_wrong_remedy && checks.omissions.need_upload(facts) {
            steps.insert(0, self.upload_step());
        }

        // The steps that fix a cause precede these.
        let repaired = match self.cause_to_fix() {
            Some(cause) if cause.start.allows_start() => Some(&cause.fault),
            _ => None,
        };
        let detour = self.vet(&steps, repaired);
        let is_requested = detour.is_none();
        let steps = detour.unwrap_or(steps);

        if let Some(proposal) = &facts.proposal {
            return Decision::Choose(self.offer_rehearsal(self.propose_move(proposal, steps)));
        }
        let steps = self.offer_rehearsal(steps);
        match plan.objection {
            Some(TaskObjection::WrongRemedy) if problem == Problem::Healthy => {
                if facts.are_backups_from_clone {
                    Decision::Choose(steps)
                } else {
                    Decision::NothingToDo(steps)
                }
            }
            Some(TaskObjection::WrongRemedy) => Decision::Type { steps, is_requested: false },
            Some(TaskObjection::ForeignBackup | TaskObjection::SourceChoiceRequired(_)) => {
                Decision::Choose(steps)
            }
            None if checks.impact_of(&plan.task).needs_lease_choice(request) => {
                Decision::Choose(steps)
            }
            None => Decision::Type { steps, is_requested },
        }
    }

    /// Returns the step that executes `action` on this host.
    fn order(self, why: impl Into<String>, action: Action) -> Step {
        Step::recover(Place::ThisHost, why, self.request.follow_up(action).confirmed())
    }

    /// Returns the request for a new diagnosis.
    fn diagnosis(self) -> Request {
        self.request.follow_up(Action::Recover)
    }

    fn check_again(self, why: impl Into<String>) -> Step {
        Step::recover(Place::ThisHost, why, self.diagnosis())
    }
}
