//! `etcdr drill --all-clusters`: one drill after the other.

use etcdr_operations::drill::{self, Caller, DrillRequest};
use etcdr_operations::stop::StopFlag;
use etcdr_operations::{drill_reports, exit_code};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{DrillReport, DrillSet};
use etcdr_schemas::{ExitCode, HasNotices as _};

use super::Args;
use crate::failure::Result;
use crate::files::Files;
use crate::options::Global;
use crate::shard::Outcomes;
use crate::{context, exit, output, prose};

pub(super) async fn run(args: &Args, global: &Global, stop: &StopFlag) -> Result<ExitCode> {
    let files = Files::open(global).await?;
    let clusters = args.clusters.list(global, files.as_ref()).await?;
    let (mut drills, mut outcomes) = (Vec::new(), Outcomes::default());
    if clusters.is_empty() && args.clusters.shard.is_none() {
        // Nothing was proven.
        outcomes.codes.push(ExitCode::NotCovered);
    }
    for cluster in clusters {
        let request = DrillRequest { cluster: cluster.clone(), ..args.request(global) };
        match one(args, global, &request, &args.caller(global, stop)?).await {
            Ok((report, code)) => {
                drills.push(report);
                outcomes.codes.push(code);
            }
            Err(error) => outcomes.fail(cluster, error)?,
        }
    }
    let code = outcomes.code();
    output::print(global.output, DrillSet { drills, failures: outcomes.failures }, human)?;
    Ok(code)
}

async fn one(
    args: &Args,
    global: &Global,
    request: &DrillRequest,
    caller: &Caller,
) -> Result<(DrillReport, ExitCode)> {
    let (settings, cluster) = (&global.settings, &request.cluster);
    if args.clusters.shard.is_some() {
        let (repository, now) = (settings.open_reports_or_empty().await?, context::now());
        let last = drill_reports::of_cluster(settings, &repository, cluster, 1, now).await?.newest;
        let counts =
            |last: &DrillReport| args.repeat.counts(last.ended_at) && request.is_covered_by(last);
        if let Some(last) = last.filter(counts) {
            if !global.quiet {
                output::say(format!("{cluster}: skipped, reusing the recent drill {}", last.drill));
            }
            let code = exit_code::of_drill(last.verdict);
            return Ok((last, code));
        }
    }
    let drilled = drill::run(settings, request, caller).await?;
    for notice in drilled.notices() {
        output::notice(&notice.prefixed(format!("{cluster}: ")));
    }
    if let Some(next) = &drilled.next {
        output::say(format!(" next: {cluster}: {}", exit::capital(next)));
    }
    Ok((args.report.conclude(global, drilled.report).await, drilled.code))
}

fn human(set: &DrillSet) -> String {
    let lines = set.drills.iter().map(|report| prose::hanging(&report.summary, 2));
    let proven = set.drills.iter().filter(|report| report.verdict.is_proven()).count();
    let clusters = counted(set.drills.len() + set.failures.len(), "cluster");
    let total = format!("{proven} of {clusters} passed");
    lines.chain([total]).collect::<Vec<_>>().join("\n")
}
