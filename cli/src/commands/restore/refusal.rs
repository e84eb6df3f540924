//! Runs the checks that can refuse a restore, and adds the commands that override a refusal.

use etcdr_recovery::Error;
use etcdr_recovery::restore::{self, PlannedRestore, RestoreRefusal, old_cluster};
use etcdr_schemas::{Message, Notice, NoticeKind, message};

use super::Args;
use crate::commands::rerun::CommandLine;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::{context, scratch};

/// Checks that the planned restore does no harm, and returns the notices of the checks. A dry run
/// only reports a refusal, because it usually precedes stopping the cluster.
pub(super) async fn check(
    args: &Args,
    planned: &PlannedRestore,
    global: &Global,
) -> Result<Vec<Notice>> {
    let plan = planned.report();
    let mut notices = Vec::new();
    if args.has_fixed_bump && plan.bump.is_some() {
        let checked = restore::check_fixed_bump(plan, args.skip_hash_check, &global.settings);
        Box::pin(checked).await.map_err(Error::Restore)?;
    }
    if args.force {
        return Ok(notices);
    }

    if let Err(refusal) = restore::check_no_nested_data(plan) {
        if !args.dry_run && !args.like_etcdutl {
            return Err(with_override_commands(refusal, args));
        }
        notices.push(NoticeKind::RestoreNestedData.with(format!(
            "{refusal}. If etcd uses that directory, it keeps serving its old data."
        )));
    }

    // Scripts for etcdutl restore every member into a new directory before they stop etcd.
    let is_staged = args.like_etcdutl && plan.members.len() > 1;
    let new_file = &scratch::create_file_in_temp_dir;
    let checked =
        old_cluster::check_stopped(planned, is_staged, &global.settings, new_file, context::now());
    match Box::pin(checked).await {
        Ok(note) => notices.extend(note),
        Err(refusal) if args.dry_run => notices.push(
            NoticeKind::RestoreOldCluster
                .with(format!("The restore would be refused now, because {refusal}.")),
        ),
        Err(refusal) => return Err(with_override_commands(refusal, args)),
    }
    Ok(notices)
}

/// Returns `true` if the failure is a refusal, which another source or repository would not fix.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.downcast_ref(), Some(Error::Restore(_)))
}

fn with_override_commands(refusal: RestoreRefusal, args: &Args) -> Failure {
    let rerun = CommandLine::current().into_command();

    let mut advice = Message::default();
    if let RestoreRefusal::NestedData { nested, .. } = &refusal
        && args.targets.data_dir.is_some()
    {
        let mut command = rerun.clone();
        command.remove_flag("--data-dir");
        command.args.retain(|word| {
            word != "--replace" && !word.trim_start_matches('\'').starts_with("--data-dir=")
        });
        let command = command.args(["--replace", "--data-dir"]).value(nested.display());
        advice = message![" If so, run ", command, "."];
    }
    let advice = message![advice, " To restore anyway, run ", rerun.args(["--force"]), "."];

    let mut failure = Failure::from(Error::Restore(refusal));
    let advice = failure.diagnosis.next.clone().then(advice);
    failure.diagnosis = failure.diagnosis.with_advice(advice);
    failure
}
