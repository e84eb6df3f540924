//! Serves the pages of monitor-only mode, which list all clusters in order of severity.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use chrono::{DateTime, Utc};
use etcdr_schemas::report::{
    ClusterStatus, ClustersReport, Named as _, ProblemKind, Upkeep, UpkeepTask,
};
use etcdr_schemas::units::format_bytes;
use maud::{Html, html};

use super::html::{PageKind, document, message_text, notes, table};
use crate::format::{clusters_summary, moment, problem, relative, span, upkeep_run};
use crate::metrics;

/// A callback that returns the current report on all clusters, or `None` before the repositories
/// have been listed.
pub(crate) type ClusterPages = Arc<dyn Fn() -> Option<ClustersReport> + Send + Sync>;

pub(super) fn router(pages: ClusterPages) -> Router {
    let render_json =
        |report: ClustersReport| serde_json::to_string_pretty(&report.report()).unwrap_or_default();
    let render_metrics = |report: ClustersReport| metrics::encode_clusters(&report);
    Router::new()
        .route(
            "/",
            report_route("text/html; charset=utf-8", |report| render_clusters_page(&report)),
        )
        .route("/status.json", report_route("application/json", render_json))
        .route("/metrics", report_route(metrics::CONTENT_TYPE, render_metrics))
        .route("/readyz", report_route("text/plain", |_| "ready\n".to_owned()))
        .route("/livez", get("alive\n"))
        .with_state(pages)
}

/// Returns a GET route that renders the current report, or responds with 503 if there is none yet.
fn report_route(
    content_type: &'static str,
    render_body: fn(ClustersReport) -> String,
) -> MethodRouter<ClusterPages> {
    get(async move |State(pages): State<ClusterPages>| -> Response {
        let not_listed_yet =
            (StatusCode::SERVICE_UNAVAILABLE, "the repositories have not been listed yet\n");
        let response =
            pages().map(|report| ([(header::CONTENT_TYPE, content_type)], render_body(report)));
        response.ok_or(not_listed_yet).into_response()
    })
}

const COLUMNS: [(&str, &str); 9] = [
    ("Cluster", ""),
    ("Newest snapshot", "wide"),
    ("Potential data loss", ""),
    ("Drill passed", ""),
    ("Last prune", "wide"),
    ("Last audit", "wide"),
    ("Last drill", "wide"),
    ("Snapshots", "num wide"),
    ("Size", "num wide"),
];

fn render_clusters_page(report: &ClustersReport) -> String {
    let summary = clusters_summary(report);
    let rows = html! {
        @for (cluster, upkeep) in report.rows() { (cluster_rows(cluster, upkeep, report.at)) }
    };
    let body = html! {
        header { h1 { "etcdr · all clusters" } span { (moment(report.at)) } }
        (headline(report, &summary))
        section { h2 { "Clusters by severity" } (table(&COLUMNS, &rows)) (notes(&report.notices)) }
        section {
            h2 { "Repositories" }
            dl {
                @for repository in &report.repositories {
                    dt { (repository.name) }
                    dd {
                        @if repository.files { "external snapshots" } @else { "etcdr repository" }
                        ", last listed: " (relative_time_or_never(repository.listed_at, report.at))
                        @for note in &repository.notes { p.soft { (note) } }
                    }
                }
            }
        }
        footer { a href="status.json" { "status.json" } a href="metrics" { "metrics" } }
    };
    document(&PageKind::Live { refresh_seconds: 60 }, &format!("{summary} · etcdr"), &body)
}

fn headline(report: &ClustersReport, summary: &str) -> Html {
    let has_listing_error = report.repositories.iter().any(|repository| repository.error.is_some());
    let worst = report.clusters.first().and_then(|cluster| cluster.problems.first());
    let class = if has_listing_error {
        "bad"
    } else {
        worst.map_or("good", |worst| problem_css_class(worst.kind))
    };

    html! {
        section.head.(class) {
            p.age { (summary) }
            p.row.what {
                @for kind in ProblemKind::ALL {
                    @let count = report.clusters.iter().filter(|it| it.has(kind)).count();
                    @if count > 0 {
                        span.pill.(problem_css_class(kind)) { (problem(kind)) ": " (count) }
                    }
                }
            }
            @for repository in &report.repositories {
                @if let Some(error) = &repository.error {
                    p.what { b { (repository.name) } ": " (error) }
                }
            }
        }
    }
}

/// Renders the table row of a cluster, followed by one row for each of its problems and notes.
fn cluster_rows(cluster: &ClusterStatus, upkeep: Upkeep, now: DateTime<Utc>) -> Html {
    html! {
        tr {
            td {
                span.soft { (cluster.repository) " /" } " " b { (cluster.cluster) }
                @if cluster.problems.is_empty() { " " span.pill.good { "OK" } }
                @if cluster.unsigned { " " span.soft { "unsigned" } }
            }
            td.wide title=(cluster.newest.as_deref().unwrap_or_default()) {
                (cluster.taken_at.map_or("none".to_owned(), |time| relative(time, now)))
            }
            td { (cluster.loss_seconds.map_or("everything".to_owned(), span)) }
            td { (relative_time_or_never(cluster.proven_at, now)) }
            @for task in UpkeepTask::ALL { td.wide { (upkeep_run(upkeep.last(task), now)) } }
            td.num.wide { (cluster.snapshots) }
            td.num.wide { (format_bytes(cluster.bytes)) }
        }
        @for finding in &cluster.problems {
            tr.more { td colspan="9" {
                span.pill.(problem_css_class(finding.kind)) { (problem(finding.kind)) }
                " " (finding.text)
            } }
        }
        @for note in cluster.notices.iter().filter(|notice| !notice.is_warning()) {
            tr.more { td.soft colspan="9" { (message_text(&note.text)) } }
        }
    }
}

fn relative_time_or_never(time: Option<DateTime<Utc>>, now: DateTime<Utc>) -> String {
    time.map_or("never".to_owned(), |time| relative(time, now))
}

/// Returns the CSS class for the severity of a problem.
fn problem_css_class(kind: ProblemKind) -> &'static str {
    if kind <= ProblemKind::TwoClusters { "bad" } else { "near" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_html_escaped() {
        let name = "\"><script>\u{1b}.db";
        let mut cluster =
            ClusterStatus { newest: Some(name.to_owned()), ..ClusterStatus::default() };
        cluster.add(ProblemKind::Unreadable, name);
        let report = ClustersReport { clusters: vec![cluster], ..ClustersReport::default() };
        let page = render_clusters_page(&report);
        assert_eq!(page.matches("&quot;&gt;&lt;script&gt;").count(), 2);
        assert!(!page.contains("<script") && !page.contains('\u{1b}'));
    }
}
