//! `etcdr drill --all-clusters`: runs a drill for each cluster in turn.

use etcdr_backup::reports::drills;
use etcdr_recovery::drill::{self, Caller, DrillRequest};
use etcdr_schemas::ExitCode;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{DrillReport, DrillSet};
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::exit_code;

use super::Args;
use crate::failure::Result;
use crate::files::ExternalSnapshots;
use crate::options::Global;
use crate::shard::ClusterOutcomes;
use crate::{context, exit, output, text_wrap};

/// Runs a drill for each selected cluster, and returns the most severe exit code.
pub(super) async fn run(args: &Args, global: &Global, stop: &StopFlag) -> Result<ExitCode> {
    let files = ExternalSnapshots::open(global).await?;
    let clusters = args.clusters.list_clusters(global, files.as_ref()).await?;

    let mut drills = Vec::new();
    let mut outcomes = ClusterOutcomes::default();
    if clusters.is_empty() && args.clusters.shard.is_none() {
        // A repository without clusters is not a success, because no backup was tested.
        outcomes.exit_codes.push(ExitCode::NotCovered);
    }

    for cluster in clusters {
        let request = DrillRequest { cluster: cluster.clone(), ..args.build_request(global) };
        match drill_cluster(args, global, &request, &args.build_drill_environment(global, stop)?)
            .await
        {
            Ok((report, code)) => {
                drills.push(report);
                outcomes.exit_codes.push(code);
            }
            Err(error) => outcomes.record_failure(cluster, error)?,
        }
    }

    let code = outcomes.exit_code();
    output::print(global.output, DrillSet { drills, failures: outcomes.failures }, render_text)?;
    Ok(code)
}

/// Runs the drill of one cluster. With `--shard`, returns a recent report instead if it covers the
/// request.
async fn drill_cluster(
    args: &Args,
    global: &Global,
    request: &DrillRequest,
    caller: &Caller,
) -> Result<(DrillReport, ExitCode)> {
    let settings = &global.settings;
    let cluster = &request.cluster;

    if args.clusters.shard.is_some() {
        let repository = settings.open_reports_or_empty().await?;
        let now = context::now();
        let last = drills::read_for_cluster(settings, &repository, cluster, 1, now).await?.newest;
        let is_reusable = |last: &DrillReport| {
            args.repeat.is_report_recent(last.ended_at) && request.is_covered_by(last)
        };
        if let Some(last) = last.filter(is_reusable) {
            if !global.quiet {
                output::print_stderr(format!(
                    "{cluster}: skipped, reusing the recent drill {}",
                    last.drill
                ));
            }
            let code = exit_code::of_drill(last.verdict);
            return Ok((last, code));
        }
    }

    let drilled = drill::run(settings, request, caller).await?;
    for notice in drilled.notices.iter().cloned() {
        output::print_notice(&notice.prefixed(format!("{cluster}: ")));
    }
    if let Some(next) = &drilled.next {
        output::print_stderr(format!(
            " next: {cluster}: {}",
            exit::text_as_sentence(&next.to_string())
        ));
    }
    Ok((args.report.store_and_notify(global, drilled.report).await, drilled.code))
}

/// Renders the summary of each drill, followed by the number of clusters that passed.
fn render_text(set: &DrillSet) -> String {
    let lines =
        set.drills.iter().map(|report| text_wrap::wrap_indented_for_stdout(&report.summary, 2));
    let passed = set.drills.iter().filter(|report| report.verdict.is_proven()).count();
    let clusters = counted(set.drills.len() + set.failures.len(), "cluster");
    let total = format!("{passed} of {clusters} passed");
    lines.chain([total]).collect::<Vec<_>>().join("\n")
}
