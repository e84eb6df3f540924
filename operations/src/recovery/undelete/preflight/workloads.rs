//! Preflight rules for workloads that could repeat work done since the recovery point.

use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::report::undelete::ReasonCode;

use super::{CheckedObject, RuleFindings, UndeletePreflight};

/// Blocks an unfinished Job, and adds a note to an active CronJob or an unfinished pod.
pub(super) fn check_workload_rules(
    _: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    match subject.content.details() {
        Details::Job { is_finished: false } => findings.block(
            ReasonCode::RunsAgain,
            "it had not finished at the recovery point, so it would run again",
        ),
        Details::CronJob { is_suspended: false } => findings.note(
            ReasonCode::RunsAgain,
            "it may immediately start a Job for a run it missed since the recovery point",
        ),
        Details::Pod { is_finished: false } => findings.note(
            ReasonCode::RunsAgain,
            "it had not finished at the recovery point, so its containers may start again",
        ),
        _ => {}
    }
}
