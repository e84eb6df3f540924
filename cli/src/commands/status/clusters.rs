//! `etcdr status --all-clusters`: prints one row per cluster, reading only the repositories.

use std::time::Duration;

use chrono::{DateTime, Utc};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use etcdr_agent::format::{clusters_summary, problem, relative, span, upkeep_run};
use etcdr_schemas::report::{ClusterStatus, ClustersReport, ProblemKind, Upkeep};
use etcdr_schemas::units::{Span, format_bytes};
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind};
use etcdr_upkeep::exit_code;
use etcdr_upkeep::status::{self, Sizes};

use crate::failure::Result;
use crate::options::{Global, parse_duration};
use crate::{context, output, text_wrap};

/// The maximum number of problems that are explained below the table.
const MAX_EXPLAINED_PROBLEMS: usize = 20;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "All clusters")]
pub(super) struct ClustersFlags {
    /// Show all clusters, worst first, without querying an agent. Reads the configured
    /// repositories, or only --repository
    ///
    /// The output does not list replicas, because they contain the same clusters as the primary
    /// repository. However, a replica can have a newer snapshot than the primary repository, for
    /// example after a failover. In that case, the command reports the newer snapshot as the
    /// cluster's latest.
    ///
    /// The potential data loss shown for each cluster is the time since its latest snapshot or
    /// archived change. For an idle cluster, this value overstates what you would actually lose.
    ///
    /// `etcdr status --all-clusters` lists each cluster's objects once. It then reads the latest
    /// drill and audit reports, the record of the last prune, three snapshot manifests (metadata
    /// files), and the headers of the changes that were archived since the latest snapshot. If a
    /// snapshot has a lower revision than the previous one, or if the three latest snapshots are
    /// all unusable, the command reads up to 32 manifests instead of three to find the latest
    /// usable snapshot.
    ///
    /// The output shows at most 20,000 clusters per repository.
    ///
    /// `etcdr status --all-clusters` exits with code 0 if none of the listed clusters has a
    /// problem, and with code 3 if at least one does. If a repository cannot be listed, the command
    /// exits with code 1 and shows the last known state of the clusters in that repository.
    ///
    /// `etcdr status --all-clusters` does not count archived changes after a gap, or without a
    /// snapshot to start from. To check for gaps before the latest snapshot, run `etcdr audit`.
    #[arg(long)]
    pub(super) all_clusters: bool,

    /// Show only clusters with this problem; repeatable
    #[arg(long, value_name = "PROBLEM", requires = "all_clusters", value_delimiter = ',')]
    #[arg(value_parser = problem_kind_parser())]
    only: Vec<ProblemKind>,

    /// Report a cluster as stale if its latest snapshot is older than this [config:
    /// watch.target_age] [default: 2h, or 26h for external snapshots]
    #[arg(long, value_name = "TIME", requires = "all_clusters", value_parser = parse_duration)]
    max_age: Option<Duration>,

    /// Bypass the listing cache. Listings of repositories with 50 or more clusters are cached for 5
    /// minutes
    #[arg(long, requires = "all_clusters")]
    refresh: bool,

    /// Omit the total size of each cluster, which is faster with change archives
    ///
    /// The command then lists only the end of each change archive, and reports the same problems.
    /// In JSON, `bytes` is 0.
    #[arg(long, requires = "all_clusters")]
    no_size: bool,
}

fn problem_kind_parser() -> impl TypedValueParser<Value = ProblemKind> {
    let names = PossibleValuesParser::new(ProblemKind::ALL.map(ProblemKind::name));
    names.try_map(|name| serde_json::from_value(name.into()))
}

impl ClustersFlags {
    /// Reads the repositories, and returns the report and the exit code.
    pub(super) async fn build_clusters_report(
        &self,
        global: &Global,
    ) -> Result<(ClustersReport, ExitCode)> {
        let mut repositories = if global.has_explicit_repository() {
            vec![(*global.settings).clone()]
        } else {
            status::repositories(&global.settings)
        };
        if repositories.is_empty() {
            global.repository_location()?;
        }

        let mut config = global.settings.config.clone();
        let started_at = context::now();
        if let Some(age) = self.max_age.map(Span) {
            config.watch.target_age = age;
            config.watch.files_target_age = age;
            for settings in &mut repositories {
                settings.config.watch.files_target_age = age;
            }
        }

        let sizes = if self.no_size { Sizes::Omitted } else { Sizes::Current };
        let mut surveys = status::survey(&repositories, !self.refresh, sizes, started_at).await;
        if let Some(primary) = surveys.first_mut().filter(|_| !global.has_explicit_repository()) {
            status::add_secondaries(primary, &global.settings, started_at).await;
        }

        let mut report = status::report(&surveys, &config, context::now());
        let has_selected_problem =
            |cluster: &ClusterStatus| self.only.iter().any(|kind| cluster.has(*kind));
        report.clusters.retain(|cluster| self.only.is_empty() || has_selected_problem(cluster));

        for repository in &mut report.repositories {
            if let Some(listed_at) =
                repository.listed_at.filter(|listed_at| *listed_at < started_at)
            {
                let refresh_hint =
                    if repository.error.is_none() { "; use --refresh to update it" } else { "" };
                repository.add_notice(NoticeKind::ClustersCached.with(format!(
                    "showing a cached listing from {}{refresh_hint}",
                    relative(listed_at, started_at)
                )));
            }
        }

        status::add_upkeep(&mut report, &surveys, &global.settings);
        let code = exit_code::of_clusters(&report);
        Ok((report, code))
    }
}

pub(super) fn render_text(report: &ClustersReport) -> String {
    let columns = [
        ("REPOSITORY", if report.repositories.len() > 1 { 0 } else { 5 }),
        ("CLUSTER", 0),
        ("AGE", 1),
        ("DATA AT RISK", 0),
        ("LAST DRILL", 2),
        ("LAST AUDIT", 4),
        ("LAST PRUNE", 4),
        ("SIZE", 3),
        ("REMARKS", 0),
    ];
    let rows: Vec<_> =
        report.rows().map(|(cluster, upkeep)| cluster_row(cluster, upkeep, report.at)).collect();

    let mut lines = Vec::new();
    for cluster in &report.clusters {
        // The table already shows these two problems. Any notice that caused them is added below.
        let shown_in_columns = [ProblemKind::Stale, ProblemKind::Unproven];
        let others =
            cluster.problems.iter().filter(|issue| !shown_in_columns.contains(&issue.kind));
        let mut texts: Vec<_> = others.map(|issue| issue.text.clone()).collect();
        for notice in &cluster.notices {
            let text = notice.text.to_string();
            if !texts.contains(&text) {
                texts.push(text);
            }
        }
        lines.extend(
            texts.iter().map(|text| format!("{}/{}: {text}", cluster.repository, cluster.cluster)),
        );
    }

    if lines.len() > MAX_EXPLAINED_PROBLEMS {
        let more = lines.split_off(MAX_EXPLAINED_PROBLEMS).len();
        lines.push(format!("… and {more} more; use --output json to see all"));
    }

    for repository in &report.repositories {
        let remarks = repository.error.iter().chain(&repository.notes);
        lines.extend(remarks.map(|text| format!("{}: {text}", repository.name)));
    }
    lines.extend(report.notices.iter().map(|note| format!("note: {}", note.text)));
    lines.push(clusters_summary(report));

    let table = (!rows.is_empty()).then(|| output::render_table(columns, &rows) + "\n");
    let lines = lines.iter().map(|line| text_wrap::wrap_indented_for_stdout(line, 2));
    table.into_iter().chain(lines).collect::<Vec<_>>().join("\n")
}

fn cluster_row(cluster: &ClusterStatus, upkeep: Upkeep, now: DateTime<Utc>) -> [String; 9] {
    let mut kinds: Vec<_> = cluster.problems.iter().map(|issue| issue.kind).collect();
    kinds.dedup();
    let mut remarks: Vec<_> = kinds.into_iter().map(|kind| problem(kind).to_uppercase()).collect();
    let is_idle = cluster.notices.iter().any(|notice| notice.is(NoticeKind::ExternalIdle));
    remarks.extend(is_idle.then(|| "UNCHANGED".to_owned()));
    remarks.extend(cluster.unsigned.then(|| "unsigned".to_owned()));

    [
        cluster.repository.clone(),
        cluster.cluster.to_string(),
        cluster.age_seconds.map_or("-".to_owned(), span),
        cluster.loss_seconds.map_or("everything".to_owned(), span),
        upkeep_run(upkeep.drill, now),
        upkeep_run(upkeep.audit, now),
        upkeep_run(upkeep.prune, now),
        if cluster.bytes > 0 { format_bytes(cluster.bytes) } else { "-".to_owned() },
        remarks.join(", "),
    ]
}
