//! `etcdr status --all-clusters`: a line for each cluster, from the stores alone.

use std::time::Duration;

use chrono::{DateTime, Utc};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use etcdr_agent::format::{clusters_summary, problem, relative, span};
use etcdr_operations::{clusters, exit_code};
use etcdr_schemas::report::{ClusterStatus, ClustersReport, ProblemKind};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind};

use crate::failure::Result;
use crate::options::{Global, duration};
use crate::{context, output, prose};

/// Most problems that are spelled out below the table.
const MAX_EXPLAINED: usize = 20;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "All clusters")]
pub(super) struct ClustersFlags {
    /// Show all clusters, worst first, without querying an agent. Reads the configured
    /// repositories, or only --repository
    #[arg(long)]
    pub(super) all_clusters: bool,

    /// Show only clusters with this problem; repeatable
    #[arg(long, value_name = "PROBLEM", requires = "all_clusters", value_delimiter = ',')]
    #[arg(value_parser = kinds())]
    only: Vec<ProblemKind>,

    /// Report a cluster as stale if its latest snapshot is older than this [config:
    /// watch.target_age] [default: 2h, or 26h for external snapshots]
    #[arg(long, value_name = "TIME", requires = "all_clusters", value_parser = duration)]
    max_age: Option<Duration>,

    /// Bypass the listing cache. Listings of repositories with 50 or more clusters are cached for 5
    /// minutes
    #[arg(long, requires = "all_clusters")]
    refresh: bool,
}

fn kinds() -> impl TypedValueParser<Value = ProblemKind> {
    let names = PossibleValuesParser::new(ProblemKind::ALL.map(ProblemKind::name));
    names.try_map(|name| serde_json::from_value(name.into()))
}

impl ClustersFlags {
    /// Asks the stores. Gives the exit code, too.
    pub(super) async fn report(&self, global: &Global) -> Result<(ClustersReport, ExitCode)> {
        let mut repositories = if global.has_typed_repository() {
            vec![(*global.settings).clone()]
        } else {
            clusters::repositories(&global.settings)
        };
        if repositories.is_empty() {
            global.location()?;
        }
        let (mut config, began) = (global.settings.config.clone(), context::now());
        if let Some(age) = self.max_age.map(Span) {
            (config.watch.target_age, config.watch.files_target_age) = (age, age);
            repositories.iter_mut().for_each(|one| one.config.watch.files_target_age = age);
        }
        let mut surveys = clusters::survey(&repositories, !self.refresh, began).await;
        if let Some(primary) = surveys.first_mut().filter(|_| !global.has_typed_repository()) {
            clusters::add_secondaries(primary, &global.settings, began).await;
        }
        let mut report = clusters::report(&surveys, &config, context::now());
        let wanted = |one: &ClusterStatus| self.only.iter().any(|kind| one.has(*kind));
        report.clusters.retain(|one| self.only.is_empty() || wanted(one));
        for one in &mut report.repositories {
            if let Some(at) = one.listed_at.filter(|at| *at < began) {
                let anew = if one.error.is_none() { "; use --refresh to update it" } else { "" };
                one.add_notice(
                    NoticeKind::ClustersCached.with(format!(
                        "showing a cached listing from {}{anew}",
                        relative(at, began)
                    )),
                );
            }
        }
        let code = exit_code::of_clusters(&report);
        Ok((report, code))
    }
}

pub(super) fn human(report: &ClustersReport) -> String {
    let columns = [
        ("REPOSITORY", if report.repositories.len() > 1 { 0 } else { 5 }),
        ("CLUSTER", 0),
        ("AGE", 1),
        ("DATA AT RISK", 0),
        ("LAST DRILL", 2),
        ("LAST AUDIT", 4),
        ("SIZE", 3),
        ("REMARKS", 0),
    ];
    let rows: Vec<_> = report.clusters.iter().map(|one| row(one, report.at)).collect();
    let mut lines = Vec::new();
    for one in &report.clusters {
        // The columns explain these two, unless a notice is the cause.
        let plain = [ProblemKind::Stale, ProblemKind::Unproven];
        let others = one.problems.iter().filter(|found| !plain.contains(&found.kind));
        let mut texts: Vec<_> = others.map(|found| &found.text).collect();
        for notice in &one.notices {
            if !texts.contains(&&notice.text) {
                texts.push(&notice.text);
            }
        }
        lines
            .extend(texts.iter().map(|text| format!("{}/{}: {text}", one.repository, one.cluster)));
    }
    if lines.len() > MAX_EXPLAINED {
        let more = lines.split_off(MAX_EXPLAINED).len();
        lines.push(format!("… and {more} more; use --output json to see all"));
    }
    for one in &report.repositories {
        let remarks = one.error.iter().chain(&one.notes);
        lines.extend(remarks.map(|text| format!("{}: {text}", one.name)));
    }
    lines.push(clusters_summary(report));
    let table = (!rows.is_empty()).then(|| output::table(columns, &rows) + "\n");
    let lines = lines.iter().map(|line| prose::hanging(line, 2));
    table.into_iter().chain(lines).collect::<Vec<_>>().join("\n")
}

fn row(one: &ClusterStatus, now: DateTime<Utc>) -> [String; 8] {
    let when = |at: Option<DateTime<Utc>>| at.map_or("never".to_owned(), |at| relative(at, now));
    let mut kinds: Vec<_> = one.problems.iter().map(|found| found.kind).collect();
    kinds.dedup();
    let mut remarks: Vec<_> = kinds.into_iter().map(|kind| problem(kind).to_uppercase()).collect();
    let is_idle = one.notices.iter().any(|notice| notice.is(NoticeKind::ExternalIdle));
    remarks.extend(is_idle.then(|| "UNCHANGED".to_owned()));
    remarks.extend(one.unsigned.then(|| "unsigned".to_owned()));
    [
        one.repository.clone(),
        one.cluster.to_string(),
        one.age_seconds.map_or("-".to_owned(), span),
        one.loss_seconds.map_or("everything".to_owned(), span),
        when(one.proven_at),
        when(one.audited_at),
        output::bytes(one.bytes),
        remarks.join(", "),
    ]
}
