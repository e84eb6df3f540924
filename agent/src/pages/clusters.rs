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

use super::html::{Html, write_message, write_notes};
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

fn render_clusters_page(report: &ClustersReport) -> String {
    let mut html = Html::default();
    let summary = clusters_summary(report);

    html.push_markup("<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">");
    html.push_markup("<meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">");
    html.push_text_between(
        "<meta http-equiv=\"refresh\" content=\"60\"><title>",
        &summary,
        " · etcdr</title>",
    );
    html.push_markup("<style>")
        .push_markup(include_str!("style.css"))
        .push_markup("</style></head><body><main>");
    html.push_text_between(
        "<header><h1>etcdr · all clusters</h1><span>",
        moment(report.at),
        "</span></header>",
    );

    write_headline(&mut html, report, &summary);
    html.push_markup(
        "<section><h2>Clusters by severity</h2><div class=\"scroll\"><table><thead><tr><th \
         scope=\"col\">Cluster</th><th scope=\"col\" class=\"wide\">Newest snapshot</th><th \
         scope=\"col\">Potential data loss</th><th scope=\"col\">Drill passed</th><th \
         scope=\"col\" class=\"wide\">Last prune</th><th scope=\"col\" class=\"wide\">Last \
         audit</th><th scope=\"col\" class=\"wide\">Last drill</th><th scope=\"col\" class=\"num \
         wide\">Snapshots</th><th scope=\"col\" class=\"num wide\">Size</th></tr></thead><tbody>",
    );
    for (cluster, upkeep) in report.rows() {
        write_cluster_rows(&mut html, cluster, upkeep, report.at);
    }
    html.push_markup("</tbody></table></div>");
    write_notes(&mut html, &report.notices);

    html.push_markup("</section><section><h2>Repositories</h2><dl>");
    for repository in &report.repositories {
        html.push_text_between("<dt>", &repository.name, "</dt><dd>");
        html.push_markup(if repository.files { "external snapshots" } else { "etcdr repository" });
        html.push_text_between(
            ", last listed: ",
            relative_time_or_never(repository.listed_at, report.at),
            "",
        );
        for note in &repository.notes {
            html.push_text_between("<p class=\"soft\">", note, "</p>");
        }
        html.push_markup("</dd>");
    }

    html.push_markup("</dl></section><footer><a href=\"status.json\">status.json</a>");
    html.push_markup("<a href=\"metrics\">metrics</a></footer></main></body></html>");
    html.finish()
}

fn write_headline(html: &mut Html, report: &ClustersReport, summary: &str) {
    let has_listing_error = report.repositories.iter().any(|repository| repository.error.is_some());
    let worst = report.clusters.first().and_then(|cluster| cluster.problems.first());
    let class = if has_listing_error {
        "bad"
    } else {
        worst.map_or("good", |worst| problem_css_class(worst.kind))
    };
    html.push_text_between("<section class=\"head ", class, "\">").push_text_between(
        "<p class=\"age\">",
        summary,
        "</p>",
    );

    html.push_markup("<p class=\"row what\">");
    for kind in ProblemKind::ALL {
        let count = report.clusters.iter().filter(|cluster| cluster.has(kind)).count();
        if count > 0 {
            html.push_text_between("<span class=\"pill ", problem_css_class(kind), "\">")
                .push_text(problem(kind));
            html.push_text_between(": ", count, "</span>");
        }
    }
    html.push_markup("</p>");

    for repository in &report.repositories {
        if let Some(error) = &repository.error {
            html.push_text_between("<p class=\"what\"><b>", &repository.name, "</b>: ")
                .push_text_between("", error, "</p>");
        }
    }
    html.push_markup("</section>");
}

/// Writes the table row of a cluster, followed by one row for each of its problems and notes.
fn write_cluster_rows(
    html: &mut Html,
    cluster: &ClusterStatus,
    upkeep: Upkeep,
    now: DateTime<Utc>,
) {
    html.push_text_between("<tr><td><span class=\"soft\">", &cluster.repository, " /</span> ");
    html.push_text_between("<b>", &cluster.cluster, "</b>");
    if cluster.problems.is_empty() {
        html.push_markup(" <span class=\"pill good\">OK</span>");
    }
    if cluster.unsigned {
        html.push_markup(" <span class=\"soft\">unsigned</span>");
    }

    html.push_text_between(
        "</td><td class=\"wide\" title=\"",
        cluster.newest.as_deref().unwrap_or_default(),
        "\">",
    );
    html.push_text(cluster.taken_at.map_or("none".to_owned(), |time| relative(time, now)));
    html.push_text_between(
        "</td><td>",
        cluster.loss_seconds.map_or("everything".to_owned(), span),
        "</td>",
    );
    html.push_text_between("<td>", relative_time_or_never(cluster.proven_at, now), "</td>");
    for task in UpkeepTask::ALL {
        html.push_text_between("<td class=\"wide\">", upkeep_run(upkeep.last(task), now), "</td>");
    }
    html.push_text_between("<td class=\"num wide\">", cluster.snapshots, "</td>");
    html.push_text_between("<td class=\"num wide\">", format_bytes(cluster.bytes), "</td></tr>");

    for finding in &cluster.problems {
        html.push_text_between(
            "<tr class=\"more\"><td colspan=\"9\"><span class=\"pill ",
            problem_css_class(finding.kind),
            "\">",
        );
        html.push_text(problem(finding.kind)).push_text_between(
            "</span> ",
            &finding.text,
            "</td></tr>",
        );
    }
    for note in cluster.notices.iter().filter(|notice| !notice.is_warning()) {
        html.push_markup("<tr class=\"more\"><td colspan=\"9\" class=\"soft\">");
        write_message(html, &note.message());
        html.push_markup("</td></tr>");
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
