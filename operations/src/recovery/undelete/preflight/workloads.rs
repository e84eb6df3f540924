//! The rules for workloads that would repeat work which may have been done since.

use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::report::undelete::ReasonCode;

use super::{Findings, Preflight, Subject};

pub(super) fn check(_: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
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
