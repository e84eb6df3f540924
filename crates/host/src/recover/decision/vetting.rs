//! Keeps a command from being printed if the facts already show that it would be refused.

use etcdr_schemas::Diagnose as _;

use super::Case;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::assessment::faults::Fault;
use crate::recover::plan::vetoes::{Veto, find_vetoes};
use crate::recover::plan::{RecoveryTask, check_no_split_brain, plan_recovery};
use crate::recover::request::{Mode, Request};
use crate::recover::step::{Place, Step};

impl Case<'_> {
    /// Returns the way around the first of `steps` that this host would refuse, or `None` if there
    /// is no such step. The operator has `repaired` a fault before the steps.
    pub(super) fn vet(self, steps: &[Step], repaired: Option<&Fault>) -> Option<Vec<Step>> {
        for (index, step) in steps.iter().enumerate() {
            let Some(order) = step.request_to_execute_here() else { continue };
            let earlier = &steps[..index];
            let vetoes = self.vetoes_of(order);
            let Some(veto) = vetoes.iter().find(|veto| !is_lifted(veto, repaired, earlier)) else {
                continue;
            };

            let mut detour = earlier.to_vec();
            detour.extend(self.explain_veto(order, veto));
            // The later steps on this host depend on the refused one.
            let later = steps.iter().skip(index + 1);
            detour.extend(later.filter(|step| step.place != Place::ThisHost).cloned());
            return Some(detour);
        }
        None
    }

    /// Returns the repair that the requested `task` waits for, unless it is that of the cause.
    pub(super) fn lift_veto(self, task: &RecoveryTask) -> Vec<Step> {
        let Self { request, facts, assessment } = self;
        if assessment.cause.is_some() {
            return Vec::new();
        }
        let vetoes = find_vetoes(request, facts, task);
        let Some(Veto { fault: Some(fault), .. }) = vetoes.first() else { return Vec::new() };

        let mut steps = self.repair_without_start(fault);
        if steps.last().is_some_and(|step| step.request.is_none()) {
            let preview = Request { mode: Mode::Diagnose, ..request.clone() };
            steps.push(Step::recover(Place::ThisHost, "Then check again:", preview));
        }
        steps
    }

    /// Returns what the command `order` would be refused for, by the functions that it runs itself.
    fn vetoes_of(self, order: &Request) -> Vec<Veto> {
        let Self { request, facts, assessment } = self;
        let order = &Request { choice: request.choice.clone(), ..order.clone() };
        let task = match plan_recovery(order, facts, assessment) {
            Ok(plan) => plan.task,
            Err(error) => return vec![Veto::new(error)],
        };

        let mut vetoes = Vec::new();
        if let Err(error) = check_no_split_brain(order, facts, &task) {
            vetoes.push(Veto::new(error));
        }
        vetoes.extend(find_vetoes(order, facts, &task));
        if let Some(names) = task.omissions(order, facts, &[]).blockers() {
            vetoes.push(Veto::new(RecoverError::Unevaluated(names)));
        }
        vetoes
    }

    /// Returns the reason for a veto, any repair, and the preview of the refused command.
    fn explain_veto(self, order: &Request, Veto { error, fault }: &Veto) -> Vec<Step> {
        let repair = match fault {
            Some(fault) => self.repair_without_start(fault),
            None => Vec::new(),
        };
        let mut reason = format!("`{}` would fail now: {error}.", order.to_command());
        if repair.is_empty() {
            reason += &format!(" {}", error.diagnosis().next);
        }

        let preview = Request { mode: Mode::Diagnose, ..order.clone() };
        let mut steps = vec![Step::text(reason)];
        steps.extend(repair);
        steps.push(Step::recover(Place::ThisHost, "Then check it with this preview:", preview));
        steps
    }
}

/// Returns `true` if the repair or the `earlier` steps remove the reason for a veto.
fn is_lifted(veto: &Veto, repaired: Option<&Fault>, earlier: &[Step]) -> bool {
    if let Error::OthersRun(names) = &veto.error {
        let mut hosts = names.iter().map(|name| Place::Member(name.clone()));
        return hosts.all(|host| earlier.iter().any(|step| step.place == host));
    }
    let (Some(fault), Some(repaired)) = (&veto.fault, repaired) else { return false };
    fault.code() == repaired.code()
}
