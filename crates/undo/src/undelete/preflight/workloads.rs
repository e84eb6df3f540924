//! Preflight rules for workloads that could repeat work done since the recovery point.
//!
//! Only Jobs, CronJobs and pods record completed work in their status. The controllers of the other
//! workloads compute the status from the pods that exist.

use etcdr_restore_engine::kubernetes::facts::{Details, Task};
use etcdr_schemas::report::undelete::ReasonCode;

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::undelete::cron_job::DueRun;

/// Blocks an unfinished Job, and warns about a CronJob or a pod that may run a task a second time.
pub(super) fn check_workload_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    match subject.content.details() {
        Details::Job { is_finished: false } => findings.block(
            ReasonCode::RunsAgain,
            "it had not finished at the recovery point, so it would run again",
        ),
        Details::CronJob { is_suspended: false } => check_cron_job(preflight, subject, findings),
        Details::Pod { is_finished: false } => {
            let text =
                "it had not finished at the recovery point, so its containers may start again";
            if subject.content.task.as_deref() == Some(&Task::Once) {
                findings.warn(ReasonCode::RunsAgain, format!("{text} and repeat their work"));
            } else {
                findings.note(ReasonCode::RunsAgain, text);
            }
        }
        _ => {}
    }
}

fn check_cron_job(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    let due_run = DueRun::find(&preflight.candidates[subject.index], preflight.options.now);
    let Some(run) = due_run.filter(|run| preflight.live_content(&run.job_key).is_none()) else {
        let text = "it is not suspended, so it starts a Job whenever a run is due";
        return findings.note(ReasonCode::RunsAgain, text);
    };

    let text = format!(
        "it immediately starts the run of {}, even if that run already took place after the \
         recovery point. To avoid a repeat, choose the point just before the deletion",
        run.scheduled_at.format("%Y-%m-%d %H:%M UTC")
    );
    findings.warn(ReasonCode::RunsAgain, text);
}
