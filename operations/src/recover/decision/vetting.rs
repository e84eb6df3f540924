//! Keeps a command from being printed if the facts already show that it would be refused.

use etcdr_schemas::Diagnose as _;

use super::Case;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::assessment::faults::Fault;
use crate::recover::plan::vetoes::{Veto, find_vetoes};
use crate::recover::plan::{RecoveryTask, check_no_split_brain, plan_recovery};
use crate::recover::request::{Mode, RecoveryRequest};
use crate::recover::step::{Place, Step};

impl Case<'_> {
    /// Returns the way around the first of `steps` that this host would refuse, or `None` if there
    /// is no such step. The operator has `repaired` a fault before the steps.
    pub(super) fn vet(self, steps: &[Step], repaired: Option<&Fault>) -> Option<Vec<Step>> {
        let (index, order, veto) = steps.iter().enumerate().find_map(|(index, step)| {
            let order = step.request.as_deref().filter(|it| it.mode == Mode::Execute)?;
            let order = Some(order).filter(|_| step.place == Place::ThisHost)?;
            let is_lifted = |veto: &Veto| is_lifted(veto, repaired, steps.iter().take(index));
            Some((index, order, self.vetoes_of(order).into_iter().find(|it| !is_lifted(it))?))
        })?;
        // The later steps on this host depend on the refused one.
        let later = steps.iter().skip(index + 1).filter(|step| step.place != Place::ThisHost);
        let earlier = steps.iter().take(index).cloned();
        Some(earlier.chain(self.explain_veto(order, &veto)).chain(later.cloned()).collect())
    }

    /// Returns the repair that the requested `task` waits for, unless it is that of the cause.
    pub(super) fn lift_veto(self, task: &RecoveryTask) -> Vec<Step> {
        let Self { request, facts, assessment } = self;
        let fault = find_vetoes(request, facts, task).into_iter().next().and_then(|it| it.fault);
        let fault = fault.filter(|_| assessment.cause.is_none());
        let mut steps = fault.map(|it| self.repair_without_start(&it)).unwrap_or_default();
        if steps.last().is_some_and(|step| step.request.is_none()) {
            let preview = RecoveryRequest { mode: Mode::Diagnose, ..request.clone() };
            steps.push(Step::recover(Place::ThisHost, "Then check again:", preview));
        }
        steps
    }

    /// Returns what the command `order` would be refused for, by the functions that it runs itself.
    fn vetoes_of(self, order: &RecoveryRequest) -> Vec<Veto> {
        let Self { request, facts, assessment } = self;
        let order = &RecoveryRequest { left_behind: request.left_behind.clone(), ..order.clone() };
        let task = match plan_recovery(order, facts, assessment) {
            Ok(plan) => plan.task,
            Err(error) => return vec![Veto::new(error)],
        };

        let unevaluated = task.omissions(order, facts, &[]).blockers();
        let mut vetoes =
            Vec::from_iter(check_no_split_brain(order, facts, &task).err().map(Veto::new));
        vetoes.extend(find_vetoes(order, facts, &task));
        vetoes.extend(unevaluated.map(RecoverError::Unevaluated).map(Veto::new));
        vetoes
    }

    /// Returns the reason for a veto, any repair, and the preview of the refused command.
    fn explain_veto(self, order: &RecoveryRequest, Veto { error, fault }: &Veto) -> Vec<Step> {
        let repair = fault.as_ref().map(|it| self.repair_without_start(it)).unwrap_or_default();
        let reason = format!("`{}` would fail now: {error}.", order.to_command());
        let reason = if repair.is_empty() {
            format!("{reason} {}", error.diagnosis().next)
        } else {
            reason
        };

        let preview = RecoveryRequest { mode: Mode::Diagnose, ..order.clone() };
        let again = Step::recover(Place::ThisHost, "Then check it with this preview:", preview);
        [Step::text(reason)].into_iter().chain(repair).chain([again]).collect()
    }
}

/// Returns `true` if the repair or the `earlier` steps remove the reason for a veto.
fn is_lifted<'s>(
    veto: &Veto,
    repaired: Option<&Fault>,
    earlier: impl Iterator<Item = &'s Step> + Clone,
) -> bool {
    if let Error::OthersRun(names) = &veto.error {
        let is_stopped =
            |name: &String| earlier.clone().any(|it| it.place == Place::Member(name.clone()));
        return names.iter().all(is_stopped);
    }
    veto.fault.as_ref().zip(repaired).is_some_and(|(fault, other)| fault.code() == other.code())
}
